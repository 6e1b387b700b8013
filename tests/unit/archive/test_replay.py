"""Tests what a replay concludes from the cluster's answers."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock, call

import pytest
from spillway.archive import bookmark
from spillway.archive.erasures import RUNNING, Entry
from spillway.archive.errors import Damaged
from spillway.archive.events import EPOCH, Event, time_text
from spillway.archive.objects import Archive
from spillway.archive.replay import Replay
from spillway.client import Destination, HttpTarget, InvalidArgument, Watermark
from spillway.contract.hashing import digest_of
from spillway.system.stores import open_store


@pytest.fixture
def admin():
    return AsyncMock()


@pytest.fixture
def archive(tmp_path):
    return Archive(open_store(str(tmp_path)))


@pytest.fixture
def replay(admin, archive):
    return Replay(
        SimpleNamespace(admin=admin, cluster=admin),
        archive,
        "tool",
        None,
        None,
        bookmark.new(0, 9000),
    )


async def test_an_old_erasure_of_the_tenant_that_is_listed_again_is_not_repeated(replay, admin):
    sent = [
        ((2000, 1, i), Event(time_text(2000), 1, i, "acme", key))
        for i, key in enumerate(("ada", "bob"))
    ]
    await replay._repeat_erasures(
        [Entry("acme", "", 1000), Entry("acme", digest_of(b"acme", b"ada").hex(), RUNNING)], sent
    )
    assert admin.mock_calls == [call.erase_users("acme", ["ada"], wait=False, one_source=True)]


@pytest.mark.parametrize(
    ("head_ms", "messages", "redriven", "watermark_ms", "late"),
    [
        (3000, 5, 0, None, {"acme": 3000}),
        (20_000, 5, 0, 3000, {}),
        (20_000, 1, 1, 3000, {}),
        (20_000, 5, 1, 3000, {"acme": 3000}),
        (20_000, 10_000, 0, 3000, {"acme": 3000}),
        (20_000, 5, 1, 20_000, {}),
        (20_000, 5, 1, None, {"acme": 0}),  # a backlog of unknown age is not archived
    ],
)
async def test_the_watermark_decides_where_a_queue_may_hide_older_events(
    replay, admin, head_ms, messages, redriven, watermark_ms, late
):
    async def list_queues(destination, tenant):
        head_time = EPOCH + timedelta(milliseconds=head_ms)
        yield SimpleNamespace(tenant="acme", key="ada", messages=messages, enqueue_time=head_time)

    admin.list_queues = list_queues
    admin.destination_stats.return_value = SimpleNamespace(
        messages=messages, redriven_total=redriven, shards_missing=()
    )
    admin.watermarks.return_value = (
        {"acme": Watermark(EPOCH + timedelta(milliseconds=watermark_ms))} if watermark_ms else {}
    )
    assert await replay._unarchived() == late


async def test_a_warehouse_takes_no_replay(replay, admin, archive):
    archive.label = AsyncMock()
    admin.get_destination.return_value = Destination("tool", http=HttpTarget(warehouse="postgres"))
    with pytest.raises(InvalidArgument, match="since"):
        await replay.check()


async def test_a_damaged_bookmark_is_named_with_the_remedy(archive):
    await archive.store.put("replays/one", b"cut")
    with pytest.raises(Damaged, match=r"replays/one.*--restart"):
        await bookmark.load(archive, "replays/one")


async def test_events_of_two_clusters_with_one_place_get_different_ids(replay):
    sent, event = [], Event("", 3, 7, "t", "k")

    async def send_many(records):
        sent.extend(records)

    await replay._store(
        SimpleNamespace(send_many=send_many),
        [((ms, 3, 7), event) for ms in (1_900_000_000_000, 1_900_000_000_001)],
    )
    assert [one.id for one in sent] == ["3-7-1ba60d33800", "3-7-1ba60d33801"]


@pytest.mark.parametrize(
    ("today", "spans"),
    [
        ((0, 200), [(150, 200)]),
        ((120, 300), [(150, 300)]),
        ((500, 600), [(150, 200), (500, 600)]),
        ((0, 170), [(150, 200)]),
    ],
)
def test_a_replay_that_goes_on_adds_what_its_words_mean_today_and_nothing_between(today, spans):
    mark = bookmark.new(100, 200)
    mark.extend(*today)
    assert mark.spans((150, 1, 2), 1000) == spans


async def test_an_event_that_was_archived_early_keeps_its_delay(replay):
    producer = AsyncMock()
    await replay._store(producer, [((1, 3, 7), Event("", 3, 7, "t", "k", due=time_text(5000)))])
    ((record,),) = producer.send_many.call_args.args
    assert record.deliver_at == EPOCH + timedelta(seconds=5)

"""Tests how SummarizeDeadLetters groups and sorts dead letters."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from spillway.broker.core import features
from spillway.broker.services.admin import dead_letters
from spillway.broker.services.diagnosis import dead_letter_summary
from spillway.broker.serving import admin_service
from spillway.contract.reasons import REST, pattern_of
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import OUTCOME_REJECT, ProduceRecord

from tests.unit.broker.node_world import Context, Refused, World
from tests.unit.broker.several_nodes import Myself, service


async def reject(world: World, tenant: str, reasons: Iterable[str]) -> None:
    """Makes a dead letter for each reason, a millisecond apart. Its id is the reason's
    beginning."""
    consumer = world.consumer(10_000)
    for i, reason in enumerate(reasons):
        world.ingest(
            ProduceRecord(
                destination="d",
                tenant=tenant,
                key=f"k{i}",
                message={"id": reason[:40], "payload": b"private", "headers": {"h": "private"}},
            )
        )
        world.now += 1
        (run,) = await world.take(consumer)
        world.settle(run, OUTCOME_REJECT, reason=reason)
    world.node.scheduler.unsubscribe(consumer)


async def summary(world: World, **fields: Any) -> Any:
    return await world.admin(
        "SummarizeDeadLetters", pb.SummarizeDeadLettersRequest(destination="d", **fields)
    )


def counted(response: Any) -> list[tuple[str, int]]:
    return [(one.reason, one.dead_letters) for one in response.groups]


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("3 attempts failed: HTTP 500: oops", "12 attempts failed: HTTP 500: oops", True),
        ("3 attempts failed: HTTP 500", "3 attempts failed: HTTP 503", False),
        (
            'HTTP 400: {"id":"req_a8Fk","at":"2030-01-31T08:00:00.5Z"}',
            'HTTP 400: {"id":"req_77","at":"2031-02-01T09:10:11Z"}',
            True,
        ),
        ("HTTP 404: no user abcdefab-58cc-4372-a567-0e02b2c3d479", "HTTP 404: no user 17", True),
        ("HTTP 422: ann.lee@a.example is taken", "HTTP 422: bob77+x@b.example is taken", True),
        ("HTTP 422: name is missing", "HTTP 422: email is missing", False),
        (
            "older than 5000 ms: HTTP 429: until Mon, 7 Jan 2030 08:00:00 GMT",
            "older than 9 ms: HTTP 429: until Fri, 01 Feb 2030 09:00:00 GMT",
            True,
        ),
        ("failed with status code 401", "failed with status code 403", False),
        ("HTTP 400: id 1 " + "x y " * 47, "HTTP 400: id 1234567890 " + "x y " * 44 + "x", True),
    ],
)
def test_which_reasons_are_alike(one: str, other: str, same: bool) -> None:
    assert (pattern_of(one) == pattern_of(other)) == same


@given(
    st.lists(
        st.sampled_from(
            [
                "HTTP",
                " ",
                "500",
                "5",
                "…",
                "a",
                "é",
                "@",
                ".",
                "-",
                ":",
                "status",
                "x " * 55,
                "Mon, 1 Jan",
            ]
        ),
        max_size=16,
    ).map("".join)
)
@example("no user u1.@a.example")
def test_a_pattern_is_its_own_pattern(reason: str) -> None:
    """Otherwise the reason of a group would not select that group."""
    assert pattern_of(pattern := pattern_of(reason)) == pattern


async def test_groups_order_and_pages(leader: World) -> None:
    start = leader.now
    await reject(leader, "b", [f"HTTP 400: no user u{i}" for i in range(5)])
    for runtime in leader.node.shards.values():
        runtime.checkpoint()
    await reject(
        leader,
        "a",
        ["HTTP 410: gone since 1999", "", "HTTP 410: gone since 1999", "HTTP 400: no user u9"],
    )

    whole = await summary(leader)
    assert (whole.dead_letters, whole.examined, whole.next_page_token) == (
        9,
        9,
        "",
    ) and "private" not in str(whole)
    assert counted(whole) == [("HTTP 400: no user …", 6), ("HTTP 410: gone since 1999", 2), ("", 1)]
    assert [
        time.ToMilliseconds() - start
        for time in (whole.groups[0].first_time, whole.groups[0].last_time)
    ] == [1, 9]
    assert [one.dead_time.ToMilliseconds() - start for one in whole.newest] == list(range(9, 0, -1))
    assert whole.newest[0].message.id == "HTTP 400: no user u9"
    for group in whole.groups:
        part = await summary(leader, reason=group.reason)
        assert part.groups == whole.groups and len(part.newest) == group.dead_letters
    assert (
        counted(own := await summary(leader, tenant="b")) == [("HTTP 400: no user …", 5)]
        and own.dead_letters == 5
    )

    several = service(
        leader, {1: "n1", 2: "n2"}, {"n2": Myself(admin_service(leader.node, peer=True))}
    )
    request, pages = pb.SummarizeDeadLettersRequest(destination="d", page_size=3), []
    while not pages or request.page_token:
        pages.append(await several.SummarizeDeadLetters(request, Context()))
        request.page_token = pages[-1].next_page_token
    assert (
        [one for page in pages for one in page.newest] == list(whole.newest)
        and len(pages) == 3
        and pages[2].groups == whole.groups
    )
    part = await service(leader, {1: "n1", 2: None}, {}).SummarizeDeadLetters(request, Context())
    assert part.shards_missing == [2] and 0 < part.dead_letters < 9


@pytest.mark.parametrize("kept", [3, 500])
async def test_small_groups_make_up_the_rest(
    leader: World, monkeypatch: pytest.MonkeyPatch, kept: int
) -> None:
    monkeypatch.setattr(dead_letter_summary, "GROUPS_SHOWN", 1)
    monkeypatch.setattr(dead_letter_summary, "GROUPS_MAX", kept)
    await reject(leader, "t", "aaaaaabcde")
    several = service(
        leader, {1: "n2", 2: "n2"}, {"n2": Myself(admin_service(leader.node, peer=True))}
    )
    found = await several.SummarizeDeadLetters(
        pb.SummarizeDeadLettersRequest(destination="d", reason="(other reasons)"), Context()
    )
    assert counted(found) == [("a", 6), ("(other reasons)", 4)] and found.groups[1].rest
    assert [one.reason for one in found.newest] == list("edcb")


async def test_a_quick_look_takes_some_of_each_shard(
    leader: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await reject(leader, "t", ["no"] * 12)
    monkeypatch.setattr(dead_letter_summary, "TURN_BYTES", 1)
    monkeypatch.setattr(dead_letter_summary, "EXAMINED_BYTES_MAX", 7000)
    for tenant in (None, "t"):
        quick = await summary(leader, tenant=tenant)
        assert (quick.dead_letters, quick.examined, quick.dead_letters_incomplete) == (12, 4, False)
        assert sorted(one.shard for one in quick.newest) == [1, 1, 2, 2]
    monkeypatch.setattr(dead_letter_summary, "COUNTED_BYTES_MAX", 1)
    assert (await summary(leader, tenant="t")).dead_letters_incomplete
    assert (await summary(leader, tenant="t", thorough=True)).examined == 12


async def test_what_is_refused(leader: World) -> None:
    for fields in (
        {"page_token": "AAAA"},
        {"page_size": 1001},
        {"reason": "x" * 3000},
        {"tenant": "\n"},
    ):
        with pytest.raises(Refused, match=f"INVALID_ARGUMENT: {next(iter(fields))}"):
            await summary(leader, **fields)


async def test_one_letter_of_a_tenant_needs_no_scan(
    leader: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await reject(leader, "t", "abc")
    letters = (await summary(leader)).newest
    for runtime in leader.node.shards.values():
        monkeypatch.setattr(runtime.state, "dead_letters", None)
    one, other = (
        {"destination": "d", "only": {"shard": letter.shard, "sequence": letter.sequence}}
        for letter in letters[:2]
    )
    assert (
        await leader.admin("PurgeDeadLetters", pb.PurgeDeadLettersRequest(tenant="u", **one))
    ).dead_letters == 0
    assert (
        await leader.admin("PurgeDeadLetters", pb.PurgeDeadLettersRequest(tenant="t", **one))
    ).dead_letters == 1
    leader.clock_runs = True
    assert (
        await leader.admin("RedriveDeadLetters", pb.RedriveDeadLettersRequest(tenant="t", **other))
    )[-1].redriven == 1
    assert counted(await summary(leader)) == [("a", 1)]


@pytest.mark.parametrize("action", ["PurgeDeadLetters", "RedriveDeadLetters"])
@pytest.mark.parametrize(("reason", "count"), [("HTTP 422: no user 1", 2), ("", 1), ("HTTP", 0)])
async def test_an_action_takes_the_dead_letters_that_its_reason_lists(
    leader: World, monkeypatch: pytest.MonkeyPatch, action: str, reason: str, count: int
) -> None:
    monkeypatch.setattr(dead_letters, "PASSED_MAX", 2)
    await reject(leader, "t", [*["HTTP 400"] * 5, "HTTP 422: no user 1", "HTTP 422: no user 2", ""])
    leader.clock_runs = True
    listing = pb.ListDeadLettersRequest(destination="d", reason=reason)
    listed = []
    while True:
        page = await leader.admin("ListDeadLetters", listing)
        listed += page.dead_letters
        if not page.next_page_token:
            break
        listing.page_token = page.next_page_token
    assert len(listed) == len((await summary(leader, reason=reason)).newest) == count

    extent = {"whole_destination": True} if action == "PurgeDeadLetters" else {}
    request = getattr(pb, f"{action}Request")(destination="d", reason=reason, **extent)
    if count or action == "PurgeDeadLetters":
        await leader.admin(action, request)
    else:
        with pytest.raises(Refused, match="no such dead letter"):
            await leader.admin(action, request)
    assert (
        leader.totals("d").dead == 8 - count and not (await summary(leader, reason=reason)).newest
    )


@pytest.mark.parametrize(
    ("reason", "level", "says"),
    [(REST, features.SELECTORS, "many reasons"), ("a", features.SELECTORS - 1, "feature level")],
)
async def test_a_reason_that_could_select_more_is_refused(
    leader: World, reason: str, level: int, says: str
) -> None:
    await reject(leader, "t", ["a"])
    leader.node.meta.directory.level = level
    request = pb.PurgeDeadLettersRequest(destination="d", reason=reason, whole_destination=True)
    with pytest.raises(Refused, match=says):
        await leader.admin("PurgeDeadLetters", request)

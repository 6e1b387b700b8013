"""Tests what counts as a tenant's storage, that only those who fill a budget or a disk are refused,
and that no copy is lost in silence."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

import pytest
from spillway.broker.core import erasure, rows
from spillway.broker.core.directory import Target
from spillway.broker.core.policy import Policy, Retention
from spillway.broker.core.scheduler import tallies
from spillway.broker.core.scheduler.tallies import Tally
from spillway.broker.runtime.limits.storage_quotas import USAGE_MS
from spillway.broker.serving import incident_service
from spillway.contract.limits import NOTIFICATIONS
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.message_pb2 import ERROR_CODE_OVER_BUDGET
from spillway.v1.queue_service_pb2 import ProduceRecord

from tests.unit.broker.node_world import Problem, Refused, World, payloads
from tests.unit.broker.services.traffic.test_storage_quota_check import codes, until_done

BUDGET = Retention(100_000)
EITHER = pytest.mark.parametrize(
    "policy", [Policy(tenant_retention=BUDGET), Policy(retention=BUDGET)]
)


@pytest.fixture
async def world(leader):
    yield leader
    for shard_leader in leader.node.shards.led():
        shard_leader.copier.stop()


async def send(world, count, size, tenant="t", to="d", key="", ids="", **fields):
    """Sends messages with their own keys, and returns how many are accepted."""
    world.tick(USAGE_MS + 1)
    found = await codes(
        world,
        world.ingest(
            *(
                ProduceRecord(
                    destination=to,
                    tenant=tenant,
                    key=f"{key}{i}",
                    dedup_id=ids and f"{ids}{i}",
                    message={"payload": bytes(size)},
                    **fields,
                )
                for i in range(count)
            )
        ),
    )
    assert set(found) <= {0, ERROR_CODE_OVER_BUDGET}
    world.tick(USAGE_MS + 1)
    return found.count(0)


async def leave(world, room):
    await world.node.disk_share.refresh(
        1 << 40, world.node.context.config.disk_free_bytes_min + room
    )


@EITHER
@pytest.mark.parametrize(("key", "about"), [("", 450), ("k" * 240, 210)])
async def test_an_empty_message_costs_its_key_and_rows(world, policy, key, about):
    world.know("d", policy=policy)
    assert await send(world, 1000, 0, key=key) == pytest.approx(about, rel=0.05)
    assert await send(world, 1000, 0, key=key) <= 1
    assert world.totals("d").size == 0, "message_bytes counts bodies"


@EITHER
@pytest.mark.parametrize("remedy", ["redrive", "purge"])
async def test_dead_letters_fill_only_their_tenants_account_and_can_leave_it(world, policy, remedy):
    world.know("d", policy=policy)
    assert [await send(world, 3, 10_000, ttl={"nanos": 1_000_000}) for _ in range(5)] == [
        3,
        3,
        3,
        0,
        0,
    ]
    assert (world.totals("d").dead, world.totals("d").messages) == (9, 0)
    with pytest.raises(Problem, match="are dead letters"):
        await world.put("d", bytes(10_000))
    assert await send(world, 1, 10_000, "quiet") == 1
    if remedy == "purge":
        await world.admin(
            "PurgeDeadLetters", pb.PurgeDeadLettersRequest(destination="d", whole_destination=True)
        )
    else:
        world.clock_runs = True
        running = asyncio.ensure_future(
            world.admin(
                "RedriveDeadLetters",
                pb.RedriveDeadLettersRequest(destination="d", messages_per_second=1e5),
            )
        )
        consumer = world.consumer(100)
        while not running.done() or world.totals("d").messages:
            await world.drain(consumer)
            world.tick(100)
        assert (await running)[-1].done
    assert await send(world, 8, 10_000) == 8


@pytest.mark.parametrize("lowered", [False, True])
async def test_a_shared_budget_refuses_only_who_fills_it(world, lowered):
    world.know("d", policy=Policy() if lowered else Policy(retention=BUDGET))
    await send(world, 500, 1000)
    world.know("d", policy=Policy(retention=BUDGET))
    for _ in range(30):
        assert (await send(world, 1, 1000), await send(world, 10, 1000, "quiet")) == (0, 10)
        await world.admin(
            "PurgeMessages",
            pb.PurgeMessagesRequest(destination="d", tenant="quiet", whole_tenant=True),
        )


@pytest.mark.parametrize("policy", [Policy(), Policy(retention=BUDGET)])
async def test_a_neighbour_of_the_filler_can_redrive(world, policy):
    world.know("d", policy=policy)
    await send(world, 2, 500, "quiet", ttl={"nanos": 1_000_000})
    await send(world, 200, 1000)
    await leave(world, 100_000)
    assert world.totals("d").dead == 2
    await world.admin(
        "RedriveDeadLetters",
        pb.RedriveDeadLettersRequest(destination="d", messages_per_second=1e5),
    )
    assert world.totals("d").dead == 0


async def test_any_number_of_tenants_stay_within_the_reserve(world):
    world.know("d", policy=Policy(retention=BUDGET))
    for tenant in range(60):
        await send(world, 10, 2000, str(tenant))
    assert 150_000 < world.totals("d").size <= 200_000


@pytest.mark.parametrize("to", ["d", "hub"])
async def test_what_expires_by_itself_takes_no_retention_budget(world, to):
    world.know("d", policy=Policy(tenant_retention=BUDGET, keep_delivered_ms=3_600_000))
    world.route("hub", "d")
    consumer = world.consumer(10_000, 1 << 30)
    for turn in range(12):
        assert await send(world, 200, 100, to=to, ids=f"{turn}-") == 200
        await world.drain(consumer)


@pytest.mark.parametrize("kind", ["backlog", "rows", "dead", "kept"])
async def test_a_share_of_the_disk_refuses_only_who_fills_it(world, kind):
    world.know("d", policy=Policy(keep_delivered_ms=3_600_000))
    await send(
        world,
        *((500, 0) if kind == "rows" else (50, 10_000)),
        **{"ttl": {"nanos": 1_000_000}} if kind == "dead" else {},
    )
    if kind == "kept":
        await world.drain(world.consumer(100))
    assert bool(world.totals("d").size) == (kind == "backlog")
    await leave(world, 100_000)
    assert (await send(world, 1, 100), await send(world, 20, 100, "quiet")) == (0, 20)


@pytest.mark.parametrize("kind", ["backlog", "budgeted", "dead", "kept", "replayed"])
async def test_fillers_who_come_one_after_another_leave_room_for_a_quiet_tenant(world, kind):
    """Each takes all that it gets. The first three share a destination, so they draw on its reserve
    before the others shrink its share."""
    disk, names = 16 << 20, [f"d{i}" for i in range(12)]
    world.know(
        *names,
        policy=Policy(
            keep_delivered_ms=3_600_000, retention=Retention(disk if kind == "budgeted" else 0)
        ),
    )
    consumer = world.consumer(10_000, 1 << 30, "*") if kind == "kept" else None

    async def look():
        spare = disk - sum(
            sum(runtime.state.stored_bytes(name)) + runtime.state.retained.size(name)
            for runtime in world.node.shards.values()
            for name in map(str.encode, names)
        )
        assert spare > disk // 200
        await leave(world, spare)
        return spare

    async def replay(tenant, name):
        request = ReplayMessagesRequest(
            destination=name, tenant=tenant, request_id=str(await look())
        )
        with suppress(Refused):
            assert (await world.admin("ReplayMessages", request)).messages
            return True

    fillers = [("a", "d0"), ("b", "d0"), *(("c", name) for name in names)]
    if kind == "replayed":
        for tenant, name in fillers:
            await send(world, 10, 20_000, tenant, name)
        await world.drain(world.consumer(10_000, 1 << 30, "*"))
    for tenant, name in fillers:
        while kind == "replayed" and await replay(tenant, name):
            pass
        while await send(
            world,
            1,
            await look() // 40,
            tenant,
            name,
            **{"ttl": {"nanos": 1_000_000}} if kind == "dead" else {},
        ):
            if consumer:
                assert await world.drain(consumer)
    assert [await send(world, 2, 100, "quiet", name) for name in names] == [2] * len(names)


@pytest.mark.parametrize("to", ["d", "hub"])
async def test_dedup_ids_take_their_tenants_share_of_the_disk_until_they_expire(world, to):
    world.know("d", policy=Policy(retention=Retention(1 << 30)))
    world.route("hub", "d")
    await send(world, 4000, 0, to=to, ids="a")
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="d", tenant="t", whole_tenant=True)
    )
    await leave(world, 20_000)
    assert (
        await send(world, 1, 0, to=to, ids="b"),
        await send(world, 5, 0, "quiet", to, ids="b"),
    ) == (0, 5)
    world.tick({"d": 12 * 60_000, "hub": 27 * 3_600_000}[to])
    await leave(world, 20_000)
    assert not any(runtime.state.accounts.totals for runtime in world.node.shards.values())
    assert await send(world, 1, 0, to=to, ids="b") == 1


@pytest.mark.parametrize("budget", [Retention(1500), Retention(age_ms_max=1000)])
async def test_only_the_fillers_copies_are_skipped_and_that_shows(world, budget):
    world.know("d", policy=Policy(retention=budget))
    world.know("a", NOTIFICATIONS)
    world.route("hub", Target("d", "", True))
    await send(world, 1, 1450, to="hub")
    world.tick(2000)
    await world.node.backlog_sizes.scan_ages()
    job = incident_service(world.node).skipped
    for _ in range(2):
        assert (await send(world, 3, 100, to="hub"), await send(world, 1, 100, "quiet", "hub")) == (
            3,
            1,
        )
        await until_done(world, job.check())
    assert len(payloads(await world.drain(world.consumer(100, 1 << 20, "d")))) == 3

    counts = (
        await world.admin(
            "ListDeliveryCounts", ListDeliveryCountsRequest(destination="d", total=True)
        )
    ).counts
    assert {one.tenant: one.discarded for one in counts} == {
        "t": 6,
        "quiet": 0,
    }
    events = map(
        json.loads, payloads(await world.drain(world.consumer(100, 1 << 20, NOTIFICATIONS)))
    )
    assert [(one["type"], one["destination"], one["tenant"]) for one in events] == [
        ("copies_skipped", "d", "t")
    ]
    (worst,) = (
        await world.admin(
            "ListDestinationStats",
            pb.ListDestinationStatsRequest(order=pb.DESTINATION_ORDER_TROUBLE, page_size=1),
        )
    ).destinations
    assert (worst.name, worst.stats.overflowed_total) == ("d", 6) and worst.stats.HasField(
        "last_overflow_time"
    )


async def skip_copies(world, *tenants):
    world.know("d", policy=Policy(tenant_retention=Retention(10)))
    world.route("hub", Target("d", "", True))
    for tenant in tenants:
        await send(world, 1, 100, tenant, "hub")


async def noticed(world, job):
    await until_done(world, job.check())
    return [
        json.loads(one)["tenant"]
        for one in payloads(await world.drain(world.consumer(1000, 1 << 20, NOTIFICATIONS)))
    ]


def names_in_accounts(world):
    return b" ".join(
        key
        for runtime in world.node.shards.values()
        for key, _ in runtime.state.accounts.rows.scan(rows.ACCOUNTS)
    )


async def test_a_notice_of_skipped_copies_outlasts_a_restart(tmp_path):
    for life in range(3):
        world = World(tmp_path)
        world.know("d", NOTIFICATIONS)
        world.host.indexes.update(
            {number: runtime.applied for number, runtime in world.node.shards.items()}
        )
        world.host.lead()
        if life:
            world.tick(life * 3_600_000)  # beyond the dedup window
            assert await noticed(world, incident_service(world.node).skipped) == (
                ["acme"] if life == 1 else []
            )
        else:
            await skip_copies(world, "acme")
        for runtime in world.node.shards.values():
            runtime.checkpoint()
        await world.store.sync()
        await world.node.links.close()
        world.store.close()


async def test_tenants_that_go_on_skipping_keep_no_other_from_its_notice(world, monkeypatch):
    monkeypatch.setattr("spillway.broker.runtime.jobs.skipped_copies.PAGE", 1)
    world.know(NOTIFICATIONS)
    job, tenants = incident_service(world.node).skipped, list("abcdefghij")
    for _ in tenants:
        await skip_copies(world, *tenants)
        await until_done(world, job.check())
    assert sorted(await noticed(world, job)) == tenants


async def test_a_notice_that_nobody_wants_is_dropped(world):
    await skip_copies(world, "acme")
    for kept in (True, False):
        await until_done(world, incident_service(world.node).skipped.check())
        world.tick(61_000)
        assert (b"acme" in names_in_accounts(world)) == kept


async def test_no_account_names_an_erased_tenant(world):
    await skip_copies(world, "acme", "acme#2", "other")
    await send(world, 2000, 100, "acme", "hub", ids="a")
    assert any(runtime.state.accounts.has_ids for runtime in world.node.shards.values())
    orders = [erasure.Order(erasure.WHOLE, 1, False)]
    for number, runtime in world.node.shards.items():
        world.node.context.wake(number)
        await until_done(
            world,
            runtime.leader.erasures.propose(
                [erasure.Block(b"acme", orders), erasure.Unblock(b"acme", orders)]
            ),
        )
    assert b"acme" not in names_in_accounts(world) and b"other" in names_in_accounts(world)


async def test_changed_accounts_count_as_unsaved_once_each(world):
    world.know("d")
    sizes = []
    for _ in range(2):
        for tenant in range(20):
            await send(world, 1, 0, str(tenant), key="k" * 200)
        sizes.append(sum(runtime.state.unsaved_bytes for runtime in world.node.shards.values()))
    assert sizes[0] == sizes[1] > 20 * 100


def test_reports_pool_dead_letters():
    total = {b"d": Tally(1, dead=2)}
    tallies.add(total, tallies.decode(tallies.encode({b"d": Tally(dead=5)})))
    assert tallies.without(total, {b"d": Tally(1, dead=2)}) == {b"d": Tally(dead=5)}

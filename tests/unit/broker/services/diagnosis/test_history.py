"""Tests what GetHistory shows of a node's traffic, and to whom."""

from __future__ import annotations

from typing import Any

import pytest
from spillway.broker.core.access import PRODUCE, READ, Permissions, Scope
from spillway.broker.core.diagnosis.history import HOUR_MS, MINUTE_MS
from spillway.broker.core.policy import Policy
from spillway.broker.errors import PermissionDenied
from spillway.broker.services.auth.access import check
from spillway.broker.services.diagnosis import history as service
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.cluster.machine import Role
from spillway.v1.admin_service_pb2 import DeleteDestinationRequest
from spillway.v1.counts_pb2 import GetHistoryRequest, GetHistoryResponse
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import OUTCOME_REJECT, OUTCOME_RETRY, ProduceRecord

from tests.unit.broker.node_world import Refused, World


async def history(world: World, *destinations: str, **fields: Any) -> GetHistoryResponse:
    return await world.admin("GetHistory", GetHistoryRequest(destinations=destinations, **fields))


def numbers(point: Any) -> tuple[int | None, ...]:
    return (
        point.accepted,
        point.delivered,
        point.failed,
        point.dead_lettered,
        point.latency_mean_ms,
        point.latency_max_ms,
        point.waiting if point.HasField("waiting") else None,
    )


async def next_minute(world: World) -> None:
    world.now += MINUTE_MS - world.now % MINUTE_MS
    await world.node.history_upkeep.poll()


async def test_steps_have_counts_latencies_and_backlogs(leader: World) -> None:
    """The running step shows at once, and a step keeps its numbers when it ends. A delay is no
    latency."""
    started = leader.now
    await next_minute(leader)
    await leader.put("d", b"1", b"2", b"3", b"4")
    await leader.put("d", b"5", tenant="other", delay={"seconds": 1})
    consumer = leader.consumer(100)
    (run,) = await leader.take(consumer)
    leader.tick(300)
    leader.settle(run, position=1)
    leader.settle(run, OUTCOME_REJECT, 2)
    leader.settle((await leader.take(consumer))[0], OUTCOME_RETRY, delay={"seconds": 9999})
    leader.tick(1300)
    await leader.drain(consumer)

    wanted = (5, 3, 2, 1, 400, 600, 1)
    assert numbers((await history(leader, "d")).points[-1]) == wanted
    leader.now += MINUTE_MS  # the upkeep has not looked yet
    assert numbers((await history(leader, "d")).points[-2]) == wanted
    await next_minute(leader)
    await next_minute(leader)
    for hour in (await history(leader, "d", "d"), await history(leader)):
        assert (
            hour.step_seconds,
            len(hour.points),
            hour.points[-1].start_time.ToMilliseconds(),
        ) == (60, 60, leader.now)
        assert [numbers(one) for one in hour.points[-6:]] == [
            (0,) * 6 + (None,),
            (0,) * 7,
            (*wanted[:-1], None),
            (0,) * 6 + (None,),
            (0,) * 6 + (1,),
            (0,) * 6 + (1,),
        ]
        assert (
            numbers(hour.total) == wanted and hour.complete_since_time.ToMilliseconds() == started
        )

    tenant = await history(leader, "d", tenant="t")
    assert (tenant.step_seconds, len(tenant.points), numbers(tenant.total)) == (
        300,
        12,
        (4, 2, 2, 1, 300, 300, None),
    )
    while leader.now < started + HOUR_MS + 3 * MINUTE_MS:
        await next_minute(leader)
    hour, day = await history(leader, "d"), await history(leader, "d", day=True)
    assert not hour.total.accepted and not hour.HasField("complete_since_time")
    assert (day.step_seconds, len(day.points), numbers(day.points[-2])) == (3600, 24, wanted)


async def test_a_route_counts_by_its_copies_and_a_tenant_with_its_endpoints(leader: World) -> None:
    leader.know("a", "b", policy=Policy(tenant_endpoints_max=2))
    leader.route("all", "a", "b")
    await leader.put("all", b"x")
    for name in ("a", "d"):
        await leader.put(name, b"x", tenant="t#2")
    assert numbers((await history(leader)).total) == (4, 0, 0, 0, 0, 0, 4)
    assert [
        (await history(leader, "a", "b", "d", tenant=tenant)).total.accepted
        for tenant in ("t", "t#2", "")
    ] == [3, 2, 0]
    assert (await history(leader, "a", "b", "d", tenant="t", exact_tenant=True)).total.accepted == 2


async def test_an_entry_is_counted_by_its_proposer_alone(leader: World) -> None:
    """That holds if it is applied after the leadership has ended."""
    leader.ingest(ProduceRecord(destination="d", message=Message(payload=b"x")))
    leader.host.before_collect()
    ((shard, command),) = [
        (shard, command) for shard in leader.node.shards.values() if (command := shard.collect())
    ]
    shard.role_changed(Role.FOLLOWER, 2, "n2")
    for term in (1, 2):
        shard.apply(shard.applied + 1, term, command)
    assert (leader.totals("d").enqueued, (await history(leader, "d")).total.accepted) == (2, 1)


async def test_a_new_destination_has_nothing_of_a_deleted_one(leader: World) -> None:
    leader.clock_runs = True
    consumer = leader.consumer(100)
    for _ in range(2):
        await leader.put("d", b"x")
        await leader.drain(consumer)
        await next_minute(leader)
    await leader.admin("DeleteDestination", DeleteDestinationRequest(name="d"))
    leader.know("d")
    for count in range(2):
        assert [
            (await history(leader, "d", **fields)).total.accepted
            for fields in ({}, {"tenant": "t"}, {"day": True})
        ] == [count] * 3
        await leader.put("d", b"x")


async def test_without_names_a_token_gets_what_it_covers_wholly(
    leader: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.know("a1", "a2")
    for count, name in enumerate(("a1", "a2", "d"), 1):
        await leader.put(name, *[b"x"] * 10 ** (count - 1))
    for scopes, wanted in (
        ([Scope(READ)], 111),
        ([Scope(READ, "a*"), Scope(READ, "d", "t"), Scope(PRODUCE)], 11),
        ([Scope(READ, "z")], 0),
    ):
        enter(Principal("token", Permissions(scopes)))
        found = await history(leader)
        assert (found.total.accepted, found.total.waiting, found.truncated) == (
            wanted,
            wanted,
            False,
        )

    monkeypatch.setattr(service, "COVERED_MAX", 1)
    enter(Principal("token", Permissions([Scope(READ, "a*")])))
    assert (await history(leader)).truncated


def test_a_customer_reads_only_its_own_tenant() -> None:
    customer, method = (
        Principal("token", Permissions([Scope(READ, "a*", "t")])),
        "/spillway.v1.AdminService/GetHistory",
    )
    check(method, GetHistoryRequest(destinations=["a1", "a2"], tenant="t"), customer)
    for names, tenant in (
        ([], None),
        ([], "t"),
        (["a1"], None),
        (["a1"], "u"),
        (["a1"], "*"),
        (["a1", "d"], "t"),
    ):
        with pytest.raises(PermissionDenied):
            check(method, GetHistoryRequest(destinations=names, tenant=tenant), customer)


@pytest.mark.parametrize(
    ("names", "fields", "error"),
    [
        ([], {"tenant": "t"}, "destinations: is required"),
        (["d"] * 101, {}, "at most 100"),
        (["d", "none"], {}, "NOT_FOUND.*none"),
        ([""], {}, r"destinations\[0\]"),
        (["d"], {"tenant": "a\0b"}, "tenant"),
    ],
)
async def test_wrong_requests(
    leader: World, names: list[str], fields: dict[str, str], error: str
) -> None:
    with pytest.raises(Refused, match=error):
        await history(leader, *names, **fields)

"""Tests that a skipped message is done, and is not taken for a delivery."""

from __future__ import annotations

import asyncio

import pytest
from spillway.cluster.machine import Role
from spillway.contract.limits import CONCURRENCY
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_DOWN,
    OUTCOME_REJECT,
    OUTCOME_RETRY,
    OUTCOME_SKIP,
    OUTCOME_THROTTLED,
    SETTLEMENT_RESULT_ALREADY_SETTLED,
)

from tests.unit.broker.node_world import payloads


async def run_of(world, *sent):
    """Returns a consumer, and the run that it gets of these payloads."""
    await world.put("d", *sent)
    consumer = world.consumer(100)
    (run,) = await world.take(consumer)
    return consumer, run


async def test_skipped_messages_count_as_discarded_and_only_once(leader):
    _, run = await run_of(leader, b"1", b"2", b"3", b"4")
    for outcome, position in (OUTCOME_SKIP, 1), (OUTCOME_ACK, 2), (OUTCOME_SKIP, 3):
        assert not leader.settle(run, outcome, position).errors
        assert leader.settle(run, outcome, position).results == [SETTLEMENT_RESULT_ALREADY_SETTLED]
    assert leader.settle(run, OUTCOME_SKIP, 1).results == [SETTLEMENT_RESULT_ALREADY_SETTLED]

    totals = leader.totals("d")
    assert (totals.acked, totals.discarded, totals.messages, totals.leases) == (1, 3, 0, 0)
    (hour,) = (
        await leader.admin(
            "ListDeliveryCounts", ListDeliveryCountsRequest(destination="d", tenant="t")
        )
    ).counts
    assert (hour.delivered, hour.discarded, hour.failed) == (1, 3, 0)


@pytest.mark.parametrize("position", [0, 1])
async def test_a_skip_that_waits_for_its_node_to_be_elected_stays_a_skip(leader, position):
    _, run = await run_of(leader, b"1", b"2", b"3")
    shard = leader.node.shards[run.shard]
    shard.role_changed(Role.FOLLOWER, 1, None)
    call = leader.settle(run, OUTCOME_SKIP, position)
    assert not call.done.done()
    shard.role_changed(Role.LEADER, 1, "n1")
    while not call.done.done():
        await asyncio.sleep(0)
        leader.host.turn()

    (hour,) = (
        await leader.admin(
            "ListDeliveryCounts", ListDeliveryCountsRequest(destination="d", tenant="t")
        )
    ).counts
    assert (hour.discarded, hour.failed, leader.totals("d").leases) == (
        position + 1,
        0,
        1,
    ) and not call.errors


@pytest.mark.parametrize(("outcome", "delivered"), [(OUTCOME_SKIP, False), (OUTCOME_ACK, True)])
async def test_a_skip_is_no_sign_of_life(leader, outcome, delivered):
    """Notices of failures end with these times, and so does the time after which a dead endpoint is
    disabled."""
    _, run = await run_of(leader, b"1")
    leader.settle(run, outcome)
    times = [leader.node.shards.delivered_ms(subject, leader.now) for subject in (b"d", b"d\0t")]
    assert [bool(ms) for ms in (*times, leader.totals("d").shared_ms)] == [delivered] * 3


@pytest.mark.parametrize(
    ("failure", "subject"), [(OUTCOME_THROTTLED, b"d\0t"), (OUTCOME_DOWN, b"d")]
)
async def test_after_a_skipped_probe_the_next_one_follows_at_once_and_the_backoff_goes_on(
    leader, failure, subject
):
    consumer, run = await run_of(leader, *[b"%d" % i for i in range(9)])
    leader.settle(run, failure, 0)
    leader.tick(60_000)
    for expected in b"012":
        (probe,) = await leader.take(consumer)
        assert payloads([probe]) == [bytes([expected])]
        leader.settle(probe, OUTCOME_SKIP)

    (probe,) = await leader.take(consumer)
    leader.settle(probe, failure)
    assert leader.node.breakers.failed[subject][1] == 2 and not await leader.take(consumer)
    leader.tick(60_000)
    assert [len(run.messages) for run in await leader.drain(consumer)] == [1, 5]


@pytest.mark.parametrize(("first", "failures_fall"), [(OUTCOME_SKIP, False), (OUTCOME_ACK, True)])
async def test_a_lease_that_ends_with_a_skip_is_a_success_only_if_it_delivered_something(
    leader, first, failures_fall
):
    consumer, run = await run_of(leader, b"1", b"2", b"3")
    leader.settle(run, OUTCOME_RETRY, 0, delay={})
    (run,) = await leader.take(consumer)
    tenant = leader.node.scheduler.destinations[b"d"].tenants[b"t"]
    before = tenant.failures
    leader.settle(run, first, 0)
    leader.settle(run, OUTCOME_SKIP)
    assert before and (tenant.failures < before) == failures_fall


@pytest.mark.parametrize(
    ("outcome", "reason", "grows"),
    [
        (OUTCOME_SKIP, "", True),
        (OUTCOME_RETRY, "mapping.body: no such key", True),
        (OUTCOME_RETRY, "HTTP 500", False),
    ],
)
async def test_what_gets_no_request_does_not_keep_a_tenants_concurrency_down(
    leader, outcome, reason, grows
):
    """Only one lease in seven is delivered."""
    await leader.change(http={"url_per_tenant": True, "concurrency_auto": True})
    await leader.set_tenant(http={"url": "https://own.example/"})
    for key in range(200):
        await leader.put("d", b"x", key=str(key))
    consumer, runs = leader.consumer(1000), []
    for i in range(170):
        runs += await leader.take(consumer)
        leader.tick(1)
        leader.settle(
            runs[i], outcome if i % 7 else OUTCOME_ACK, reason=reason, delay={"seconds": 60}
        )
    assert (
        leader.node.scheduler.destinations[b"d"].tenants[b"t"].concurrency.limit > CONCURRENCY
    ) == grows


async def test_a_gap_is_told_with_the_next_message_that_is_delivered(leader):
    consumer, run = await run_of(leader, b"dead", b"skipped", b"good")
    leader.settle(run, OUTCOME_REJECT, 0)
    (run,) = await leader.take(consumer)
    leader.settle(run, OUTCOME_SKIP, 0)
    leader.settle(run, OUTCOME_RETRY, 1, delay={})
    (run,) = await leader.take(consumer)
    assert (payloads([run]), run.gap.count) == ([b"good"], 1)


async def test_skipped_messages_do_not_count_against_a_rate_limit(leader):
    await leader.change(policy={"tenant_limit": {"messages_per_second": 2}})
    consumer, run = await run_of(leader, *[b"%d" % i for i in range(6)])
    leader.settle(run, OUTCOME_SKIP)
    assert payloads(await leader.drain(consumer)) == [b"2", b"3"]


async def test_a_replay_brings_back_what_was_skipped(leader):
    await leader.change(policy={"keep_delivered": {"seconds": 3600}})
    consumer, run = await run_of(leader, b"1", b"2")
    leader.settle(run, OUTCOME_SKIP)
    await leader.admin("ReplayMessages", ReplayMessagesRequest(destination="d"))
    assert payloads(await leader.drain(consumer)) == [b"1", b"2"]

"""Tests the bulk lane beside the live one."""

from __future__ import annotations

import pytest
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import LANE_BULK, OUTCOME_REJECT, OUTCOME_RETRY

from tests.unit.broker.node_world import Problem, payloads


@pytest.mark.parametrize("options", [{}, {"ttl": {"seconds": 60}}], ids=["plain", "with options"])
async def test_each_lane_of_a_key_has_its_own_order(leader, options):
    await leader.put("d", b"b1", b"b2", lane=LANE_BULK, **options)
    consumer = leader.consumer(100)
    (bulk,) = await leader.take(consumer)
    assert (bulk.key, bulk.lane) == ("k", LANE_BULK)
    leader.settle(bulk, OUTCOME_RETRY, 0, delay={"seconds": 1})
    await leader.put("d", b"l1", b"l2")
    await leader.put("d", b"b3", lane=LANE_BULK, **options)
    assert payloads(await leader.drain(consumer)) == [b"l1", b"l2"]
    leader.tick(1000)
    assert payloads(await leader.drain(consumer)) == [b"b1", b"b2", b"b3"]


async def test_live_queues_go_first_and_bulk_ones_do_not_starve(leader):
    for i in range(30):
        await leader.put("d", b"b", key=f"k{i}", lane=LANE_BULK)
    for i in range(30):
        await leader.put("d", b"l", key=f"k{i}")
    assert sorted(payloads(await leader.take(leader.consumer(20)))) == [b"b"] * 2 + [b"l"] * 18


async def test_copies_and_dead_letters_stay_in_their_lane(leader):
    leader.route("source", "d")
    await leader.put("source", b"x", lane=LANE_BULK)
    consumer = leader.consumer(100)
    (copy,) = await leader.take(consumer) or await leader.take(consumer)
    leader.settle(copy, OUTCOME_REJECT)
    await leader.admin("RedriveDeadLetters", pb.RedriveDeadLettersRequest(destination="d"))
    (again,) = await leader.take(consumer)
    assert (copy.lane, again.lane, again.key) == (LANE_BULK, LANE_BULK, "k")


async def test_operators_see_and_purge_both_lanes_of_a_key(leader):
    await leader.put("d", b"b1", b"b2", lane=LANE_BULK)
    await leader.put("d", b"l1")
    queue = {"destination": "d", "tenant": "t", "key": "k"}
    assert (await leader.admin("PeekMessages", pb.PeekMessagesRequest(**queue))).count == 3
    await leader.admin("PurgeMessages", pb.PurgeMessagesRequest(**queue))
    assert leader.totals("d").messages == 0


async def test_an_unknown_lane_is_refused(leader):
    with pytest.raises(Problem, match=r"records\[0\].lane"):
        await leader.put("d", b"x", lane=7)

"""Tests policies, routes and operators' calls on three nodes that share a destination's queues. Any
node answers for all."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
import pytest
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.message_pb2 import ERROR_CODE_OVER_BUDGET, ERROR_CODE_UNAVAILABLE
from spillway.v1.queue_service_pb2 import (
    OUTCOME_REJECT,
    ProduceRequest,
    Settlement,
)
from spillway.v1.queue_service_pb2_grpc import QueueServiceStub

from tests.integration.plain_client import CALL_SECONDS, leases, produce, record, settle
from tests.waiting import block_until

# One process runs all tests that share the cluster.
pytestmark = pytest.mark.xdist_group("policies")

KEYS = 60  # enough for every shard of every node


def destination(channel: grpc.Channel, name: str, **policy: Any) -> None:
    """Creates or changes a destination."""
    AdminServiceStub(channel).UpdateDestination(
        pb.UpdateDestinationRequest(
            destination=pb.Destination(name=name, policy=pb.DeliveryPolicy(**policy)),
            allow_missing=True,
        ),
        timeout=CALL_SECONDS,
    )


def fill(channel: grpc.Channel, name: str, each: int = 1, size: int = 1) -> None:
    """Produces `each` messages for many keys, in order for each key."""
    for n in range(each):
        response = produce(
            channel, *(record(name, key=f"k{k}", payload=b"%d" % n * size) for k in range(KEYS))
        )
        assert not response.errors, response.errors[0]


def reject(channel, runs):
    """Makes the first message of each run a dead letter."""
    response = settle(
        channel,
        *(
            Settlement(
                shard=run.shard,
                fencing_token=run.fencing_token,
                outcome=OUTCOME_REJECT,
                sequence=run.messages[0].sequence,
            )
            for run in runs
        ),
    )
    assert not response.errors, response.errors[0]


def stats(channel: grpc.Channel, name: str) -> pb.DestinationStats:
    """Returns a destination's counts over all nodes, once every shard has reported."""
    ask = partial(
        AdminServiceStub(channel).GetDestinationStats,
        pb.GetDestinationStatsRequest(name=name),
        timeout=CALL_SECONDS,
    )
    return block_until(lambda: not (answer := ask()).shards_missing and answer).stats


def test_dead_letters_of_all_nodes_are_redriven_and_purged(channels: list[grpc.Channel]) -> None:
    """One call to one node puts back the dead letters of all nodes, ahead of messages that came
    later. Another call removes them."""
    fill(channels[0], "d", 2)
    reject(channels[1], leases(channels[1], "d", KEYS, run_messages_max=1))
    assert stats(channels[2], "d").dead_letters == KEYS
    admin = AdminServiceStub(channels[2])
    counted = list(
        admin.RedriveDeadLetters(pb.RedriveDeadLettersRequest(destination="d", validate_only=True))
    )
    assert [(one.redriven, one.done) for one in counted] == [(KEYS, True)]
    done = list(
        admin.RedriveDeadLetters(
            pb.RedriveDeadLettersRequest(destination="d", messages_per_second=1000),
            timeout=60,
        )
    )
    assert done[-1].done and done[-1].redriven == KEYS
    runs = leases(channels[0], "d", KEYS, credit=10_000, run_messages_max=10)
    assert all([m.message.payload for m in run.messages] == [b"0", b"1"] for run in runs)
    reject(channels[0], runs)
    assert (
        admin.PurgeDeadLetters(
            pb.PurgeDeadLettersRequest(destination="d", whole_destination=True),
            timeout=CALL_SECONDS,
        ).dead_letters
        == KEYS
    )
    left = stats(channels[1], "d")
    assert (left.dead_letters, left.messages, left.redriven_total) == (0, KEYS, KEYS)


def test_peek_purge_and_top_tenants_of_all_nodes(channels: list[grpc.Channel]) -> None:
    """`PeekMessages`, `PurgeMessages` and `ListTopTenants` cover the shards of all nodes, whichever
    node is asked."""
    fill(channels[0], "peeked", 2)
    for i, channel in enumerate(channels):
        answer = AdminServiceStub(channel).PeekMessages(
            pb.PeekMessagesRequest(destination="peeked", tenant="t", key=f"k{i}"),
            timeout=CALL_SECONDS,
        )
        assert ([m.message.payload for m in answer.messages], answer.count) == ([b"0", b"1"], 2)
        top = AdminServiceStub(channel).ListTopTenants(
            pb.ListTopTenantsRequest(destination="peeked"), timeout=CALL_SECONDS
        )
        assert [(t.tenant, t.messages) for t in top.tenants] == [("t", 2 * KEYS)]
    purged = AdminServiceStub(channels[1]).PurgeMessages(
        pb.PurgeMessagesRequest(destination="peeked", tenant="t", key="k7"), timeout=CALL_SECONDS
    )
    assert (purged.messages, purged.queues) == (2, 1)
    purged = AdminServiceStub(channels[2]).PurgeMessages(
        pb.PurgeMessagesRequest(destination="peeked", whole_destination=True), timeout=CALL_SECONDS
    )
    assert (
        purged.messages == 2 * (KEYS - 1) and stats(channels[0], "peeked").purged_total == 2 * KEYS
    )


def test_a_budget_counts_what_waits_on_all_nodes(channels: list[grpc.Channel]) -> None:
    """A budget counts the messages on all nodes. Soon after it is full, every node refuses more,
    and names the destination."""
    fill(channels[0], "full", size=4000)
    # More than any one node has, and less than all.
    destination(channels[0], "full", retention=pb.Retention(bytes_max=200_000))
    admin = AdminServiceStub(channels[0])

    def refusals(channel, key):
        """Takes a stored record back, so that no number of tries fills a node."""
        if not (errors := produce(channel, record("full", key=key)).errors):
            admin.PurgeMessages(
                pb.PurgeMessagesRequest(destination="full", tenant="t", key=key),
                timeout=CALL_SECONDS,
            )
        return errors

    tries = [partial(refusals, channels[n % 3], f"new{n}") for n in range(KEYS // 2)]
    for one in tries:
        (error,) = block_until(one)
        assert error.code == ERROR_CODE_OVER_BUDGET and "destination 'full'" in error.description
    admin.PurgeMessages(
        pb.PurgeMessagesRequest(destination="full", whole_destination=True), timeout=CALL_SECONDS
    )
    for one in tries[:3]:
        block_until(lambda one=one: not one())


def test_routes_through_every_node_at_once_do_not_wait_for_each_other(
    channels: list[grpc.Channel],
) -> None:
    """Each node can forward messages of a route while it copies those that others forwarded to it.
    tests/simulation/cluster/test_forwarding.py checks that this needs no timeout."""
    for name in ("a", "b", "c"):
        destination(channels[0], name)
    AdminServiceStub(channels[0]).CreateRoute(
        pb.CreateRouteRequest(
            route=pb.Route(
                source="s", targets=[pb.RouteTarget(destination=name) for name in ("a", "b", "c")]
            )
        ),
        timeout=CALL_SECONDS,
    )

    def send(channel):
        """Sends until 30 requests are confirmed, and returns the number of records that are
        confirmed and that were sent. A starved machine can cost the cluster its leaders, and
        without a producer id, the outcome of the records under way is then unknown."""
        request = ProduceRequest(records=[record("s", key=f"k{k}") for k in range(KEYS)])
        missing, confirmed, sent = 30, 0, 0
        while missing:
            assert sent < 20 * 30 * KEYS, "the cluster keeps refusing records"
            requests = iter([request] * missing)
            for response in QueueServiceStub(channel).Produce(requests, timeout=3 * CALL_SECONDS):
                assert all(error.code == ERROR_CODE_UNAVAILABLE for error in response.errors)
                missing -= not response.errors
                confirmed += KEYS - len(response.errors)
                sent += KEYS
        return confirmed, sent

    with ThreadPoolExecutor(6) as pool:
        confirmed, sent = map(sum, zip(*pool.map(send, channels * 2), strict=True))

    def copied():
        stored, *others = {stats(channels[0], name).enqueued_total for name in ("a", "b", "c")}
        return not others and stored >= confirmed and stored

    assert block_until(copied) <= sent

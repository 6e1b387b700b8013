"""Tests that what a customer has sent again keeps to a rate, also on other nodes."""
from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from spillway.broker.core.access import ADMIN, RESEND, Grants, Scope
from spillway.broker.services.auth.access import Authorize
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.customer_limits import RESENT_PER_SECOND
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.broker.services.rpc.unhurried import passed_on, slow_down, slow_rate, take_over
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.queue_service_pb2 import OUTCOME_DOWN, OUTCOME_REJECT, OUTCOME_RETRY


@pytest.mark.parametrize(("scope", "rate"), [(Scope(RESEND, "d", "t"), RESENT_PER_SECOND), (Scope(RESEND, "d"), 0),
                                             (Scope(ADMIN, "d", "t"), 0)])
async def test_only_a_customer_is_slowed_down_and_other_nodes_learn_it(scope, rate):
    enter(Principal("caller", Grants([scope])))
    async with AsyncExitStack() as turn:
        await Authorize(Audit())._admit("/spillway.v1.AdminService/ReplayMessages",
                                        ReplayMessagesRequest(destination="d", tenant="t"), turn)
    metadata = passed_on({"metadata": (("other", "1"),)})["metadata"]
    slow_down(0)
    take_over(SimpleNamespace(invocation_metadata=lambda: metadata))
    assert slow_rate() == rate and ("other", "1") in metadata


@pytest.mark.parametrize(("method", "asked", "settlement"), [
    ("RetryStuckQueues", pb.RetryStuckQueuesRequest(), {"outcome": OUTCOME_RETRY, "delay": {"seconds": 60}}),
    ("RedriveDeadLetters", pb.RedriveDeadLettersRequest(messages_per_second=100_000), {"outcome": OUTCOME_REJECT}),
    ("ReplayMessages", ReplayMessagesRequest(), {})])
async def test_a_marked_call_waits_for_its_messages(leader, monkeypatch, method, asked, settlement):
    await leader.change(policy={"keep_delivered": {"seconds": 3600}})
    for key in "abcd":
        await leader.put("d", b"x", key=key)
    for run in await leader.take(leader.consumer(4)):
        leader.settle(run, **settlement)
    slept, sleep = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: slept.append(seconds) or sleep(0))
    slow_down(1)
    asked.destination, asked.tenant = "d", "t"
    await leader.admin(method, asked)
    assert sum(slept) > 3


async def test_a_tenants_retry_opens_no_gate_of_the_destination_or_of_an_operator(leader):
    await leader.put("d", b"x")
    leader.settle(*await leader.take(leader.consumer(1)), OUTCOME_DOWN)
    await leader.admin("ParkDelivery", pb.ParkDeliveryRequest(destination="d", tenant="t", duration={"seconds": 60}))
    before = await leader.admin("ListGates", pb.ListGatesRequest(destination="d"))
    await leader.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d", tenant="t"))
    assert len(before.gates) == 2 and await leader.admin("ListGates", pb.ListGatesRequest(destination="d")) == before

"""Tests that what a customer has sent again yields to traffic, also on other nodes."""

from __future__ import annotations

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from spillway.broker.core.access import ADMIN, RESEND, Permissions, Scope
from spillway.broker.core.admission import prices
from spillway.broker.services.auth.access import AuthorizationGuard
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.quotas import Quotas
from spillway.broker.services.rpc.principal import Limits, Principal, enter
from spillway.broker.services.rpc.unhurried import UNHURRIED, passed_on, take_over
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.queue_service_pb2 import OUTCOME_DOWN, OUTCOME_REJECT


@pytest.mark.parametrize(
    ("scope", "marked"),
    [(Scope(RESEND, "d", "t"), True), (Scope(RESEND, "d"), False), (Scope(ADMIN, "d", "t"), False)],
)
async def test_only_a_customer_is_slowed_down_and_other_nodes_learn_it(scope, marked):
    enter(Principal("caller", Permissions([scope])))
    async with AsyncExitStack() as turn:
        await AuthorizationGuard(Quotas(Limits()), Audit())._admit(
            "/spillway.v1.AdminService/ReplayMessages",
            ReplayMessagesRequest(destination="d", tenant="t"),
            turn,
        )
    metadata = passed_on({"metadata": (("other", "1"),)})["metadata"]
    UNHURRIED.set(False)
    take_over(SimpleNamespace(invocation_metadata=lambda: metadata))
    assert UNHURRIED.get() == marked and ("other", "1") in metadata


@pytest.mark.parametrize(
    ("method", "asked", "settlement"),
    [
        (
            "RedriveDeadLetters",
            pb.RedriveDeadLettersRequest(messages_per_second=100_000),
            {"outcome": OUTCOME_REJECT},
        ),
        ("ReplayMessages", ReplayMessagesRequest(), {}),
    ],
)
async def test_what_is_sent_again_is_best_effort_work(leader, method, asked, settlement):
    await leader.change(policy={"keep_delivered": {"seconds": 3600}})
    for key in "abcd":
        await leader.put("d", b"x", key=key)
    for run in await leader.take(leader.consumer(4)):
        leader.settle(run, **settlement)
    asked.destination, asked.tenant = "d", "t"
    await leader.admin(method, asked)
    assert leader.node.context.admission.best_effort >= prices.of_leases(4, 0)


async def test_a_tenants_retry_opens_no_gate_of_the_destination_or_of_an_operator(leader):
    await leader.put("d", b"x")
    leader.settle(*await leader.take(leader.consumer(1)), OUTCOME_DOWN)
    await leader.admin(
        "ParkDelivery",
        pb.ParkDeliveryRequest(destination="d", tenant="t", duration={"seconds": 60}),
    )
    before = await leader.admin("ListGates", pb.ListGatesRequest(destination="d"))
    await leader.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d", tenant="t"))
    assert (
        len(before.gates) == 2
        and await leader.admin("ListGates", pb.ListGatesRequest(destination="d")) == before
    )

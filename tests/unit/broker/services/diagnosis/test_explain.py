"""Tests that what is said of a tenant is true of that tenant: forecasts, throttling, delays, stuck
queues, and full slots."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.diagnosis import last_deliveries
from spillway.broker.core.diagnosis.incidents import Kind, Notification
from spillway.broker.core.diagnosis.last_deliveries import GENERATION_MS, RecentDeliveries
from spillway.broker.runtime.jobs.notifier import notification_payload
from spillway.broker.services.diagnosis.explain import merged
from spillway.cli.commands.check.health import Bounds, Level, judge
from spillway.client import DestinationReport, DestinationStats, Explanation, FailureKind
from spillway.client.admin.convert import from_pb
from spillway.contract.reasons import UNTRIED, is_throttling, reach_of
from spillway.dispatcher.http.result import Failure
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import (
    OUTCOME_DOWN,
    OUTCOME_REJECT,
    OUTCOME_RETRY,
    OUTCOME_THROTTLED,
)

from tests.golden import golden

HOUR = Duration(seconds=3600)
AUTO = "--concurrency-max auto"


async def explain(world, tenant=None, key=None):
    return await world.admin("Explain", pb.ExplainRequest(destination="d", tenant=tenant, key=key))


async def stats(world):
    return (await world.admin("GetDestinationStats", pb.GetDestinationStatsRequest(name="d"))).stats


async def fill(world, tenant, keys):
    for key in range(keys):
        await world.put("d", b"x", tenant=tenant, key=f"k{key}")


async def deliver(world, tenant, keys, *outcome, **fields):
    """Stores a message for each of some keys, and settles them all in the same way."""
    await fill(world, tenant, keys)
    consumer = world.consumer(keys)
    for run in await world.take(consumer):
        world.settle(run, *outcome, **fields)
    world.node.scheduler.unsubscribe(consumer)


# Forecasts


async def test_a_tenant_has_its_own_pace_or_none(leader):
    await deliver(leader, "quick", 20)
    await deliver(leader, "slow", 2)
    for tenant in ("quick", "slow", "new"):
        await fill(leader, tenant, 10)
    leader.consumer(0)
    leader.now += 10_000
    assert (
        "in about 5 s" in (await explain(leader, "quick")).sentence
        and "in about 50 s" in (await explain(leader, "slow")).sentence
    )
    assert (await explain(leader, "slow", "k0")).HasField("drain_time")
    assert not (await explain(leader, "new")).HasField("drain_time") and not (
        await explain(leader, "new", "k0")
    ).HasField("drain_time")
    leader.now += 2 * GENERATION_MS
    assert not (await explain(leader, "quick")).HasField("drain_time")


@pytest.mark.parametrize("trouble", ["retry", "throttled", "operator", "delay"])
async def test_what_does_not_go_on_has_no_forecast_despite_earlier_successes(leader, trouble):
    await deliver(leader, "t", 5)
    if trouble == "operator":
        await fill(leader, "t", 1)
        await leader.admin(
            "ParkDelivery", pb.ParkDeliveryRequest(destination="d", tenant="t", duration=HOUR)
        )
    elif trouble == "delay":
        await leader.put("d", b"x", key="later", delay=HOUR)
    else:
        await deliver(
            leader, "t", 1, OUTCOME_RETRY if trouble == "retry" else OUTCOME_THROTTLED, delay=HOUR
        )
    await fill(leader, "neighbour", 3)
    leader.consumer(0)
    for subject in ((), ("t",), ("t", "k0")):
        assert not (await explain(leader, *subject)).HasField("drain_time"), subject


async def test_nothing_moves_without_a_success(leader, monkeypatch):
    await deliver(leader, "good", 3)
    await deliver(leader, "bad", 1, OUTCOME_RETRY, reason="HTTP 500", delay=HOUR)
    leader.now += 1
    for tenant in ("good", "bad", "new"):
        await leader.put("d", b"x", tenant=tenant, key="more")
    monkeypatch.setattr(leader.host, "turn", lambda: None)
    leader.consumer(100)
    for tenant, why in (
        ("good", "being delivered"),
        ("bad", "failed (HTTP 500)"),
        ("new", "their turn"),
    ):
        assert why in golden((await explain(leader, tenant)).why)


async def test_an_outage_of_a_relay_is_why_every_tenant_waits(leader):
    """Also one that had no request since, or failed before. The relay's words may be about another
    tenant's events."""
    await deliver(leader, "failed", 1, OUTCOME_THROTTLED, reason="HTTP 401", delay=HOUR)
    leader.now += 1
    reason = "relay unavailable: HTTP 500: cannot read ada's event"
    await deliver(leader, "probed", 1, OUTCOME_DOWN, reason=reason, delay=HOUR)
    await fill(leader, "new", 1)

    whole = await explain(leader)
    assert whole.last_failure.reason == reason and reason in whole.why
    assert whole.remedy.startswith("start or fix the relay")
    for subject in (("failed",), ("probed",), ("new",), ("new", "k0")):
        explained = await explain(leader, *subject)
        assert explained.cause == pb.STALL_CAUSE_PARKED
        assert explained.last_failure.reason == "relay unavailable"

    await leader.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d"))
    assert not (await explain(leader, "new")).HasField("last_failure")


def test_deliveries_are_remembered_for_a_while_and_of_a_bounded_number_of_tenants(monkeypatch):
    monkeypatch.setattr(last_deliveries, "TENANTS_MAX", 2)
    known = RecentDeliveries(0)
    known.note({b"a": 30, b"b": 1, b"c": 1}, 100)
    assert (
        known.per_second(b"a", 30_000),
        known.last_ms(b"a", 30_000),
        known.last_ms(b"c", 30_000),
    ) == (1.0, 100, 0)
    assert (known.per_second(b"a", 2 * GENERATION_MS), known.last_ms(b"a", 2 * GENERATION_MS)) == (
        0.0,
        0,
    )


# Throttled or parked


@pytest.mark.parametrize(
    ("reason", "throttled"),
    [
        ("HTTP 429: slow down", True),
        ("over the quota", True),
        ("", True),
        ("HTTP 401", False),
        ("no connection: refused", False),
    ],
)
async def test_only_throttling_is_called_so(leader, reason, throttled):
    await deliver(leader, "t", 1, OUTCOME_THROTTLED, reason=reason, delay=HOUR)
    told = await explain(leader, "t")
    assert (
        "circuit breaker is open until" in told.sentence
        and ("throttled" in told.sentence) == throttled
    )
    assert from_pb(Explanation, told).last_failure.kind is (
        FailureKind.THROTTLED if throttled else FailureKind.PARKED
    )
    failure = notification_payload("id", Notification(Kind.FAILING, b"d\0t", 0, 1), told, 0)[
        "last_failure"
    ]
    assert failure["outcome"] == ("throttled" if throttled else "parked")


def test_no_failure_of_the_dispatcher_is_throttling():
    reported = set(Failure) - {Failure.WITHDRAWN}  # which is released without a reason
    assert not any(is_throttling(failure.value) for failure in reported)


def test_a_mapping_that_fails_is_neither_throttling_nor_a_dead_endpoint():
    for reason in "mapping.body: no such key", "mapping: the JSON nests too deep":
        assert not is_throttling(reason) and reach_of(reason) == UNTRIED


# Delayed and stuck


async def test_a_lease_that_is_not_committed_yet_is_no_delay(leader, monkeypatch):
    await fill(leader, "t", 3)
    await leader.put("d", b"x", key="later", delay=HOUR)
    leader.consumer(10)
    leader.node.granter.take_turn()
    monkeypatch.setattr(leader.host, "turn", lambda: None)
    now = await stats(leader)
    assert (now.queues_leased, now.queues_ready, now.queues_waiting) == (0, 3, 1)


@pytest.mark.parametrize("how", ["purge", "expire", "give up", "redrive"])
async def test_a_head_that_is_gone_is_neither_stuck_nor_delayed(leader, how):
    await deliver(leader, "t", 1, OUTCOME_REJECT)
    await deliver(leader, "t", 1, OUTCOME_RETRY, delay=HOUR)
    await fill(leader, "stays", 1)
    before = await stats(leader)
    if how == "purge":
        await leader.admin(
            "PurgeMessages", pb.PurgeMessagesRequest(destination="d", tenant="t", whole_tenant=True)
        )
    elif how == "give up":
        await leader.admin(
            "DeadLetterStuckQueues",
            pb.DeadLetterStuckQueuesRequest(destination="d", whole_destination=True),
        )
    elif how == "redrive":
        await leader.admin(
            "RedriveDeadLetters",
            pb.RedriveDeadLettersRequest(destination="d"),
        )
    else:
        await leader.change(policy={"ttl": Duration(seconds=60)})
        leader.tick(61_000)
        await fill(leader, "stays", 1)
    after = await stats(leader)
    assert [(one.queues_stuck, one.queues_waiting) for one in (before, after)] == [(1, 1), (0, 0)]
    assert not (await explain(leader)).queues_stuck


async def test_a_tenant_without_messages_is_not_listed_as_parked_and_is_forgotten_in_time(leader):
    breakers = leader.node.breakers
    for tenant in ("gone", "stays"):
        await deliver(leader, tenant, 1, OUTCOME_THROTTLED, delay=HOUR)
    await leader.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="d", tenant="gone", whole_tenant=True)
    )
    listed = await leader.admin("ListGates", pb.ListGatesRequest(destination="d"))
    assert [gate.tenant for gate in listed.gates] == ["stays"] and (
        await stats(leader)
    ).parked_tenants == 1
    breakers.reset_unused()
    # The receiver asked for an hour, and new messages still wait for that.
    assert len(breakers.failed) == 2
    leader.tick(3_600_000)
    breakers.reset_unused()
    assert list(breakers.failed) == [b"d\0stays"]


# Full slots


async def behind(world, credit, **http):
    """Makes a backlog of the tenant "t", of which a consumer has taken what it can."""
    await world.change(http=http)
    if http.get("url_per_tenant"):
        await world.set_tenant(http={"url": "https://own.example/"})
    await fill(world, "t", 40)
    return await world.take(world.consumer(credit))


@pytest.mark.parametrize(
    ("credit", "http", "advised"),
    [
        (16, {"url": "https://h/"}, True),
        (100, {"url_per_tenant": True}, True),
        (2, {"url": "https://h/"}, False),
        (40, {"url": "https://h/"}, False),
        (2, {"url_per_tenant": True}, False),
        (16, {"url": "https://h/", "concurrency_auto": True}, False),
        (100, {"url_per_tenant": True, "concurrency_auto": True}, False),
    ],
)
async def test_auto_is_advised_only_behind_full_slots_of_a_fixed_number(
    leader, credit, http, advised
):
    await behind(leader, credit, **http)
    for tenant in (None, "t"):
        told = await explain(leader, tenant)
        assert (AUTO in told.remedy, told.slots_full) == (advised, advised), told.sentence


async def test_auto_is_not_advised_for_a_receiver_that_fails(leader):
    first, *_ = await behind(leader, 16, url="https://h/")
    leader.settle(first, OUTCOME_RETRY, reason="timeout")
    told = await explain(leader)
    assert "destination failed (timeout)" in golden(told.why) and AUTO not in told.remedy


async def test_a_limit_that_failures_lowered_is_named(leader):
    await fill(leader, "t", 5)
    await leader.take(leader.consumer(2))
    flow = leader.node.scheduler.destinations[b"d"]
    flow.congestion.limit = 2.0
    flow.update_slots()
    told = await explain(leader)
    assert "to 2 leases" in golden(told.why) and AUTO not in told.remedy


async def test_check_mentions_full_slots_and_warns_if_they_last(leader):
    await behind(leader, 16, url="https://h/")
    reports = {
        "d": DestinationReport(
            "d", from_pb(DestinationStats, await stats(leader), shards_missing=()), True
        )
    }
    backlogs = {"d": from_pb(Explanation, await explain(leader))}
    cluster = type("Cluster", (), {"groups": (), "problems": ()})
    bounds = dict.fromkeys(("age", "backlog", "dead"), Bounds(None, None))
    for seconds, level in ((5, Level.OK), (61, Level.WARNING)):
        [found] = judge(
            cluster,
            reports,
            bounds,
            datetime.fromtimestamp(leader.now / 1000, UTC) + timedelta(seconds=seconds),
            backlogs,
        )
        assert found.level is level and 'concurrency_max = "auto"' in found.what


# Admission


@pytest.mark.parametrize("admits", [True])
async def test_a_backlog_without_funds_is_said_to_be_paced(leader, monkeypatch):
    await leader.put("d", b"x", tenant="importer")
    leader.now += 60_000
    admission = leader.node.context.admission
    monkeypatch.setattr(admission, "fund_leases", lambda tenants: None)
    admission.is_high_priority(b"quiet", 0.0)
    admission.refresh()
    admission.funds.balance = -1.0
    leader.consumer(10)
    leader.host.turn()
    assert [
        "reduced rate" in (await explain(leader, tenant)).why
        for tenant in (None, "importer", "quiet")
    ] == [True, True, False]


@pytest.mark.parametrize("admits", [True])
async def test_a_tenant_that_waits_for_admission_is_told_once_whichever_node_it_waits_at(leader):
    admission = leader.node.context.admission
    first = await admission.enter(b"importer", admission.controller.window)
    second = asyncio.ensure_future(admission.enter(b"importer", 0.01))
    await asyncio.sleep(0)
    waits = await explain(leader, "importer")
    total = merged(
        pb.ExplainRequest(destination="d", tenant="importer"),
        [pb.ExplainResponse(messages=5), waits, waits],
        0,
    )
    assert sum("waiting for admission" in problem.what for problem in total.problems) == 1
    assert "admission" not in str(await explain(leader, "quiet"))
    admission.leave(first)
    admission.leave(await second)
    assert "admission" not in str(await explain(leader, "importer"))

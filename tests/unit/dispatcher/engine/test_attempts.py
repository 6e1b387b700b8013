"""A busy dispatcher reports a bounded number of successes."""
from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from spillway.contract.limits import ATTEMPTS_KEPT
from spillway.contract.trial import TEST_KEY_PREFIX, TESTS_KEPT
from spillway.dispatcher.engine.attempts import SUCCESSES_MAX, AttemptLog
from spillway.dispatcher.ports import DELIVERED, Action, Outcome, Report


@pytest.mark.parametrize(("busy", "each"), [(10, ATTEMPTS_KEPT), (500, 4), (SUCCESSES_MAX, 1)])
async def test_the_busiest_tenants_report_their_latest_successes_and_all_failures(busy: int, each: int) -> None:
    reported: dict[str, list[int]] = {}

    async def record(request) -> None:
        reported.update({one.tenant: [attempt.sequence for attempt in one.attempts] for one in request.tenants})

    attempts = AttemptLog(SimpleNamespace(record=record))
    count = ATTEMPTS_KEPT if busy < SUCCESSES_MAX else 3
    for tenant, requests, outcome in (("quiet", 3, DELIVERED), ("failing", 9, Outcome(Action.RETRY)),
                                      *((f"t{i}", count, DELIVERED) for i in range(busy))):
        for sequence in range(requests):
            attempts.note(Report(outcome, {}, None, False, 1.0, 200, None), 0.1,
                          SimpleNamespace(destination="d", tenant=tenant, key="k", shard=0),
                          SimpleNamespace(id="", sequence=sequence), outcome, 1, int(outcome is not DELIVERED))
    await attempts.report()
    assert (reported["t0"], reported["quiet"], len(reported["failing"])) == (list(range(count))[-each:], [0, 1, 2][-each:], 9)


async def test_a_test_event_is_reported_at_once_however_busy_its_tenant_is() -> None:
    reports: asyncio.Queue[list[str]] = asyncio.Queue()

    async def record(request) -> None:
        reports.put_nowait([attempt.key for one in request.tenants for attempt in one.attempts])

    attempts = AttemptLog(SimpleNamespace(record=record))
    reporting = asyncio.create_task(attempts.report_tests())
    for key in [TEST_KEY_PREFIX] * 100 + ["k"] * 100:  # a producer can use such keys, too
        attempts.note(Report(DELIVERED, {}, None, False, 1.0, 200, None), 0.1,
                      SimpleNamespace(destination="d", tenant="t", key=key, shard=0),
                      SimpleNamespace(id="", sequence=1), DELIVERED, 1, 0)
    assert await asyncio.wait_for(reports.get(), 60) == [TEST_KEY_PREFIX] * TESTS_KEPT
    reporting.cancel()
    await attempts.report()
    assert reports.get_nowait() == ["k"] * ATTEMPTS_KEPT and reports.empty()

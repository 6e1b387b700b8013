"""Collects the last requests of each tenant, and reports them to the broker now and then. Deliveries never wait for that."""
from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator

from spillway.client.errors import SpillwayError
from spillway.contract.limits import ATTEMPTS_KEPT
from spillway.contract.trial import TEST_KEY_PREFIX, TESTS_KEPT
from spillway.dispatcher.ports import Action, Broker, Message, Outcome, Report, Run
from spillway.v1 import history_pb2 as pb
from spillway.v1 import queue_service_pb2

log = logging.getLogger("spillway.dispatcher")

REPORT_SECONDS = 2.0
TESTS_PAUSE_SECONDS = 0.2  # between reports of test events, which somebody waits for
TESTED_MAX = 64  # tenants in such a report; the tests of others are reported like any attempt
WAITING_MAX = 32_768  # attempts; more are dropped
SUCCESSES_MAX = 2048  # in a report, or one for each tenant; all of them would cost a twentieth of the deliveries, here and in the nodes
AT_ONCE = 256  # attempts in one call, roughly
# People read these, so a tenant that is parked is not called throttled.
_OUTCOMES = {action: queue_service_pb2.Outcome.Value(f"OUTCOME_{'DOWN' if action is Action.PARK else action.name}") for action in Action}


class _Attempt:
    __slots__ = ("code", "failed", "key", "message_id", "messages", "outcome", "said", "seconds", "sequence", "shard", "start")

    def __init__(self, report: Report, seconds: float, run: Run, message: Message, outcome: Outcome, messages: int, failed: int) -> None:
        self.start = report.ended_at - seconds
        self.seconds = seconds
        self.code = report.code
        self.outcome = outcome
        self.said = None if failed else report.said
        self.key = run.key
        self.message_id = message.id
        self.shard = run.shard
        self.sequence = message.sequence
        self.messages = messages
        self.failed = failed


class AttemptLog:
    """Holds what was not reported yet. Most attempts of a busy tenant are replaced by later ones, so texts are made only at the end."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._waiting: dict[tuple[str, str, bool], list[_Attempt]] = {}  # by destination, tenant, and whether they failed
        self._count = 0
        self._tests: dict[tuple[str, str, bool], list[_Attempt]] = {}
        self._tested = asyncio.Event()

    def note(self, report: Report, seconds: float, run: Run, message: Message, outcome: Outcome, messages: int, failed: int) -> None:
        """Notes a request that took `seconds`, by one of its messages."""
        if run.key.startswith(TEST_KEY_PREFIX) and len(self._tests) < TESTED_MAX:
            tests = self._tests.setdefault((run.destination, run.tenant, bool(failed)), [])
            if len(tests) < TESTS_KEPT:
                tests.append(_Attempt(report, seconds, run, message, outcome, messages, failed))
                self._tested.set()
                return
        if self._count >= WAITING_MAX:
            return
        last = self._waiting.setdefault((run.destination, run.tenant, bool(failed)), [])
        last.append(_Attempt(report, seconds, run, message, outcome, messages, failed))
        if len(last) > ATTEMPTS_KEPT:
            del last[0]
        else:
            self._count += 1

    async def report(self) -> None:
        """Sends what has been noted. Drops it if the broker does not take it."""
        waiting, self._waiting, self._count = self._waiting, {}, 0
        await self._send(waiting)
        await self._send_tests()

    async def report_tests(self) -> None:
        """Sends the attempts of test events as soon as there are any, until it is cancelled."""
        while True:
            await self._tested.wait()
            await self._send_tests()
            await asyncio.sleep(TESTS_PAUSE_SECONDS)

    async def _send_tests(self) -> None:
        tests, self._tests = self._tests, {}
        self._tested.clear()
        await self._send(tests)

    async def _send(self, waiting: dict[tuple[str, str, bool], list[_Attempt]]) -> None:
        try:
            for request in self._requests(waiting):
                await self._broker.record(request)
        except SpillwayError as error:
            log.debug("attempts cannot be reported: %s", error)

    def _requests(self, waiting: dict[tuple[str, str, bool], list[_Attempt]]) -> Iterator[pb.RecordAttemptsRequest]:
        request, count = pb.RecordAttemptsRequest(), 0
        share = _share([len(attempts) for (_, _, failed), attempts in waiting.items() if not failed])
        for (destination, tenant, failed), noted in waiting.items():
            attempts = noted if failed else noted[-share:]
            add = request.tenants.add(destination=destination, tenant=tenant).attempts.add
            for one in attempts:
                add(start_unix_ms=int(one.start * 1000), duration_ms=round(one.seconds * 1000), status=one.code,
                    answer=one.outcome.detail if one.said is None else one.said(), outcome=_OUTCOMES[one.outcome.action], key=one.key,
                    message_id=one.message_id, shard=one.shard, sequence=one.sequence, messages=one.messages, failed=one.failed)
            count += len(attempts)
            if count >= AT_ONCE:
                yield request
                request, count = pb.RecordAttemptsRequest(), 0
        if count:
            yield request


def _share(successes: list[int]) -> int:
    """Returns how many successes each tenant may report, by how many each has. What some leave goes to the others."""
    left, tenants = SUCCESSES_MAX, len(successes)
    for count in sorted(successes):
        if count * tenants > left:
            return max(1, left // tenants)
        left, tenants = left - count, tenants - 1
    return ATTEMPTS_KEPT

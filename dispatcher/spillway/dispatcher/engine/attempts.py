"""Collects the last requests of each tenant, and reports them to the broker now and then. Deliveries never wait for that."""
from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import NamedTuple

from spillway.client.errors import SpillwayError
from spillway.contract.limits import ATTEMPTS_KEPT
from spillway.dispatcher.http.excerpt import without_echo
from spillway.dispatcher.http.result import Answer
from spillway.dispatcher.http.statuses import Action, Outcome, readable
from spillway.dispatcher.source import Broker, Message, Run
from spillway.v1 import history_pb2 as pb
from spillway.v1 import queue_service_pb2

log = logging.getLogger("spillway.dispatcher")

REPORT_SECONDS = 2.0
WAITING_MAX = 32_768  # attempts; more are dropped
AT_ONCE = 256  # attempts in one call, roughly
HELD_BYTES = 512  # of an answer and of a payload, until the report is made
# People read these, so a tenant that is parked is not called throttled.
_OUTCOMES = {action: queue_service_pb2.Outcome.Value(f"OUTCOME_{'DOWN' if action is Action.PARK else action.name}") for action in Action}


class Exchange(NamedTuple):
    """Describes a request that has ended."""

    answer: Answer
    start: float  # seconds since 1970
    seconds: float


class _Attempt(NamedTuple):
    start: float
    seconds: float
    status: int
    outcome: Outcome
    said: tuple[Callable[[bytes], str], bytes, bytes] | None  # of a success with a body: its `excerpt`, its start, and the payload's
    key: str
    message_id: str
    shard: int
    sequence: int
    messages: int
    failed: int


class AttemptLog:
    """Holds what was not reported yet. Most attempts of a busy tenant are replaced by later ones, so texts are made only at the end."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._waiting: dict[tuple[str, str, bool], list[_Attempt]] = {}  # by destination, tenant, and whether they failed
        self._count = 0

    def note(self, exchange: Exchange, run: Run, message: Message, outcome: Outcome, messages: int, failed: int) -> None:
        """Notes a request by one of its messages."""
        if self._count >= WAITING_MAX:
            return
        answer, start, seconds = exchange
        said = None
        if answer.body and not failed and not answer.detail:
            said = answer.excerpt, answer.body[:HELD_BYTES], message.payload[:HELD_BYTES]
        last = self._waiting.setdefault((run.destination, run.tenant, bool(failed)), [])
        last.append(_Attempt(start, seconds, answer.status, outcome, said, run.key, message.id, run.shard, message.sequence, messages,
                             failed))
        if len(last) > ATTEMPTS_KEPT:
            del last[0]
        else:
            self._count += 1

    async def report(self) -> None:
        """Sends what has been noted. Drops it if the broker does not take it."""
        try:
            for request in self._requests():
                await self._broker.record(request)
        except SpillwayError as error:
            log.debug("attempts cannot be reported: %s", error)

    def _requests(self) -> Iterator[pb.RecordAttemptsRequest]:
        waiting, self._waiting, self._count = self._waiting, {}, 0
        request, count = pb.RecordAttemptsRequest(), 0
        for (destination, tenant, _), attempts in waiting.items():
            add = request.tenants.add(destination=destination, tenant=tenant).attempts.add
            for one in attempts:
                add(start_unix_ms=int(one.start * 1000), duration_ms=round(one.seconds * 1000), status=one.status, answer=_text(one),
                    outcome=_OUTCOMES[one.outcome.action], key=one.key, message_id=one.message_id, shard=one.shard, sequence=one.sequence,
                    messages=one.messages, failed=one.failed)
            count += len(attempts)
            if count >= AT_ONCE:
                yield request
                request, count = pb.RecordAttemptsRequest(), 0
        if count:
            yield request


def _text(one: _Attempt) -> str:
    if one.said is None:
        return one.outcome.reason and one.outcome.reason.removeprefix(f"HTTP {one.status}").removeprefix(": ")
    excerpt, body, payload = one.said
    return readable(without_echo(excerpt(body), payload))

"""Delivers one destination's messages: takes leased runs, sends requests, and settles.

Messages of a run are sent one after another, each only after the one before it was answered with success. The lease keeps everybody
else off the queue meanwhile. The first message that fails ends the run: what was delivered is acknowledged, the failed message is settled
with its outcome, and the rest goes back untouched.

A request starts only if the lease outlives the request's timeout; if necessary, the lease is extended first. So a message is not sent again
elsewhere while it is still under way here. If the lease is lost all the same, the request is given up, and nothing more of the run is
sent.

Runs share slots by time. A run that has had its slot for SLICE_SECONDS gives the rest of its messages back, and the broker's fairness
decides who is next.
"""
from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from spillway.client.errors import SpillwayError
from spillway.contract.http.concurrency import WELL_SECONDS, Concurrency
from spillway.contract.limits import CONCURRENCY_MAX
from spillway.contract.telemetry.context import TRACEPARENT, TRACESTATE
from spillway.contract.telemetry.metrics import Histogram
from spillway.contract.telemetry.names import STATUS
from spillway.dispatcher.engine.attempts import AttemptLog, Exchange
from spillway.dispatcher.engine.batch import Item, message_of
from spillway.dispatcher.engine.blame import Blame, Event, Request
from spillway.dispatcher.engine.counts import Counts
from spillway.dispatcher.http.callers import Caller, Callers
from spillway.dispatcher.http.headers import message_headers, request_headers, run_headers
from spillway.dispatcher.http.result import Answer
from spillway.dispatcher.http.statuses import DELIVERED, RELEASED, Action, Outcome, decide, pressure
from spillway.dispatcher.http1.url import parse
from spillway.dispatcher.source import Message, Run, Target

if TYPE_CHECKING:
    from opentelemetry.trace import Span, SpanContext
    from spillway.client.spans import Tracing

log = logging.getLogger("spillway.dispatcher")

RUN_MESSAGES_MAX = 16  # short runs, so that a failure gives little back
SLICE_SECONDS = 0.05  # far below what a person notices, far above what a lease costs
LEASE_SECONDS = 30.0
LEASE_MARGIN_SECONDS = 5.0  # beyond a request's timeout, for clocks that differ and for the settlement to arrive
LATENCY_GAIN = 0.2  # weight of a new observation in the moving average
TENANTS_REMEMBERED_MAX = 1024  # throttled tenants
CLOSED, OPEN, HALF_OPEN = "closed", "open", "half-open"  # states of a courier's circuit


class Sent(NamedTuple):
    """Holds a request that has ended, until it is judged."""

    exchange: Exchange
    guess: Outcome  # what the answer alone says
    request: Request | None  # None if the target has changed meanwhile


class Courier:
    """Delivers the runs that it is given, to one destination.

    The `circuit` tells whether the endpoint can be reached. It is closed while it can. It opens when a request finds the endpoint down:
    then the broker has parked the destination, and lets one message through from time to time. It is half-open while such a message is
    under way.
    """

    def __init__(self, callers: Callers, attempts: AttemptLog, tracing: Tracing | None = None) -> None:
        """
        Args:
            callers: send to the destination's target.
            attempts: is told of every request.
            tracing: makes spans of deliveries whose message is sampled.
        """
        self.target = callers.target
        self.counts = Counts()
        self.latency = Histogram()  # of all requests, in ms
        self.last_failure = ""  # the reason for the latest request without success
        self.last_failure_at: float | None = None  # seconds since 1970
        self.last_status: int | None = None  # of the latest answer
        self.failures_in_a_row = 0  # requests since the last success
        self.in_flight = 0  # requests under way
        self.slots_taken = 0  # when the last lease came; far more than the requests if leases take long to come
        self.stopping = False  # sends nothing more
        self.callers = callers
        self.attempts = attempts
        self._wall = callers.shared.outside.wall
        self._monotonic = callers.shared.outside.monotonic
        self._tracing = tracing
        self.request_seconds = SLICE_SECONDS  # what a request takes, as a moving average
        self._open = False  # the latest request found the endpoint down
        self._probes = 0  # requests under way that began while the circuit was open
        self._throttled: dict[str, float | None] = {}  # tenant -> until when, by `monotonic`; None: the broker's backoff decides
        self.blame = Blame()
        self._auto = _auto_for(self.target)
        self._overdue = 0  # requests that probably hang, as of the last `look`

    def __repr__(self) -> str:
        return f"<Courier {self.target.destination!r}: {self.in_flight} requests under way, {self.counts}>"

    @property
    def circuit(self) -> str:
        """CLOSED, OPEN or HALF_OPEN."""
        return CLOSED if not self._open else HALF_OPEN if self._probes else OPEN

    @property
    def slots(self) -> int:
        """How many requests may be under way now. With a URL for each tenant, the broker limits each tenant."""
        if self._auto is not None:
            return self._auto.allowed(self._overdue)
        return CONCURRENCY_MAX if self.target.url_per_tenant else self.target.concurrency_max

    @property
    def run_messages_max(self) -> int:
        """How many messages can be sent in a slice of time."""
        return max(1, min(RUN_MESSAGES_MAX, int(SLICE_SECONDS / self.request_seconds)))

    def throttled_until(self) -> dict[str, float | None]:
        """Returns until when tenants are throttled, as far as requests have shown: in seconds since 1970, or None if the broker's
        backoff decides."""
        now, wall = self._monotonic(), self._wall()
        return {tenant: None if until is None else wall + until - now
                for tenant, until in self._throttled.items() if until is None or until > now}

    def change(self, callers: Callers) -> None:
        """Sends to another target from now on. Requests under way go on to the old one."""
        self.callers.close()
        self.target = callers.target
        self.callers = callers
        # What requests have shown was about the old target.
        self._throttled.clear()
        self.blame = Blame()
        self._auto = _auto_for(self.target)
        self._open = False

    def look(self) -> None:
        """Looks after what only time changes. Call it about once a second."""
        now = self._monotonic()
        self.blame.sweep(now)
        self._overdue = 0 if self._auto is None else self.blame.waiting_since(now - self._auto.overdue_seconds)

    # One run

    async def deliver(self, run: Run) -> None:
        """Sends a run's messages until one fails, all are delivered or the slice is used up; then settles them.

        If it is cancelled, it gives up the request under way, and settles what came before.
        """
        delivered = 0
        outcome = DELIVERED
        if self.withholds((run,)):
            return
        try:
            shared = run_headers(run)
            gap = run.gap
            begin = self._monotonic()

            for message in run.messages:
                if self.stopping or (delivered and self._monotonic() - begin > SLICE_SECONDS):
                    outcome = RELEASED
                    break

                if (extension := self.extend_if_short(run)) is not None:
                    await extension
                if run.ended:
                    break

                outcome = await self._send(run, message, request_headers(shared, run.shard, message, gap, self.target.content_type))
                if outcome.action is not Action.ACK:
                    break
                gap = None
                delivered += 1

        except asyncio.CancelledError:
            self.settle(run, delivered, RELEASED)  # nobody knows whether the receiver has the message, so it comes again
            raise
        except SpillwayError:
            outcome = RELEASED  # the lease could not be extended; without one, nothing is sent

        self.settle(run, delivered, outcome)

    def withholds(self, runs: Sequence[Run]) -> bool:
        """Parks the tenant of some runs without a request, if it would probably hang in a slot that others need. Returns whether it did."""
        outcome = self.blame.withheld(runs[0].tenant, self.slots, self._monotonic())
        if outcome is not None:
            for run in runs:
                self.settle(run, 0, outcome)
        return outcome is not None

    def extend_if_short(self, run: Run) -> Awaitable[None] | None:
        """Extends a lease unless it outlives a request. Returns what to wait for."""
        if run.seconds_left() >= self.target.timeout + LEASE_MARGIN_SECONDS:
            return None
        return run.extend(max(LEASE_SECONDS, self.target.timeout + 2 * LEASE_MARGIN_SECONDS))

    async def _send(self, run: Run, message: Message, headers: dict[str, str]) -> Outcome:
        context = None if self._tracing is None else self._tracing.context_of(message.headers)
        if context is None:
            return await self._request(run, message, headers)
        return await self._traced(run, message, headers, context)

    async def _traced(self, run: Run, message: Message, headers: dict[str, str], context: SpanContext) -> Outcome:
        """Sends a message of a sampled trace. The receiver's spans become children of the request's span."""
        assert self._tracing is not None
        processing = self._tracing.process(run, message, context)
        span = self._request_span(self.callers.of(run.tenant, run.endpoint), message.attempt, headers)

        error: BaseException | None = None
        why = "cancelled"
        try:
            outcome = await self._request(run, message, headers, span)
            why = "" if outcome.action is Action.ACK else outcome.action.value
            return outcome
        except BaseException as e:
            error = e
            raise
        finally:
            self._tracing.ended(span, error)
            processing.end(None, why)

    def _request_span(self, caller: Caller, attempt: int, headers: dict[str, str]) -> Span:
        """Begins the span of a request, and names it in the headers."""
        assert self._tracing is not None
        try:
            _, host, port = parse(caller.own.url or self.target.url).origin
        except ValueError:  # the request fails, and says why
            host, port = "", 0
        span = self._tracing.request(self.target.method, host, port or None, attempt)
        headers[TRACEPARENT] = self._tracing.header_of(span)
        return span

    async def exchange_batch(self, caller: Caller, items: Sequence[Item], body: bytes, headers: dict[str, str]) -> Sent:
        """Is like `exchange` for a batch. It goes on with the trace of its first sampled message, or else of its first message."""
        run, first = items[0][0].run, message_of(items[0])
        each = (message_of(one).headers for one in items)
        processing = None if self._tracing is None else self._tracing.process_batch(run, each, len(items))
        if processing is None:
            if TRACEPARENT in (own := first.headers):
                headers.update(message_headers({name: own[name] for name in (TRACEPARENT, TRACESTATE) if name in own}))
            return await self.exchange(caller, run.tenant, body, headers)

        span, why = self._request_span(caller, first.attempt, headers), "cancelled"
        if state := span.get_span_context().trace_state:
            headers[TRACESTATE] = state.to_header()
        try:
            sent = await self.exchange(caller, run.tenant, body, headers)
            self._describe(span, sent.exchange.answer, sent.guess)
            why = "" if sent.guess.action is Action.ACK else sent.guess.action.value
            return sent
        finally:
            span.end()
            processing.end(None, why)

    async def _request(self, run: Run, message: Message, headers: dict[str, str], span: Span | None = None) -> Outcome:
        """Sends a message, decides what to do with it, and notes what the answer says of the destination."""
        sent = await self.exchange(self.callers.of(run.tenant, run.endpoint), run.tenant, message.payload, headers)
        exchange, outcome, event = sent.exchange, sent.guess, Event(run.key, run.shard, message.sequence)
        if outcome.action is Action.ACK:
            self.taken(sent, (event,))
        else:
            outcome = self.judge(sent, outcome, event)
        self.count(outcome, exchange.answer.status)
        self.attempts.note(exchange, run, message, outcome, 1, int(outcome.action is not Action.ACK))
        if span is not None:
            self._describe(span, exchange.answer, outcome)
        return outcome

    async def exchange(self, caller: Caller, tenant: str, body: bytes, headers: dict[str, str]) -> Sent:
        """Sends a request. Say with `taken` or `judge` what became of its events."""
        begin = self._monotonic()
        blame, auto, probe = self.blame, self._auto, self._open
        self._probes += probe
        self.in_flight += 1
        request = blame.begin(tenant, caller.has_endpoint, begin)
        well = begin - request.account.failed_at > WELL_SECONDS
        round_ = None if auto is None else auto.began(max(self.in_flight, self.slots_taken), begin)
        try:
            answer = await caller.post(body, headers)
        finally:
            blame.end(request)
            self.in_flight -= 1
            self._probes -= probe
            seconds = self._monotonic() - begin
            self.latency.add(int(seconds * 1000))
            self.request_seconds += LATENCY_GAIN * (seconds - self.request_seconds)

        now = self._wall()
        guess = decide(answer, now, self.target.rules, headers, body)
        if auto is not None:
            strain = pressure(guess, answer.status)
            if strain and begin - request.account.taken_at > WELL_SECONDS:
                strain = 0.0  # the tenant may fail whatever the load
            auto.lag = self.callers.shared.outside.network.lag
            auto.ended(round_, seconds, strain, begin + seconds, tenant, well)
        if not answer.status and caller.cannot_log_in(answer):
            request = request._replace(own=True)
        return Sent(Exchange(answer, now - seconds, seconds), guess, request if caller.callers is self.callers else None)

    def taken(self, sent: Sent, events: Iterable[Event]) -> None:
        """Notes that the receiver took events."""
        if sent.request is not None:
            self.blame.taken(sent.request, events, self._monotonic())
            self._learn(sent.request.account.name, DELIVERED)

    def judge(self, sent: Sent, guess: Outcome, event: Event | None) -> Outcome:
        """Returns what to do after a failure; see Blame.judge."""
        if sent.request is None:
            return RELEASED  # the new target may take the message
        outcome = self.blame.judge(sent.request, guess, event, self._monotonic())
        self._learn(sent.request.account.name, outcome)
        return outcome

    def _describe(self, span: Span, answer: Answer, outcome: Outcome) -> None:
        """Adds to a request's span what came of the request."""
        assert self._tracing is not None
        if answer.status:
            span.set_attribute(STATUS, answer.status)
        if outcome.action is not Action.ACK:
            self._tracing.failed(span, None, str(answer.status) if answer.status else
                                 answer.failure.value if answer.failure is not None else outcome.action.value)

    def _learn(self, tenant: str, outcome: Outcome) -> None:
        """Notes what an outcome says of the target."""
        self._open = outcome.action is Action.DOWN
        if outcome.action is Action.THROTTLED:
            self._throttled.pop(tenant, None)
            if len(self._throttled) >= TENANTS_REMEMBERED_MAX:
                del self._throttled[next(iter(self._throttled))]  # the one throttled longest ago
            self._throttled[tenant] = None if outcome.delay is None else self._monotonic() + outcome.delay
        elif outcome.action is Action.ACK and self._throttled:
            self._throttled.pop(tenant, None)

    def count(self, outcome: Outcome, status: int, messages: int = 1) -> None:
        """Counts messages with an outcome."""
        counts, action = self.counts, outcome.action
        if status:
            self.last_status = status
        if action is Action.RELEASE:
            return

        if action is Action.ACK:
            counts.delivered += messages
            self.failures_in_a_row = 0
            return

        self.failures_in_a_row += 1
        self.last_failure = outcome.reason
        self.last_failure_at = self._wall()
        if action is Action.RETRY:
            counts.retried += messages
        elif action is Action.REJECT:
            counts.rejected += messages
        elif action is Action.DOWN or action is Action.PARK:
            counts.down += messages
        elif action is Action.THROTTLED:
            counts.throttled += messages

    def settle(self, run: Run, delivered: int, outcome: Outcome) -> None:
        """Acknowledges the first `delivered` messages, and settles the next one with the outcome. Does not wait until that is committed:
        the consumer that handed out the run takes care of it."""
        action = outcome.action
        if run.ended:
            self.counts.lost += 1
            return
        if delivered:
            run.ack(None if action is Action.ACK else run.message_at(delivered - 1).sequence)
        if action is Action.RETRY:
            run.retry(outcome.delay, outcome.reason)
        elif action is Action.THROTTLED or action is Action.PARK:
            run.throttled(outcome.delay, outcome.reason)
        elif action is Action.DOWN:
            run.down(outcome.delay, outcome.reason)
        elif action is Action.REJECT:
            run.reject(outcome.reason)
        elif action is Action.RELEASE:
            self.counts.released += self.stopping
            run.release()


def _auto_for(target: Target) -> Concurrency | None:
    """Returns what finds the number of requests for a shared URL. For tenants' own URLs, the broker finds it."""
    return Concurrency(target.concurrency_max) if target.concurrency_auto and not target.url_per_tenant else None

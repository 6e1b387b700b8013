"""Makes the spans of producers and consumers, for programs with a tracer provider. Needs
OpenTelemetry (the extra `otel`); see `tracing`.

The spans follow OpenTelemetry's conventions for messaging:

| span | kind | covers |
| --- | --- | --- |
| `send` | PRODUCER | sending one message |
| `create` | PRODUCER | making one of many messages that are sent together |
| `send` | CLIENT | sending many messages together |
| `receive` | CLIENT | handing messages to a handler |
| `process` | CONSUMER | handling one message, until it is settled or its `with` block ends |
| `ack`, `nack` | CLIENT | settling messages, that is, reporting their outcome |

A message's headers carry the context of the span that created it, and the consumer's spans link to
that one.

The program that begins a trace decides whether it is sampled. Nothing is traced under a current
span that is not sampled, nor for messages that are not, but their handlers inherit that decision.
A message that already has a `traceparent` keeps it. Baggage travels with the trace, sampled or not;
see `spillway.system.telemetry.baggage`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any

from opentelemetry import context as otel_context
from opentelemetry import trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.trace import Link, SpanContext, SpanKind, StatusCode, TraceFlags, TraceState
from spillway.client.model import Receipt, Record
from spillway.client.outcomes import ACK, EXTEND, SKIP, Outcome
from spillway.contract.limits import HTTP_HEADERS_BYTES_MAX
from spillway.contract.version import VERSION
from spillway.system.telemetry import names
from spillway.system.telemetry.baggage import BAGGAGE
from spillway.system.telemetry.context import (
    LENGTH,
    TRACEPARENT,
    TRACESTATE,
    is_sampled,
    of_headers,
    state_of_headers,
)
from spillway.system.telemetry.names import LINKS_MAX

if TYPE_CHECKING:
    from opentelemetry.trace import Span, TracerProvider
    from spillway.client.leases import LeasedMessage, LeasedRun, Settlement

# Has the `Handling` whose `enter` has made a context, and the context before that.
_ENTERED = otel_context.create_key("spillway.handling")
_BAGGAGE_FORMAT = W3CBaggagePropagator()


class Tracing:
    """Makes the spans of a client."""

    def __init__(self, provider: TracerProvider) -> None:
        self._tracer = provider.get_tracer(names.SCOPE, VERSION, schema_url=names.SCHEMA_URL)

    # Producing

    def sending(self, record: Record) -> Sending:
        """Begins the span of a record that is sent by itself."""
        if not _takes_context(record):
            return Sending(None, record)
        return self._created("send", record)

    def creating(self, record: Record) -> tuple[Record, SpanContext | None]:
        """Makes the span of one of many records. Returns the record to send, and the span's context
        if it is sampled."""
        if not _takes_context(record):
            return record, None
        sending = self._created("create", record)
        if sending.span is None:
            return sending.record, None
        sending.span.end()
        return sending.record, sending.span.get_span_context()

    def sent_many(
        self, begin_ns: int, created: list[SpanContext], count: int, error: BaseException | None
    ) -> None:
        """Makes the span of sending many records together. `created` has the contexts of the
        sampled ones."""
        span = self._tracer.start_span(
            "send",
            kind=SpanKind.CLIENT,
            start_time=begin_ns,
            links=[Link(c) for c in created[:LINKS_MAX]],
            attributes={
                names.SYSTEM: names.SYSTEM_NAME,
                names.OPERATION_NAME: "send",
                names.OPERATION_TYPE: "send",
                names.BATCH_COUNT: count,
            },
        )
        fail(span, error)
        span.end()

    def _created(self, what: str, record: Record) -> Sending:
        current = trace.get_current_span().get_span_context()
        if current.is_valid and not current.trace_flags.sampled:
            return Sending(None, _with_context(record, current))
        attributes: dict[str, str | int] = {
            names.SYSTEM: names.SYSTEM_NAME,
            names.OPERATION_NAME: what,
            names.OPERATION_TYPE: what,
            names.DESTINATION: record.destination,
            names.TENANT: record.tenant,
            names.BODY_SIZE: len(record.payload),
        }
        if record.id:
            attributes[names.MESSAGE_ID] = record.id
        span = self._tracer.start_span(
            f"{what} {record.destination}", kind=SpanKind.PRODUCER, attributes=attributes
        )
        context = span.get_span_context()
        record = _with_context(record, context) if context.is_valid else record
        return Sending(span if span.is_recording() else None, record)

    # Consuming

    def received(self, run: LeasedRun, name: str, begin_ns: int) -> None:
        """Notes which messages of a run are sampled, as it is handed to a handler. Makes a span if
        there are any."""
        found: dict[int, SpanContext] = {}
        for i, message in enumerate(run.headers_of_messages()):
            context = remote(message)
            if context is not None:
                found[i] = context
        if not found:
            return
        run.traced = found
        # Runs that arrived before the provider was set share one set, so this one needs its own.
        run.told = set()

        attributes: dict[str, str | int] = {
            names.SYSTEM: names.SYSTEM_NAME,
            names.OPERATION_NAME: "receive",
            names.OPERATION_TYPE: "receive",
            names.DESTINATION: run.destination,
            names.PARTITION: str(run.shard),
            names.TENANT: run.tenant,
            names.BATCH_COUNT: run.count,
        }
        if name:
            attributes[names.CLIENT_ID] = name
        links = [
            Link(
                context,
                {
                    names.SEQUENCE: run.message_at(i).sequence,
                    names.ATTEMPT: run.message_at(i).attempt,
                },
            )
            for i, context in found.items()
        ]
        self._tracer.start_span(
            f"receive {run.destination}",
            _parent(list(found.values())),
            SpanKind.CLIENT,
            attributes,
            links[:LINKS_MAX],
            start_time=begin_ns,
        ).end()

    def handling(self, message: LeasedMessage) -> Handling | None:
        """Begins the span of handling a message. Returns None if the message has no trace."""
        self.leave()  # A task may have inherited the trace of another message.
        headers = message.headers
        if (context := _context_in(headers)) is None:
            return None
        if not context.trace_flags.sampled:
            return Handling(context, headers, None)
        return Handling(context, headers, self._process_span(message.run, message, context))

    def continue_run(self, run: LeasedRun) -> None:
        """Makes the first trace among a run's messages the current one, until `leave`."""
        for headers in run.headers_of_messages():
            if (context := _context_in(headers)) is not None:
                Handling(context, headers, None).enter()
                return

    @staticmethod
    def leave() -> None:
        """Leaves the trace of the last message that this task or thread has taken."""
        Handling.leave()

    def process(self, run: Any, message: Any, context: SpanContext) -> Processing:
        """Begins the span of handling a sampled message. It is the current span until
        `Processing.end`."""
        return Processing(self._process_span(run, message, context))

    def _process_span(self, run: Any, message: Any, context: SpanContext) -> Span:
        attributes: dict[str, str | int] = {
            names.SYSTEM: names.SYSTEM_NAME,
            names.OPERATION_NAME: "process",
            names.OPERATION_TYPE: "process",
            names.DESTINATION: run.destination,
            names.PARTITION: str(run.shard),
            names.TENANT: run.tenant,
            names.SEQUENCE: message.sequence,
            names.ATTEMPT: message.attempt,
            names.BODY_SIZE: len(message.payload),
        }
        if message.id:
            attributes[names.MESSAGE_ID] = message.id
        return self._tracer.start_span(
            f"process {run.destination}",
            _parent([context]),
            SpanKind.CONSUMER,
            attributes,
            [Link(context)],
        )

    def replace_message_id(self, message_id: str) -> None:
        """Changes the id in the current `process` span, as the original may have a hidden value."""
        trace.get_current_span().set_attribute(names.MESSAGE_ID, message_id)

    def process_batch(
        self, run: Any, headers: Iterable[Mapping[str, str]], count: int
    ) -> Processing | None:
        """Works like `process`, for messages of one tenant that are handled together. Returns None
        if none is sampled.

        The span is linked to the creation of each sampled message, and is a child of the first:
        without a parent, it would not be sampled.
        """
        contexts: dict[str, SpanContext] = {}
        for record_headers in headers:
            if (
                (found := record_headers.get(TRACEPARENT))
                and found not in contexts
                and (context := remote(record_headers)) is not None
            ):
                contexts[found] = context
                if len(contexts) == LINKS_MAX:
                    break
        if not contexts:
            return None
        attributes: dict[str, str | int] = {
            names.SYSTEM: names.SYSTEM_NAME,
            names.OPERATION_NAME: "process",
            names.OPERATION_TYPE: "process",
            names.DESTINATION: run.destination,
            names.TENANT: run.tenant,
            names.BATCH_COUNT: count,
        }
        links = [Link(context) for context in contexts.values()]
        return Processing(
            self._tracer.start_span(
                f"process {run.destination}",
                _parent([links[0].context]),
                SpanKind.CONSUMER,
                attributes,
                links,
            )
        )

    @staticmethod
    def context_of(headers: Mapping[str, str]) -> SpanContext | None:
        """Returns the context in a message's headers, or None if it is not sampled."""
        return remote(headers)

    def request(self, method: str, host: str, port: int | None, attempt: int) -> Span:
        """Begins the span of an HTTP request that delivers a message, as a child of the current
        span."""
        attributes: dict[str, str | int] = {
            names.METHOD: method,
            names.SERVER_ADDRESS: host,
            names.ATTEMPT: attempt,
        }
        if port is not None:
            attributes[names.SERVER_PORT] = port
        return self._tracer.start_span(method, kind=SpanKind.CLIENT, attributes=attributes)

    @staticmethod
    def header_of(span: Span) -> str:
        """Returns the `traceparent` header that makes a receiver's spans children of this one."""
        return _traceparent(span.get_span_context())

    @staticmethod
    def failed(span: Span, error: BaseException | None, kind: str = "") -> None:
        """Notes in a span what went wrong, if anything did."""
        fail(span, error, kind)

    @staticmethod
    def ended(span: Span, error: BaseException | None) -> None:
        """Ends a span, and notes what went wrong, if anything did."""
        fail(span, error)
        span.end()

    def settling(self, settlement: Settlement) -> Span | None:
        """Begins the span of a settlement. Returns None if it settles no sampled message."""
        run, outcome = settlement.run, settlement.outcome
        traced = run.traced
        if not traced or outcome == EXTEND:
            return None
        unreported = [i for i in traced if i < settlement.upto and i not in run.told]
        if not unreported:
            return None
        run.told.update(unreported)

        what = "ack" if outcome in (ACK, SKIP) else "nack"
        attributes: dict[str, str | int] = {
            names.SYSTEM: names.SYSTEM_NAME,
            names.OPERATION_NAME: what,
            names.OPERATION_TYPE: "settle",
            names.DESTINATION: run.destination,
            names.PARTITION: str(run.shard),
            names.TENANT: run.tenant,
            names.OUTCOME: names.OUTCOMES[outcome],
        }
        contexts = [traced[i] for i in unreported]
        messages = run.messages
        for i in unreported:  # They may have been settled through their run, or by `close`.
            if not messages[i].in_block:
                messages[i].end_span(None)

        # The handler of one message also sends the outcomes of later ones that have waited for it.
        current = otel_context.get_current()
        entered: Any = otel_context.get_value(_ENTERED, current)
        if entered is not None and entered[0].origin not in contexts:
            current = entered[1]
        links = [
            Link(
                traced[i],
                {names.SEQUENCE: messages[i].sequence, names.ATTEMPT: messages[i].attempt},
            )
            for i in unreported
        ]
        return self._tracer.start_span(
            f"{what} {run.destination}",
            _parent(contexts, current),
            SpanKind.CLIENT,
            attributes,
            links[:LINKS_MAX],
        )


class Sending:
    """Holds the span of a record on its way, and `record`, which is the one to send. A context
    manager that ends the span."""

    __slots__ = ("record", "span")

    def __init__(self, span: Span | None, record: Record) -> None:
        self.span = span
        self.record = record

    def __enter__(self) -> Sending:
        return self

    def stored(self, receipt: Receipt) -> None:
        """Notes in the span where the record is stored."""
        if self.span is not None:
            self.span.set_attribute(names.PARTITION, str(receipt.shard))
            self.span.set_attribute(names.SEQUENCE, receipt.sequence)

    def concluded(self, future: Any) -> None:
        """Ends the span, because the future of the record's receipt is done."""
        error = None if future.cancelled() else future.exception()
        if error is None and not future.cancelled():
            self.stored(future.result())
        self.__exit__(None, error, None)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self.span is not None:
            fail(self.span, error)
            self.span.end()


class Processing:
    """Keeps the span of a message that is being handled current until `end`."""

    __slots__ = ("_token", "span")

    def __init__(self, span: Span) -> None:
        self.span = span
        self._token = otel_context.attach(trace.set_span_in_context(span))

    def end(self, error: BaseException | None = None, kind: str = "") -> None:
        """Ends the span. If the handling failed, `error` or `kind`, the name of an error, says
        why."""
        otel_context.detach(self._token)
        fail(self.span, error, kind)
        self.span.end()


class Handling:
    """Keeps a message's trace current for its handler.

    A loop that settles by a method has no block whose end could leave the trace, and may settle
    first and work afterwards. So the trace stays current until the handler takes its next message.
    """

    __slots__ = ("_baggage", "_is_open", "origin", "span")

    def __init__(self, origin: SpanContext, headers: Mapping[str, str], span: Span | None) -> None:
        """`origin` is the context in the message's `headers`. `span` was made for this handling,
        and ends with it. Without one, the handler's spans are children of `origin`."""
        self.origin = origin
        self.span = trace.get_current_span(_parent([origin])) if span is None else span
        self._is_open = span is not None
        self._baggage = headers.get(BAGGAGE)

    def enter(self) -> None:
        """Makes the span and the message's baggage the current ones."""
        self.leave()
        outer = otel_context.get_current()
        inner = trace.set_span_in_context(self.span, outer)
        if self._baggage:
            inner = _BAGGAGE_FORMAT.extract({"baggage": self._baggage}, inner)
        otel_context.attach(otel_context.set_value(_ENTERED, (self, outer), inner))

    @staticmethod
    def leave() -> None:
        """Undoes `enter`, unless the program has made another span the current one since. It uses
        no token, because a token is valid only in the task that made it."""
        entered: Any = otel_context.get_value(_ENTERED)
        if entered is not None and trace.get_current_span() is entered[0].span:
            otel_context.attach(entered[1])

    def end(self, error: BaseException | None) -> None:
        """Ends the span, once."""
        if self._is_open:
            self._is_open = False
            if error is not None and not isinstance(error, Outcome):
                with suppress(Exception):  # Its `__str__` may be broken.
                    self.span.record_exception(error)
            fail(self.span, error)
            self.span.end()


def remote(headers: Mapping[str, str]) -> SpanContext | None:
    """Returns the context in a message's headers, or None if it is not sampled."""
    found = headers.get(TRACEPARENT)
    if found is None or len(found) != LENGTH or not is_sampled(found.encode("latin-1", "replace")):
        return None
    return _context_in(headers)


def _context_in(headers: Mapping[str, str]) -> SpanContext | None:
    """Returns the context in a message's headers, sampled or not."""
    context = of_headers(headers)
    if context is None:
        return None
    state = state_of_headers(headers)
    return SpanContext(
        context.trace_id,
        context.span_id,
        True,  # the span is remote
        TraceFlags(TraceFlags.SAMPLED if context.sampled else TraceFlags.DEFAULT),
        TraceState.from_header([state]) if state else None,
    )


def fail(span: Span, error: BaseException | None, kind: str = "") -> None:
    """Notes in a span what went wrong, if anything did: `error`, or `kind`, which names an
    error."""
    if error is not None or kind:
        span.set_attribute(names.ERROR_TYPE, kind or type(error).__name__)
        span.set_status(StatusCode.ERROR)


def _traceparent(context: SpanContext) -> str:
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{int(context.trace_flags):02x}"


def _takes_context(record: object) -> bool:
    """Returns whether a record has no trace yet. One with wrong types is left to the producer,
    whose error names the field."""
    if not isinstance(record, Record) or not isinstance(record.payload, bytes | bytearray):
        return False
    headers = record.headers
    return not headers or (isinstance(headers, Mapping) and TRACEPARENT not in headers)


def _with_context(record: Record, context: SpanContext) -> Record:
    headers = dict(record.headers) if record.headers else {}
    headers[TRACEPARENT] = _traceparent(context)
    if context.trace_state:
        headers[TRACESTATE] = context.trace_state.to_header()
    if BAGGAGE not in headers and (baggage := _baggage_beside(headers)):
        headers[BAGGAGE] = baggage
    return record._replace(headers=headers)


def _baggage_beside(headers: Mapping[str, str]) -> str:
    """Returns those entries of the current baggage that fit beside a record's headers, at any
    destination."""
    written: dict[str, str] = {}
    try:
        _BAGGAGE_FORMAT.inject(written)
        if not written:
            return ""
        used = sum(len(name.encode()) + len(value.encode()) for name, value in headers.items())
    except Exception:  # An entry may be unprintable, and the producer reports invalid headers.
        return ""
    room, kept = HTTP_HEADERS_BYTES_MAX - used - len(BAGGAGE), []
    for entry in written["baggage"].split(","):  # They are percent-encoded, and so ASCII.
        if len(entry) <= room:
            kept.append(entry)
            room -= len(entry) + 1
    return ",".join(kept)


def _parent(contexts: list[SpanContext], current: otel_context.Context | None = None) -> Any:
    """Returns the context with the parent of a new span. That is the current span, or the one that
    created the message if there is only one message."""
    if current is None:
        current = otel_context.get_current()
    if trace.get_current_span(current).get_span_context().is_valid or len(contexts) != 1:
        return current
    return trace.set_span_in_context(trace.NonRecordingSpan(contexts[0]), current)

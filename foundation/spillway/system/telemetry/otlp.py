"""Sends metrics and spans to an OpenTelemetry collector, by OTLP over HTTP, from background
threads.

`MetricsPush` sends metrics periodically. Spans take one of two ways: `tracer_provider` exports
those of OpenTelemetry's SDK, and `SpanSender` those that `span_wire` has encoded, which is cheaper.

Nothing waits for a collector. What cannot be sent is dropped, queues are bounded, and a process
that stops waits at most SHUTDOWN_SECONDS for a collector that hangs (the shutdown of
OpenTelemetry's exporters may take a minute). Headers, certificates and compression come from the
usual variables (OTEL_EXPORTER_OTLP_HEADERS, OTEL_EXPORTER_OTLP_CERTIFICATE, ...).

Import this module only if an endpoint is set, because it loads OpenTelemetry's SDK.
"""

from __future__ import annotations

import asyncio
import gzip
import http.client
import logging
import math
import os
import queue
import ssl
import threading
import time
import urllib.request
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from urllib.parse import unquote

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.metrics import export as sdk
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from spillway.contract.version import VERSION
from spillway.system.telemetry import names, span_wire
from spillway.system.telemetry.metrics import COUNTER, Family, Histogram, Metric, Sample
from spillway.system.trust import trust_as_curl_does

log = logging.getLogger("spillway.contract.telemetry.otlp")  # as released: filters of logs name it

PUSH_SECONDS = 15.0
EXPORT_SECONDS = 5.0  # for one request
SHUTDOWN_SECONDS = 2.0
SPANS_WAITING_MAX = 4096
SPANS_DELAY_MS = 1000
# The batch size for the SDK. Encoding more spans at once would block the interpreter for
# milliseconds.
SPANS_PER_REQUEST = 64
# In a request of `SpanSender`; they are encoded already, and have a few hundred bytes each.
ENCODED_SPANS_PER_REQUEST = 2048
RESPONSE_BYTES_MAX = 64 << 10
SCOPE = InstrumentationScope(names.SCOPE, VERSION, names.SCHEMA_URL)

# A collector that is away is not worth a line each second.
logging.getLogger("opentelemetry").setLevel(logging.ERROR)


def resource(service: str, instance: str, **attributes: str) -> Resource:
    """Describes the process that sends."""
    return Resource.create(
        {
            "service.name": service,
            "service.version": VERSION,
            "service.instance.id": instance,
            **attributes,
        }
    )


def url(endpoint: str, signal: str) -> str:
    """Returns where to send a signal ("traces" or "metrics"), below the setting's
    http://host:port."""
    return f"{endpoint.rstrip('/')}/v1/{signal}"


def span_processor(endpoint: str) -> BatchSpanProcessor:
    """Returns what takes ended spans, and sends them from a thread of its own."""
    exporter = OTLPSpanExporter(url(endpoint, "traces"), timeout=EXPORT_SECONDS)
    return BatchSpanProcessor(exporter, SPANS_WAITING_MAX, SPANS_DELAY_MS, SPANS_PER_REQUEST)


def tracer_provider(endpoint: str, who: Resource) -> TracerProvider:
    """Returns the provider for a program that handles others' messages: it continues sampled
    traces, and begins none."""
    provider = TracerProvider(ParentBased(ALWAYS_OFF), who, shutdown_on_exit=False)
    provider.add_span_processor(span_processor(endpoint))
    return provider


async def within(seconds: float, stop: Callable[[], object]) -> bool:
    """Calls `stop` in a thread, and waits for it at most this long. Returns whether it was done by
    then."""
    loop = asyncio.get_running_loop()
    done = asyncio.Event()

    def call() -> None:
        stop()
        try:
            loop.call_soon_threadsafe(done.set)
        except RuntimeError:
            pass  # the loop is closed: nobody waited

    threading.Thread(target=call, name="otlp stop", daemon=True).start()
    try:
        async with asyncio.timeout(seconds):
            await done.wait()
    except TimeoutError:
        return False
    return True


class SpanSender:
    """Takes spans that `span_wire` has encoded, and sends them once a second from a thread of its
    own."""

    def __init__(self, endpoint: str, who: Resource) -> None:
        attributes = {key: str(value) for key, value in who.attributes.items()}
        self._envelope = span_wire.envelope(attributes, names.SCOPE, VERSION, names.SCHEMA_URL)
        self._url = url(endpoint, "traces")
        self._headers = {
            "Content-Type": "application/x-protobuf",
            "User-Agent": f"spillway/{VERSION}",
            **_headers(),
        }
        self._gzip = _variable("COMPRESSION").strip().lower() == "gzip"
        if self._gzip:
            self._headers["Content-Encoding"] = "gzip"
        self._context: ssl.SSLContext | None = None
        self._tls_error_logged = False
        self._waiting: deque[bytes] = deque()
        self._stopping = threading.Event()
        self.lost = 0
        """How many spans could not be sent, or came while too many were waiting."""
        self._thread = threading.Thread(target=self._run, name="otlp spans", daemon=True)
        self._thread.start()

    def take(self, span: bytes) -> None:
        """Takes a span. Never blocks."""
        if len(self._waiting) < SPANS_WAITING_MAX:
            self._waiting.append(span)
        else:
            self.lost += 1

    def stop(self) -> None:
        """Sends the spans that wait, and ends the thread. May take EXPORT_SECONDS for each request;
        see `within`."""
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        stopping = False
        while not stopping:
            stopping = self._stopping.wait(SPANS_DELAY_MS / 1000)
            while waiting := self._waiting:
                spans = [
                    waiting.popleft() for _ in range(min(len(waiting), ENCODED_SPANS_PER_REQUEST))
                ]
                try:
                    self._send(span_wire.request(self._envelope, spans))
                except OSError, http.client.HTTPException:
                    self.lost += len(spans)
                    self._context = None  # the files may have been renewed

    def _send(self, body: bytes) -> None:
        if self._gzip:
            body = gzip.compress(body, 1)
        if self._context is None and self._url.lower().startswith("https:"):
            self._context = self._tls()
        post = urllib.request.Request(self._url, body, self._headers)  # noqa: S310 (the setting allows http and https only)
        with urllib.request.urlopen(post, timeout=EXPORT_SECONDS, context=self._context) as sent:  # noqa: S310
            sent.read(RESPONSE_BYTES_MAX)

    def _tls(self) -> ssl.SSLContext:
        try:
            context = ssl.create_default_context(cafile=_variable("CERTIFICATE") or None)
            trust_as_curl_does(context)
            if certificate := _variable("CLIENT_CERTIFICATE"):
                context.load_cert_chain(certificate, _variable("CLIENT_KEY") or None, password="")
        except OSError as error:
            if not self._tls_error_logged:
                log.error(
                    "spans are lost: OTEL_EXPORTER_OTLP_CERTIFICATE, _CLIENT_CERTIFICATE and "
                    "_CLIENT_KEY must name PEM files: %s",
                    error,
                )
            self._tls_error_logged = True
            raise
        return context


def _variable(name: str) -> str:
    """Returns one of OpenTelemetry's environment variables for spans. The one for traces wins over
    the one for all signals."""
    return os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or os.environ.get(
        f"OTEL_EXPORTER_OTLP_{name}", ""
    )


def _headers() -> dict[str, str]:
    """Returns the headers that OTEL_EXPORTER_OTLP_HEADERS adds to each request."""
    pairs = (part.partition("=") for part in _variable("HEADERS").split(",") if "=" in part)
    return {unquote(name.strip()): unquote(value.strip()) for name, _, value in pairs}


class MetricsPush:
    """Sends what `collect` returns, every PUSH_SECONDS and once more at the end."""

    def __init__(
        self, endpoint: str, who: Resource, collect: Callable[[], Awaitable[list[Family]]]
    ) -> None:
        self._who = who
        self._collect = collect
        self._exporter = OTLPMetricExporter(url(endpoint, "metrics"), timeout=EXPORT_SECONDS)
        self._waiting: queue.Queue[sdk.MetricsData | None] = queue.Queue(1)
        self._started_ns = time.time_ns()
        self._thread = threading.Thread(target=self._send, name="otlp metrics", daemon=True)
        self._thread.start()

    async def run(self) -> None:
        """Sends until it is cancelled."""
        while True:
            await asyncio.sleep(PUSH_SECONDS)
            await self.push()

    async def push(self) -> None:
        """Collects, and hands the result to the thread. Drops it if the one before still waits: the
        next one will include it."""
        data = metrics_data(await self._collect(), self._who, self._started_ns, time.time_ns())
        try:
            self._waiting.put_nowait(data)
        except queue.Full:
            pass

    async def stop(self) -> None:
        """Sends once more, within SHUTDOWN_SECONDS."""
        await self.push()
        await within(SHUTDOWN_SECONDS, self._end)

    def _end(self) -> None:
        self._waiting.put(None)
        self._thread.join()

    def _send(self) -> None:
        while (data := self._waiting.get()) is not None:
            self._exporter.export(data, timeout_millis=EXPORT_SECONDS * 1000)


def metrics_data(
    families: Iterable[Family], who: Resource, started_ns: int, now_ns: int
) -> sdk.MetricsData:
    """Converts families to OpenTelemetry's form. Counts are sums since the start."""
    metrics = [
        sdk.Metric(
            _name(f.metric),
            f.metric.help,
            _unit(f.metric),
            _points(f.metric, f.samples, started_ns, now_ns),
        )
        for f in families
        if f.samples
    ]
    return sdk.MetricsData(
        [
            sdk.ResourceMetrics(
                who, [sdk.ScopeMetrics(SCOPE, metrics, names.SCHEMA_URL)], names.SCHEMA_URL
            )
        ]
    )


def _name(metric: Metric) -> str:
    """Returns the name in OpenTelemetry: without `_total`, which a Prometheus behind a collector
    adds again."""
    return metric.name.removesuffix("_total")


def _unit(metric: Metric) -> str:
    """Leaves out the unit 1, for which a Prometheus behind a collector adds `_ratio` to the
    name."""
    return "" if metric.unit == "1" else metric.unit


def _points(
    metric: Metric, samples: list[Sample], started_ns: int, now_ns: int
) -> sdk.Sum | sdk.Gauge | sdk.Histogram:
    cumulative = sdk.AggregationTemporality.CUMULATIVE
    numbers, histograms = [], []
    for labels, value in samples:
        attributes = dict(zip(metric.labels, labels, strict=True))
        if isinstance(value, Histogram):
            counts = value.buckets(metric.powers)
            total = value.total / metric.per_second
            # The minimum and the maximum are not tracked, and are optional in the protocol.
            histograms.append(
                sdk.HistogramDataPoint(
                    attributes,
                    started_ns,
                    now_ns,
                    sum(counts),
                    total,
                    counts,
                    metric.bounds,
                    min=None,
                    max=None,
                )
            )
        elif math.isfinite(value):
            # Some backends drop a whole request for one point that is not finite, or if a series
            # changes its type.
            numbers.append(
                sdk.NumberDataPoint(
                    attributes, started_ns, now_ns, float(value) if metric.unit == "s" else value
                )
            )
    if histograms:
        return sdk.Histogram(histograms, cumulative)
    return sdk.Sum(numbers, cumulative, True) if metric.kind == COUNTER else sdk.Gauge(numbers)

"""Runs the telemetry that a node's settings ask for: the Prometheus endpoint, and OTLP for metrics
and traces.

Each process has one `Telemetry`. Only a node's first process listens for scrapes, and fetches the
samples of the others, its siblings.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import grpc
from spillway.broker.config import split_address
from spillway.broker.errors import ConfigError, Unavailable
from spillway.broker.metrics.collect import Collector
from spillway.broker.metrics.node_sums import NodeSums, measured
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.peer.v1.process_service_pb2 import MeasureRequest, MeasureResponse, ScrapeRequest
from spillway.primitives.cancelling import cancel_all
from spillway.system.telemetry.metrics import Family, sample_lines
from spillway.system.telemetry.scrape import PATH, Fields, ScrapeServer, Seen

log = logging.getLogger(__name__)

# The timeouts for a sibling's samples, and for its part of the node's sums. A scrape may need both,
# and Prometheus waits for ten seconds.
SCRAPE_SECONDS = 5.0
MEASURE_SECONDS = 3.0


class Telemetry:
    """Publishes what a Collector measures. Make it before the node leads anything, if a setting
    asks for it."""

    def __init__(
        self, context: Context, collector: Collector, members: Members, links: Links
    ) -> None:
        self._members = members
        self._links = links
        self._seen: Seen | None = None
        self.collector = collector
        self._server: ScrapeServer | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._monotonic = context.clock.monotonic
        self._started = self._monotonic()
        self._sums = NodeSums(self._started)
        # A scrape and a push must not add up their numbers out of order.
        self._adding = asyncio.Lock()
        config = self._config = context.config
        # What only OTLP needs is imported only if there is an endpoint for it.
        self._push: Any = None
        self._spans: Any = None
        if config.otlp_endpoint:
            from spillway.broker.runtime.requests.tracing import Tracer
            from spillway.system.telemetry import otlp

            who = otlp.resource(
                "spillway", members.process_id, **{"spillway.cluster": config.cluster}
            )
            self._push = otlp.MetricsPush(config.otlp_endpoint, who, self.collect)
            sender = self._spans = otlp.SpanSender(config.otlp_endpoint, who)
            # This switches tracing on: the runtime makes spans only if `instruments.tracing` is
            # set.
            tracing = context.instruments.tracing = Tracer(
                sender.take, config.trace_sample_ratio, hides_keys=context.may_have_field_rules
            )
            self.collector.spans = lambda: (tracing.made, tracing.dropped, sender.lost)

    async def listen(self, seen: Seen | None) -> None:
        """Serves the Prometheus endpoint, if the settings ask for one. `seen` checks a scrape's
        token, and returns a filter for what that may read. Raises ConfigError if it cannot
        listen."""
        # A sibling does not listen, but needs `seen` as well. The first process passes its lines on
        # unfiltered, so `samples` must apply the token's permissions itself.
        address, self._seen = self._config.metrics_listen, seen
        if address and self._members.process.first:
            self._server = ScrapeServer(self.collect, seen, self._of_siblings)
            host, port = split_address("metrics_listen", address)
            try:
                port = await self._server.start(host, port)
            except OSError as error:
                raise ConfigError(
                    f"metrics_listen {address} cannot be used: {error.strerror}"
                ) from None
            log.info("metrics on http://%s:%d%s", f"[{host}]" if ":" in host else host, port, PATH)

    async def collect(self) -> list[Family]:
        """Returns what this process exports. In a large cluster, the first one exports the metrics
        of destinations for the whole node."""
        members = self._members
        labelled_max = self._config.metrics_labelled_processes_max
        if not members.siblings or not labelled_max or len(members.processes) <= labelled_max:
            # If the cluster grows and sums are needed, they must not repeat what is exported now.
            self._sums = NodeSums(self._monotonic())
            return await self.collector.collect()
        sums = await self._add_up() if members.process.first else []
        return sums + await self.collector.collect(destinations=False)

    async def measure(self) -> MeasureResponse:
        """Returns this process's part of the node's sums."""
        # By the start time, `NodeSums` recognises that this process has restarted and counts from
        # zero.
        return measured(await self.collector.of_destinations(), self._started)

    async def _add_up(self) -> list[Family]:
        async def ask(process: str) -> None:
            with suppress(grpc.aio.AioRpcError, Unavailable):
                parts[process] = await self._links.to(process).process.Measure(
                    MeasureRequest(), timeout=MEASURE_SECONDS
                )

        async with self._adding:
            parts = {self._members.process_id: await self.measure()}
            await asyncio.gather(*map(ask, self._members.siblings))
            return await self._sums.add_up(parts, self.collector.exists)

    async def samples(self, authorization: str) -> dict[str, str]:
        """Returns this process's part of a scrape: the lines of each metric that has some."""
        try:
            only_visible = (
                None if self._seen is None else await self._seen({"authorization": authorization})
            )
        except PermissionError:
            return {}
        families = [
            family if only_visible is None else only_visible(family)
            for family in await self.collect()
        ]
        return {
            family.metric.name: "\n".join(sample_lines(family))
            for family in families
            if family.samples
        }

    async def _of_siblings(self, fields: Fields) -> list[Mapping[str, str]]:
        """Returns the parts of the node's other processes. One that does not respond is left
        out."""
        request = ScrapeRequest(authorization=fields.get("authorization", ""))

        async def ask(process: str) -> Mapping[str, str]:
            try:
                return dict(
                    (
                        await self._links.to(process).process.Scrape(
                            request, timeout=SCRAPE_SECONDS
                        )
                    ).samples
                )
            except grpc.aio.AioRpcError, Unavailable:
                return {}

        return list(await asyncio.gather(*map(ask, self._members.siblings)))

    def start(self) -> None:
        """Starts everything that measures or sends regularly."""
        collector = self.collector
        # Scrapes work without these, but the parked time, fairness, loop lag, oldest messages and
        # largest backlogs would never change.
        jobs = [collector.tick(), collector.watch_loop(), collector.walk.run()]
        if self._push is not None:
            jobs.append(self._push.run())
        for job in jobs:
            task = asyncio.get_running_loop().create_task(job)
            task.add_done_callback(_ended)
            self._tasks.append(task)

    async def stop(self) -> None:
        """Stops all of it. Sends what is left, but takes only a short while for that."""
        await cancel_all(self._tasks)
        if self._server is not None:
            await self._server.stop()
        if self._push is not None:
            from spillway.system.telemetry import otlp

            await asyncio.gather(
                self._push.stop(), otlp.within(otlp.SHUTDOWN_SECONDS, self._spans.stop)
            )


def _ended(task: asyncio.Task[None]) -> None:
    """Logs the error of a task. A bug in what measures a node must not end the node."""
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error(
            "some metrics are no longer updated; restart this node to fix that", exc_info=error
        )

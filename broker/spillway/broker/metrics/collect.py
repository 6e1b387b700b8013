"""Gathers a node's metrics when somebody asks: Prometheus, or the timer of an OTLP exporter.

What that costs depends on the number of destinations times shards led, and not on queues, messages
or tenants. It is done in short steps, so that no message waits for a scrape longer than one step
takes.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from spillway.broker.core import drops
from spillway.broker.core.meter import OUTCOMES, Meter
from spillway.broker.core.queue_names import (
    DestinationName,
    decode_subject,
    destination_of,
    encode_destination,
    is_internal,
    is_tenant,
    join_subject,
    tenant_of,
)
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.metrics.backlog_scan import BacklogScanner
from spillway.broker.metrics.fairness import Fairness
from spillway.broker.runtime.cpu.rounds import Rounds
from spillway.broker.runtime.leasing.subscribers import Subscribers
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.disk import Disk
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.breakers import Breakers
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.runtime.requests.load import Load
from spillway.broker.telemetry import registry
from spillway.broker.telemetry.meters import FIELDS, Meters
from spillway.cluster.machine import Role
from spillway.cluster.raft.host import RaftHost
from spillway.contract.version import VERSION
from spillway.system.telemetry import process
from spillway.system.telemetry.metrics import Family, Metric, Sample, Value
from spillway.v1.message_pb2 import ErrorCode

# After the counters of this many destinations, other tasks may run.
SLICE = 128
# Counting a stopped tenant's messages takes a lookup in each shard, so a scrape does it for only
# this many.
STOPPED_TENANTS_MAX = 256
TICK_SECONDS = 1.0
# The event loop's lag is how much longer than this a sleep takes.
LAG_SECONDS = 0.1
# The metric for each of the shards' counters. The order must be that of FIELDS.
_TOTALS = dict(
    zip(
        FIELDS,
        (
            registry.ENQUEUED,
            registry.ACKED,
            registry.RETRIED,
            registry.DEAD_LETTERED,
            registry.DISCARDED,
            registry.TTL_EXPIRED,
            registry.DEDUPLICATED,
            registry.OVERFLOWED,
            registry.PURGED,
            registry.REDRIVEN,
            registry.EXPIRATIONS,
            registry.EVICTED,
        ),
        strict=True,
    )
)
# The outcomes that end a lease, which an extension does not.
_REPORTED_OUTCOMES = [i for i, name in enumerate(OUTCOMES) if name and name != "extend"]
# A sum of these gauges over destinations would say nothing, so the highest value counts.
_NOT_SUMMED = {
    metric.name
    for metric in (registry.OLDEST, registry.PARKED, registry.CONSUMERS, registry.LEASES_LIMIT)
}

_Gauge = tuple[Metric, str, float]
"""A metric, its label `state` if it has one, and its value."""


class _Levels:
    """The sums of a destination's counters over the shards that this process leads."""

    __slots__ = ("dead", "leased", "leases", "messages", "queues", "size")

    def __init__(self) -> None:
        self.messages = self.leased = self.dead = self.size = self.queues = self.leases = 0


class Collector:
    """Measures one node. Its constructor switches counting on, so make it before the node leads
    anything."""

    def __init__(
        self,
        context: Context,
        meta: MetaRuntime,
        host: RaftHost,
        shards: Shards,
        scheduler: Scheduler,
        breakers: Breakers,
        members: Members,
        leaders: Leaders,
        load: Load,
        disk: Disk,
        rounds: Rounds,
    ) -> None:
        self._context = context
        self._meta = meta
        self._host = host
        self._shards = shards
        self._scheduler = scheduler
        self._breakers = breakers
        self._members = members
        self._leaders = leaders
        self._load = load
        self._disk = disk
        self._rounds = rounds
        # The runtime counts only if `instruments.meters` is set. A leader registers its shard there
        # when its term begins, so the totals of a shard that is led already would be missed.
        self.meters = context.instruments.meters = Meters()
        self.walk = BacklogScanner(context, shards)
        self.fairness = Fairness(scheduler, context.now_ms)
        self.certificate_ends: Callable[[], dict[str, float]] = dict
        """Returns, by port, the Unix time at which its certificate expires."""
        self.rows_written: Callable[[], int] = int
        """Returns how many rows the state store has written or deleted."""
        self.spans: Callable[[], tuple[int, int, int]] = lambda: (0, 0, 0)
        """Returns how many tracing spans were made, dropped by the rate limit, and lost in the
        export."""
        host.on_leadership(self._leader_changed)

    def _leader_changed(self, group: int, leader: str | None, term: int) -> None:
        self.meters.leader_changes += leader is not None and self._members.process.has(group)

    # Upkeep

    async def tick(self) -> None:
        """Calls `ticked` once a second, until cancelled."""
        clock = self._context.clock
        last = clock.monotonic()
        while True:
            await self._context.idle_timer.pause(TICK_SECONDS)
            now = clock.monotonic()
            self.ticked(int((now - last) * 1000))
            last = now

    def ticked(self, ms: int) -> None:
        """Adds `ms` to the parked time of every destination that is stopped, and updates
        fairness."""
        for subject in self._breakers.stopped_subjects():
            if not is_tenant(subject):
                self.meters.of(destination_of(subject)).parked_ms += ms
        self.fairness.update()

    async def watch_loop(self) -> None:
        """Measures how late the event loop is, until cancelled."""
        monotonic = self._context.clock.monotonic
        while True:
            # An idle process is not woken ten times a second only to measure this.
            while self._context.idle_timer.idle():
                await self._context.idle_timer.pause(LAG_SECONDS)
            begin = monotonic()
            await asyncio.sleep(LAG_SECONDS)
            self.meters.loop_lag.add(int((monotonic() - begin - LAG_SECONDS) * 1e6))

    # Reporting

    async def collect(self, destinations: bool = True) -> list[Family]:
        """Returns all metrics, as of now. Without `destinations`, it leaves out those that
        `of_destinations` returns."""
        samples: dict[Metric, list[Sample]] = {
            metric: []
            for metric in registry.ALL
            if destinations or metric not in registry.OF_DESTINATIONS
        }

        def report(metric: Metric, value: Value, *labels: str) -> None:
            samples[metric].append((labels, value))

        if destinations:
            await self._destinations(report)
        self._raft(report)
        self._admission(report)
        self._process(report)
        return [self._of_process(metric, found) for metric, found in samples.items()]

    async def of_destinations(self) -> list[Family]:
        """Returns the metrics about destinations, without the label of the process."""
        samples: dict[Metric, list[Sample]] = {metric: [] for metric in registry.OF_DESTINATIONS}
        await self._destinations(
            lambda metric, value, *labels: samples[metric].append((labels, value))
        )
        return [Family(metric, found) for metric, found in samples.items()]

    def exists(self, name: str) -> bool:
        """Returns whether a name is that of a destination or of a route's source."""
        return name in self._meta.directory.destinations or name in self._meta.directory.routes

    def _of_process(self, metric: Metric, found: list[Sample]) -> Family:
        """Labels samples with their process, if there are several. A sum over processes would fall
        whenever one of them restarts."""
        this_process = self._members.process
        if this_process.of == 1 or metric in registry.OF_NODE:
            return Family(metric, found if this_process.first else [])
        labelled = replace(metric, labels=(*metric.labels, "process"))
        return Family(
            labelled, [((*labels, str(this_process.number)), value) for labels, value in found]
        )

    async def _destinations(self, report: Callable[..., None]) -> None:
        meters = self.meters
        # `Meters.of` has no room left now. Unless deleted destinations give up theirs, every new
        # one is reported as `other`.
        if len(meters.by_destination) > registry.DESTINATIONS_MAX:
            meters.forget_deleted(
                {encode_destination(name) for name in self._meta.directory.destinations},
                [shard.state for shard in self._shards.led()],
            )

        levels: dict[DestinationName, _Levels] = {}
        outbox = visited = 0
        for leader in self._shards.led():
            for name, counters in list(leader.state.counters.items()):
                visited += 1
                if visited % SLICE == 0:
                    await asyncio.sleep(0)
                    if not leader.leading:
                        break
                if is_internal(name):
                    outbox += counters.messages
                    continue
                # This carries the growth of the shard's counters into the exported totals. Without
                # it, they would move only when the process gives up the shard.
                meters.add_up(leader.number, name, counters)
                level = levels.get(name)
                if level is None:
                    level = levels[name] = _Levels()
                level.messages += counters.messages
                level.leased += counters.leased
                level.dead += counters.dead
                level.size += counters.size
                level.queues += counters.queues
                level.leases += counters.leases

        report(registry.OUTBOX, outbox)
        await self._report_gauges(report, levels)
        for destination, meter in meters.by_destination.items():
            self._report_counters(report, destination.decode(), meter)
        for messages, subject in self.walk.tenants:
            report(registry.TENANT_BACKLOG, messages, *decode_subject(subject))

    async def _report_gauges(
        self, report: Callable[..., None], levels: dict[DestinationName, _Levels]
    ) -> None:
        """Reports the present state of destinations. Those without series of their own are combined
        as `other`.

        Parked messages and queues are those behind a tripped circuit breaker.
        """
        meters, scheduler = self.meters, self._scheduler
        stopped = self._breakers.stopped_subjects()
        tenants: dict[DestinationName, list[bytes]] = {}
        for subject in stopped:
            if is_tenant(subject):
                tenants.setdefault(destination_of(subject), []).append(tenant_of(subject))

        subscribers = Subscribers(scheduler)
        # A worker may wait at a destination that has never had a message. Patterns add no series,
        # or idle destinations would take the room of busy ones.
        for name in subscribers.named():
            levels.setdefault(name, _Levels())

        lookups_left = STOPPED_TENANTS_MAX
        now = self._context.now_ms()
        sums: dict[str, list[_Gauge]] = {}
        folded = 0

        for i, (name, level) in enumerate(levels.items()):
            if i % SLICE == SLICE - 1:
                await asyncio.sleep(0)
            meter = meters.by_destination.get(name)
            if meter is None and name.decode() in self._meta.directory.destinations:
                # This creates the meter if there is room, so that an idle destination gets series
                # of its own, too.
                meter = meters.of(name)
            if meter is None and not level.messages and not level.dead:
                continue  # it was deleted
            has_own_series = meter is not None and meter is not meters.other
            folded += not has_own_series
            label = name.decode() if has_own_series else registry.OTHER

            flow = scheduler.destinations.get(name)
            parked = name in stopped
            waiting = level.messages - level.leased
            queues = level.queues - level.leases
            parked_messages, parked_queues = (waiting, queues) if parked else (0, 0)
            if not parked:
                for tenant in tenants.get(name, ())[:lookups_left]:
                    lookups_left -= 1
                    parked_messages += sum(
                        leader.state.tenant_backlog(join_subject(name, tenant))[0]
                        for leader in self._shards.led()
                    )
                    if flow is not None and (tenant_flow := flow.tenants.get(tenant)) is not None:
                        parked_queues += len(tenant_flow.ready)
            # The tenants' numbers include leased messages, and were read later than the sums.
            parked_messages = min(parked_messages, waiting)
            parked_queues = min(parked_queues, queues)
            ready = max(0, queues - parked_queues - self._shards.delayed(name))

            oldest = self.walk.oldest_unsettled(name)
            oldest_ready = self.walk.oldest_ready(name)
            values: list[_Gauge] = [
                (registry.MESSAGES, "waiting", waiting - parked_messages),
                (registry.MESSAGES, "leased", level.leased),
                (registry.MESSAGES, "parked", parked_messages),
                (registry.MESSAGES, "dead", level.dead),
                (registry.QUEUES, "ready", ready),
                (registry.QUEUES, "leased", level.leases),
                (registry.QUEUES, "delayed", queues - ready - parked_queues),
                (registry.QUEUES, "parked", parked_queues),
                (registry.BYTES, "", level.size),
                (registry.OLDEST, "unsettled", (now - oldest) / 1000 if oldest else 0.0),
                (registry.OLDEST, "ready", (now - oldest_ready) / 1000 if oldest_ready else 0.0),
                (registry.PARKED, "", int(parked)),
                (registry.PARKED_TENANTS, "", len(tenants.get(name, ()))),
                (registry.CONSUMERS, "", subscribers.of(name)),
                (registry.LEASES_LIMIT, "", scheduler.leases_limit(name)),
                (
                    registry.STUCK,
                    "",
                    sum(leader.stuck.count(name) for leader in self._shards.led()),
                ),
            ]

            if has_own_series and (failure := self._shards.last_failure(name)) is not None:
                report(
                    registry.LAST_FAILURE, failure.at_ms / 1000, label, OUTCOMES[failure.outcome]
                )
            before = sums.get(label)
            sums[label] = values if before is None else _combined(before, values)

        for label, values in sums.items():
            for metric, state, value in values:
                if state:
                    report(metric, value, label, state)
                else:
                    report(metric, value, label)
        report(registry.FOLDED, folded)

    def _report_counters(self, report: Callable[..., None], name: str, meter: Meter) -> None:
        """Reports what has been counted for a destination."""
        if (
            name == registry.OTHER
            # The first total counts enqueued messages.
            and not meter.totals[0]
            and not meter.leased
            and not meter.dropped
        ):
            return  # every destination has a series of its own
        for field, total in zip(FIELDS, meter.totals, strict=True):
            report(_TOTALS[field], total, name)
        report(registry.LEASED, meter.leased, name)
        report(registry.OPTED_OUT, meter.opted_out, name)
        for reason, count in meter.dropped.items():
            report(registry.DROPPED, count, name, drops.NAMES[reason])
        report(registry.REDELIVERED, meter.redelivered, name)
        report(registry.PARKED_SECONDS, meter.parked_ms / 1000, name)
        for outcome in _REPORTED_OUTCOMES:
            report(registry.LEASES_ENDED, meter.outcomes[outcome], name, OUTCOMES[outcome])
        report(registry.WAIT, meter.wait, name)
        report(registry.END_TO_END, meter.end_to_end, name)
        if name != registry.OTHER:
            report(registry.FAIRNESS, self.fairness.of(encode_destination(name)), name)

    def _raft(self, report: Callable[..., None]) -> None:
        host, meters = self._host, self.meters
        other_groups: list[tuple[int, int, int]] = []
        for i, (number, status) in enumerate(sorted(host.status().items())):
            values = (
                status.term,
                int(status.role is Role.LEADER),
                max(0, status.commit_index - status.applied_index),
            )
            if i >= registry.GROUPS_MAX:
                other_groups.append(values)
                continue
            label = str(number) if number else "meta"
            for metric, value in zip(
                (registry.RAFT_TERM, registry.RAFT_LEADING, registry.RAFT_LAG), values, strict=True
            ):
                report(metric, value, label)
        if other_groups:
            report(registry.RAFT_TERM, max(term for term, _, _ in other_groups), registry.OTHER)
            report(
                registry.RAFT_LEADING,
                sum(leading for _, leading, _ in other_groups),
                registry.OTHER,
            )
            report(registry.RAFT_LAG, max(lag for _, _, lag in other_groups), registry.OTHER)

        report(
            registry.RAFT_LEADERLESS,
            sum(
                self._leaders.in_touch(shard) is None
                for shard in range(1, self._context.config.shards + 1)
            ),
        )
        report(registry.RAFT_CHANGES, meters.leader_changes)
        report(registry.RAFT_PEERS, len(host.connected))
        report(registry.MEMBERS, len(self._members))
        report(registry.DEMOTED, int(self._context.config.node_id in self._meta.directory.demoted))
        report(registry.COMMIT, meters.commits)
        report(registry.FSYNC, host.store.syncs)
        report(registry.ROWS_WRITTEN, self.rows_written())
        report(registry.SNAPSHOT_SENT, host.snapshot_bytes_sent)
        report(registry.SNAPSHOT_RECEIVED, host.snapshot_bytes_received)
        for kind, sent in (
            ("raft", host.frames_sent),
            ("pulse", host.pulses_sent),
            ("report", meters.reports),
        ):
            report(registry.PEER_MESSAGES, sent.messages, kind)
            report(registry.PEER_BYTES, sent.bytes, kind)
        for port, counts in meters.grpc_messages.items():
            report(registry.GRPC_MESSAGES, counts.received, port, "received")
            report(registry.GRPC_MESSAGES, counts.sent, port, "sent")
        report(registry.FEATURE_LEVEL, self._meta.directory.level)

    def _admission(self, report: Callable[..., None]) -> None:
        admission = self._context.admission
        # An idle process does not update these values, and would show its last busy moment.
        admission.refresh()
        self._rounds.adapt()
        report(registry.ADMISSION_LOAD, admission.controller.load)
        report(registry.ADMISSION_LIMITED, int(admission.limited))
        report(registry.ADMISSION_RATE, admission.controller.rate)
        report(registry.ADMISSION_WINDOW, admission.controller.window)
        report(registry.ADMISSION_RATE_QUOTA, admission.accounts.rate_quota)
        report(registry.ADMISSION_WORK, admission.high_priority, "prompt")
        report(registry.ADMISSION_WORK, admission.best_effort, "elastic")
        report(registry.ADMISSION_WAITED, admission.waited)
        report(registry.ADMISSION_REFUSED, admission.refused)
        report(registry.ROUND_REST, self._rounds.rest)

    def _process(self, report: Callable[..., None]) -> None:
        meters, config = self.meters, self._context.config
        for code in ErrorCode.values():
            if code:
                report(
                    registry.REFUSED,
                    meters.refused.get(code, 0),
                    ErrorCode.Name(code).removeprefix("ERROR_CODE_").lower(),
                )
        report(registry.DUPLICATES, meters.duplicates)
        report(registry.STALE, meters.stale)
        report(registry.INFO, 1, config.node_id, config.cluster, VERSION)
        report(registry.PROCESSES, self._members.process.of)
        report(registry.LOOP_LAG, meters.loop_lag)
        report(registry.DISK_FREE, shutil.disk_usage(Path(config.data_dir)).free)
        report(registry.DISK_FULL, int(self._disk.full))
        report(registry.INGRESS, self._load.ingress_bytes)
        report(registry.INGRESS_LIMIT, config.ingress_bytes_max)
        report(registry.STREAMS, self._load.streams)
        report(registry.STREAMS_LIMIT, config.streams_max)
        for port, end in self.certificate_ends().items():
            report(registry.CERTIFICATE_END, end, port)
        for result, count in zip(("made", "dropped", "lost"), self.spans(), strict=True):
            report(registry.SPANS, count, result)
        for metric, value in process.values().items():
            report(metric, value)


def _combined(first: list[_Gauge], second: list[_Gauge]) -> list[_Gauge]:
    """Returns the gauges for two destinations that share the label `other`."""
    return [
        (metric, state, max(value, other) if metric.name in _NOT_SUMMED else value + other)
        for (metric, state, value), (_, _, other) in zip(first, second, strict=True)
    ]

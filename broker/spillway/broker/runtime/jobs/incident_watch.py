"""Sends notifications when a whole destination fails, recovers or gets dead letters.

A destination's queues lie in all shards, so no process can judge it alone. At each check, the meta
group's leader gathers the `DeliveryHealth` that every process reports, and applies the rules of
`core.diagnosis.incidents`. That happens only if a destination or route named `spillway.events`
exists. `tenant_watch` judges single tenants.

An incident is a subject whose deliveries fail, or did a moment ago. Incidents are not stored. The
leader sends its list of them, its memory, with each request. Of two memories, the one that has been
through more checks (the field `looks`) is the later one, and replaces the other. So the next leader
goes on from there, and a node that has just started learns it from the others. If two leaders
decide on the same notification, both give it the same dedup id, and it is stored once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice

import grpc
from spillway.broker.core.diagnosis.incidents import (
    WATCHED_DESTINATIONS_MAX,
    DeadLetterWatch,
    DeliveryHealth,
    Incident,
    Incidents,
    joined,
)
from spillway.broker.core.queue_names import DestinationName, Subject, destination_of
from spillway.broker.errors import BrokerError
from spillway.broker.runtime.jobs.failing_tenants import (
    ASK_SECONDS,
    FailingTenants,
    FailureSnapshot,
)
from spillway.broker.runtime.jobs.notifier import Notifier
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.shards import Shards
from spillway.peer.v1 import incident_service_pb2 as pb

# Caps the number of checks that another node claims, so that adding further checks cannot overflow
# its field.
CHECKS_MAX = 1 << 62
# Keeps a check short when everything fails at once. The rest follows with the next checks.
NOTIFICATIONS_PER_CHECK_MAX = 100
# Bounds the failing subjects in one response, and so its size.
HEALTH_REPORTS_MAX = 10_000
# How many destinations are checked for dead letters without yielding.
COUNTERS_AT_ONCE = 10_000


class IncidentWatch:
    """Decides on notifications on the meta group's leader, and reports health reports in every
    process."""

    def __init__(
        self,
        context: Context,
        meta: MetaRuntime,
        shards: Shards,
        links: Links,
        failing: FailingTenants,
        notifier: Notifier,
    ) -> None:
        self._context = context
        self._meta = meta
        self._shards = shards
        self._links = links
        self._failing = failing
        self._notifier = notifier
        self._incidents = Incidents(context.config.events_after_seconds * 1000)

    async def check(self) -> None:
        """Sends the notifications that are due, if this node leads the meta group."""
        if not self._notifier.wanted:
            # If notifications are wanted again later, `Incidents` must start afresh. It would
            # otherwise report old incidents, and all dead letters from the time between.
            self._incidents.clear()
            return
        if not self._meta.leading:
            return

        request = pb.GetStandingsRequest(memory=self._memory())
        # A process also counts as alive if it leads any shard, hence the number of shards.
        others = self._links.others_alive(self._context.config.shards)
        responses = [
            response
            for response in await asyncio.gather(
                self._own(request), *(self._ask(name, request) for name in others)
            )
            if response
        ]
        latest = max((response.memory for response in responses), key=lambda memory: memory.looks)
        # Another node has a later memory. Nobody was asked about its incidents, so they can only be
        # judged at the next check.
        if self._learn(latest):
            return

        # Destinations that receive notifications must cause none. For each other subject, `joined`
        # merges the health reports from all processes.
        silent = self._notifier.silent()
        health_reports = joined(
            health_of(report)
            for response in responses
            for report in response.standings
            if destination_of(Subject(report.subject)) not in silent
        )
        # The rules must know if a shard was not heard from, because failures may go on there.
        complete = (
            len({shard for response in responses for shard in response.shards})
            == self._context.config.shards
        )
        notifier = self._incidents.check(health_reports, complete, self._context.now_ms())
        for notification in notifier[:NOTIFICATIONS_PER_CHECK_MAX]:
            if await self._notifier.notify(notification):
                # Until this call, `Incidents.check` returns the same notice at every check, which
                # is also how a failed one is retried.
                self._incidents.mark_reported(notification, self._context.now_ms())
            elif not self._meta.leading:
                break

    # Exchanging health reports and memories between processes

    async def _ask(
        self, name: str, request: pb.GetStandingsRequest
    ) -> pb.GetStandingsResponse | None:
        """Asks another process for its health reports. Returns None if it does not respond, or has
        a version that cannot."""
        try:
            response: pb.GetStandingsResponse = await self._links.to(name).incidents.GetStandings(
                request, timeout=ASK_SECONDS
            )
            return response
        except BrokerError, grpc.aio.AioRpcError:
            return None

    async def asked(self, request: pb.GetStandingsRequest) -> pb.GetStandingsResponse:
        """Responds to the meta group's leader with this process's health reports, and with its
        memory if that is later than the leader's."""
        response = await self._own(request)
        if not self._learn(request.memory) and request.memory.looks < self._incidents.checks:
            response.memory.CopyFrom(self._memory())
        return response

    def _memory(self) -> pb.Memory:
        """Returns this process's memory as it is sent: the incidents, and which dead letters of
        each destination were reported."""
        known = self._incidents
        return pb.Memory(
            looks=known.checks,
            incidents=[
                pb.Incident(
                    subject=incident.subject,
                    since_ms=incident.since_ms,
                    seen_ms=incident.seen_ms,
                    due=incident.due,
                    told=incident.reported,
                    acked=incident.acked,
                )
                for incident in known.incidents.values()
            ],
            losses=[
                pb.Losses(
                    destination=watch.destination,
                    told=watch.reported,
                    told_ms=watch.reported_ms,
                    new_ms=watch.new_ms,
                    steps=watch.steps,
                )
                for watch in known.dead_letter_watches.values()
            ],
        )

    def _learn(self, memory: pb.Memory) -> bool:
        """Takes over what another node remembers, if that is later."""
        if min(memory.looks, CHECKS_MAX) <= self._incidents.checks:
            return False
        # Another node's clock may be ahead, and no time may lie in the future.
        now = self._context.now_ms()
        self._incidents.restore(
            min(memory.looks, CHECKS_MAX),
            (
                Incident(
                    Subject(incident.subject),
                    min(incident.since_ms, now),
                    min(incident.seen_ms, now),
                    incident.due,
                    incident.told,
                    incident.acked,
                )
                for incident in memory.incidents
            ),
            (
                DeadLetterWatch(
                    DestinationName(Subject(losses.destination)),
                    losses.told,
                    min(losses.told_ms, now),
                    min(losses.new_ms, now),
                    losses.steps,
                )
                for losses in memory.losses
            ),
        )
        return True

    async def _own(self, request: pb.GetStandingsRequest) -> pb.GetStandingsResponse:
        """Returns the health reports in the led shards: of what fails, has dead letters, or has an
        open incident."""
        with_incidents = {
            destination_of(Subject(incident.subject)) for incident in request.memory.incidents
        }
        response = pb.GetStandingsResponse()
        led = self._shards.led()
        # The asking leader's `check` counts these. Unless all shards are named, `Incidents` treats
        # the health reports as incomplete.
        response.shards.extend(leader.number for leader in led)

        with_dead_letters: set[DestinationName] = set()
        for leader in led:
            all_counters = list(leader.state.counters.values())
            for start in range(0, len(all_counters), COUNTERS_AT_ONCE):
                with_dead_letters.update(
                    [
                        counters.name
                        for counters in all_counters[start : start + COUNTERS_AT_ONCE]
                        if counters.dead
                    ]
                )
                await asyncio.sleep(0)

        found: dict[DestinationName, DeliveryHealth] = {}
        for name in (
            *with_incidents,
            *nsmallest(WATCHED_DESTINATIONS_MAX, with_dead_letters - with_incidents),
        ):
            shard_counters = [
                counters
                for leader in led
                if (counters := leader.state.counters.get(name)) is not None
            ]
            # `Incidents` recognises a recovery by a growing `acked`, and new dead letters by a
            # growing `dead_lettered`.
            found[name] = DeliveryHealth(
                name,
                acked=sum(counters.acked for counters in shard_counters),
                dead=sum(counters.dead for counters in shard_counters),
                dead_lettered=sum(counters.dead_lettered for counters in shard_counters),
            )

        snapshot = await self._failing.snapshot()
        health_reports = [*found.values(), *islice(self._failures(snapshot), HEALTH_REPORTS_MAX)]
        # `shared` is about the tenants that share the destination's URL, having none of their
        # own. `shared_ms` is their last delivery, which shows whether that URL works.
        health_reports += [
            DeliveryHealth(name, delivered_ms=self._failing.shared_ms(name))
            for name in sorted({*with_incidents, *snapshot.shared})
        ]
        response.standings.extend(
            pb.Standing(**report._asdict()) for report in joined(health_reports).values()
        )
        return response

    def _failures(self, snapshot: FailureSnapshot) -> Iterator[DeliveryHealth]:
        """Yields what fails here, as far as the meta group's leader needs to know.

        `parked` has whole destinations, and their messages without a tenant. A few failing tenants
        that share a destination's URL suffice to recognise an outage.
        """
        yield from snapshot.parked.values()
        yield from (
            report for health_reports in snapshot.shared.values() for report in health_reports
        )


def health_of(report: pb.Standing) -> DeliveryHealth:
    """Converts a report of health from its form on the wire."""
    return DeliveryHealth(
        Subject(report.subject),
        report.fails,
        report.since_ms,
        report.acked,
        report.dead,
        report.dead_lettered,
        report.delivered_ms,
    )

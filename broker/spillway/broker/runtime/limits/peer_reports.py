"""Reports to the other nodes on destinations whose queues they share, several times a second: bytes
and ages (for storage quotas), offered load (for limits), and tripped breakers. All of it is a hint.
What must survive is in the shards and in the meta group.

Reports are always a little late. So a storage quota may be exceeded by what comes in between two of
them. A rate, which is divided by offered load, may be exceeded while offered load moves between
nodes. A node that has not heard from another one for a while forgets what it reported.

Reports travel through `report_tree`, which pools them.

A report has one `Tally` of figures for each subject. The hub is the process at the root of the
tree.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from contextlib import suppress

from spillway.broker.core.breaker_states import PROBERS, probe_chance
from spillway.broker.core.policy import UNLIMITED, Adaptive, Policy
from spillway.broker.core.queue_names import DestinationName, Subject, count_parts, is_tenant
from spillway.broker.core.scheduler import Scheduler, tallies
from spillway.broker.core.scheduler.limit_parts import (
    NOBODY,
    TenantParts,
    pooled_part,
    weight_of,
)
from spillway.broker.core.scheduler.tallies import Tallies, Tally
from spillway.broker.core.tenant_settings import LIMITS
from spillway.broker.runtime.limits.backlog_sizes import BacklogSizes
from spillway.broker.runtime.limits.report_tree import ReportTree
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.breakers import Breakers
from xxhash import xxh32_intdigest

# The time between regular reports of a busy process, and of an idle one.
SHARE_SECONDS = 0.25
SHARE_SECONDS_MAX = 1.0
# Each failed probe moves the time until which its breaker stays tripped. Those times are reported
# this often, and all breakers of others are checked as often. It must be well below
# `breakers.GRACE_MS` and `breakers.LINGER_MS`. A breaker that trips or resets is reported at once.
BREAKERS_SECONDS = 0.7
# After this many subjects, a loop lets other tasks run.
PAGE = 500
# A question that is not repeated within this time no longer counts.
FORGET_MS = 3_000
# The others are asked for the bytes of at most this many tenants, which bounds a report.
ASKED_MAX = 4_096
# The hub adds up the reports of all nodes, so it may rest this long between exchanges.
HUB_SECONDS_MAX = 5.0


class PeerReports:
    """Makes the reports of this process, and acts on those of the others."""

    def __init__(
        self,
        context: Context,
        backlog_sizes: BacklogSizes,
        scheduler: Scheduler,
        breakers: Breakers,
        members: Members,
        news: asyncio.Event,
        pool: ReportTree,
    ) -> None:
        """`news`: is set when the others should hear something soon."""
        self.pool = pool
        self._tenants = TenantParts()
        self._others: Tallies = {}  # all other processes together, by the pool
        self._context = context
        self._backlog_sizes = backlog_sizes
        self._scheduler = scheduler
        self._breakers = breakers
        self._members = members
        self._news = news
        # The subjects whose bytes the others are to report, and when `size` or `retained` last
        # asked for each.
        self._questions: dict[Subject, int] = {}
        # The breakers in the last report, and when they were listed.
        self._tripped: Tallies = {}
        self._tripped_at = -math.inf
        self._followed_at = -math.inf  # when all breakers of others were last checked

    # What is elsewhere

    def size(self, subject: Subject, now: int) -> int:
        """Returns the bytes of a subject on all other nodes. Of a tenant it is 0 at first: then the
        others are asked."""
        if is_tenant(subject):
            if subject in self._questions:
                self._questions[subject] = now
            elif len(self._questions) < ASKED_MAX and len(self._members.processes) > 1:
                self._questions[subject] = now
                self._news.set()
        return self.reported_size(subject)

    def reported_size(self, subject: Subject) -> int:
        """Works like `size`, but asks nobody. So it knows a tenant's bytes only while some process
        asks for them."""
        return self._others.get(subject, NOBODY).size

    def dead(self, subject: Subject) -> int:
        """Returns the bytes of a subject's dead letters on all other nodes. A tenant's are known
        only after `size` has asked for it."""
        return self._others.get(subject, NOBODY).dead

    def retained(self, destination: DestinationName, now: int) -> int:
        """Returns the bytes of a destination's retained messages in all other processes. It is 0 at
        first: then the others are asked."""
        self._questions[destination] = now
        return self._others.get(destination, NOBODY).retained

    @property
    def processes(self) -> int:
        """How many processes the cluster has."""
        return len(self._members.processes)

    def oldest(self, subject: Subject) -> int:
        """Returns when the oldest message of a subject came, in ms since 1970, among those on other
        nodes; 0 if none is known."""
        return self._others.get(subject, NOBODY).oldest_ms

    # The exchange

    async def tally(self) -> Tallies:
        """Returns what this process reports to the others now. Lets other tasks run meanwhile."""
        own: Tallies = {}
        offered_loads: dict[DestinationName, dict[bytes, int]] = {}
        processes = len(self._members.processes)
        for i, (name, policy) in enumerate(self._backlog_sizes.shared()):
            if i % PAGE == PAGE - 1:
                await asyncio.sleep(0)
            size, dead = self._backlog_sizes.sizes(name) if policy.retention.bytes_max else (0, 0)
            offered_load = math.ceil(self._scheduler.offered_load(name))
            if size or dead or offered_load:
                weight = offered_load and weight_of(
                    offered_load, self._others.get(name, NOBODY), processes
                )
                # The others add the sizes to their own in `storage_quotas`, and leave this process
                # a part of each rate by `weight`. Without them, they would use the whole storage
                # quota and the whole rate.
                own[name] = Tally(size, 0, offered_load, weight, dead=dead)
            if self._divides_by_tenant(name, policy):
                offered_loads[name] = self._scheduler.offered_loads_of_tenants(
                    name, self._tenants.elsewhere.get(name, ()), self._context.now_ms()
                )
                if len(offered_loads[name]) > PAGE:
                    await asyncio.sleep(0)

        # There are too many tenants to report them all, so a tenant is reported only if another
        # process asks for it. The same goes for the retained messages of a destination. A subject
        # of two parts is a tenant.
        asked = [subject for subject, reported in self._others.items() if reported.asked]
        for i, subject in enumerate(asked):
            if i % PAGE == PAGE - 1:
                await asyncio.sleep(0)
            if count_parts(subject) == 2:
                size, dead = self._backlog_sizes.sizes(subject)
                if size or dead:
                    own[subject] = Tally(size, dead=dead)
            elif not is_tenant(subject) and (retained := self._backlog_sizes.retained(subject)):
                tallies.add(own, {subject: Tally(retained=retained)})

        now = self._context.now_ms()
        self._questions = {
            subject: asked_ms
            for subject, asked_ms in self._questions.items()
            if now - asked_ms < FORGET_MS
        }
        # The others divide each tenant's limit by these offered loads
        # (`core.scheduler.limit_parts`). The next three additions are the questions for tenants'
        # bytes, the ages by which `storage_quotas` refuses records, and the breakers that the
        # others must trip, too.
        tallies.add(own, self._tenants.report(offered_loads, processes, now))
        tallies.add(own, dict.fromkeys(self._questions, Tally(asked=1)))
        tallies.add(
            own,
            {
                subject: Tally(oldest_ms=oldest)
                for subject, oldest in self._backlog_sizes.oldest.items()
            },
        )
        tallies.add(own, self._tripped_breakers())
        # Without this, the others would go on stopping a subject that has recovered for
        # `breakers.LINGER_MS` more.
        tallies.add(own, dict.fromkeys(self._breakers.reset_lately(), Tally(reset=1)))
        return own

    def _tripped_breakers(self) -> Tallies:
        """Returns the tallies of the breakers that others must keep tripped, too."""
        now = self._context.clock.monotonic()
        if self._breakers.has_news or now - self._tripped_at >= BREAKERS_SECONDS:
            before, self._tripped, self._tripped_at = self._tripped, {}, now
            for subject, until in self._breakers.tripped_for_others():
                tally = before.get(subject)
                if tally is None or tally.until_ms != until:
                    tally = Tally(tripped=1, until_ms=until, prober=self._rank(subject))
                self._tripped[subject] = tally
        return self._tripped

    async def follow(self, others: Tallies, changed: Collection[Subject] | None) -> None:
        """Acts on the sum of the others' reports. `changed` has the subjects whose tallies have
        changed since the last call, if that is known."""
        self._others = others
        # Without the others' offered loads, it would take each tenant to have work only here.
        self._tenants.receive(others)
        await self._divide_limits()
        self._follow_breakers(changed)

    def _follow_breakers(self, changed: Collection[Subject] | None) -> None:
        """Trips and resets breakers here as the other processes report them."""
        if (
            changed is None
            or self._context.clock.monotonic() - self._followed_at >= BREAKERS_SECONDS
        ):
            changed, self._followed_at = None, self._context.clock.monotonic()
        now = self._context.now_ms()
        tripped: dict[Subject, int] = {}
        reset: set[Subject] = set()
        for subject, reported in self._others.items():
            if reported.tripped and reported.until_ms > now:
                tripped[subject] = reported.until_ms
            elif reported.reset:
                reset.add(subject)
        # Without this, each process would go on sending to a failing receiver until its own
        # failures trip the breaker.
        self._breakers.follow_others(tripped, reset, changed)
        # After a success elsewhere, every process should find out at once whether its own
        # messages pass, too. Until then they share the probes, or a failing receiver would get
        # one from each process.
        self._breakers.share_probes(
            {
                subject: probe_chance(reported.tripped, self._rank(subject) >= reported.prober)
                for subject, reported in self._others.items()
                if reported.tripped >= PROBERS and not reported.reset
            }
        )

    def _rank(self, subject: Subject) -> int:
        """Returns this process's rank for probing a tripped breaker. The hash spreads that role
        over the processes."""
        return xxh32_intdigest(self._members.process_id.encode() + subject)

    async def _divide_limits(self) -> None:
        """Takes this node's part of every limit. Lets other tasks run meanwhile."""
        now = self._context.now_ms()
        for i, (name, policy) in enumerate(self._backlog_sizes.shared()):
            if i % PAGE == PAGE - 1:
                await asyncio.sleep(0)
            if (
                policy.limit == UNLIMITED
                and policy.adaptive == Adaptive()
                and not self._limits_tenants(name, policy)
            ):
                continue
            own = self._scheduler.offered_load(name)
            part = pooled_part(own, self._others.get(name, NOBODY), len(self._members.processes))
            tenants = (
                self._tenants.fractions(name, len(self._members.processes), now)
                if self._divides_by_tenant(name, policy)
                else None
            )
            # The scheduler's default is the whole limit, so without this the cluster would deliver
            # at the rate times its number of processes.
            self._scheduler.set_limit_fraction(name, part, tenants)

    def _limits_tenants(self, name: DestinationName, policy: Policy) -> bool:
        return (
            policy.tenant_limit != UNLIMITED
            or any(tenant.limit for tenant in policy.tenants.values())
            or bool(self._context.tenancy(name).traits & LIMITS)
        )

    def _divides_by_tenant(self, name: DestinationName, policy: Policy) -> bool:
        """Returns whether each tenant's limit is divided by that tenant's own offered load."""
        return len(self._members.processes) > 1 and self._limits_tenants(name, policy)

    async def run(self) -> None:
        """Exchanges reports and acts on them, for as long as the process runs."""
        clock = self._context.clock
        while True:
            await self._await_exchange()
            if (
                len(self._members.processes) == 1
                and not self._others
                and not self._breakers.tripped_elsewhere
            ):
                continue

            begin = clock.monotonic()
            tally = await self.tally()
            exchange_began = clock.monotonic()
            others = await self.pool.exchange(tally)
            begin += clock.monotonic() - exchange_began  # waiting for a peer is no work
            await self.follow(others, self.pool.changed)
            rest_min = max(SHARE_SECONDS / 5, self.pool.rest_seconds)
            rest_max = SHARE_SECONDS_MAX if self.pool.upstream() else HUB_SECONDS_MAX

            # The loop pauses even if news keeps coming. The pause grows with the work, so that very
            # many destinations take only a small part of the process's time.
            await asyncio.sleep(
                min(
                    rest_max,
                    max(rest_min, self._context.admission.rest_after(clock.monotonic() - begin)),
                )
            )

    async def _await_exchange(self) -> None:
        """Waits for news, or until a regular exchange is due. An idle process with nothing to
        report or forget skips regular exchanges."""
        idle_timer = self._context.idle_timer
        while (
            idle_timer.idle()
            and self.pool.silent
            and not self._news.is_set()
            and not self._breakers.tripped_elsewhere
        ):
            await idle_timer.pause(SHARE_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout(SHARE_SECONDS_MAX if idle_timer.idle() else SHARE_SECONDS):
                await self._news.wait()
        self._news.clear()

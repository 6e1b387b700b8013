"""Watches failing tenants: sends notifications about them, and disables those whose endpoint is
dead. `core.diagnosis.tenant_health` has the rules.

A tenant is watched by the leader of its home shard, which stores what it must remember in a health
row. So the work is spread over all processes, and no number of tenants burdens the meta group. The
tenant's queues lie in all shards, so each check asks every process what it has seen. Nobody is
asked if there is no use for notifications or `disable_after`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from datetime import UTC, datetime
from itertools import islice, zip_longest
from typing import Any, Protocol

import grpc
from msgspec.structs import replace
from spillway.broker.core import rows
from spillway.broker.core.admission import prices
from spillway.broker.core.diagnosis import tenant_health
from spillway.broker.core.diagnosis.incidents import (
    CALM,
    TENANTS_APART_MAX,
    DeliveryHealth,
    failing_tenants,
    joined,
    outages,
)
from spillway.broker.core.diagnosis.tenant_health import (
    UNKNOWN,
    Circumstances,
    Sighting,
    TenantHealth,
)
from spillway.broker.core.entry import PutSettings
from spillway.broker.core.policy import owner_subject
from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    decode_subject,
    destination_of,
)
from spillway.broker.core.row_values import HealthRow
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.core.tenant_settings import SOME, UNSET, TenantSettings
from spillway.broker.errors import BrokerError
from spillway.broker.runtime.cpu.admission import NOTIFICATIONS
from spillway.broker.runtime.jobs.failing_tenants import ASK_SECONDS, FailingTenants
from spillway.broker.runtime.jobs.incident_watch import health_of
from spillway.broker.runtime.jobs.notifier import Notifier
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.breakers import operator_stops_now
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.shards import Shards
from spillway.contract.hashing import shard_of_tenant
from spillway.contract.reasons import kind_of
from spillway.peer.v1 import incident_service_pb2 as pb
from spillway.primitives.cancelling import raise_own_cancellation

log = logging.getLogger(__name__)

# Bounds the watched tenants of a destination, with an equal part for each shard. Further ones wait
# until there is room.
TENANTS_MAX = 65_536
# How many tenants are reported or disabled concurrently, before admission is asked again.
AT_ONCE = 8
# A check spends half its interval on reporting and disabling, or this long if that is more.
ACT_SECONDS_MIN = 1.0
# A shard that cannot commit delays the check for no longer than this.
STORE_SECONDS = 5.0
# One check adds at most this, or `recent_ms` if that is more, to the time for which a tenant has
# failed. A process that hung saw nothing meanwhile, and must not disable tenants for that time.
PASSED_MS_MIN = 1000


class Store(Protocol):
    """Changes the settings of tenants; see TenantStore."""

    async def add_traits(self, traits: Mapping[str, int]) -> None:
        """Makes all nodes check for settings."""

    async def change(
        self,
        number: int,
        changes: Mapping[Subject, Callable[[TenantSettings | None], TenantSettings | None]],
    ) -> Any:
        """Changes tenants of a shard that this node leads."""


class _Watched:
    """One watched tenant. `row` and `stored` are its stored health, encoded and decoded."""

    __slots__ = ("dead", "health", "row", "shard", "stored")

    def __init__(self, shard: Leader, row: bytes) -> None:
        self.shard = shard
        self.row = row
        self.stored = rows.decode_row(HealthRow, row) if row else None
        # Its present health, which may not be stored yet. None means that it is to be forgotten.
        self.health: HealthRow | None = self.stored or UNKNOWN
        # Whether it has failed for so long that it is to be disabled.
        self.dead = False

    @property
    def led(self) -> bool:
        """Whether the term still lasts in which this process began to watch the tenant."""
        return self.shard.leading


class TenantWatch:
    """Judges the tenants whose home shard this process leads, and reports to the other watchers."""

    def __init__(
        self,
        context: Context,
        meta: MetaRuntime,
        shards: Shards,
        scheduler: Scheduler,
        links: Links,
        failing: FailingTenants,
        notifier: Notifier,
        store: Store,
        delivered_after: Callable[[Subject, int], Awaitable[bool]],
    ) -> None:
        """`delivered_after`: returns whether the hourly counts know of a tenant's delivery after a
        time."""
        self._context = context
        self._meta = meta
        self._shards = shards
        self._scheduler = scheduler
        self._links = links
        self._failing = failing
        self._notifier = notifier
        self._store = store
        self._delivered_after = delivered_after
        self._after_ms = context.config.events_after_seconds * 1000
        self._rules = TenantHealth(self._after_ms, failing.recent_ms)
        self._watched: dict[Subject, _Watched] = {}
        self._checked_at = context.clock.monotonic()

    async def check(self) -> None:
        """Runs one check: asks all processes, updates each tenant's health, and acts on it."""
        context = self._context
        begin = context.clock.monotonic()
        passed_ms = min(
            int((begin - self._checked_at) * 1000), max(self._failing.recent_ms, PASSED_MS_MIN)
        )
        self._checked_at = begin
        led = self._shards.led()
        await context.spare_time.finish(self._load(led))
        if not led or not (
            self._watched
            or self._notifier.wanted
            or any(
                destination.policy.disable_after_ms
                for destination in self._meta.directory.destinations.values()
            )
        ):
            return

        request = pb.GetHealthRequest(
            shards=[shard.number for shard in led], subjects=self._watched
        )
        others = self._links.others_alive(context.config.shards)
        asked_at = context.clock.monotonic()
        responses = [
            response
            for response in await asyncio.gather(
                self.asked(request), *(self._ask(name, request) for name in others)
            )
            if response
        ]
        await context.spare_time.finish(
            self._decide(responses, passed_ms, int((context.clock.monotonic() - asked_at) * 1000))
        )
        # A notification is stored as pending before it is sent, so that the next leader sends the
        # same one if this one fails. The second save notes which were sent.
        await self._save()
        await self._act(
            context.clock.monotonic() + max(self._failing.check_seconds / 2, ACT_SECONDS_MIN)
        )
        await self._save()

    def _load(self, led: list[Leader]) -> Iterator[None]:
        """Watches the tenants that have health rows, and those that were watched before without
        one. If a row is not what this process stored, the row replaces what is in memory."""
        known = {
            subject: watched
            for subject, watched in self._watched.items()
            if watched.led and not watched.row
        }
        for shard in led:
            for subject, row in shard.state.health.all().items():
                watched = self._watched.get(subject)
                known[subject] = (
                    watched
                    if watched is not None and watched.led and watched.row == row
                    else _Watched(shard, row)
                )
                yield
        self._watched = known

    # Gathering and judging the tenants' health

    async def _ask(self, name: str, request: pb.GetHealthRequest) -> pb.GetHealthResponse | None:
        try:
            response: pb.GetHealthResponse = await self._links.to(name).incidents.GetHealth(
                request, timeout=ASK_SECONDS
            )
            return response
        except BrokerError, grpc.aio.AioRpcError, asyncio.CancelledError:
            raise_own_cancellation()
            return None

    async def asked(self, request: pb.GetHealthRequest) -> pb.GetHealthResponse:
        """Returns what this process has seen of the tenants that another one watches or should
        watch."""
        snapshot = await self._failing.snapshot()
        now = self._context.now_ms()
        response = pb.GetHealthResponse(shards=[shard.number for shard in self._shards.led()])

        def steps() -> Iterator[None]:
            failing = {
                subject: failure
                for number in set(request.shards)
                for subject, failure in snapshot.tenants.get(number, {}).items()
            }
            subjects = dict.fromkeys((*failing, *map(Subject, request.subjects)))
            for subject in subjects:
                failure = failing.get(subject)
                delivered_ms = self._shards.deliveries.last_ms(subject, now)
                if failure is not None:
                    response.tenants.add(
                        subject=subject,
                        blocked=failure.blocked,
                        failed_ms=failure.failed_ms,
                        delivered_ms=delivered_ms,
                        reach=failure.reach,
                    )
                elif delivered_ms:
                    response.tenants.add(subject=subject, delivered_ms=delivered_ms)
                yield
            # The watcher also needs the health of each destination, to distinguish a tenant's own
            # failure from an outage.
            for name in dict.fromkeys([destination_of(subject) for subject in subjects]):
                whole = snapshot.parked.get(name, DeliveryHealth(name))._replace(
                    delivered_ms=self._failing.shared_ms(name)
                )
                response.standings.extend(
                    pb.Standing(**health._asdict())
                    for health in (whole, *snapshot.shared.get(name, ()))
                )
                overall = DeliveryHealth(name, delivered_ms=self._shards.delivered_ms(name, now))
                response.overall.extend(
                    pb.Standing(**health._asdict())
                    for health in (overall, *snapshot.overall.get(name, ()))
                )
                yield

        await self._context.spare_time.finish(steps())
        return response

    def _decide(
        self, responses: list[pb.GetHealthResponse], passed_ms: int, waited_ms: int
    ) -> Iterator[None]:
        """Merges what the processes have seen, and updates each tenant's health in memory."""
        now = self._context.now_ms()
        shard_count = self._context.config.shards
        sightings: dict[Subject, Sighting] = {}
        for response in responses:
            for reported in response.tenants:
                # Another node's clock may be ahead, and no time may lie in the future.
                part = Sighting(
                    reported.blocked,
                    min(reported.failed_ms, now),
                    min(reported.delivered_ms, now),
                    reported.reach,
                )
                subject = Subject(reported.subject)
                sightings[subject] = part.joined(sightings.get(subject, part))
                yield
        watched_counts = Counter(
            (watched.shard.number, destination_of(subject))
            for subject, watched in self._watched.items()
        )
        circumstances_of = self._circumstances(responses, now, waited_ms)

        for subject in {**self._watched, **sightings}:
            yield
            name = destination_of(subject)
            watched = self._watched.get(subject)
            circumstances = circumstances_of(name)
            if watched is None:
                shard = self._shards.leading(shard_of_tenant(subject, shard_count))
                if (
                    circumstances is None
                    or shard is None
                    or watched_counts[shard.number, name] >= TENANTS_MAX // shard_count
                ):
                    continue
                watched_counts[shard.number, name] += 1
                watched = self._watched[subject] = _Watched(shard, shard.state.health.get(subject))
            if circumstances is None or not watched.led:
                watched.health, watched.dead = None, False
                continue

            old = watched.health or UNKNOWN
            settings = rows.decode_settings(watched.shard.state.settings.get(subject))
            watched.health = self._rules.next_row(
                old,
                sightings.get(subject, Sighting()),
                settings,
                settings.stops(self._meta.tenancy(name)),
                circumstances._replace(paused=True)
                if self._has_operator_stop(subject, now)
                else circumstances,
                now,
                passed_ms,
            )
            watched.dead = watched.health is not None and tenant_health.is_dead(
                old, watched.health, circumstances.disable_after_ms
            )

    def _circumstances(
        self, responses: list[pb.GetHealthResponse], now: int, waited_ms: int
    ) -> Callable[[DestinationName], Circumstances | None]:
        """Returns a function that describes a destination, or returns None if its tenants need no
        watching."""
        # `health_reports` covers the tenants that use the destination's own URL, and `overall` all
        # tenants.
        health_reports = joined(
            health_of(report) for response in responses for report in response.standings
        )
        down = outages(health_reports, now - waited_ms, self._after_ms // CALM)
        failing_at_shared_url = failing_tenants(health_reports)
        overall = joined(health_of(report) for response in responses for report in response.overall)
        failing_at_any_url = failing_tenants(overall)
        complete = (
            len({shard for response in responses for shard in response.shards})
            == self._context.config.shards
        )
        wanted, silent = self._notifier.wanted, self._notifier.silent()
        found: dict[DestinationName, Circumstances] = {}

        def describe(name: DestinationName) -> Circumstances | None:
            if name not in found and (destination := self._meta.get(name.decode())) is not None:
                found[name] = Circumstances(
                    disable_after_ms=destination.policy.disable_after_ms,
                    notifies=wanted and name not in silent,
                    complete=complete,
                    paused=self._has_operator_stop(name, now),
                    consumers=self._scheduler.waiting(name).consumers > 0,
                    outage=name in down,
                    crowd=len(failing_at_shared_url.get(name, ())) > TENANTS_APART_MAX,
                    shared_ms=min(health_reports.get(name, DeliveryHealth(name)).delivered_ms, now),
                    any_crowd=len(failing_at_any_url.get(name, ())) > TENANTS_APART_MAX,
                    any_ms=min(overall.get(name, DeliveryHealth(name)).delivered_ms, now),
                    waited_ms=waited_ms,
                )
            circumstances = found.get(name)
            return (
                circumstances
                if circumstances is not None
                and (circumstances.notifies or circumstances.disable_after_ms)
                else None
            )

        return describe

    def _has_operator_stop(self, subject: Subject, now: int) -> bool:
        """Returns whether an operator stops a subject, or the tenant whose additional endpoint it
        is."""
        stops = self._meta.directory.operator_stops
        owner = owner_subject(self._context.policy(destination_of(subject)), subject)
        return any(
            name in stops and operator_stops_now(stops[name], now) for name in (subject, owner)
        )

    # Storing it and acting on it

    async def _save(self) -> None:
        """Stores the rows that a new leader would need. Those that cannot be stored now are tried
        again."""
        changed: defaultdict[Leader, dict[Subject, HealthRow | None]] = defaultdict(dict)

        def steps() -> Iterator[None]:
            for subject, watched in list(self._watched.items()):
                limit_ms = self._context.policy(destination_of(subject)).disable_after_ms
                # Health changes at nearly every check. Only a change of its essence, the part that
                # a new leader must know, is worth an entry. None means that no row is needed.
                essence = tenant_health.essence(watched.health, limit_ms)
                if essence != tenant_health.essence(watched.stored, limit_ms) or (
                    essence is None and watched.row
                ):
                    changed[watched.shard][subject] = None if essence is None else watched.health
                elif watched.health is None:
                    del self._watched[subject]
                yield

        await self._context.spare_time.finish(steps())
        await asyncio.gather(*(self._save_in(shard, healths) for shard, healths in changed.items()))

    async def _save_in(self, shard: Leader, changed: dict[Subject, HealthRow | None]) -> None:
        # If a row has changed meanwhile, its tenant was erased, and the row must not come back.
        puts = [
            PutSettings(subject, b"" if health is None else rows.encode_row(health))
            for subject, health in changed.items()
            if (watched := self._watched[subject]).led
            and watched.row == shard.state.health.get(subject)
        ]
        if not puts:
            return
        stored = shard.side_rows.put_health(puts)
        # `put_health` only queues the rows. An idle shard would make no entry of them, and the
        # pending notifications in them would not be sent.
        self._context.wake(shard.number)
        try:
            await asyncio.wait_for(stored, STORE_SECONDS)
        except BrokerError, TimeoutError:
            return
        for put in puts:
            watched = self._watched[put.subject]
            watched.row = put.row
            watched.stored = changed[put.subject]

    async def _act(self, until: float) -> None:
        """Disables dead tenants and sends pending notifications, until a time. If a notification
        about a destination is refused, its other ones wait for the next check."""
        due: defaultdict[DestinationName, list[Subject]] = defaultdict(list)
        for subject, watched in self._watched.items():
            if watched.dead or (watched.stored is not None and watched.stored.pending):
                due[destination_of(subject)].append(subject)
        # The time may not suffice for all. Destinations are shuffled and interleaved, so that none
        # always comes too late.
        names = sorted(due, key=lambda name: self._context.random())
        refused: set[DestinationName] = set()
        left = (
            subject
            for one_of_each in zip_longest(*(due[name] for name in names))
            for subject in one_of_each
            if subject is not None
            and (self._watched[subject].dead or destination_of(subject) not in refused)
        )
        while self._context.clock.monotonic() < until and (subjects := list(islice(left, AT_ONCE))):
            await asyncio.gather(*(self._act_for(subject, refused) for subject in subjects))
            await asyncio.sleep(0)
            await self._context.admission.pace_job(NOTIFICATIONS, len(subjects) * prices.ENTRY)

    async def _act_for(self, subject: Subject, refused: set[DestinationName]) -> None:
        """Acts for one tenant. Adds its destination to `refused` if a notification cannot be
        stored."""
        watched = self._watched[subject]
        name = destination_of(subject)
        if watched.dead and watched.led and watched.health is not None:
            try:
                async with asyncio.timeout(STORE_SECONDS):
                    await self._disable(subject, watched, watched.health)
            except (BrokerError, grpc.aio.AioRpcError, TimeoutError) as error:
                log.info(
                    "cannot disable the tenant %r now, retrying after its next failure: %s",
                    subject,
                    error,
                )
        for pending_notification in (
            watched.stored.pending if watched.stored is not None and name not in refused else ()
        ):
            if (
                watched.led
                and watched.health is not None
                and pending_notification in watched.health.pending
            ):
                if not await self._notifier.notify(
                    tenant_health.notification_of(subject, pending_notification)
                ):
                    refused.add(name)
                    return
                watched.health = replace(
                    watched.health,
                    pending=tuple(
                        other for other in watched.health.pending if other != pending_notification
                    ),
                )

    async def _disable(self, subject: Subject, watched: _Watched, health: HealthRow) -> None:
        """Disables a tenant, unless its settings have changed, or it has had a delivery that no
        check saw because its node died."""
        if await self._delivered_after(subject, health.dead_since_ms):
            # This resets the time for which the tenant has failed, so it gets the whole of
            # `disable_after` again.
            watched.health = tenant_health.with_delivery(health, 0)
            return
        destination, tenant = decode_subject(subject)
        # Only the kind of failure goes into the settings. The full reason may quote a user, and
        # would outlast that user's erasure.
        last = kind_of((await self._notifier.explain(destination, tenant)).last_failure.reason)
        since = datetime.fromtimestamp(health.dead_since_ms / 1000, UTC).strftime(
            "%Y-%m-%d %H:%M:%S UTC"
        )
        reason = f"all its deliveries have failed since {since}{f' ({last})' if last else ''}"

        def disabled(old: TenantSettings | None) -> TenantSettings | None:
            # The failures happened under other settings. The customer may just have repaired them.
            if (old or UNSET).etag != health.etag:
                return old
            return replace(
                old or UNSET,
                disabled=True,
                disabled_ms=self._context.now_ms(),
                disabled_reason=reason,
            )

        # Processes read a destination's tenant settings only if the directory says that it has
        # some.
        if not self._meta.tenancy(destination_of(subject)).traits & SOME:
            await self._store.add_traits({destination: SOME})
        await self._store.change(watched.shard.number, {subject: disabled})
        settings = rows.decode_settings(watched.shard.state.settings.get(subject))
        if settings.disabled_ms:
            log.warning(
                "disabled the tenant %r of %r: all its deliveries have failed since %s",
                tenant,
                destination,
                since,
            )
        # If the tenant was disabled, this adds the pending notification of that, which `check` then
        # stores. It also resets the time for which the tenant has failed.
        watched.health = tenant_health.with_settings(
            health,
            settings,
            self._notifier.wanted and destination_of(subject) not in self._notifier.silent(),
        )

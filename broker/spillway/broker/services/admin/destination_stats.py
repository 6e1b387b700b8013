"""Serves AdminService.GetDestinationStats: counts what a destination has. Each leader counts its
shards, and the node that was asked adds up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any

from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    destination_of,
    encode_destination,
)
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.runtime.leasing.subscribers import Subscribers
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.replica.breakers import Breakers
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.message_ages import AgesCall
from spillway.broker.services.rpc.failures import failure_proto, later, quarantine_failure_in
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.v1 import admin_service_pb2 as pb

# Maps each field of DestinationStats to the field of `core.queue.Counters` that it comes from.
_COUNTERS = {
    "queues_leased": "leases",
    "messages": "messages",
    "leased": "leased",
    "queues": "queues",
    "dead_letters": "dead",
    "enqueued_total": "enqueued",
    "acked_total": "acked",
    "dead_lettered_total": "dead_lettered",
    "retried_total": "retried",
    "expired_total": "expired",
    "message_bytes": "size",
    "ttl_expired_total": "ttl_expired",
    "purged_total": "purged",
    "redriven_total": "redriven",
    "discarded_total": "discarded",
    "deduplicated_total": "deduplicated",
    "overflowed_total": "overflowed",
    "dead_letters_evicted_total": "evicted",
}
_read_counters = attrgetter(*_COUNTERS.values())
# These fields are added up over the nodes.
_SUMS = (
    *_COUNTERS,
    "queues_ready",
    "queues_waiting",
    "queues_stuck",
    "queues_held",
    "leases_limit",
    "acked_per_second",
)
# Every node knows nearly the same circuit breakers and consumers. A sum would count each several
# times, so the highest number is taken.
_MAXIMA = ("parked_tenants", "consumers")
# How long a response waits for the age of the oldest message, which takes a while with very many
# queues.
AGE_SECONDS_MAX = 2.0


class DestinationStatsHandler:
    """Builds a destination's statistics from the counters of shards, the scheduler and the
    breakers."""

    def __init__(
        self,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        scheduler: Scheduler,
        breakers: Breakers,
        now_ms: Callable[[], int],
    ) -> None:
        self._meta_leader = meta_leader
        self._shards = shards
        self._scheduler = scheduler
        self._breakers = breakers
        self._now_ms = now_ms

    async def GetDestinationStats(
        self, request: pb.GetDestinationStatsRequest, context: Any
    ) -> pb.GetDestinationStatsResponse:
        """See admin_service.proto."""
        await self._meta_leader.known("name", request.name)
        parts, missing = await self._shards.ask_all(
            self.GetDestinationStatsHere, request, RequiredShards.PART
        )
        response = pb.GetDestinationStatsResponse(
            stats=pb.DestinationStats(), shards_missing=missing
        )
        for part in parts:
            add_stats(response.stats, part.stats)
        return response

    async def GetDestinationStatsHere(
        self, request: pb.GetDestinationStatsRequest, local: LocalShards
    ) -> pb.GetDestinationStatsResponse:
        """Counts the shards of this node."""
        facts = await self.facts([request.name], 0.0 if request.quick else AGE_SECONDS_MAX)
        return pb.GetDestinationStatsResponse(stats=await self.own(request.name, local.part, facts))

    async def facts(self, names: Iterable[str], seconds: float) -> NodeFacts:
        """Gathers what the counts of many destinations need. `seconds` is for how long their oldest
        messages may be searched for."""
        stopped: dict[DestinationName, set[Subject]] = {
            encode_destination(name): set() for name in names
        }
        subjects = await self._shards.spare_time.select(
            self._breakers.subjects(), lambda subject: destination_of(subject) in stopped
        )
        async for subject in self._shards.sliced(subjects):
            if self._breakers.is_stopped_by_failures_or_operators(subject):
                stopped[destination_of(subject)].add(subject)
        return NodeFacts(self._scheduler, stopped, AgesCall(seconds))

    async def own(self, name: str, led: list[Leader], facts: NodeFacts) -> pb.DestinationStats:
        """Returns the counts of shards that this node leads. `facts` has what was gathered for many
        destinations at once."""
        destination = encode_destination(name)
        counted = [
            (leader, counters)
            for leader in led
            if (counters := leader.state.counters.get(destination)) is not None
        ]
        # This sums each counter over the shards. Without any shard there are no sums, so the outer
        # zip cannot be strict.
        sums: dict[str, Any] = dict(
            zip(
                _COUNTERS,
                map(sum, zip(*(_read_counters(counters) for _, counters in counted), strict=True)),
                strict=False,
            )
        )
        stats = pb.DestinationStats(**sums)
        stats.acked_per_second = sum(
            leader.acked_per_second(destination) for leader, counters in counted if counters.acked
        )

        waiting = [leader for leader, counters in counted if counters.messages]
        stuck_since = 0
        async for leader in self._shards.sliced(waiting):
            if since := leader.stuck.longest(destination):
                stats.queues_stuck += leader.stuck.count(destination)
                stuck_since = min(stuck_since or since, since)
            stats.queues_held += leader.quarantined.count(destination)
        if stats.queues_held and (hold := quarantine_failure_in(waiting, destination)) is not None:
            stats.hold.CopyFrom(hold)
        # `oldest` covers only the shards whose search ended in time, and no message came before
        # `floor`. Each is 0 if it is not known.
        oldest, floor = await facts.ages.oldest(destination, (leader.ages for leader in waiting))
        # The search does not see held messages. 1 is the earliest time that counts as set.
        if any(counters.held for _, counters in counted):
            floor = 1

        if oldest:
            stats.oldest_enqueue_time.FromMilliseconds(oldest)
        if floor:
            stats.enqueue_floor_time.FromMilliseconds(floor)
        # `spillway check` reports skipped copies and long-stuck queues only if it gets these two
        # times.
        if overflowed_ms := max([counters.overflowed_ms for _, counters in counted], default=0):
            stats.last_overflow_time.FromMilliseconds(overflowed_ms)
        if evicted_ms := max([counters.evicted_ms for _, counters in counted], default=0):
            stats.last_eviction_time.FromMilliseconds(evicted_ms)
        if stuck_since:
            stats.stuck_since_time.FromMilliseconds(stuck_since)
        if (failure := self._shards.shards.last_failure(destination)) is not None:
            stats.last_failure.CopyFrom(failure_proto(failure))

        unleased = max(0, stats.queues - stats.queues_leased)
        stats.queues_waiting = min(self._shards.shards.delayed(destination), unleased)
        # A queue whose lease is picked but not yet committed still counts as ready.
        stats.queues_ready = unleased - stats.queues_waiting
        # With 0 here, `spillway check` and the console report that nobody takes the destination's
        # messages.
        stats.consumers = facts.subscribers.of(destination)
        stats.leases_limit = self._scheduler.leases_limit(destination)
        self._add_stops(facts.breakers[destination], destination, stats)
        return stats

    def _add_stops(
        self, stopped: set[Subject], destination: DestinationName, stats: pb.DestinationStats
    ) -> None:
        """Adds to `stats` whether the destination is paused or parked, and how many of its tenants
        are."""
        now = self._now_ms()
        until = 0
        stats.parked_tenants = len(stopped) - (destination in stopped)
        if destination in stopped:
            if destination in self._breakers.failed:
                # The breaker stays tripped past its time until a probe succeeds.
                tripped_until, _ = self._breakers.failed[destination]
                until = max(tripped_until, now)
            stop = self._meta_leader.meta.directory.operator_stops.get(destination)
            if stop is not None:
                stats.paused = stop.paused is not None
                until = max(until, stop.parked_until if stop.parked_until > now else 0)
        if until:
            stats.parked_until_time.FromMilliseconds(until)


class NodeFacts:
    """Has what the counts of many destinations need from the node, gathered once for all."""

    def __init__(
        self, scheduler: Scheduler, breakers: dict[DestinationName, set[Subject]], ages: AgesCall
    ) -> None:
        self.ages = ages
        self.breakers = breakers
        """Destination -> subjects in it that failures or operators have stopped."""
        self.subscribers = Subscribers(scheduler)


def add_stats(total: pb.DestinationStats, part: pb.DestinationStats) -> None:
    """Adds the counts of another node to the total.

    Every leader's part passes through here, even on a single node, so a field that is not merged
    never reaches a client. DeleteDestination relies on the sums to refuse a destination that is not
    empty.
    """
    for field in _SUMS:
        setattr(total, field, getattr(total, field) + getattr(part, field))
    for field in _MAXIMA:
        setattr(total, field, max(getattr(total, field), getattr(part, field)))
    total.paused = total.paused or part.paused
    for field in ("oldest_enqueue_time", "enqueue_floor_time", "stuck_since_time"):
        if part.HasField(field) and (  # type: ignore[arg-type]
            not total.HasField(field)  # type: ignore[arg-type]
            or getattr(part, field).ToMilliseconds() < getattr(total, field).ToMilliseconds()
        ):
            getattr(total, field).CopyFrom(getattr(part, field))
    for field in ("last_overflow_time", "last_eviction_time", "parked_until_time"):
        if getattr(part, field).ToMilliseconds() > getattr(total, field).ToMilliseconds():
            getattr(total, field).CopyFrom(getattr(part, field))
    if later(part.last_failure, total.last_failure):
        total.last_failure.CopyFrom(part.last_failure)
    if part.HasField("hold") and not total.HasField("hold"):
        total.hold.CopyFrom(part.hold)

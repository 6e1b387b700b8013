"""Turns a pick into a bundle: leases of many queues of its tenant, for a consumer that sends
batches.

A batch fills here, before anything is leased. So a tenant that waits for more messages occupies no
lease, and no slot of a dispatcher.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from spillway.broker.core.policy import Policy
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import QueueName
from spillway.broker.core.scheduler import Consumer, Pick, Scheduler
from spillway.broker.core.scheduler.flows import BundleDemand, Tenant
from spillway.broker.core.scheduler.merging import BACKLOG_MESSAGES
from spillway.broker.runtime.leasing.pickups import DELAY_MS_MAX, Pickups
from spillway.broker.runtime.leasing.runs import Runs
from spillway.broker.runtime.replica.bundle import Bundle
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.runtime.requests.lease_buffers import LeaseBuffer
from xxhash import xxh32_intdigest

# A bundle of several batches stops growing at this size. A single batch may be larger.
BUNDLE_BYTES = 2 << 20
# Gathering one bundle stops after this much `Runs.work`, so that the turn stays short.
WORK_MAX = 2048
# A batch that is not full is checked again after as long as it has waited, within these bounds.
POLL_MS_MIN = 20
POLL_MS_MAX = 5000
# After a bundle has left a backlog in a queue, its tenant's next ones expect one for this long.
LONG_QUEUE_MS = 10_000


class _Part(NamedTuple):
    """The first messages of one queue, which would be one lease of a bundle."""

    shard: Leader
    queue: Queue
    messages: int
    size: int


class Bundler:
    """Gathers a tenant's ready queues from all shards that this process leads."""

    def __init__(
        self,
        scheduler: Scheduler,
        runs: Runs,
        shards: Shards,
        pickups: Pickups,
        shard_of: Callable[[QueueName], Leader | None],
    ) -> None:
        """`shard_of` returns the shard of a queue if this node leads it, and gives that a turn."""
        self._scheduler = scheduler
        self._runs = runs
        self._shards = shards
        self._pickups = pickups
        self._shard_of = shard_of

    def wait_ms_max(self, tenant: Tenant, demand: BundleDemand) -> int:
        """Returns how long a message may wait here on purpose."""
        return demand.wait_ms + (DELAY_MS_MAX if self._pickups.are_for(tenant, demand) else 0)

    def grant(self, pick: Pick, demand: BundleDemand, policy: Policy, now: int) -> None:
        """Proposes the leases of a bundle, or lets its tenant wait for more messages."""
        tenant = pick.tenant
        if demand.one_per_queue and tenant.pickup is not None and now >= tenant.long_queue_until:
            # The dispatcher would seldom have time for a second batch of a merged bundle, and would
            # release those messages.
            demand = demand._replace(batches=1)
        parts, full = self._gather(pick, demand, now)
        if not parts:
            return
        has_backlog = any(part.queue.count - part.messages >= BACKLOG_MESSAGES for part in parts)
        if not full and (until := self._waits_until(pick, demand, parts, has_backlog, now)):
            # Gathering has taken these queues from the scheduler. This gives them back, or they
            # would not be delivered, and keeps the tenant from being picked until then.
            self._scheduler.put_off(pick, [part.queue.key for part in parts], until)
            return

        count = sum([part.messages for part in parts])
        self._pickups.share.count_bundle(count, merged=not full and tenant.pickup is not None)
        if tenant.pickup is not None:
            tenant.pickup, tenant.merged_messages = None, count
        if has_backlog:
            tenant.long_queue_until = now + LONG_QUEUE_MS
        # The whole bundle counts as one lease of the dispatcher's demand and of the limits on
        # leases. Rate limits count its messages.
        self._scheduler.charge(pick, count, sum([part.size for part in parts]), now)
        # A dispatcher does not blame the destination for a bundle that skips its pickup. So the
        # probe of a destination is not marked, as its failure must keep the breaker tripped.
        if not pick.merges and not pick.probes_destination:
            pick.skips_pickup = self._pickups.are_for(tenant, demand)
        deadline = lease_deadline(pick.consumer, policy, now)
        sink = pick.consumer.sink
        assert isinstance(sink, LeaseBuffer)
        bundle = Bundle(pick, sink, len(parts), self._scheduler, self._shards.release)
        for shard, queue, messages, _ in parts:
            # Reserves the queue until the grant is applied, so that it is not leased twice.
            queue.granting = True
            # `part` also counts the leases, so that the scheduler ends the bundle with the last of
            # them.
            shard.grants.add(pick.part(queue.key, bundle), messages, deadline)

    def _waits_until(
        self, pick: Pick, demand: BundleDemand, parts: list[_Part], has_backlog: bool, now: int
    ) -> int:
        """Returns when to look at a partly filled bundle again, or 0 if it is to be leased now."""
        has_pickups = self._pickups.are_for(pick.tenant, demand)
        if not has_pickups and not demand.wait_ms:
            return 0
        # No message may expire because it waited for its batch, so the wait ends when one has used
        # half of its time to live.
        ttl_ms = pick.tenant.destination.policy.ttl_ms
        half_lives = [half_life for part in parts for half_life in _half_lives(part, ttl_ms)]
        if half_lives and min(half_lives) <= now:
            return 0

        due = min([due_ms(part.queue) for part in parts])
        poll_ms = max(POLL_MS_MIN, now - due)
        if has_pickups:
            until = self._pickups.wait(pick, demand.wait_ms, due, has_backlog, now)
            # A queue with a backlog must not wait behind this bundle when its lease ends. Without
            # such a queue, frequent checks would be wasted, as few bundles fill in one process.
            awaits_backlog = now < pick.tenant.long_queue_until and pick.tenant.leased > 0
            poll_ms = POLL_MS_MIN if awaits_backlog else max(DELAY_MS_MAX, poll_ms)
        elif due - now >= demand.wait_ms:
            return 0  # a clock that was set back must not stop the tenant
        else:
            until = due + (
                _aligned_wait(pick, due, demand.wait_ms) if demand.aligned else demand.wait_ms
            )
        return min([until, now + min(POLL_MS_MAX, poll_ms), *half_lives]) if until > now else 0

    def _gather(self, pick: Pick, demand: BundleDemand, now: int) -> tuple[list[_Part], bool]:
        """Takes queues of the pick's tenant. Returns what could be leased of each, and whether it
        is no use to wait for more."""
        runs, policy, settings = self._runs, pick.tenant.destination.policy, pick.tenant.settings
        messages_max = _messages_max(pick, demand)
        # With `one_per_queue`, a queue can contribute one message to each batch of the bundle.
        per_queue_max = (
            max(1, messages_max // demand.messages) if demand.one_per_queue else messages_max
        )
        bytes_max = max(demand.size, min(demand.size * demand.batches, BUNDLE_BYTES))
        work_max = runs.work + WORK_MAX
        parts: dict[QueueName, _Part] = {}
        messages = size = 0

        name: QueueName | None = pick.queue
        while name is not None:
            runs.work += 1
            shard = self._shard_of(name)
            if (
                shard is not None
                and name not in parts
                and (queue := shard.open_stored(name)) is not None
            ):
                # With one message of each queue in a batch, the first queues must leave room for
                # the others.
                room = bytes_max // demand.messages if demand.one_per_queue else bytes_max - size
                count, length = runs.of(
                    shard,
                    queue,
                    policy,
                    settings,
                    min(per_queue_max, messages_max - messages),
                    room,
                    now,
                )
                if count:
                    parts[name] = _Part(shard, queue, count, length)
                    messages += count
                    size += length
            if (
                len(parts) >= demand.messages
                or messages >= messages_max
                or size >= bytes_max
                or runs.work >= work_max
            ):
                return list(parts.values()), True
            name = self._scheduler.another_of(pick)
        return list(parts.values()), messages >= demand.messages or size >= demand.size


def _messages_max(pick: Pick, demand: BundleDemand) -> int:
    """Returns how many messages a bundle may have. Under a rate limit it may borrow up to a burst,
    or batches would shrink to single messages as the limit's bucket slowly refills."""
    # A probe tests a failing receiver with a single message.
    if pick.probe:
        return 1
    tenant = pick.tenant
    borrowed = min(
        [
            demand.messages,
            *[
                int(bucket.cluster_burst)
                for bucket in (tenant.bucket, tenant.destination.bucket)
                if bucket is not None
            ],
        ]
    )
    return min(
        demand.messages * (1 if tenant.settings.filter else demand.batches),
        max(pick.messages_max, borrowed),
    )


def _aligned_wait(pick: Pick, due: int, wait_ms: int) -> int:
    """Returns the time from `due` to the next moment at which all processes send the batch of a
    pick's tenant. Each tenant has other moments, so that a receiver does not get all batches at
    once."""
    return (
        wait_ms - (due + xxh32_intdigest(pick.tenant.destination.name + pick.tenant.name)) % wait_ms
    )


def lease_deadline(consumer: Consumer, policy: Policy, now: int) -> int:
    """Returns when a lease ends that is granted now, unless it is extended."""
    return now + min(consumer.lease_ms or policy.lease_ms, policy.lease_ms_max)


def due_ms(queue: Queue) -> int:
    """Returns since when the head of a queue could have been delivered."""
    head = queue.front[0]
    return max(head.enqueue_ms, head.deliver_ms, queue.not_before)


def _half_lives(part: _Part, ttl_ms: int) -> list[int]:
    """Returns the times at which messages have used half of their time to live."""
    messages = part.queue.front[: part.messages]
    own_times = [
        (message.enqueue_ms + message.expire_ms) // 2 for message in messages if message.expire_ms
    ]
    return [*own_times, messages[0].enqueue_ms + ttl_ms // 2] if ttl_ms else own_times

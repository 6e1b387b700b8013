"""Drives each pending erasure through its steps, until all shards have completed it.

A request only stores a row, the erasure's record, in the tenant's home shard. The process that
leads that shard does the rest here. `core.erasure` describes the steps, and `steps` carries them
out. Each may be repeated, so no progress is stored, and a new leader simply begins again.

An attempt takes the waiting erasures of one tenant through all steps, and tenants are served in
rotation. An erasure that has ended a lease must wait until that lease would have run out. It takes
its last step in a later attempt, so that it delays no other.

A digest is the hash of a user's ordering key; WHOLE stands for the whole tenant. An order names one
erasure in a step, and a mark is what each shard stores about it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import islice

import grpc
from spillway.broker.core import erasure
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.shard.erasure_changes import trim
from spillway.broker.core.shard.erasures import RECORD_MS
from spillway.broker.errors import BrokerError
from spillway.broker.runtime.jobs.erasure.steps import ORDERS_AT_ONCE, LedShard, Steps
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.shards import Shards
from spillway.contract.limits import ERASURES_PER_REQUEST_MAX
from spillway.peer.v1 import erasure_service_pb2 as pb
from spillway.primitives.backoff import exponential

log = logging.getLogger(__name__)

# Nothing wakes the driver, so this is about how long a new erasure waits in a busy process.
POLL_SECONDS = 0.2
# Bounds for how many tenants an attempt runs at the same time.
TENANTS_AT_ONCE = 8
# The timeout of a step, for each attempt that runs. It doubles whenever it was too short, because a
# leader may hang, or have much to read.
STEP_SECONDS, STEP_SECONDS_MAX = 15.0, 1500.0
# The pause after a failed attempt, in which a shard can get a new leader.
RETRY_SECONDS = 0.5
# What a consumer has sent just before its lease ended gets this long to arrive and be blocked.
TRANSIT_SECONDS = 1.0
# Records stop expiring while an archive is this far behind. The margin of a day covers the time by
# which a record's `erased_ms` may follow the start of its 30 days.
ARCHIVE_BEHIND_MS = RECORD_MS - 86_400_000


class _Progress:
    """What the driver remembers of one tenant between its attempts."""

    def __init__(self) -> None:
        self.running = False
        self.due = 0.0
        self.step_seconds = STEP_SECONDS
        # The digest after which the next attempt begins, so that no erasure waits for ever.
        self.after: bytes | None = None
        # When the last step is due, for each erasure that has only that left, by (digest, number).
        self.removed: dict[tuple[bytes, int], float] = {}


class Driver:
    """Completes the erasures whose home shard this process leads."""

    def __init__(self, context: Context, meta: MetaRuntime, shards: Shards, steps: Steps) -> None:
        self._context = context
        self._meta = meta
        self._shards = shards
        self._steps = steps
        self._progress: dict[bytes, _Progress] = {}
        # The shards for which `_lapse` is running.
        self._lapsing: set[int] = set()

    async def run(self) -> None:
        """Starts the attempts that are due, and has expired marks removed, until it is
        cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._context.idle_timer.pause(POLL_SECONDS)
                # This bounds the memory of the recent changes that all replicas keep for `feed`.
                trim([shard.state.erasures.changes for shard in self._shards.values()])
                for number, tenant, progress in self._due():
                    progress.running = True
                    tasks.create_task(self._attempt(number, tenant, progress))
                for shard in self._shards.led():
                    if (
                        0 < shard.state.erasures.lapse_ms <= self._context.now_ms()
                        and shard.number not in self._lapsing
                        and not self._is_an_archive_behind()
                    ):
                        self._lapsing.add(shard.number)
                        tasks.create_task(self._lapse(shard.number))

    def _is_an_archive_behind(self) -> bool:
        """An archive that has not heard of an erasure before its record expires would keep the
        user's events for ever."""
        behind_ms = self._context.now_ms() - ARCHIVE_BEHIND_MS
        archives = self._meta.directory.archives.values()
        return any(archive.scrubbed_until_ms < behind_ms for archive in archives)

    def _due(self) -> list[tuple[int, bytes, _Progress]]:
        """Returns the home shard, name and progress of each tenant whose attempt may start now."""
        now = self._context.clock.monotonic()
        homes = {
            tenant: shard.number
            for shard in self._shards.led()
            for tenant in shard.state.erasures.pending
        }
        self._progress = {
            tenant: progress
            for tenant, progress in self._progress.items()
            if progress.running or progress.due > now or tenant in homes
        }
        for tenant in homes:
            if tenant not in self._progress:
                self._progress[tenant] = _Progress()
        room = TENANTS_AT_ONCE - self._running_attempts()
        return [
            (homes[tenant], tenant, progress)
            for tenant, progress in self._progress.items()
            if not progress.running and progress.due <= now
        ][:room]

    def _running_attempts(self) -> int:
        return sum(progress.running for progress in self._progress.values())

    async def _attempt(self, number: int, tenant: bytes, progress: _Progress) -> None:
        now = self._context.clock.monotonic
        begun = now()
        try:
            await self._take_steps(LedShard(self._context, self._shards, number), tenant, progress)
        except (BrokerError, grpc.aio.AioRpcError) as error:
            log.info(
                "erasure: retrying for tenant %r: %s",
                tenant.decode(),
                error if isinstance(error, BrokerError) else error.details(),
            )
            if now() - begun >= progress.step_seconds:
                progress.step_seconds = exponential(
                    progress.step_seconds, STEP_SECONDS_MAX, steps=1
                )
            progress.due = now() + RETRY_SECONDS
        finally:
            progress.running = False
        # `_due` serves tenants in this dictionary's order, so this lets the others go first.
        self._progress[tenant] = self._progress.pop(tenant)

    async def _take_steps(self, home: LedShard, tenant: bytes, progress: _Progress) -> None:
        """Takes some erasures of a tenant through all the steps that are due."""
        records = self._next_records(home, tenant, progress)
        whole = home.state.erasures.record(tenant, erasure.WHOLE)
        # Shards skip orders numbered below the last erasure of the tenant.
        number_min = 0 if whole is None else whole.number
        orders = [
            pb.StepOrder(
                key="" if digest == erasure.WHOLE else record.key.decode(),
                digest=digest,
                number=max(record.number, number_min),
                suppress=bool(record.suppress),
                one_source=record.suppress == erasure.ONE_SOURCE,
                keeps_suppressions=record.key == erasure.WHOLE_SOURCE,
            )
            for digest, record in records
        ]
        erasing = [
            order
            for order, (_, record) in zip(orders, records, strict=True)
            if record.erasing and (order.digest, order.number) not in progress.removed
        ]
        now = self._context.clock.monotonic

        async def take(
            step: pb.Step.ValueType, step_orders: list[pb.StepOrder]
        ) -> list[pb.StepResult]:
            # This barrier keeps a deposed leader from repeating erasures that its successor
            # finished long ago.
            await home.propose()
            # The attempts share one account in admission, so each slows down the others. A step
            # that timed out for that reason would have to do all its work again.
            seconds = progress.step_seconds * self._running_attempts()
            return await self._steps.everywhere(
                step, tenant.decode(), step_orders, min(seconds, STEP_SECONDS_MAX)
            )

        if erasing:
            # All shards must block the users before any removes their data. `Steps._remove`
            # searches only once, and relies on the marks to drop copies that are still under way.
            await take(pb.STEP_BLOCK, erasing)
            for order, result in zip(erasing, await take(pb.STEP_REMOVE, erasing), strict=True):
                if result.wait_ms:
                    # A consumer may still be delivering a message whose lease the removal has
                    # ended. The erasure must not count as complete before that lease would have run
                    # out.
                    progress.removed[order.digest, order.number] = (
                        now() + result.wait_ms / 1000 + TRANSIT_SECONDS
                    )

        due = [
            (order, record)
            for order, (_, record) in zip(orders, records, strict=True)
            if progress.removed.get((order.digest, order.number), 0) <= now()
        ]
        if due:
            # The erasure of a whole tenant always comes alone. It also ends the tenant's operator
            # stops (STEP_RELEASE) and removes its settings.
            first_order, first_record = due[0]
            if first_order.digest == erasure.WHOLE and first_record.erasing:
                if self._steps.warehouses_of(tenant.decode()):
                    # Without the tenant's settings, no erasure of a user could reach its tables.
                    (result,) = await take(
                        pb.STEP_LAST_SYNCS, [_with_users(home, tenant, first_order)]
                    )
                    if result.wait_ms:
                        progress.due = now() + result.wait_ms / 1000
                        progress.removed[first_order.digest, first_order.number] = now()
                        return
                await take(pb.STEP_RELEASE, [])
                # STEP_UNBLOCK would remove the settings, too, but too late: `Steps.here` refreshes
                # each process's cache before that step, and new messages could use the old
                # credentials.
                await take(pb.STEP_REMOVE_SETTINGS, [first_order])
            results = [
                (
                    erasure.Order(order.digest, record.number, record.suppress),
                    _wait_ms(home, result),
                    list(result.counts),
                )
                for (order, record), result in zip(
                    due, await take(pb.STEP_UNBLOCK, [order for order, _ in due]), strict=True
                )
            ]
            for i in range(0, len(results), ORDERS_AT_ONCE):
                # Only this ends an erasure (`core.shard.erasures`): it takes the user's key out of
                # the record, and sets the time that `feed` gives to archives. Until then the record
                # stays pending, and `_due` starts it again.
                await home.propose(erasure.Finish(tenant, results[i : i + ORDERS_AT_ONCE]))
            # A Raft log always keeps its last two entries. An empty one lets a scrub drop those
            # that name the user.
            await home.propose()
            for order, _ in due:
                progress.removed.pop((order.digest, order.number), None)
        progress.after = records[-1][0] if len(records) == ERASURES_PER_REQUEST_MAX else None
        progress.step_seconds = STEP_SECONDS

    def _next_records(
        self, home: LedShard, tenant: bytes, progress: _Progress
    ) -> list[tuple[bytes, erasure.ErasureRecord]]:
        """Returns the erasure of the whole tenant, or else those of some users."""
        erasures = home.state.erasures
        whole = erasures.record(tenant, erasure.WHOLE)
        # `lifting` means that a suppression has ended, and some shards may not know that yet.
        if whole is not None and (whole.erasing or whole.lifting):
            return [(erasure.WHOLE, whole)]
        return list(
            islice(erasures.pending_of(tenant, progress.after), ERASURES_PER_REQUEST_MAX)
        ) or list(islice(erasures.pending_of(tenant, None), ERASURES_PER_REQUEST_MAX))

    async def _lapse(self, number: int) -> None:
        """Has a shard remove its expired marks. If that fails, `run` starts it again."""
        with suppress(BrokerError):
            await LedShard(self._context, self._shards, number).propose(erasure.Lapse())
        self._lapsing.discard(number)


def _with_users(home: LedShard, tenant: bytes, whole: pb.StepOrder) -> pb.StepOrder:
    """Returns the order for a whole tenant, with what is known of its users' erasures."""
    erasures = home.state.erasures
    return pb.StepOrder(
        number=whole.number,
        suppress=whole.suppress,
        has_erased_users=erasures.has_erased_users(tenant),
        has_running_users=erasures.pending.get(tenant, 0) > 1,  # one is the tenant's own
    )


def _wait_ms(home: LedShard, result: pb.StepResult) -> int:
    """Returns how far after the home shard's present time an erasure is dated.

    Archives compare an erasure's time with those of events. So it must not lie before any shard's
    time, even if that shard's clock is ahead.
    """
    return min(max(result.wait_ms, result.ended_unix_ms - home.state.now_ms), TIME_MS_MAX // 2)

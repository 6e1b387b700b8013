"""Does the work of a process that the passing of time causes, and no request.

`runtime.node` runs two loops. `tick` is the punctual one: it sleeps until a timer is due, fires all
that are, and expires leases and messages. `run` is the slow one, which may wait for the disk: it
saves checkpoints, syncs them so that Raft can shorten its log, and gives memory back. Both slow
down in an idle process.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

from spillway.broker.core.admission import prices
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.runtime.cpu.admission import EXPIRY
from spillway.broker.runtime.leasing.granting import Granter
from spillway.broker.runtime.leasing.on_demand import OnDemand
from spillway.broker.runtime.leasing.work_stealing import rebalance
from spillway.broker.runtime.limits.disk_share import DiskShare
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.disk import Disk
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.breakers import Breakers
from spillway.broker.runtime.replica.checkpoints import Checkpoints
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.runtime.replica.timers import Timers
from spillway.cluster.raft.host import RaftHost
from spillway.cluster.state_store import StateStore
from spillway.system.allocator import malloc_trim

# The shortest time between two ticks. Timers within it fire together, so one may be this late.
TICK_SECONDS = 0.005
# The longest time between two ticks of a process that is not idle. Work without a timer, such as
# the return of unused demands, may be this late.
TICK_SECONDS_MAX = 0.1
# The same for an idle process, which the Raft host's tick normally wakes a little sooner.
IDLE_TICK_SECONDS_MAX = 1.1
NEVER_MS = 1 << 62
# A consumer that is killed may have 65,536 leases, and the end of each reads a message.
EXPIRES_PER_TICK_MAX = 64
# Sampling yields to other work after a shard with more destinations than this.
COUNTERS_AT_ONCE = 256
# A new leader takes up the hourly measurement of storage within this time.
STORAGE_CHECK_MS = 60_000
CHECKPOINT_SECONDS = 5.0  # a shard with unsaved changes is saved about this often, or sooner
# A shard whose log grows by this much in CHECKPOINT_SECONDS is saved only at the limits in
# `replica.shard`. Most of its present messages will be delivered by then, and need never be
# written.
BUSY_BYTES = 48 << 10
# For the same reason, a shard that is delivering messages skips up to this many timed checkpoints.
SKIPS_MAX = 5
# The checkpoints within this time share one sync.
SYNC_SECONDS = 1.0
# How often leaders sample their counters for delivery rates. `leader.RATE_SAMPLES` relies on it.
SAMPLE_SECONDS = 5.0
# How often free memory is returned to the operating system.
TRIM_SECONDS = 10.0
# After this long without an entry or a checkpoint, the stores give back their write buffers, too.
QUIET_SECONDS = 5.0


class Upkeep:
    """Drives the parts of a process that need a regular call, so that none needs a timer of its
    own."""

    def __init__(
        self,
        context: Context,
        store: StateStore,
        host: RaftHost,
        meta: MetaRuntime,
        shards: Shards,
        scheduler: Scheduler,
        timers: Timers,
        granting: Granter,
        on_demand: OnDemand,
        checkpoints: Checkpoints,
        disk: Disk,
        disk_share: DiskShare,
        breakers: Breakers,
    ) -> None:
        self._context = context
        self._store = store
        self._host = host
        self._meta = meta
        self._shards = shards
        self._scheduler = scheduler
        self._timers = timers
        self._granter = granting
        self._on_demand = on_demand
        self._checkpoints = checkpoints
        self._disk = disk
        self._disk_share = disk_share
        self._breakers = breakers

        # The led shards in which something can expire. They are listed anew when `busy_at`, the
        # time of the Raft host's last work, differs from `_listed_at`.
        self._expiring: list[Leader] = []
        self._listed_at = -1.0
        self._storage_minute = 0
        # The `log_bytes` of each shard at the last `_save_all`.
        self._log_bytes: dict[int, int] = {}
        self._skips: dict[int, int] = {}  # timed checkpoints that each shard has skipped in a row
        self._overdue: deque[Leader] = deque()  # shards that may have expired leases
        self._sync_due = asyncio.Event()
        self._trimmed = context.clock.monotonic()
        # Between two ticks, `_alarm` is the timer that sets `_tick_due` at `_alarm_ms`.
        self._tick_due = asyncio.Event()
        self._alarm: asyncio.TimerHandle | None = None
        self._alarm_ms = 0
        self._ticked_ms = 0

    async def tick(self) -> None:
        """Fires timers, ends leases, and saves shards that have much to save."""
        last_second = 0
        while True:
            await self._sleep()
            now = self._context.now_ms()
            # This gives queues back to the scheduler when their delay or backoff ends, and lets
            # tripped breakers send their probes.
            self._granter.fire_timers(now)
            # Dispatchers get back the demands for which no work came, and further ones hear of work
            # that the first do not take (`leasing.on_demand`).
            self._on_demand.tick(now)
            wake_ms = self._scheduler.next_wake_ms()
            if self._granter.meta_changed or (wake_ms is not None and wake_ms <= now):
                # The granter applies new policies, and grants what has waited for a time, only in a
                # turn of the Raft host. Without traffic, there might be none.
                self._shards.take_turn()

            if self._checkpoints and not self._checkpoints.rest:
                # Shards with much unsaved state wait in `replica.checkpoints`. They are saved in
                # steps, with a rest in between for other work.
                self._checkpoints.step()
                if self._store.needs_sync:
                    # The store's write buffer is nearly full. Unless `run` syncs it in a thread
                    # now, a later checkpoint blocks the event loop for that sync.
                    self._sync_due.set()

            if now // 1000 != last_second:
                last_second = now // 1000
                # This asks busy consumers to release leases that idle ones could take. It moves no
                # lease by itself.
                rebalance(self._scheduler.groups.values())
                self._expire(now)
                # These are the portal's links, not those to peers. Expired ones would pile up in
                # the directory.
                self._meta.expire_links(now)
            self._end_leases(now)

    async def _sleep(self) -> None:
        """Returns when the next tick is due."""
        idle_timer = self._context.idle_timer
        self._ticked_ms = self._context.now_ms()
        self._tick_due.clear()
        seconds_max = TICK_SECONDS_MAX
        if idle_timer.idle():
            seconds_max = IDLE_TICK_SECONDS_MAX
            idle_timer.set_at_next_tick(self._tick_due)
        self._set_alarm(min(self._next_due_ms(), self._ticked_ms + round(seconds_max * 1000)))
        try:
            await self._tick_due.wait()
        finally:
            self._cancel_alarm()

    def advance_alarm(self) -> None:
        """Brings the next tick forward if something is due before it. Call it in every turn, after
        the grants: the timers that a turn sets would otherwise wait for a regular tick."""
        if self._alarm is not None and (due_ms := self._next_due_ms()) < self._alarm_ms:
            self._set_alarm(due_ms)

    def _next_due_ms(self) -> int:
        """Returns when a tick has something to do next, but no time too soon after the last."""
        earliest_ms = self._ticked_ms + round(TICK_SECONDS * 1000)
        if self._checkpoints or self._overdue or self._granter.meta_changed:
            return earliest_ms
        times = (
            self._timers.next_due(),
            self._scheduler.next_wake_ms(),
            self._on_demand.pickups.next_due_ms(),
        )
        due_ms = min([NEVER_MS if time_ms is None else time_ms for time_ms in times])
        # The event loop's timers may be a millisecond early. A tick would then find nothing due,
        # and the next one could not follow at once.
        return max(earliest_ms, due_ms + 1)

    def _set_alarm(self, due_ms: int) -> None:
        self._cancel_alarm()
        self._alarm_ms = due_ms
        # If the clock has gone back since the last tick, that must not prolong the sleep.
        seconds = (due_ms - max(self._context.now_ms(), self._ticked_ms)) / 1000
        self._alarm = asyncio.get_running_loop().call_later(seconds, self._tick_due.set)

    def _cancel_alarm(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None

    def _expire(self, now: int) -> None:
        """Expires messages, and lists the shards for `_end_leases`. Only work can give a shard
        something that expires, so an idle process need not search its shards again."""
        if self._shards.outdated:
            # Policies decide what becomes of expired messages, and this process's may be out of
            # date.
            return
        self._measure_storage(now)
        if self._expiring or self._listed_at != self._host.busy_at:
            self._listed_at = self._host.busy_at
            has_ttl = bool(self._meta.ttl_destinations())
            self._expiring = [
                shard
                for shard in self._shards.led()
                if has_ttl
                or shard.leases.watched
                or shard.maintenance.needs_sweep
                or shard.state.retained.destinations()
                or shard.state.accounts.has_ids
            ]
        self._overdue = deque(self._expiring)
        for shard in self._expiring:
            # Both sweeps must run, which `or` would not ensure. The first finds expired messages in
            # queues that are not being picked. The second finds retained messages and rows of the
            # delivery log beyond their limits. Both only prepare an entry, for which the shard must
            # be woken.
            if shard.maintenance.sweep(now) | shard.side_rows.sweep(now, shard.led_since_ms):
                self._context.wake(shard.number)

    def _measure_storage(self, now: int) -> None:
        """Lets each leader check, once a minute, whether its hourly measurement is due."""
        if now // STORAGE_CHECK_MS != self._storage_minute:
            self._storage_minute = now // STORAGE_CHECK_MS
            for shard in self._shards.led():
                if shard.usage_notes.sweep(now):
                    self._context.wake(shard.number)

    def _end_leases(self, now: int) -> None:
        """Ends a limited number of expired leases. Shards take turns."""
        left = EXPIRES_PER_TICK_MAX
        while left and self._overdue and not self._context.admission.is_over(EXPIRY):
            shard = self._overdue.popleft()
            if shard.leading and (found := shard.leases.expire_due(now, left)):
                self._context.wake(shard.number)
                # This makes `is_over` above end the loop while admission limits work, so that a
                # mass of expired leases does not delay quiet tenants.
                self._context.admission.charge(EXPIRY, found * prices.RECORD)
                left -= found
                if not left:
                    # The shard may have more, and continues after the others.
                    self._overdue.append(shard)

    async def run(self) -> None:
        """Saves and syncs what has changed, watches the disk, and tidies up."""
        clock, idle_timer = self._context.clock, self._context.idle_timer
        last_checkpoint = last_sample = busy_at = clock.monotonic()
        # Whether the stores have given back their write buffers since the last sync.
        buffers_freed = True
        sweep_at = 0.0
        synced_indexes = {
            number: shard.rows.applied_index for number, shard in self._shards.items()
        }
        while True:
            self._sync_due.clear()
            # An idle process has nothing to save, but other programs can still fill its disk.
            while (
                buffers_freed
                and idle_timer.idle()
                and clock.monotonic() - last_sample <= SAMPLE_SECONDS
            ):
                await idle_timer.pause(SYNC_SECONDS)
                # This updates `Disk.full`, by which new records are refused or accepted again.
                self._disk.measure()
            if not (buffers_freed and idle_timer.idle()):
                with suppress(TimeoutError):
                    async with asyncio.timeout(SYNC_SECONDS):
                        await self._sync_due.wait()
            if clock.monotonic() - last_checkpoint > CHECKPOINT_SECONDS:
                last_checkpoint = clock.monotonic()
                await self._save_all()
            if clock.monotonic() - last_sample > SAMPLE_SECONDS:
                last_sample = clock.monotonic()
                # The delivery rates in destinations' statistics come from these samples
                # (`Leader.acked_per_second`).
                await self._sample_all()
                # A tripped breaker without messages, as after a purge, has no probe that could
                # reset it. `replica.breakers` would remember it for ever.
                self._breakers.reset_unused()

            saved_indexes = {
                number: shard.rows.applied_index for number, shard in self._shards.items()
            }
            if (
                saved_indexes != synced_indexes
                or self._meta.rows.applied_index != self._meta.rows.durable_index
            ):
                # Raft drops only entries whose changes are synced, so its log grows until this
                # runs. No message depends on it, because the log is durable by itself.
                await self._store.sync()
                synced_indexes = saved_indexes
                busy_at = clock.monotonic()
                buffers_freed = False
            elif any(shard.needs_checkpoint() for shard in self._shards.values()):
                # A busy process can go long without a checkpoint. Flushing its buffers would write
                # rows to files that are about to be deleted.
                busy_at = clock.monotonic()
            elif not buffers_freed and clock.monotonic() - busy_at > QUIET_SECONDS:
                buffers_freed = True
                loop = asyncio.get_running_loop()
                await loop.run_in_executor(None, self._store.rest)
                await loop.run_in_executor(None, self._host.store.rest)

            begin = clock.monotonic()
            if begin >= sweep_at:
                # Both sweeps forget what has no work, so that memory follows the active tenants and
                # destinations. The second also repeats announcements of work that dispatchers have
                # ignored.
                self._scheduler.sweep(self._context.now_ms())
                self._on_demand.sweep(self._context.now_ms())
                end = clock.monotonic()
                # A sweep over many flows takes long, so the pause after it grows with its duration.
                sweep_at = end + self._context.admission.rest_after(end - begin)
            # `limits.storage_quotas` refuses a destination that fills the disk, and accepts it
            # again, by what this finds. `measure` also updates `Disk.full`, which refuses all
            # records.
            await self._disk_share.refresh(*self._disk.measure())
            await self._trim_memory()

    async def _save_all(self) -> None:
        """Saves the shards that have unsaved changes and little traffic."""
        for shard in list(self._shards.values()):
            grown = shard.log_bytes - self._log_bytes.get(shard.number, 0)
            self._log_bytes[shard.number] = shard.log_bytes
            skips = self._skips.pop(shard.number, 0)
            # The replica may have left this node while the loop slept.
            if (
                not shard.needs_checkpoint()
                or shard.number not in self._shards
                or abs(grown) >= BUSY_BYTES
            ):
                continue
            # Only a checkpoint frees the disk space of removed messages.
            if grown and shard.state.leases and skips < SKIPS_MAX and not self._disk.full:
                self._skips[shard.number] = skips + 1
                continue
            self._log_bytes[shard.number] = 0
            if shard.prepare_checkpoint():
                self._checkpoints.add(shard)
            else:
                self._checkpoints.save(shard)
            await asyncio.sleep(self._checkpoints.rest)

    async def _sample_all(self) -> None:
        now = self._context.now_ms()
        for shard in self._shards.led():
            shard.sample(now)
            if len(shard.state.counters) > COUNTERS_AT_ONCE:
                await asyncio.sleep(0)

    async def _trim_memory(self) -> None:
        """Gives memory that a burst left behind back to the system. The allocator alone would keep
        it."""
        now = self._context.clock.monotonic()
        if malloc_trim is not None and now - self._trimmed > TRIM_SECONDS:
            self._trimmed = now
            await asyncio.get_running_loop().run_in_executor(None, malloc_trim, 0)

"""Delivers all destinations that have an HTTP target: leases messages for free slots, and gives each lease to its destination's courier."""
from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from spillway.dispatcher.engine.attempts import REPORT_SECONDS
from spillway.dispatcher.engine.counts import Counts
from spillway.dispatcher.engine.courier import LEASE_SECONDS, Courier
from spillway.dispatcher.engine.destinations import ActiveDestination, Destinations
from spillway.dispatcher.engine.fallback_consumers import FallbackConsumers
from spillway.dispatcher.engine.pace import STEP_SECONDS, Pace, Turns
from spillway.dispatcher.engine.slots import Slots
from spillway.dispatcher.fair_share import room
from spillway.dispatcher.http.delivery import HttpChannel
from spillway.dispatcher.http.network import Network, open_network
from spillway.dispatcher.http.tenant_senders import Shared
from spillway.dispatcher.http1.dial import AddressCheck
from spillway.dispatcher.http1.proxy import Proxy
from spillway.dispatcher.monitor.status_log import SUMMARY_SECONDS, Reporter
from spillway.dispatcher.ports import Broker, Clocks, Leases, Run

if TYPE_CHECKING:
    from spillway.client.spans import Tracing

log = logging.getLogger("spillway.dispatcher")

REQUESTS_MAX = 16_384  # under way at a time, for all destinations; each takes some 20 KiB beside its payload, and a connection
PAYLOAD_BYTES_MAX = 128 << 20  # of messages that are held, shared out as slots are; a destination can always have one lease
LEASE_BYTES_FADE = 0.95  # with each lease, of the size that is expected of the next ones
WATCH_SECONDS = 1.0  # how often states are looked at
GRACE_SECONDS = 15.0  # Kubernetes gives 30 s before SIGKILL, and the last settlements take up to 10 s of them
SETTLE_SECONDS_MAX = 5.0  # for runs to settle after their requests were given up
LAST_REPORT_SECONDS = 1.0  # for the last attempts to be reported
SUBSCRIBE_SECONDS = 1.0  # before another try, after the broker refused


@dataclass(frozen=True, slots=True)
class Outside:
    """Holds everything that differs between a real dispatcher and a simulated one, but the broker."""

    network: Network
    clocks: Clocks = field(default_factory=Clocks)
    turns: Callable[[], Turns] = Turns


class Dispatcher:
    """Delivers all destinations that have an HTTP target and a fitting name, until `stop`. It is the `Listener` of its leases."""

    def __init__(self, broker: Broker, patterns: Sequence[str] = (), grace_seconds: float = GRACE_SECONDS,
                 address_check: AddressCheck | None = None, tracing: Tracing | None = None,
                 watch_seconds: float = WATCH_SECONDS, summary_seconds: float = SUMMARY_SECONDS,
                 requests_max: int = REQUESTS_MAX, proxy: Proxy | None = None, secrets_dir: Path | None = None,
                 outside: Outside | None = None) -> None:
        """
        Args:
            broker: gives targets and leases.
            patterns: names of destinations, in which '*' stands for any characters; empty for all destinations.
            grace_seconds: how long `stop` waits for requests under way.
            address_check: asked before every connection; see `AddressCheck`.
            tracing: makes spans of deliveries whose message is sampled.
            watch_seconds: how often states are looked at.
            summary_seconds: how often a summary is logged.
            requests_max: requests under way at a time, for all destinations.
            proxy: all requests go through it.
            secrets_dir: has the files that targets refer to.
            outside: replaces the network and the clocks; then `address_check` and `proxy` do not apply.
        """
        self._broker = broker
        self._patterns = tuple(patterns) or ("*",)
        self._grace_seconds = grace_seconds
        self._watch_seconds = watch_seconds

        outside = self._outside = outside or Outside(open_network(address_check, proxy))
        requests_max = min(requests_max, outside.network.requests_max)
        shared = Shared(outside.network, outside.clocks, secrets_dir)
        self.destinations = Destinations(broker, lambda target: HttpChannel(target, shared, tracing), outside.clocks, self._limit, tracing)
        self._fallback = FallbackConsumers(broker, patterns, self.destinations, self.deliver)
        self._reporter = Reporter(self.destinations, outside.clocks, summary_seconds)
        self._monotonic = outside.clocks.monotonic

        self._slots = Slots(requests_max)
        self._pace = Pace(requests_max)
        self._turns = outside.turns()  # each from the first event that calls for a plan to the plan
        self._stepping = False  # a timer will call for one

        self._leases: Leases | None = None
        self._runs: dict[Run, asyncio.Task[None]] = {}
        self._payload_bytes = 0  # of these runs
        self._stop = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Dispatcher: {len(self.destinations.active)} destinations, {self.counts()}>"

    def counts(self) -> Counts:
        """Returns what was done since the dispatcher started, for all destinations together."""
        return self.destinations.counts()

    @property
    def reachable(self) -> bool:
        """Whether a node can be reached that gives leases."""
        return self._leases is not None and self._leases.reachable

    @property
    def stopping(self) -> bool:
        """Whether `stop` was called."""
        return self._stop.is_set()

    def status(self) -> dict[str, object]:
        """Returns what is going on now, ready for JSON; `docs/deliver/dispatcher.md` describes the fields."""
        return self._reporter.status(self.stopping, self.reachable)

    def stop(self) -> None:
        """Makes `run` finish. Safe to call twice, and from a signal handler of the event loop."""
        self._stop.set()

    async def run(self) -> None:
        """Delivers until `stop`; then finishes what is under way, and gives back the rest. If it is cancelled, there is no grace."""
        reporting = asyncio.create_task(self._report_attempts())
        try:
            while not self.stopping:
                async with self._broker.lease(self._patterns, self, LEASE_SECONDS) as leases:
                    self._leases = leases
                    try:
                        await self._watch(leases)
                        await self._finish(self._grace_seconds)  # before the leases are left: settlements need them
                    except asyncio.CancelledError:
                        self.stop()
                        await self._finish(0.0)
                        raise
                self._leases = None
            with suppress(TimeoutError):
                async with asyncio.timeout(LAST_REPORT_SECONDS):
                    await reporting
                    await self.destinations.attempts.report()
        finally:
            reporting.cancel()
            self._leases = None
            await self._fallback.stop()
            self.destinations.close()
            self._outside.network.close()
            self._reporter.summary()
            log.info("stopped")

    async def _report_attempts(self) -> None:
        while not self.stopping:
            await self._pause(REPORT_SECONDS)
            await self.destinations.attempts.report()

    async def _watch(self, leases: Leases) -> None:
        """Looks after everything now and then, until `stop` or until the broker refuses the subscription."""
        while not self.stopping:
            if leases.failed is not None:
                log.error("the broker refuses leases: %s; retrying", leases.failed)
                await self._pause(SUBSCRIBE_SECONDS)
                return
            self._use_fallback(leases.wants_stand_in)
            self._reporter.report(self.reachable)
            self.destinations.forget_idle(self._slots.forget)
            for destination in self.destinations.active.values():
                if destination.courier is not None:
                    destination.courier.look()
                    self._limit(destination)
            await self._pause(self._watch_seconds)

    async def _pause(self, seconds: float) -> None:
        """Waits, but not beyond `stop`."""
        try:
            async with asyncio.timeout(seconds):
                await self._stop.wait()
        except TimeoutError:
            pass

    async def _finish(self, grace_seconds: float) -> None:
        """Begins no more requests, waits for those under way, and gives them up after the grace."""
        for _, courier in self.destinations.couriers():
            courier.stopping = True
        if self.stopping:
            self._fallback.stop_soon()  # or it would lease and give back all the while, and wait for its settlements after the others'
        try:
            if self._runs:
                await asyncio.wait(list(self._runs.values()), timeout=grace_seconds)
            for task in self._runs.values():
                task.cancel()
            if self._runs:
                await asyncio.wait(list(self._runs.values()), timeout=SETTLE_SECONDS_MAX)
        finally:
            for _, courier in self.destinations.couriers():
                courier.stopping = self.stopping  # after a refused subscription, it goes on

    # Leases

    def ready(self, node: str, destination: str, leases: int, etag: str) -> None:
        """See Listener."""
        self.destinations.refresh(destination, etag)
        if leases:
            self._slots.ready(node, destination, leases)
            self._plan_soon()

    def unused(self, node: str, destination: str, leases: int) -> None:
        """See Listener."""
        self._slots.unused(node, destination, leases)
        self._plan_soon()

    def ended(self, node: str) -> None:
        """See Listener."""
        self._slots.ended(node)
        self._plan_soon()

    def came(self, node: str, run: Run, *followers: Run) -> None:
        """See Listener."""
        self._slots.came(node, run.destination)
        self.deliver(run, node, followers)

    def lost(self, run: Run) -> None:
        """See Listener."""
        task = self._runs.get(run)
        if task is not None:
            task.get_loop().call_soon(task.cancel)  # not at once: a task that has not begun would end without tidying up

    def deliver(self, run: Run, node: str = "", followers: Sequence[Run] = ()) -> asyncio.Task[None] | None:
        """Delivers a run in the background, and returns that task; None if it gives the run back. `node` is the one that was asked for
        the run; leave it out for a run that has no slot. `followers` are the other runs of its bundle."""
        destination = self.destinations.get(run.destination)
        destination.busy_at = self._monotonic()
        courier, runs = destination.courier, (run, *followers)
        if courier is None or courier.stopping or self.stopping:
            for one in runs:
                one.release()
            self._done(run, node)
            return None
        courier.slots_taken = self._slots.taken(run.destination)
        self._reporter.unreported.add(destination)
        task = asyncio.get_running_loop().create_task(self._deliver(destination, courier, runs, node))
        for one in runs:
            self._runs[one] = task
        return task

    async def _deliver(self, destination: ActiveDestination, courier: Courier, runs: Sequence[Run], node: str) -> None:
        run = runs[0]
        size = sum([one.bytes for one in runs])  # read now, because it shrinks as messages are settled
        self._payload_bytes += size
        destination.payload_bytes += size
        destination.lease_bytes = max(size, int(destination.lease_bytes * LEASE_BYTES_FADE), 1)
        destination.leases += 1
        generation = self._pace.began()
        self._limit(destination)
        try:
            if destination.batching is not None:
                await destination.batching.deliver(runs)
            else:
                for one in runs[1:]:  # they were asked for before batches were switched off
                    one.release()
                await courier.deliver(run)
        except Exception:  # a bug in one courier must not stop the others; once the lease expires, the queue goes on
            log.exception("destination=%s shard=%d token=%d: a run was dropped", run.destination, run.shard, run.fencing_token)
        finally:
            self._pace.ended(generation)
            self._payload_bytes -= size
            destination.payload_bytes -= size
            destination.leases -= 1
            self._limit(destination)
            for one in runs:
                del self._runs[one]
            self._reporter.unreported.add(destination)
            self._done(run, node)

    def _done(self, run: Run, node: str) -> None:
        if node:
            self._slots.done(node, run.destination)
            self._plan_soon()

    # Slots

    def _plan_soon(self) -> None:
        """Plans at the end of this turn of the event loop, so that all its events lead to one request to each node."""
        if not self._turns.under_way:
            self._turns.begin()
            asyncio.get_running_loop().call_soon(self._plan)

    def _plan(self) -> None:
        """Asks nodes for leases, as many as there are slots for."""
        seconds, now = self._turns.end(), self._monotonic()
        if seconds is not None:
            self._pace.turn(seconds, self._slots.full(self._pace.slots(now)), now, self._turns.busy())
        if self._leases is None or self.stopping:
            return

        slots = self._pace.slots(now)
        for node, name, leases in self._slots.plan(slots):
            destination = self.destinations.active[name]
            courier, batching = destination.courier, destination.batching
            assert courier is not None, "no slots are given without a target"
            self._leases.ask(node, name, leases, courier.run_messages_max, batching.demand() if batching else None)

        if not self._stepping and self._slots.full(slots):
            self._stepping = True
            asyncio.get_running_loop().call_later(STEP_SECONDS, self._step)

    def _step(self) -> None:
        self._stepping = False
        self._plan_soon()

    def _limit(self, destination: ActiveDestination) -> None:
        """Tells `Slots` how many a destination may take now, by its requests and by the memory for their payloads."""
        slots = 0
        if destination.courier is not None and destination.delivered and not self._fallback.running:
            free = room(destination.payload_bytes, PAYLOAD_BYTES_MAX - self._payload_bytes, PAYLOAD_BYTES_MAX)
            slots = min(destination.courier.slots, max(1, destination.leases + free // destination.lease_bytes))
        if slots != destination.slots:
            destination.slots = slots
            self._slots.limit(destination.name, slots)
            self._plan_soon()

    def _use_fallback(self, wanted: bool) -> None:
        """Starts or stops the fallback consumers. While they run, all leases come through them, and none is asked for."""
        if wanted != self._fallback.running:
            if wanted:
                self._fallback.start()
            else:
                log.info("all nodes lease on demand")
                self._fallback.stop_soon()
            for destination in self.destinations.active.values():
                self._limit(destination)

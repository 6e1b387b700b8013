"""Leases the messages of a destination, writes them to an archive, and acknowledges them when the
store has confirmed that."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress

from spillway.archive import erasures
from spillway.archive.errors import ArchiveError, Damaged
from spillway.archive.events import Line, lines_of
from spillway.archive.objects import Archive
from spillway.client import (
    Client,
    Consumer,
    LeasedRun,
    PermissionDenied,
    Settlement,
    SpillwayError,
    StaleLease,
)
from spillway.contract.ids import ARCHIVER_PREFIX, unique_id
from spillway.contract.limits import CREDIT_MESSAGES_MAX, RUN_MESSAGES_MAX
from spillway.contract.text import arguments
from spillway.system.stores import StoreError

log = logging.getLogger("spillway.archive")

CREDIT_BYTES = 96 << 20
# An object takes half of the credit, so the next one can fill while it is written.
FULL_MESSAGES, FULL_BYTES = CREDIT_MESSAGES_MAX // 2, CREDIT_BYTES // 2
EVERY_SECONDS = 60.0
GATHER_SECONDS = 1.0  # at least, for messages that are old when they come
SETTLE_RUNS = 256  # at a time; a node would do nothing else while it settles tens of thousands
ERASURES_SECONDS = 600.0


class _Batch:
    """Collects leased runs and their lines, until they are written to the archive together."""

    def __init__(self) -> None:
        self.runs: list[tuple[LeasedRun, list[Line]]] = []
        self.messages = self.size = 0
        self.began = 0.0  # by the loop's clock
        self.oldest_ms = 1 << 62


class Archiver:
    """Archives one destination. Any number of archivers may share the work."""

    def __init__(
        self,
        client: Client,
        destination: str,
        archive: Archive,
        every: float = EVERY_SECONDS,
        name: str = "",
    ) -> None:
        """`every`: the age in seconds at which an event is written, unless an object is full
        before."""
        self.destination = destination
        self.archive = archive
        self.consumer: Consumer | None = None
        self.events = 0  # how many were written
        self.held = 0  # messages that are gathered, or being written
        self.failures = 0  # how many writes have failed
        self.failure = ""  # why the last write failed; "": it did not
        self.leases_lost = 0  # whose events were written, and will come again
        self.erasures_copied = 0.0  # when that last worked, in seconds since 1970
        self._client = client
        self._every = every
        self._name = name
        self._batch = _Batch()
        self._changed = asyncio.Event()
        self._stopping = self._claimed = self._warned = False

    @property
    def reachable(self) -> bool:
        """Whether a node can be reached that gives leases."""
        return self.consumer is not None and self.consumer.reachable

    def unready(self) -> str:
        """Returns why it is not ready, or "". The store does not count: it fails for all archivers
        alike, and must not stop a rollout."""
        return (
            "shutting down"
            if self._stopping
            else ""
            if self.reachable
            else "no node that grants leases is reachable"
        )

    def stop(self) -> None:
        """Makes `run` write what it holds, and return."""
        self._stopping = True
        self._changed.set()

    async def run(self) -> None:
        """Archives until `stop`. Raises SpillwayError if the token or the archive does not fit, but
        waits for a cluster or a store that is away."""
        # A lease outlasts the wait for its object, so none needs an extension.
        async with self._client.consumer(
            self.destination,
            name=self._name,
            credit_messages=CREDIT_MESSAGES_MAX,
            credit_bytes=CREDIT_BYTES,
            run_messages_max=RUN_MESSAGES_MAX,
            lease_seconds=2 * self._every + 10,
            on_stale=self._lost,
        ) as self.consumer:
            # With this session, archiving is not billed as a delivery. It must be set before the
            # first await, at which the consumer subscribes.
            self.consumer.session = unique_id(ARCHIVER_PREFIX)

            taking, copying = (
                asyncio.create_task(self._take(self.consumer)),
                asyncio.create_task(self._copy_erasures()),
            )
            try:
                for task in (taking, copying):
                    task.add_done_callback(lambda _: self.stop())
                while not self._stopping:
                    await self._wait()
                    if self._stopping:
                        taking.cancel()
                    await self._write()

                taking.cancel()
                if not self.failure:
                    await self._write()
                for task in (taking, copying):
                    if task.done() and not task.cancelled():
                        task.result()
            finally:
                taking.cancel()
                copying.cancel()
                await asyncio.gather(taking, copying, return_exceptions=True)

    async def _take(self, consumer: Consumer) -> None:
        async for run in consumer.runs():
            batch, lines = self._batch, lines_of(run)
            batch.runs.append((run, lines))
            batch.messages += run.count
            batch.size += max(
                run.bytes,
                len(lines[0][2]) if run.count == 1 else sum([len(line[2]) for line in lines]),
            )
            self.held += run.count
            if lines[0][1] < batch.oldest_ms:
                batch.oldest_ms, batch.began = lines[0][1], batch.began or time.monotonic()
                self._changed.set()
            if batch.messages >= FULL_MESSAGES or batch.size >= FULL_BYTES:
                self._changed.set()
            if run.count > 1 and not self._warned:
                self._warned = True
                log.warning(
                    "%r is ordered, so a busy ordering key results in many small objects. A "
                    "replay restores the order anyway, so make it unordered: spillway destination "
                    "apply %s",
                    self.destination,
                    arguments(self.destination, unordered=True),
                )
            # rare: escaping can make lines six times as long.
            while batch is self._batch and batch.size >= CREDIT_BYTES:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def _wait(self) -> None:
        """Returns when the batch is due. That goes by the age of its events: whatever holds more of
        them back, such as a parking's probe or a lease on their queue, then costs a second and not
        a minute."""
        while (
            not self._stopping
            and (batch := self._batch).messages < FULL_MESSAGES
            and batch.size < FULL_BYTES
        ):
            left = None
            if batch.runs:
                held = time.monotonic() - batch.began
                left = min(
                    self._every - held,
                    max(
                        self._every - (time.time() - batch.oldest_ms / 1000), GATHER_SECONDS - held
                    ),
                )
                if left <= 0:
                    return
            self._changed.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), left)

    async def _write(self) -> None:
        batch, self._batch = self._batch, _Batch()
        # A lease that has run out may be that of a user who is erased by now.
        written = {run for run, _ in batch.runs if not run.ended and run.seconds_left() > 0}
        runs, lines = (
            [run for run, _ in batch.runs],
            [line for run, run_lines in batch.runs if run in written for line in run_lines],
        )
        del batch
        try:
            if lines:
                await self._claim()
                await self.archive.write(lines)
        except (StoreError, Damaged) as error:
            self.failures += 1
            if self.failure != (failure := str(error)):
                log.error("cannot archive %r, so it is parked: %s", self.destination, error)
            self.failure, written = failure, set()
            with suppress(StaleLease, StopIteration):
                await next(run for run in runs if not run.ended).down(reason=failure)
        else:
            self.events += len(lines)
            if lines and self.failure:
                self.failure = ""
                log.info("resumed archiving %r", self.destination)
        del lines
        await self._settle(runs, lambda run: run.ack() if run in written else run.release())
        self.held = self._batch.messages

    async def _settle(
        self, runs: list[LeasedRun], settle: Callable[[LeasedRun], Settlement]
    ) -> None:
        runs.sort(key=lambda run: run.shard)  # so that a request becomes one entry in one log
        for i in range(0, len(runs), SETTLE_RUNS):
            if settlements := [settle(run) for run in runs[i : i + SETTLE_RUNS] if not run.ended]:
                # A shard without a leader must not hold up the others.
                with suppress(StaleLease, TimeoutError):
                    async with asyncio.timeout(GATHER_SECONDS):
                        await settlements[-1]

    def _lost(self, run: LeasedRun, error: SpillwayError) -> None:
        self.leases_lost += 1

    async def _claim(self) -> None:
        if not self._claimed:
            await self.archive.claim(self.destination)
            self._claimed = True

    async def _copy_erasures(self) -> None:
        reported = ""
        while True:
            try:
                await self._claim()
                await erasures.copy(self._client.admin, self.archive)
                self.erasures_copied, reported = time.time(), ""
            except PermissionDenied as error:
                raise PermissionDenied(
                    f"{error}; an archiver needs the scope read '*' to learn of erasures"
                ) from None
            except (StoreError, SpillwayError) as error:
                if type(error) is ArchiveError:
                    raise
                if reported != str(error):
                    log.warning(
                        "cannot copy the list of erasures, and will try again: %s",
                        reported := str(error),
                    )
            await asyncio.sleep(10.0 if reported else ERASURES_SECONDS)

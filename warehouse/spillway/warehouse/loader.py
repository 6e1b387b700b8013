"""Produces, leases and settles the messages that stand for syncs.

A warehouse's destination holds no events, but one message for each tenant and interval. So the
cluster shares the syncs among loaders, and parks a tenant whose warehouse fails.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from spillway.archive.errors import Damaged
from spillway.archive.events import ms_of, time_text
from spillway.archive.wanted import Wanted, own_categories
from spillway.client import (
    Client,
    Destination,
    LeasedRun,
    PermissionDenied,
    Producer,
    Record,
    ResourceExhausted,
    SpillwayError,
    Unavailable,
)
from spillway.contract.event_names import filter_of
from spillway.contract.limits import ENDPOINT_SUFFIXES
from spillway.contract.trial import TEST_HEADER
from spillway.contract.warehouses import SYNC_KEY
from spillway.primitives.cancelling import cancel_all
from spillway.system.keyring import Keyring
from spillway.system.stores import Store, StoreError
from spillway.v1.history_pb2 import RecordAttemptsRequest
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, OUTCOME_SKIP, OUTCOME_THROTTLED
from spillway.warehouse.connections import connection_of
from spillway.warehouse.reading import SharedArchive, TenantArchive
from spillway.warehouse.sync import Sync
from spillway.warehouse.turns import Turns
from spillway.warehouse.worker import ERROR_LENGTH_MAX
from spillway.warehouse.workers import LoaderError, Workers
from spillway.warehouse.writers.interface import Busy, WarehouseError

log = logging.getLogger("spillway.warehouse")

# Each sync leaves new files in Parquet and Iceberg tables, which makes queries slower.
EVERY_SECONDS = {"postgres": 300.0, "parquet": 3600.0, "iceberg": 3600.0}
SYNCS = 8
SYNC_SECONDS = 20.0  # after this long, a sync lets other tenants have a turn
POLL_SECONDS = 5.0  # between readings of the destinations
LOOKUPS_MAX = 2  # at a time; a node runs only a few for each token
# Syncs that wait for a worker share the archive's listings, and can pass those that are slow.
LEASES_MAX = 256
OUR_FAULT = "the sync failed on our side, and the next one will load these events"

# The last is the operator's fault.
LOADED, FAILED, BUSY, ERROR = "loaded", "failed", "busy", "error"
_OUTCOMES = {
    LOADED: OUTCOME_ACK,
    FAILED: OUTCOME_THROTTLED,
    BUSY: OUTCOME_SKIP,
    ERROR: OUTCOME_SKIP,
}


@dataclass(frozen=True)
class Settings:
    """Holds the options of `spillway load`."""

    patterns: Sequence[str] = ("*",)
    every: float | None = None
    syncs: int = SYNCS
    directory: Path = Path("spillway-warehouse")
    seal_keys: Path | None = None
    name: str = ""


class _Result(NamedTuple):
    outcome: str
    answer: str  # for the tenant
    events: int = 0
    finished: bool = True


class Loader:
    """Loads all warehouses from one archive. Any number of loaders may share the work."""

    def __init__(self, client: Client, store: Store, settings: Settings) -> None:
        self.syncs = Counter[tuple[str, str]]()  # by destination and outcome
        self.events = Counter[str]()
        self.gaps = Counter[str]()
        self.reachable = False
        self._client, self._admin = client, client.admin
        self._settings = settings
        self._shared = SharedArchive(store, self._admin)
        self._keyring = Keyring(settings.seal_keys, time.monotonic)
        self._workers = Workers()
        self._source = ""
        self._destinations: dict[str, Destination] = {}
        self._slots = asyncio.Semaphore(settings.syncs)
        self._turns = Turns(max(1, settings.syncs // 2))
        self._lookups = asyncio.Semaphore(LOOKUPS_MAX)
        self._stopping = asyncio.Event()

    def unready(self) -> str:
        """Returns why it is not ready, or ""."""
        if self._stopping.is_set():
            return "shutting down"
        return "" if self.reachable else "no node is reachable"

    def stop(self) -> None:
        """Makes `run` break off its syncs, and return."""
        self._stopping.set()

    async def run(self) -> None:
        """Loads until `stop`. Raises SpillwayError if the token does not fit, but waits for a
        cluster or a store that is away."""
        serving: dict[str, asyncio.Task[None]] = {}
        try:
            while not self._stopping.is_set():
                await self._read_destinations()
                for name, task in list(serving.items()):
                    if name not in self._destinations:
                        await cancel_all([serving.pop(name)])
                    elif task.done():
                        serving.pop(name).result()
                for name in self._destinations.keys() - serving.keys():
                    serving[name] = asyncio.create_task(self._serve(name))
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), POLL_SECONDS)
        finally:
            await cancel_all(serving.values())
            self._workers.close()

    async def _read_destinations(self) -> None:
        try:
            self._destinations = {
                destination.name: destination
                async for destination in self._admin.list_destinations()
                if destination.http
                and destination.http.warehouse in EVERY_SECONDS
                and any(fnmatchcase(destination.name, one) for one in self._settings.patterns)
            }
            self.reachable = True
        except PermissionDenied:
            raise
        except SpillwayError as error:
            self.reachable = False
            log.warning("cannot list the destinations, and will try again: %s", error)

    async def _serve(self, name: str) -> None:
        http = self._destinations[name].http
        assert http is not None
        every = self._settings.every or EVERY_SECONDS[http.warehouse]
        # An alert sees a counter's first increase only if it was reported as zero before.
        self.syncs.update({(name, outcome): 0 for outcome in _OUTCOMES})
        self.gaps.update({name: 0})
        try:
            async with (
                self._client.producer() as producer,
                self._client.consumer(
                    name, name=self._settings.name or "loader", credit_messages=LEASES_MAX
                ) as consumer,
                asyncio.TaskGroup() as tasks,
            ):
                tasks.create_task(self._produce(producer, name, every))
                async for run in consumer.runs():
                    tasks.create_task(self._handle(run, min(SYNC_SECONDS, every / 2)))
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _produce(self, producer: Producer, name: str, every: float) -> None:
        while True:
            interval = int(time.time() // every)
            try:
                # In the archive's order, so that syncs which follow each other read the same bytes.
                tenants = sorted(
                    [
                        tenant.name
                        async for tenant in self._admin.list_tenants(name)
                        if tenant.http and tenant.http.url and not tenant.disabled
                    ]
                )
                await producer.send_many(
                    [
                        Record(name, b"", tenant, SYNC_KEY, dedup_id=str(interval))
                        for tenant in tenants
                    ]
                )
            except SpillwayError as error:
                self.syncs[name, ERROR] += 1
                log.error("cannot start all syncs of %r, and will try again: %s", name, error)
                await asyncio.sleep(min(every, POLL_SECONDS))
                continue
            await asyncio.sleep(min(every, (interval + 1) * every - time.time()))
            self._shared.forget_events()

    async def _handle(self, run: LeasedRun, seconds: float) -> None:
        message = run.message_at(0)
        is_test = TEST_HEADER in message.headers
        if run.key != SYNC_KEY and not is_test:
            run.reject("a warehouse loads its events from the archive; send this one there")
            return
        if run.count > 1:  # one sync stands for all, and the others would take up credit
            run.ack(run.message_at(run.count - 2).sequence)
        async with self._turns.take((run.destination, run.tenant)) as has_turn:
            if not has_turn:
                run.release()
                return
            began = time.time()
            result = await self._attempt(run, seconds, is_test)

        self.syncs[run.destination, result.outcome] += 1
        self.events[run.destination] += result.events
        await self._record(run, message.id if is_test else "sync", began, result)
        if result.outcome == FAILED:
            run.throttled(reason=result.answer)
        elif not result.finished:
            if result.outcome != LOADED:
                await asyncio.sleep(seconds)
            run.release()
        elif result.outcome == LOADED:
            run.ack()
        else:
            run.skip(reason=result.answer)  # a failure would count towards disabling the tenant

    async def _attempt(self, run: LeasedRun, seconds: float, is_test: bool) -> _Result:
        try:
            return await self._sync(run, seconds, is_test)
        except Busy:
            return _Result(BUSY, "another sync is writing to these tables", finished=False)
        except WarehouseError as error:
            return _Result(FAILED, str(error)[:ERROR_LENGTH_MAX])
        except (SpillwayError, StoreError) as error:
            log.error("cannot sync tenant %r of %r: %s", run.tenant, run.destination, error)
            if isinstance(error, Damaged):  # the object may be restored
                self._shared.forget_events()
            passes_soon = isinstance(error, Unavailable | ResourceExhausted)
            return _Result(ERROR, OUR_FAULT, finished=not passes_soon)
        except Exception:
            # Otherwise this tenant's message would end one loader after the other.
            log.exception("cannot sync tenant %r of %r", run.tenant, run.destination)
            return _Result(ERROR, OUR_FAULT)

    async def _sync(self, run: LeasedRun, seconds: float, is_test: bool) -> _Result:
        destination = await self._admin.get_destination(run.destination)
        tenant = await self._admin.get_tenant(run.destination, run.tenant)
        if tenant is None or tenant.http is None:
            raise WarehouseError("no warehouse is connected; set its URL")
        connection = connection_of(
            destination, tenant.name, tenant.http, self._keyring, self._settings.directory
        )
        owner = tenant.name
        if destination.policy.tenant_endpoints_max and owner.endswith(ENDPOINT_SUFFIXES):
            owner = owner.rpartition("#")[0]
        chosen = filter_of(tenant.events, tenant.filter, tenant.event_patterns)
        wanted = Wanted(
            destination,
            [chosen] if chosen else [],
            lambda _: own_categories(self._admin, destination.name, [tenant.name, owner]),
        )
        until_ms, no_watermark = 0, None
        try:
            if not is_test:
                until_ms = await self._archived_until(owner)
        except SpillwayError as error:
            no_watermark = error  # erasures do not wait for one
        archive = TenantArchive(self._shared, owner)

        subject = run.destination, run.tenant
        async with self._slots, self._workers.session() as ask:
            self._turns.slow[subject] = None
            began = time.monotonic()
            sync = Sync(ask, archive, wanted, seconds)
            await sync.open(connection)
            if is_test:
                await sync.commit()
            finished = is_test or await sync.run(until_ms)
            if finished and time.monotonic() - began < SYNC_SECONDS:
                self._turns.slow.pop(subject, None)
        if no_watermark is not None:
            raise no_watermark
        if is_test:
            return _Result(LOADED, "connected")
        answer = f"loaded up to {time_text(until_ms if finished else sync.progress.cursor[0])}"
        if sync.gap:
            self.gaps[run.destination] += 1
            log.warning("tenant %r of %r: %s", run.tenant, run.destination, sync.gap)
            answer += f"; {sync.gap}"
        return _Result(LOADED, answer, sync.loaded, finished)

    async def _archived_until(self, tenant: str) -> int:
        """Returns a time before which all of a tenant's events are in the archive."""
        if not self._source:
            source = (await self._shared.archive.label()).destination
            # The watermark sees only the head of each queue, which may hide an older held event.
            if (await self._admin.get_destination(source)).policy.ordered:
                raise LoaderError(f"the archive's destination {source!r} must be --unordered")
            self._source = source
        async with self._lookups:
            return ms_of(await self._admin.watermark(self._source, tenant))

    async def _record(self, run: LeasedRun, message_id: str, began: float, result: _Result) -> None:
        request = RecordAttemptsRequest()
        request.tenants.add(destination=run.destination, tenant=run.tenant).attempts.add(
            start_unix_ms=int(began * 1000),
            duration_ms=max(0, int((time.time() - began) * 1000)),
            outcome=_OUTCOMES[result.outcome],
            answer=result.answer,
            key=run.key,
            message_id=message_id,
            shard=run.shard,
            sequence=run.message_at(run.count - 1).sequence,
            messages=result.events,
            failed=int(result.outcome != LOADED),
        )
        try:
            await self._admin.record(request, POLL_SECONDS)
        except SpillwayError as error:
            log.warning("cannot record a sync of %r: %s", run.destination, error)

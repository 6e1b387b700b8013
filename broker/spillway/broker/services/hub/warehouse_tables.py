"""Serves AdminService's calls about the tables that loaders have filled for tenants.

The shard with a tenant's settings at a warehouse has the row; see `core.warehouse_tables`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from spillway.broker.core import warehouse_tables
from spillway.broker.core.access import ADMIN, READ
from spillway.broker.core.bounds import NUMBER_MAX, TIME_MS_MAX
from spillway.broker.core.queue_names import (
    Subject,
    destination_of,
    encode_subject,
    tenant_of,
)
from spillway.broker.core.warehouse_tables import Change, Report, Tables, connected_of
from spillway.broker.errors import RequestError
from spillway.broker.runtime.hub.tenant_tables import TenantTables, warehouse_subjects
from spillway.broker.runtime.hub.warehouses import warehouse_of
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.services.auth.access import require_somewhere, visible
from spillway.broker.services.hub.remains import location_of, remains_of
from spillway.broker.services.rpc.fields import check_name, check_size
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.contract.hashing import shard_of_tenant
from spillway.v1 import warehouse_tables_pb2 as pb
from spillway.v1.queue_service_pb2 import OUTCOME_SKIP, OUTCOME_THROTTLED

REPORT_BYTES_MAX = 6 << 10  # it is stored in a row
# Of each shard. Tasks that are done leave the list, and loaders then see further ones.
TASKS_MAX = 200
# An erasure's state must not wait long for a process that hangs.
ASK_SECONDS = 2.0
_FAILURES = OUTCOME_THROTTLED, OUTCOME_SKIP  # of syncs


class TablesHandlers:
    """Takes loaders' reports to the shards, and reads from there what erasures wait for."""

    def __init__(self, meta_leader: MetaLeader, shards: ShardLeaders) -> None:
        self._meta_leader = meta_leader
        self._meta = meta_leader.meta
        self._shards = shards

    async def RecordTables(
        self, request: pb.RecordTablesRequest, context: Any
    ) -> pb.RecordTablesResponse:
        """See admin_service.proto."""
        subject = await self._subject_of(request)
        change = _change_of(subject, request)
        number = shard_of_tenant(subject, self._shards.count)
        if await self._shards.forward(number, request, pb.RecordTablesResponse) is None:
            found = TenantTables(self._shards.led_here(number).state, subject)
            # The name of an erased tenant must not reach the log again.
            if found.row.tables:
                await self._apply(number, change)
        return pb.RecordTablesResponse()

    async def ForgetTables(
        self, request: pb.ForgetTablesRequest, context: Any
    ) -> pb.ForgetTablesResponse:
        """See admin_service.proto."""
        subject = await self._subject_of(request)
        number = shard_of_tenant(subject, self._shards.count)
        response = await self._shards.forward(number, request, pb.ForgetTablesResponse)
        if response is not None:
            return response

        await self._shards.led_here(number).barrier()
        found = TenantTables(self._shards.led_here(number).state, subject)
        connected = connected_of(found.row, found.settings.has_url)
        locations = [
            location_of(_report_of(one)) for one in found.row.tables if one is not connected
        ]
        if locations:
            await self._apply(number, warehouse_tables.ForgetTables(subject))
        return pb.ForgetTablesResponse(locations=locations)

    async def _subject_of(
        self, request: pb.RecordTablesRequest | pb.ForgetTablesRequest
    ) -> Subject:
        check_name("tenant", request.tenant, empty=True)
        if not warehouse_of(await self._meta_leader.known("destination", request.destination)):
            raise RequestError("destination", "is no warehouse, so it has no tables")
        return encode_subject(request.destination, request.tenant)

    async def _apply(self, number: int, change: Change) -> None:
        applied = self._shards.led_here(number).side_rows.change_tables(change)
        self._shards.wake(number)
        await applied

    async def ListWarehouseTables(
        self, request: pb.ListWarehouseTablesRequest, context: Any
    ) -> pb.ListWarehouseTablesResponse:
        """See admin_service.proto."""
        check_name("tenant", request.tenant, empty=True)
        if request.with_tasks and request.tenant:
            raise RequestError("tenant", "cannot be combined with with_tasks")
        if not request.with_tasks:
            require_somewhere(READ, request.tenant)
        found, missing = await self._ask(request)
        for tables in found:
            if not _may(ADMIN, tables):
                tables.report.url = tables.report.qualifier = ""
        return pb.ListWarehouseTablesResponse(tables=found, shards_missing=missing)

    async def of_tenant(self, tenant: str) -> list[pb.WarehouseTables]:
        """Returns the tables that the caller may read. Each warehouse whose shard does not respond
        gets an entry without a reason."""
        found, missing = await self._ask(pb.ListWarehouseTablesRequest(tenant=tenant))
        subjects = self._subjects(tenant) if missing else {}
        for subject in [subject for number in missing for subject in subjects.get(number, ())]:
            destination, name = destination_of(subject).decode(), tenant_of(subject).decode()
            remains = remains_of(destination, name, pb.REMAINS_REASON_UNSPECIFIED)
            tables = pb.WarehouseTables(destination=destination, tenant=name, remains=remains)
            if _may(READ, tables):
                found.append(tables)
        return found

    def _subjects(self, tenant: str) -> dict[int, list[Subject]]:
        return warehouse_subjects(self._meta.directory, tenant, self._shards.count)

    async def _ask(
        self, request: pb.ListWarehouseTablesRequest
    ) -> tuple[list[pb.WarehouseTables], list[int]]:
        parts, missing = await self._shards.ask_each(
            lambda leader, shards: self._shards.ask(
                leader, shards, self.ListWarehouseTablesHere, request, ASK_SECONDS
            ),
            RequiredShards.PART,
            None if request.with_tasks else sorted(self._subjects(request.tenant)),
        )
        found = [tables for part in parts for tables in part.tables if _may(READ, tables)]
        for tables in found:
            if _may(ADMIN, tables):
                tables.remains.location = location_of(tables.report)
        return sorted(found, key=lambda tables: (tables.destination, tables.tenant)), missing

    async def ListWarehouseTablesHere(
        self, request: pb.ListWarehouseTablesRequest, local: LocalShards
    ) -> pb.ListWarehouseTablesResponse:
        """Returns the tables in the shards of this process."""
        response = pb.ListWarehouseTablesResponse()
        subjects = {} if request.with_tasks else self._subjects(request.tenant)

        def steps() -> Iterator[None]:
            for leader in local.part:
                wanted = subjects.get(leader.number, [])
                if request.with_tasks:
                    wanted = list(islice(leader.state.tables.with_tasks(), TASKS_MAX))
                for subject in wanted:
                    leader.require_leading()
                    found = TenantTables(leader.state, subject)
                    described = [self._described(found, one) for one in found.row.tables]
                    response.tables.extend(
                        one for one in described if one.task or not request.with_tasks
                    )
                    yield

        await self._shards.scan(steps())
        return response

    def _described(self, found: TenantTables, tables: Tables) -> pb.WarehouseTables:
        destination = destination_of(found.subject).decode()
        tenant = tenant_of(found.subject).decode()
        described = pb.WarehouseTables(
            destination=destination,
            tenant=tenant,
            report=_report_of(tables),
            is_reported=tables.is_reported,
            remains=remains_of(destination, tenant, *self._reason_of(found, tables)),
        )
        if tables.pending_since_ms:
            described.pending_since_time.FromMilliseconds(tables.pending_since_ms)

        asked = found.row.last_sync
        if (
            asked
            and not asked.is_done
            and tables is connected_of(found.row, found.settings.has_url)
        ):
            described.task, described.task_number = pb.TABLES_TASK_LAST_SYNC, asked.number
            described.task_time.FromMilliseconds(asked.asked_ms)
        elif tables.left_ms and tables.is_deletable and not _is_reconnected(found, tables):
            described.task = pb.TABLES_TASK_DELETE
            described.task_time.FromMilliseconds(tables.left_ms)
        return described

    def _reason_of(
        self, found: TenantTables, tables: Tables
    ) -> tuple[pb.RemainsReason.ValueType, list[str]]:
        """Returns what keeps an erasure from these tables, with a loader's words about it."""
        report, last = tables.report, found.last_attempt
        if tables.left_ms and not _is_reconnected(found, tables):
            if tables.is_deletable:
                return pb.REMAINS_REASON_DELETING, [report.failure]
            if tables.pending_since_ms:
                details = [report.failure, *report.not_erased]
                return pb.REMAINS_REASON_LEFT_WITH_ERASED_USERS, details
            return pb.REMAINS_REASON_LEFT, []
        if tables is not found.row.tables[-1] and not tables.left_ms:
            return pb.REMAINS_REASON_MOVED, []
        if not found.settings.has_url:
            return pb.REMAINS_REASON_DISCONNECTED, []
        if found.settings.disabled:
            return pb.REMAINS_REASON_DISABLED, []
        directory = self._meta.directory
        if directory.is_paused(found.subject) or directory.is_paused(destination_of(found.subject)):
            return pb.REMAINS_REASON_PAUSED, []
        if last is not None and last.outcome in _FAILURES:
            return pb.REMAINS_REASON_SYNCS_FAIL, [last.answer]
        if last and not last.HasField("sync"):
            return pb.REMAINS_REASON_NOT_REPORTED, []
        if report.not_erased:
            return pb.REMAINS_REASON_NOT_ERASABLE, report.not_erased
        return pb.REMAINS_REASON_NEXT_SYNC, []


def _is_reconnected(found: TenantTables, tables: Tables) -> bool:
    """Returns whether an erased tenant is back with these tables. Its next sync then deletes the
    old rows, and a loader that deleted the folder could take new ones with it."""
    in_settings = Tables(Report(found.url))
    is_latest = bool(found.row.tables[-1].left_ms)  # no sync has shown where the settings lead
    return found.settings.has_url and is_latest and in_settings.may_be_at(tables.report.url)


def _may(action: int, tables: pb.WarehouseTables) -> bool:
    return visible(tables.destination, action, tables.tenant)


def _report_of(tables: Tables) -> pb.TablesReport:
    report = tables.report
    return pb.TablesReport(
        url=report.url,
        qualifier=report.qualifier,
        erased_until_unix_ms=report.erased_until_ms,
        erased_until_number=report.erased_until_number,
        is_caught_up=report.is_caught_up,
        not_erased=report.not_erased,
        failure=report.failure,
    )


def _change_of(subject: Subject, request: pb.RecordTablesRequest) -> Change:
    """Raises RequestError."""
    given = request.report
    check_size("report", given.ByteSize(), REPORT_BYTES_MAX, "bytes")
    if given.erased_until_unix_ms > TIME_MS_MAX:
        raise RequestError("report.erased_until_unix_ms", "is after the year 9999")
    if given.erased_until_number > NUMBER_MAX:
        raise RequestError("report.erased_until_number", "is not the number of an erasure")
    if request.task_number > NUMBER_MAX:
        raise RequestError("task_number", "is not the number of an erasure")
    report = Report(
        given.url,
        given.qualifier,
        given.erased_until_unix_ms,
        given.erased_until_number,
        given.is_caught_up,
        list(given.not_erased),
        given.failure,
    )

    if request.task == pb.TABLES_TASK_LAST_SYNC:
        return warehouse_tables.LastSynced(subject, request.task_number, report, request.is_done)
    if not given.url:
        raise RequestError("report.url", "is empty; say where the tables are")
    if request.task == pb.TABLES_TASK_UNSPECIFIED:
        return warehouse_tables.Synced(subject, request.fencing_token, report)
    if request.task != pb.TABLES_TASK_DELETE:
        raise RequestError("task", f"{request.task} is not a task")
    if request.is_done == bool(given.failure):
        raise RequestError("report.failure", "must be set if, and only if, is_done is not")
    return warehouse_tables.Deleted(subject, given.url, given.failure)

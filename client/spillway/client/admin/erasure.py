"""Has the admin calls that erase the data of users and tenants, and that follow their progress.

Nodes erase in the background, so a method that waits polls them. Long lists of users are checked
first, and then split over several calls. `Admin` inherits these methods.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from itertools import groupby
from typing import NamedTuple

from spillway.client.admin.calls import ATTEMPT_SECONDS_MAX
from spillway.client.admin.convert import from_pb
from spillway.client.admin.customer_sources import CustomerSourceCalls, for_each
from spillway.client.errors import (
    InvalidArgument,
    NodeTooOld,
    PermissionDenied,
    Unavailable,
    wrong_type,
)
from spillway.client.model import Erasure, ErasurePage, ErasureState, ListedErasure
from spillway.client.net.retry import Backoff
from spillway.contract.hashing import is_name, where_stored
from spillway.contract.limits import ERASURES_PER_REQUEST_MAX, NAME_BYTES_MAX
from spillway.v1 import archives_pb2, warehouse_tables_pb2
from spillway.v1 import erasure_pb2 as pb

ERASE_TIMEOUT_SECONDS = 600.0
ERASURE_CALL_SECONDS = 30.0  # for a single call to reach any node
WAREHOUSES_TIMEOUT_SECONDS = 7200.0  # a sync of Parquet tables may begin late, and take long
FINISH_TIMEOUT_SECONDS = 172_800.0  # the scrubs of a large archive are a day apart, and take long
_STATES = {
    pb.ERASURE_STATE_UNSPECIFIED: ErasureState.NONE,
    pb.ERASURE_STATE_ERASED: ErasureState.ERASED,
}


class _Sources(NamedTuple):
    """Says which tenants a method is about."""

    tenants: list[str]
    are_chosen: bool = True  # otherwise the node looks for other sources of the customer
    are_all: bool = False  # they stand for the whole customer


class ErasureCalls(CustomerSourceCalls):
    """The part of `Admin` that erases data. A user is a key of a tenant, in all destinations.

    With `by_customer`, a method applies to all the sources of the customer `tenant`, including
    removed ones, and returns the erasures of one source after the other. With `one_source`, it
    applies only to the tenant itself. If the customer has other sources, a change without either
    raises InvalidArgument, and a read covers all.
    """

    async def erase_users(
        self,
        tenant: str,
        keys: str | Iterable[str],
        *,
        suppress: bool = False,
        dry_run: bool = False,
        wait: bool = True,
        by_customer: bool = False,
        one_source: bool = False,
        timeout: float = ERASE_TIMEOUT_SECONDS,
    ) -> list[Erasure]:
        """Removes the messages, dead letters, retained messages and attempts of users, and returns
        an Erasure for each key.

        With `suppress`, their future messages are accepted and dropped. `dry_run` only counts. With
        `wait`, returns when all are ERASED; if that takes longer than `timeout`, raises
        Unavailable, and the cluster goes on erasing. Archives and warehouses follow later; see
        `wait_until_finished`. If the tenant is a customer with other sources, set `by_customer` to
        erase the users in all of them, or `one_source` to erase them only in this tenant. Without
        `one_source`, a suppression also covers the sources that the customer gets later.
        """
        listed = _checked_keys(keys)
        sources = await self._sources_of(tenant, by_customer, one_source)
        found = await self._erase(sources, listed, suppress, dry_run, wait, timeout)
        # A source that was added before the suppression was recorded does not inherit it.
        if by_customer and suppress and (later := await self._added_since(tenant, sources)).tenants:
            found += await self._erase(later, listed, suppress, dry_run, wait, timeout)
        return found

    async def erase_tenant(
        self,
        tenant: str,
        *,
        suppress: bool = False,
        dry_run: bool = False,
        wait: bool = True,
        one_source: bool = False,
        timeout: float = ERASE_TIMEOUT_SECONDS,
    ) -> Erasure:
        """Does what `erase_users` does for all of a tenant's messages. Also removes its settings,
        subscriptions and additional endpoints, and has loaders delete the tables that the hub
        hosts for it. `Erasure.warehouses` names the tables that remain. If the tenant is a customer
        with other sources, call `erase_customer`, or set `one_source`."""
        sources = _Sources([tenant], one_source)
        return (await self._erase(sources, None, suppress, dry_run, wait, timeout))[0]

    async def erase_customer(
        self,
        customer: str,
        *,
        suppress: bool = False,
        dry_run: bool = False,
        wait: bool = True,
        timeout: float = ERASE_TIMEOUT_SECONDS,
    ) -> list[Erasure]:
        """Does what `erase_tenant` does for each of a customer's sources, including removed ones.
        If it fails, call it again."""
        sources = await self._sources_of(customer, by_customer=True, one_source=False)
        found = await self._erase(sources, None, suppress, dry_run, wait, timeout)
        # Until the erasure revoked its portal links, the customer could still add sources.
        if (later := await self._added_since(customer, sources)).tenants:
            found += await self._erase(later, None, suppress, dry_run, wait, timeout)
        return found

    async def erasures(
        self,
        tenant: str,
        keys: str | Iterable[str] | None = None,
        *,
        by_customer: bool = False,
        one_source: bool = False,
        timeout: float = ERASURE_CALL_SECONDS,
    ) -> list[Erasure]:
        """Returns the progress of each user's latest erasure. Without `keys`, returns the progress
        of the whole tenant's erasure."""
        listed = None if keys is None else _checked_keys(keys)
        sources = await self._sources_of(tenant, by_customer, one_source)
        return await self._in_each("GetErasures", sources, listed, timeout)

    async def wait_until_finished(
        self,
        tenant: str,
        keys: str | Iterable[str] | None = None,
        *,
        by_customer: bool = False,
        one_source: bool = False,
        timeout: float = FINISH_TIMEOUT_SECONDS,
    ) -> list[Erasure]:
        """Works like `erasures`, but first waits until each erasure has ended and none of its
        archives and warehouses is `in_progress`. Check `Erasure.finished`, which is false if one of
        them cannot apply it.

        Raises Unavailable after `timeout`.
        """
        sources = await self._sources_of(tenant, by_customer, one_source)
        return await self._wait(sources, keys, _is_at_rest, timeout)

    async def wait_for_warehouses(
        self,
        tenant: str,
        keys: str | Iterable[str] | None = None,
        *,
        by_customer: bool = False,
        one_source: bool = False,
        timeout: float = WAREHOUSES_TIMEOUT_SECONDS,
    ) -> list[Erasure]:
        """Works like `wait_until_finished`, but does not wait for archives."""
        sources = await self._sources_of(tenant, by_customer, one_source)
        return await self._wait(sources, keys, _are_warehouses_at_rest, timeout)

    async def forget_tables(
        self, destination: str, tenant: str, *, timeout: float = ERASURE_CALL_SECONDS
    ) -> list[str]:
        """Makes erasures stop naming the tables at a warehouse that a tenant is no longer connected
        to. Returns their locations. It deletes no rows."""
        request = warehouse_tables_pb2.ForgetTablesRequest(destination=destination, tenant=tenant)
        return list((await self._call(request, timeout)).locations)

    async def list_tables(
        self, request: warehouse_tables_pb2.ListWarehouseTablesRequest, timeout: float
    ) -> list[warehouse_tables_pb2.WarehouseTables]:
        """Returns what is known of tenants' tables, and their tasks. For the loader."""
        return list((await self._call(request, timeout)).tables)

    async def record_tables(
        self, request: warehouse_tables_pb2.RecordTablesRequest, timeout: float
    ) -> None:
        """Reports on a tenant's tables, and waits until that is stored. For the loader."""
        await self._call(request, timeout)

    async def record_scrub(
        self, request: archives_pb2.RecordScrubRequest, timeout: float
    ) -> archives_pb2.RecordScrubResponse:
        """Takes, extends or returns the lease of a scrub. For the archiver."""
        try:
            response: archives_pb2.RecordScrubResponse = await self._call(request, timeout)
        except NodeTooOld:  # nodes of 0.8.0 give no lease, so nothing is scrubbed until the upgrade
            return archives_pb2.RecordScrubResponse()
        return response

    async def list_erasures(
        self, cursor: str = "", *, timeout: float = ERASURE_CALL_SECONDS
    ) -> ErasurePage:
        """Returns a page of the erasures on record. With the `cursor` of an earlier page, the
        result includes at least the erasures that were requested or finished since. The call is
        cheap if little has changed.

        Once `more` is false, the pages cover every erasure whose request had returned when this
        call began. A cursor from another cluster is treated as empty.
        """
        if not isinstance(cursor, str):
            raise wrong_type("cursor", cursor, "a str")
        request = pb.ListErasuresRequest(cursor=cursor.encode(errors="replace").decode())
        page = await self._call(request, timeout)
        return ErasurePage(
            [from_pb(ListedErasure, erasure) for erasure in page.erasures],
            page.cursor,
            page.more,
        )

    async def lift_suppressions(
        self,
        tenant: str,
        keys: str | Iterable[str] | None = None,
        *,
        by_customer: bool = False,
        one_source: bool = False,
        timeout: float = ERASE_TIMEOUT_SECONDS,
    ) -> list[Erasure]:
        """Stops dropping the new messages of suppressed users. Without `keys`, lifts the
        suppression of the whole tenant. Returns once every shard has applied the change. Succeeds
        even if nothing was suppressed."""
        deadline = asyncio.get_running_loop().time() + timeout
        listed = None if keys is None else _checked_keys(keys)
        seconds = min(timeout, ERASURE_CALL_SECONDS)
        sources = await self._sources_of(tenant, by_customer, one_source)
        found = await self._in_each("LiftSuppressions", sources, listed, seconds)
        return await self._until(found, lambda erasure: not erasure.suppressed, deadline)

    async def _sources_of(self, tenant: str, by_customer: bool, one_source: bool) -> _Sources:
        """The request's field `by_customer` is not used, because a call for each source has no
        limit on their number, and also works during an upgrade."""
        if by_customer and one_source:
            raise InvalidArgument("one_source", "cannot be combined with by_customer")
        tenants = await self._tenants_of(tenant, by_customer=by_customer)
        return _Sources(tenants, by_customer or one_source, by_customer)

    async def _added_since(self, customer: str, sources: _Sources) -> _Sources:
        tenants = await self._tenants_of(customer, by_customer=True)
        return sources._replace(tenants=sorted({*tenants} - {*sources.tenants}))

    async def _wait(
        self,
        sources: _Sources,
        keys: str | Iterable[str] | None,
        done: Callable[[Erasure], bool],
        timeout: float,
    ) -> list[Erasure]:
        deadline = asyncio.get_running_loop().time() + timeout
        listed = None if keys is None else _checked_keys(keys)
        seconds = min(timeout, ERASURE_CALL_SECONDS)
        found = await self._in_each("GetErasures", sources, listed, seconds)
        return await self._until(found, done, deadline)

    async def _erase(
        self,
        sources: _Sources,
        keys: list[str] | None,
        suppress: bool,
        dry_run: bool,
        wait: bool,
        timeout: float,
    ) -> list[Erasure]:
        """Erases some users of each tenant, or whole tenants if `keys` is None."""
        deadline = asyncio.get_running_loop().time() + timeout
        seconds = min(timeout, ERASURE_CALL_SECONDS)
        if dry_run:
            # Counting gets the whole long timeout, so a short call first shows whether any node can
            # be reached. Its PermissionDenied would name a scope that is not enough to erase.
            with contextlib.suppress(PermissionDenied):
                await self._in_each("GetErasures", _Sources(sources.tenants[:1]), None, seconds)
            return await self._in_each("Erase", sources, keys, timeout, timeout, validate_only=True)
        found = await self._in_each("Erase", sources, keys, seconds, suppress=suppress)
        return await self._until(
            found, lambda erasure: not wait or erasure.state is not ErasureState.ERASING, deadline
        )

    async def _until(
        self, found: list[Erasure], done: Callable[[Erasure], bool], deadline: float
    ) -> list[Erasure]:
        """Polls the erasures in `found` until `done` holds for each, and returns their last states.
        Raises Unavailable at the deadline."""
        loop, backoff = asyncio.get_running_loop(), Backoff(0.2, 2.0)
        while left := [i for i, erasure in enumerate(found) if not done(erasure)][
            :ERASURES_PER_REQUEST_MAX
        ]:
            await asyncio.sleep(backoff.next())
            for tenant, group in groupby(left, lambda i: found[i].tenant):
                if loop.time() >= deadline:
                    raise Unavailable(
                        "the request is recorded but not complete yet; the cluster continues in "
                        "the background, so check the erasure's status later"
                    )
                positions = list(group)
                keys = [key for i in positions if (key := found[i].key) is not None]
                seconds = deadline - loop.time()
                latest = await self._in_each(
                    "GetErasures", _Sources([tenant]), keys or None, seconds
                )
                for i, erasure in zip(positions, latest, strict=True):
                    found[i] = erasure
        return found

    async def _in_each(
        self,
        method: str,
        sources: _Sources,
        keys: list[str] | None,
        timeout: float,
        attempt_seconds_max: float = ATTEMPT_SECONDS_MAX,
        **fields: bool,
    ) -> list[Erasure]:
        """Calls the RPC `method` for some users of each tenant, in as many requests as their keys
        need. Without `keys`, calls it once for each whole tenant."""
        if sources.are_all and method != "GetErasures":
            fields["each_source"] = True
        calls = (
            [[]]
            if keys is None
            else [
                keys[i : i + ERASURES_PER_REQUEST_MAX]
                for i in range(0, len(keys), ERASURES_PER_REQUEST_MAX)
            ]
        )

        async def in_one(tenant: str) -> list[Erasure]:
            if not isinstance(tenant, str):
                raise wrong_type("tenant", tenant, "a str")
            requests = (
                getattr(pb, f"{method}Request")(
                    tenant=tenant,
                    keys=chunk,
                    whole_tenant=keys is None,
                    one_source=sources.are_chosen,
                    **fields,
                )
                for chunk in calls
            )
            return [
                _erasure(reported.tenant or tenant, reported)
                for request in requests
                for reported in (await self._call(request, timeout, attempt_seconds_max)).erasures
            ]

        return await for_each(sources.tenants, in_one)


def _are_warehouses_at_rest(erasure: Erasure) -> bool:
    in_progress = any(warehouse.in_progress for warehouse in erasure.warehouses)
    return erasure.state is not ErasureState.ERASING and not in_progress


def _is_at_rest(erasure: Erasure) -> bool:
    in_progress = any(archive.in_progress for archive in erasure.archives)
    return _are_warehouses_at_rest(erasure) and not in_progress


def _checked_keys(keys: str | Iterable[str]) -> list[str]:
    """Checks all keys before the first call, so that a bad one leaves nothing half done."""
    if not isinstance(keys, Iterable):
        raise wrong_type("keys", keys, "a str, or a list of str")
    listed = [keys] if isinstance(keys, str) else list(keys)
    for i, key in enumerate(listed):
        if not isinstance(key, str):
            raise wrong_type(f"keys[{i}]", key, "a str")
        is_text = bool(key) and not any("\ud800" <= c <= "\udfff" for c in key)
        # An invalid key is refused rather than converted to its stored form. Otherwise a key with a
        # stray line break would silently erase nobody.
        if not is_text or not is_name(key):
            raise InvalidArgument(
                f"keys[{i}]",
                f"must have 1 to {NAME_BYTES_MAX} bytes of UTF-8, without control characters"
                + (f". {where_stored(key)}" if is_text else ""),
            )
    return listed


def _erasure(tenant: str, reported: pb.Erasure) -> Erasure:
    return from_pb(
        Erasure,
        reported,
        tenant=tenant,
        key=reported.key or None,
        state=_STATES.get(reported.state, ErasureState.ERASING),
    )

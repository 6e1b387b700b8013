"""Makes admin calls without asyncio; see `spillway.client.sync`."""
from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, TypeVar

from spillway.client import client as aio
from spillway.client.admin.admin import FIND_TIMEOUT_SECONDS, PURGE_TIMEOUT_SECONDS, REDRIVE_TIMEOUT_SECONDS
from spillway.client.admin.calls import TIMEOUT_SECONDS
from spillway.client.admin.tenants import REPLAY_TIMEOUT_SECONDS
from spillway.client.errors import SpillwayError
from spillway.client.loop_thread import LoopThread
from spillway.client.model import (
    Attempt,
    DeadLetter,
    Destination,
    DestinationOrder,
    DestinationReport,
    DestinationsReport,
    DestinationStats,
    Explanation,
    FoundMessage,
    Gate,
    GivenUp,
    Peek,
    Purged,
    Receipt,
    RedriveProgress,
    Replayed,
    Retried,
    Route,
    StuckQueue,
    Tenant,
    TenantChange,
    Token,
    TokenScope,
    TopTenants,
    WaitingQueue,
)

T = TypeVar("T")


class Admin:
    """See `spillway.client.Admin`. Methods that yield there return a complete list here."""

    def __init__(self, client: aio.Client, loop: LoopThread) -> None:
        self._admin = loop.call(lambda: client.admin)
        self._loop = loop

    def create_destination(self, destination: Destination | str, *, timeout: float = TIMEOUT_SECONDS) -> Destination:
        """See `spillway.client.Admin.create_destination`."""
        return self._loop.run(self._admin.create_destination(destination, timeout=timeout))

    def update_destination(self, destination: Destination | str, *, create: bool = False,
                           timeout: float = TIMEOUT_SECONDS) -> Destination:
        """See `spillway.client.Admin.update_destination`."""
        return self._loop.run(self._admin.update_destination(destination, create=create, timeout=timeout))

    def get_destinations(self, names: Sequence[str], *, timeout: float = TIMEOUT_SECONDS) -> dict[str, Destination]:
        """See `spillway.client.Admin.get_destinations`."""
        return self._loop.run(self._admin.get_destinations(names, timeout=timeout))

    def update_destinations(self, destinations: Sequence[Destination], *, create: bool = False,
                            timeout: float = TIMEOUT_SECONDS) -> list[Destination | SpillwayError]:
        """See `spillway.client.Admin.update_destinations`."""
        return self._loop.run(self._admin.update_destinations(destinations, create=create, timeout=timeout))

    def delete_destination(self, name: str, *, etag: str = "", timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.delete_destination`."""
        self._loop.run(self._admin.delete_destination(name, etag=etag, timeout=timeout))

    def get_destination(self, name: str, *, timeout: float = TIMEOUT_SECONDS) -> Destination:
        """See `spillway.client.Admin.get_destination`."""
        return self._loop.run(self._admin.get_destination(name, timeout=timeout))

    def list_destinations(self, *, timeout: float = TIMEOUT_SECONDS) -> list[Destination]:
        """See `spillway.client.Admin.list_destinations`."""
        return self._listed(self._admin.list_destinations(timeout=timeout))

    def destination_stats(self, name: str, *, timeout: float = TIMEOUT_SECONDS) -> DestinationStats:
        """See `spillway.client.Admin.destination_stats`."""
        return self._loop.run(self._admin.destination_stats(name, timeout=timeout))

    def report_destinations(self, order: DestinationOrder = DestinationOrder.TROUBLE, limit: int = 20, pattern: str = "*", *,
                            timeout: float = TIMEOUT_SECONDS) -> DestinationsReport:
        """See `spillway.client.Admin.report_destinations`."""
        return self._loop.run(self._admin.report_destinations(order, limit, pattern, timeout=timeout))

    def list_destination_stats(self, pattern: str = "*", *, timeout: float = TIMEOUT_SECONDS) -> list[DestinationReport]:
        """See `spillway.client.Admin.list_destination_stats`."""
        return self._listed(self._admin.list_destination_stats(pattern, timeout=timeout))

    def top_tenants(self, destination: str, limit: int = 10, *, timeout: float = TIMEOUT_SECONDS) -> TopTenants:
        """See `spillway.client.Admin.top_tenants`."""
        return self._loop.run(self._admin.top_tenants(destination, limit, timeout=timeout))

    def explain(self, destination: str, tenant: str | None = None, key: str | None = None, *,
                timeout: float = TIMEOUT_SECONDS) -> Explanation:
        """See `spillway.client.Admin.explain`."""
        return self._loop.run(self._admin.explain(destination, tenant, key, timeout=timeout))

    def peek(self, destination: str, tenant: str, key: str, limit: int = 10, *, timeout: float = TIMEOUT_SECONDS) -> Peek:
        """See `spillway.client.Admin.peek`."""
        return self._loop.run(self._admin.peek(destination, tenant, key, limit, timeout=timeout))

    def find_message(self, destination: str, receipt: Receipt, tenant: str | None = None, key: str | None = None, *,
                     timeout: float = FIND_TIMEOUT_SECONDS) -> FoundMessage:
        """See `spillway.client.Admin.find_message`."""
        return self._loop.run(self._admin.find_message(destination, receipt, tenant, key, timeout=timeout))

    def purge(self, destination: str, tenant: str | None = None, key: str | None = None, *, dry_run: bool = False,
              timeout: float = PURGE_TIMEOUT_SECONDS) -> Purged:
        """See `spillway.client.Admin.purge`."""
        return self._loop.run(self._admin.purge(destination, tenant, key, dry_run=dry_run, timeout=timeout))

    def list_queues(self, destination: str, tenant: str | None = None, *, longest_waiting_first: bool = False,
                    timeout: float = TIMEOUT_SECONDS) -> list[WaitingQueue]:
        """See `spillway.client.Admin.list_queues`."""
        return self._listed(self._admin.list_queues(destination, tenant, longest_waiting_first=longest_waiting_first, timeout=timeout))

    def list_stuck_queues(self, destination: str, tenant: str | None = None, *, timeout: float = TIMEOUT_SECONDS) -> list[StuckQueue]:
        """See `spillway.client.Admin.list_stuck_queues`."""
        return self._listed(self._admin.list_stuck_queues(destination, tenant, timeout=timeout))

    def retry_stuck_queues(self, destination: str, tenant: str | None = None, key: str | None = None, *,
                           timeout: float = PURGE_TIMEOUT_SECONDS) -> Retried:
        """See `spillway.client.Admin.retry_stuck_queues`."""
        return self._loop.run(self._admin.retry_stuck_queues(destination, tenant, key, timeout=timeout))

    def dead_letter_stuck_queues(self, destination: str, tenant: str | None = None, key: str | None = None, *,
                                 stuck_seconds: float | None = None, attempts: int | None = None, reason: str = "",
                                 dry_run: bool = False, timeout: float = PURGE_TIMEOUT_SECONDS) -> GivenUp:
        """See `spillway.client.Admin.dead_letter_stuck_queues`."""
        return self._loop.run(self._admin.dead_letter_stuck_queues(
            destination, tenant, key, stuck_seconds=stuck_seconds, attempts=attempts, reason=reason, dry_run=dry_run, timeout=timeout))

    def list_dead_letters(self, destination: str, *, tenant: str | None = None,
                          timeout: float = TIMEOUT_SECONDS) -> list[DeadLetter]:
        """See `spillway.client.Admin.list_dead_letters`."""
        return self._listed(self._admin.list_dead_letters(destination, tenant=tenant, timeout=timeout))

    def purge_dead_letters(self, destination: str, tenant: str | None = None, *, dry_run: bool = False,
                           timeout: float = PURGE_TIMEOUT_SECONDS) -> int:
        """See `spillway.client.Admin.purge_dead_letters`."""
        return self._loop.run(self._admin.purge_dead_letters(destination, tenant, dry_run=dry_run, timeout=timeout))

    def redrive_dead_letters(self, destination: str, tenant: str | None = None, key: str | None = None, *,
                             messages_per_second: float = 100.0, dry_run: bool = False,
                             timeout: float = REDRIVE_TIMEOUT_SECONDS) -> Iterator[RedriveProgress]:
        """See `spillway.client.Admin.redrive_dead_letters`. This one yields, too."""
        progress = self._admin.redrive_dead_letters(destination, tenant, key, messages_per_second=messages_per_second,
                                                    dry_run=dry_run, timeout=timeout)
        running = asyncio.Lock()  # closing a generator that an interrupt has yet to end raises RuntimeError, which would replace that

        async def advance() -> RedriveProgress | None:
            async with running:
                return await anext(progress, None)

        async def close() -> None:
            async with running:
                await progress.aclose()  # type: ignore[attr-defined]

        try:
            while (step := self._loop.run(advance())) is not None:
                yield step
        finally:
            self._loop.run(close())

    def pause(self, destination: str, tenant: str | None = None, *, reason: str = "",
              timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.pause`."""
        self._loop.run(self._admin.pause(destination, tenant, reason=reason, timeout=timeout))

    def resume(self, destination: str, tenant: str | None = None, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.resume`."""
        self._loop.run(self._admin.resume(destination, tenant, timeout=timeout))

    def park(self, destination: str, tenant: str | None = None, *, seconds: float, reason: str = "",
             timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.park`."""
        self._loop.run(self._admin.park(destination, tenant, seconds=seconds, reason=reason, timeout=timeout))

    def unpark(self, destination: str, tenant: str | None = None, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.unpark`."""
        self._loop.run(self._admin.unpark(destination, tenant, timeout=timeout))

    def list_gates(self, destination: str, *, timeout: float = TIMEOUT_SECONDS) -> list[Gate]:
        """See `spillway.client.Admin.list_gates`."""
        return self._listed(self._admin.list_gates(destination, timeout=timeout))

    def create_route(self, route: Route, *, timeout: float = TIMEOUT_SECONDS) -> Route:
        """See `spillway.client.Admin.create_route`."""
        return self._loop.run(self._admin.create_route(route, timeout=timeout))

    def update_route(self, route: Route, *, create: bool = False, timeout: float = TIMEOUT_SECONDS) -> Route:
        """See `spillway.client.Admin.update_route`."""
        return self._loop.run(self._admin.update_route(route, create=create, timeout=timeout))

    def validate(self, destinations: Sequence[Destination] = (), routes: Sequence[Route] = (), *,
                 timeout: float = FIND_TIMEOUT_SECONDS) -> list[tuple[str, ...] | SpillwayError] | None:
        """See `spillway.client.Admin.validate`."""
        return self._loop.run(self._admin.validate(destinations, routes, timeout=timeout))

    def get_route(self, source: str, *, timeout: float = TIMEOUT_SECONDS) -> Route:
        """See `spillway.client.Admin.get_route`."""
        return self._loop.run(self._admin.get_route(source, timeout=timeout))

    def list_routes(self, *, timeout: float = TIMEOUT_SECONDS) -> list[Route]:
        """See `spillway.client.Admin.list_routes`."""
        return self._listed(self._admin.list_routes(timeout=timeout))

    def delete_route(self, source: str, *, etag: str = "", timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.delete_route`."""
        self._loop.run(self._admin.delete_route(source, etag=etag, timeout=timeout))

    def create_token(self, name: str, scopes: Sequence[TokenScope], **options: Any) -> tuple[Token, str]:
        """See `spillway.client.Admin.create_token`, which has the options."""
        return self._loop.run(self._admin.create_token(name, scopes, **options))

    def list_tokens(self, *, timeout: float = TIMEOUT_SECONDS) -> list[Token]:
        """See `spillway.client.Admin.list_tokens`."""
        return self._listed(self._admin.list_tokens(timeout=timeout))

    def revoke_token(self, token_id: str, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """See `spillway.client.Admin.revoke_token`."""
        self._loop.run(self._admin.revoke_token(token_id, timeout=timeout))

    def update_tenants(self, destination: str, tenants: Iterable[Tenant], *, dry_run: bool = False,
                       timeout: float = TIMEOUT_SECONDS) -> list[TenantChange]:
        """See `spillway.client.Admin.update_tenants`."""
        return self._loop.run(self._admin.update_tenants(destination, list(tenants), dry_run=dry_run, timeout=timeout))

    def delete_tenants(self, destination: str, names: Iterable[str], *, timeout: float = TIMEOUT_SECONDS) -> int:
        """See `spillway.client.Admin.delete_tenants`."""
        return self._loop.run(self._admin.delete_tenants(destination, names if isinstance(names, str) else list(names), timeout=timeout))

    def get_tenant(self, destination: str, name: str, *, timeout: float = TIMEOUT_SECONDS) -> Tenant | None:
        """See `spillway.client.Admin.get_tenant`."""
        return self._loop.run(self._admin.get_tenant(destination, name, timeout=timeout))

    def list_tenants(self, destination: str, *, secrets: bool = False, timeout: float = TIMEOUT_SECONDS) -> list[Tenant]:
        """See `spillway.client.Admin.list_tenants`."""
        return self._listed(self._admin.list_tenants(destination, secrets=secrets, timeout=timeout))

    def attempts(self, destination: str, tenant: str, *, timeout: float = TIMEOUT_SECONDS) -> list[Attempt]:
        """See `spillway.client.Admin.attempts`."""
        return self._loop.run(self._admin.attempts(destination, tenant, timeout=timeout))

    def replay(self, destination: str, tenant: str | None = None, key: str | None = None, *, since: datetime | None = None,
               until: datetime | None = None, message_id: str = "", dry_run: bool = False, request_id: str = "",
               timeout: float = REPLAY_TIMEOUT_SECONDS) -> Replayed:
        """See `spillway.client.Admin.replay`."""
        return self._loop.run(self._admin.replay(destination, tenant, key, since=since, until=until, message_id=message_id, dry_run=dry_run,
                                                 request_id=request_id, timeout=timeout))

    def _listed(self, found: AsyncIterator[T]) -> list[T]:
        async def listed() -> list[T]:
            return [one async for one in found]

        return self._loop.run(listed())

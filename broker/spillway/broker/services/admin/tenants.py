"""Serves AdminService's calls that read tenant settings. `tenant_changes` writes them, and
`tenant_deletion` removes them.

The leader of a tenant's home shard has the settings. It does not know the caller, so the node that
the client asked hides the secrets that the caller may not see. A request's `destination` may also
be a route's source, where the settings are subscriptions.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    encode_destination,
    encode_subject,
    tenant_of,
)
from spillway.broker.core.rows import decode_settings, has_settings
from spillway.broker.errors import NotFound
from spillway.broker.runtime.cpu.spare_time import SCAN_PAGE
from spillway.broker.services.admin.convert.endpoints import hide_secrets
from spillway.broker.services.admin.convert.tenant import add_patterns, etag_of, tenant_proto
from spillway.broker.services.auth.audit import note
from spillway.broker.services.auth.hidden_secrets import hide_in_tenant
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import (
    PAGE_BYTES_MAX,
    page_size,
    shard_position,
    shard_token,
)
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.contract.hashing import shard_of_tenant
from spillway.contract.http.guard import add_guard, new_fields
from spillway.v1 import admin_service_pb2 as pb


class TenantHandlers:
    """Gets and lists tenant settings at the leaders of their home shards."""

    def __init__(self, meta_leader: MetaLeader, shards: ShardLeaders) -> None:
        self._meta_leader = meta_leader
        self._shards = shards

    async def GetTenant(self, request: pb.GetTenantRequest, context: Any) -> pb.GetTenantResponse:
        """See admin_service.proto."""
        check_name("tenant", request.tenant, empty=True)
        await self._meta_leader.destination_or_route("destination", request.destination)
        response = await self.stored(request)
        # This is not just a test: it removes from the response the secrets and subscriptions that
        # the caller may not see.
        if hide_in_tenant(request.destination, response.tenant):
            # The audit log records whose secrets the caller was shown.
            note(secrets_of=[request.tenant])
        return response

    async def stored(self, request: pb.GetTenantRequest) -> pb.GetTenantResponse:
        """Returns a tenant's settings with their secrets, whoever calls.

        `oauth_flow` passes them to the dispatcher that redeems a code, which needs the real
        credentials.
        """
        number = shard_of_tenant(
            encode_subject(request.destination, request.tenant), self._shards.count
        )
        return await self._shards.ask(
            await self._shards.find(number), [number], self.GetTenantHere, request
        )

    async def GetTenantHere(
        self, request: pb.GetTenantRequest, local: LocalShards
    ) -> pb.GetTenantResponse:
        """Returns the settings, with their secrets."""
        subject = encode_subject(request.destination, request.tenant)
        number = shard_of_tenant(subject, self._shards.count)
        await self._shards.find(number)
        row = self._shards.led_here(number).state.settings.get(subject)
        tenant = self._proto(request.tenant, row) if has_settings(row) else None
        return pb.GetTenantResponse(tenant=tenant)

    async def ListTenants(
        self, request: pb.ListTenantsRequest, context: Any
    ) -> pb.ListTenantsResponse:
        """See admin_service.proto."""
        await self._meta_leader.destination_or_route("destination", request.destination)
        response = await self._shards.list_in_turn(self.ListTenantsHere, request, "tenants")
        # `hide_in_tenant` also removes from each tenant the secrets and subscriptions that the
        # caller may not see.
        names = [
            tenant.name
            async for tenant in self._shards.sliced(response.tenants)
            if hide_in_tenant(request.destination, tenant)
        ]
        if names:
            # A read gets a line in the audit log only if its handler notes something.
            note(secrets_of=names)
        return response

    def _proto(self, name: str, row: bytes) -> pb.Tenant:
        """Returns a row of settings as clients read it, with its secrets."""
        settings = decode_settings(row)
        tenant = tenant_proto(name, settings)
        # Without these, a replay from an archive would take the patterns for plain names of events.
        add_patterns(tenant, settings)
        # The guard is an entry of `secrets` that names newer fields. By it, nodes notice when an
        # older client writes this back without fields that it does not know.
        add_guard(tenant.http, new_fields(tenant.http))
        # A client sends this back with a patch. `changed_tenant` accepts a patch without one,
        # even if it undoes a concurrent change.
        tenant.etag = etag_of(settings)
        return tenant

    async def exist(self, destination: str) -> bool:
        """Returns whether any tenant has settings in a destination or on a route.

        DeleteDestination and DeleteRoute refuse while this is true. Settings are stored under the
        name, so a later destination or route of that name would get those that were left.
        """
        try:
            return bool(
                (
                    await self.ListTenants(
                        pb.ListTenantsRequest(destination=destination, page_size=1), None
                    )
                ).tenants
            )
        except NotFound:
            return False

    async def ListTenantsHere(
        self, request: pb.ListTenantsRequest, local: LocalShards
    ) -> pb.ListTenantsResponse:
        """Returns a page of the shard that the page token names. It may be empty."""
        size = page_size(request.page_size)
        number, after = shard_position(request.page_token, self._shards.count)
        await self._shards.find(number)
        # `list_in_turn` follows this token to the next shard, and ends the list if there is none.
        response = pb.ListTenantsResponse(
            next_page_token=shard_token(number + 1) if number < self._shards.count else ""
        )
        bytes_left = PAGE_BYTES_MAX
        async for subject, row in self._shards.sliced(
            self._rows_after(number, encode_destination(request.destination), Subject(after))
        ):
            if not has_settings(row):
                continue
            tenant = self._proto(tenant_of(subject).decode(), row)
            # This leaves out keys that were not asked for, even for an admin. It is not the check
            # of permissions, which `ListTenants` makes.
            if not request.secrets and tenant.HasField("http"):
                hide_secrets(tenant.http)
            response.tenants.append(tenant)
            bytes_left -= len(row)
            if len(response.tenants) == size or bytes_left <= 0:
                response.next_page_token = shard_token(number, subject)
                break
        return response

    def _rows_after(
        self, shard: int, destination: DestinationName, after: Subject
    ) -> Iterator[tuple[Subject, bytes]]:
        """Yields (subject, row). It reads a few at a time, so entries may be applied in between.
        Raises Unavailable."""
        while page := list(
            islice(self._shards.led_here(shard).state.settings.after(destination, after), SCAN_PAGE)
        ):
            yield from page
            after = page[-1][0]

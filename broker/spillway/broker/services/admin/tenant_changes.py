"""Serves UpdateTenants, which replaces the settings of tenants, and PatchTenants, which changes
some of their fields.

The tenants of a request lie in different shards, and no transaction spans those. So the client's
node has all changes tried before any is made. `tenant_writer` takes them to the shards' leaders,
and `subscription_changes` handles those on a route.
"""

from __future__ import annotations

from typing import Any

from spillway.broker.core import features
from spillway.broker.core.access import ADMIN
from spillway.broker.core.bounds import NUMBER_MAX, TIME_MS_MAX
from spillway.broker.core.directory import Route
from spillway.broker.errors import RequestError
from spillway.broker.services.admin.convert.changed_tenant import (
    TenantEdit,
)
from spillway.broker.services.admin.convert.patches import (
    ALL,
    PATHS_MAX,
    Path,
    parse_mask,
    subscriptions_in,
)
from spillway.broker.services.admin.subscription_changes import SubscriptionChanges
from spillway.broker.services.admin.tenant_store import (
    TenantStore,
    check_names,
)
from spillway.broker.services.admin.tenant_writer import TenantWriter
from spillway.broker.services.admin.warnings.backlog_changes import BacklogChanges
from spillway.broker.services.admin.warnings.setting_warnings import SettingWarnings
from spillway.broker.services.auth.access import restricted
from spillway.broker.services.auth.audit import note
from spillway.broker.services.auth.tenant_scopes import check_subscriptions, is_customer, may_create
from spillway.broker.services.rpc.fields import check_name, check_size, count
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.contract.http.customers import ECHO
from spillway.contract.limits import TENANTS_PER_REQUEST_MAX
from spillway.v1 import admin_service_pb2 as pb


class TenantChanges:
    """Checks changes of tenants, has them made, and reports their differences and warnings."""

    def __init__(
        self,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        store: TenantStore,
        writer: TenantWriter,
        subscriptions: SubscriptionChanges,
        backlogs: BacklogChanges,
        warnings: SettingWarnings,
    ) -> None:
        self._meta_leader = meta_leader
        self._shards = shards
        self._store = store
        self._writer = writer
        self._subscriptions = subscriptions
        self._backlogs = backlogs
        self._warnings = warnings

    async def UpdateTenants(
        self, request: pb.UpdateTenantsRequest, context: Any
    ) -> pb.UpdateTenantsResponse:
        """See admin_service.proto."""
        patch = pb.PatchTenantsRequest(
            destination=request.destination,
            tenants=request.tenants,
            # ALL is the mask `*`, which `parse_mask` turns into the paths WHOLE.
            update_mask=[ALL],
            validate_only=request.validate_only,
            move_credentials=request.move_credentials,
            remove=request.remove,
            delete_waiting=request.delete_waiting,
        )
        # UpdateTenants replaces unconditionally, even if the client writes back an etag that it has
        # read.
        for tenant in patch.tenants:
            tenant.etag = ""
        return pb.UpdateTenantsResponse(changes=await self._patch(patch))

    async def PatchTenants(
        self, request: pb.PatchTenantsRequest, context: Any
    ) -> pb.PatchTenantsResponse:
        """See admin_service.proto."""
        if request.places:
            raise RequestError("places", "is used between nodes only; leave it out")
        return pb.PatchTenantsResponse(changes=await self._patch(request))

    async def PatchTenantsHere(
        self, request: pb.PatchTenantsRequest, local: LocalShards
    ) -> pb.PatchTenantsResponse:
        """Changes tenants of this node's shards, each in the destination or route that `places`
        names."""
        if len(request.places) != count("tenants", len(request.tenants), TENANTS_PER_REQUEST_MAX):
            raise RequestError("places", "must have an entry for each tenant")

        # The client may just have changed a destination. Its tenants must not be checked against
        # the version before that.
        await self._meta_leader.catch_up(local.metadata.items())

        items = []
        for place, tenant in zip(request.places, request.tenants, strict=True):
            check_name(f"{place.field}.name", tenant.name, empty=True)
            items.append(
                TenantEdit(
                    place.field,
                    await self._meta_leader.destination_or_route("destination", place.destination),
                    tenant,
                    # Both numbers go into the row. One beyond `core.bounds` would make the entry
                    # corrupt for the shard's replicas.
                    count("places", place.checked_at, NUMBER_MAX),
                    place.refused,
                    backlog_end_ms=count("places", place.backlog_end_ms, TIME_MS_MAX),
                    owner_hash_key=place.owner_hash_key,
                    external_id=place.external_id,
                    step=place.step,
                )
            )
        if len({item.subject for item in items}) < len(items):
            raise RequestError("tenants", "has a tenant twice")

        return pb.PatchTenantsResponse(
            changes=await self._writer.write(items, request, request.validate_only)
        )

    # At the client's node

    async def _patch(self, request: pb.PatchTenantsRequest) -> list[pb.TenantChange]:
        """Makes the changes of a client's request."""
        tenants = list(request.tenants)
        paths = parse_mask(request.update_mask)
        check_size("remove", len(request.remove), PATHS_MAX, "entries")
        check_names([tenant.name for tenant in tenants], ".name")
        # A file that an early client has exported has `set_by_customer` only in `secrets`. Restore
        # it from there, or what a customer has set would pass for an operator's.
        for http in (tenant.http for tenant in tenants if ECHO in tenant.http.secrets):
            echoed = http.secrets.pop(ECHO).split()
            http.set_by_customer[:] = http.set_by_customer or echoed

        place = await self._meta_leader.destination_or_route("destination", request.destination)
        # During an upgrade, a tenant's shard may have an older leader, which would ignore the
        # fields that it does not know. So this node checks their feature levels.
        for tenant in tenants:
            self._meta_leader.meta.check_fields(tenant.http)
        if any(
            tenant.must_not_exist
            or any(subscription.must_not_exist for subscription in tenant.subscriptions.values())
            for tenant in tenants
        ):
            self._meta_leader.meta.require(features.ENDPOINT_STEPS, "must_not_exist: ")

        items = [TenantEdit(f"tenants[{i}]", place, tenant) for i, tenant in enumerate(tenants)]
        # The leaders do not know the caller, so the request carries the caller's restrictions.
        # `changed_tenant` enforces them. Without the first, a customer could change all that an
        # operator can. Without the second, a portal link could give its tenant its own URL where
        # all share one. Without the third, a token with a pattern could invent tenants.
        request.as_customer |= is_customer(request.destination)
        request.keep_shared_url |= current().link is not None
        request.existing_only |= not may_create(
            request.destination, (tenant.name for tenant in tenants)
        )
        if isinstance(place, Route):
            # Replacing all subscriptions needs a scope for every target, including one that this
            # node has not heard of yet.
            if restricted(ADMIN) is not None and subscriptions_in(pb.Tenant(), paths) is None:
                place = await self._meta_leader.current_route(place.source) or place
            # This also raises unless the caller has a scope for each target that it changes.
            # `auth.rules` has checked only the route's source.
            request.as_customer |= check_subscriptions(
                place, ((tenant.name, subscriptions_in(tenant, paths)) for tenant in tenants)
            )
            changes = await self._subscriptions.change(place, items, request, paths)
        else:
            changes = await self._in_destination(items, request, paths)

        if not self._shards.peer:
            # This warns in `changes` of settings that do not fit the tenant's recent events, such
            # as a misspelt name. It refuses nothing.
            await self._warnings.add_to(items, changes, paths)
        changed = [
            f"{tenants[i].name}: {'; '.join(change.differences)}"
            for i, change in enumerate(changes)
            if change.differences
        ]
        note(tenants=len(changed), changed=changed)
        return changes

    async def _in_destination(
        self, items: list[TenantEdit], request: pb.PatchTenantsRequest, paths: list[Path]
    ) -> list[pb.TenantChange]:
        """Changes tenants in a destination."""
        traits = await self._writer.missing_traits(items, paths)
        # Try first if a refusal could leave something behind: other tenants' changes, or traits,
        # which can never be removed. Whether a mapping's filter changes shows only in a trial, too.
        if request.validate_only or traits or len(items) > 1 or items[0].given.http.mapping.filter:
            changes = await self._writer.write(items, request, validate_only=True)
            # `peer` says that the call comes from another node, and not from a client.
            if not self._shards.peer:
                await self._backlogs.check(items, changes, paths, request)
            if request.validate_only:
                return changes
        # Without the traits, the settings would be stored and shown, but nodes would ignore them.
        await self._store.add_traits(traits)
        if not request.delete_waiting:
            items = await self._backlogs.sparing(items, paths)
        return await self._writer.write(items, request, validate_only=False)

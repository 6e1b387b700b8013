"""Serves AdminService's calls about the settings of tenants. The leader of a tenant's shard reads and writes them."""
from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from spillway.broker.core import features
from spillway.broker.core.directory import Destination
from spillway.broker.core.entry import PutSettings
from spillway.broker.core.rows import encode_row
from spillway.broker.errors import RequestError
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.services.admin.convert.differences import differences
from spillway.broker.services.admin.convert.endpoints import hide_secrets, no_longer_signed, unreachable
from spillway.broker.services.admin.convert.http_target import http_proto
from spillway.broker.services.admin.convert.inherited_credentials import tenant_warnings
from spillway.broker.services.admin.convert.tenant import parse_tenant, tenant_proto
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import PAGE_BYTES_MAX, page_size, shard_position, shard_token
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, ShardLeaders
from spillway.contract.hashing import shard_of_tenant
from spillway.contract.http.fields import PRIVATE_ADDRESSES, levels
from spillway.contract.limits import TENANTS_PER_REQUEST_MAX
from spillway.peer.v1.settings_service_pb2 import AddTraitsRequest
from spillway.v1 import admin_service_pb2 as pb

AT_ONCE = 32  # tenants that are checked or compared before others get a turn
SPREAD_SECONDS = 0.5  # for other nodes to hear of a destination's new traits


class Tenants:
    """Handles the calls."""

    def __init__(self, leader: MetaLeader, shards: ShardLeaders, known: TenantCache) -> None:
        self._leader = leader
        self._shards = shards
        self._known = known

    async def UpdateTenants(self, request: pb.UpdateTenantsRequest, context: Any) -> pb.UpdateTenantsResponse:
        """See admin_service.proto."""
        tenants = list(request.tenants)
        subjects = _subjects(request.destination, [one.name for one in tenants], ".name")
        destination = await self._leader.known("destination", request.destination)
        self._leader.meta.require(max([features.NOTES, *(level for one in tenants for level in levels(one.http).values())]))
        rows, traits = await _parsed(tenants, destination)
        if not request.validate_only:
            await self._add_traits(destination, traits)
        changes: dict[int, pb.TenantChange] = {}
        http = None if destination.http is None else http_proto(destination.http, secrets=True)

        async def here(shard: int, positions: list[int]) -> None:
            olds = await self._store(shard, [PutSettings(subjects[i], rows[i]) for i in positions], request.validate_only)
            for i, old in zip(positions, olds, strict=True):
                changes[i] = _change(tenants[i], old, rows[i], http)
                if len(changes) % AT_ONCE == 0:
                    await asyncio.sleep(0)

        async def there(leader: str, positions: list[int]) -> None:
            part = pb.UpdateTenantsRequest(destination=request.destination, tenants=[tenants[i] for i in positions],
                                           validate_only=request.validate_only)
            answer = await self._shards.at(leader, "UpdateTenants", part, timeout=CALL_SECONDS)
            changes.update(zip(positions, answer.changes, strict=True))

        await self._at_leaders(subjects, here, there)
        changed = [f"{tenants[i].name}: {'; '.join(one.differences)}" for i, one in changes.items() if one.differences]
        note(tenants=len(changed), changed=changed)
        return pb.UpdateTenantsResponse(changes=[changes[i] for i in range(len(tenants))])

    async def DeleteTenants(self, request: pb.DeleteTenantsRequest, context: Any) -> pb.DeleteTenantsResponse:
        """See admin_service.proto."""
        subjects = _subjects(request.destination, request.tenants, "")
        await self._leader.check_subject(request.destination)
        counts: list[int] = []

        async def here(shard: int, positions: list[int]) -> None:
            counts.extend(map(bool, await self._store(shard, [PutSettings(subjects[i], b"") for i in positions], False)))

        async def there(leader: str, positions: list[int]) -> None:
            part = pb.DeleteTenantsRequest(destination=request.destination, tenants=[request.tenants[i] for i in positions])
            counts.append((await self._shards.at(leader, "DeleteTenants", part, timeout=CALL_SECONDS)).tenants)

        await self._at_leaders(subjects, here, there)
        note(tenants=sum(counts), names=list(request.tenants))
        return pb.DeleteTenantsResponse(tenants=sum(counts))

    async def _add_traits(self, destination: Destination, traits: int) -> None:
        """Makes all nodes look for settings of these kinds. This comes before the first are stored, so a crash cannot leave any unseen."""
        if destination.traits & traits == traits or self._shards.peer:
            return
        if (link := await self._leader.link()) is None:
            await self._leader.meta.add_traits(destination.name, traits)
        else:
            await link.settings.AddTraits(AddTraitsRequest(destination=destination.name, traits=traits), timeout=CALL_SECONDS)
        if link is not None or self._shards.others():
            await asyncio.sleep(SPREAD_SECONDS)

    async def _at_leaders(self, subjects: list[bytes], here: Callable[[int, list[int]], Awaitable[None]],
                          there: Callable[[str, list[int]], Awaitable[None]]) -> None:
        """Calls `here` for each shard of this node and `there` for each other leader, with the positions of their tenants."""
        by_shard: defaultdict[int, list[int]] = defaultdict(list)
        for i, subject in enumerate(subjects):
            by_shard[shard_of_tenant(subject, self._shards.count)].append(i)
        by_leader: defaultdict[str, list[int]] = defaultdict(list)
        for shard in list(by_shard):
            if (leader := await self._shards.find(shard)) != self._shards.own:
                by_leader[leader] += by_shard.pop(shard)
        await asyncio.gather(*(here(*part) for part in by_shard.items()), *(there(*part) for part in by_leader.items()))

    async def _store(self, number: int, puts: list[PutSettings], validate_only: bool) -> list[bytes]:
        """Stores the rows that differ, and returns those that were there. Raises Unavailable."""
        await self._shards.led_here(number).barrier()
        shard = self._shards.led_here(number)
        olds = [shard.state.settings.get(put.subject) for put in puts]
        changed = [put for put, old in zip(puts, olds, strict=True) if put.row != old]
        if changed and not validate_only:
            stored = shard.side_rows.put_settings(changed)
            self._shards.wake(number)
            await stored
            self._known.changed(number)
        return olds

    async def GetTenant(self, request: pb.GetTenantRequest, context: Any) -> pb.GetTenantResponse:
        """See admin_service.proto."""
        await self._leader.check_subject(request.destination, request.tenant)
        subject = f"{request.destination}\0{request.tenant}".encode()
        number = shard_of_tenant(subject, self._shards.count)
        if (leader := await self._shards.find(number)) != self._shards.own:
            answer: pb.GetTenantResponse = await self._shards.at(leader, "GetTenant", request, timeout=CALL_SECONDS)
        else:
            row = self._shards.led_here(number).state.settings.get(subject)
            answer = pb.GetTenantResponse(tenant=tenant_proto(request.tenant, row) if row else None)
        if answer.tenant.HasField("http"):
            note(secrets_of=[request.tenant])
        return answer

    async def ListTenants(self, request: pb.ListTenantsRequest, context: Any) -> pb.ListTenantsResponse:
        """See admin_service.proto."""
        await self._leader.check_subject(request.destination)
        response = await self._page(request, request.page_token)
        while not response.tenants and response.next_page_token and not self._shards.peer:
            response = await self._page(request, response.next_page_token)
        if names := [one.name for one in response.tenants if one.HasField("http")]:
            note(secrets_of=names)
        return response

    async def exist(self, destination: str) -> bool:
        """Returns whether any tenant of a destination has settings."""
        return bool((await self.ListTenants(pb.ListTenantsRequest(destination=destination, page_size=1), None)).tenants)

    async def _page(self, request: pb.ListTenantsRequest, token: str) -> pb.ListTenantsResponse:
        """Returns one page of one shard, from its leader. It may be empty."""
        size = page_size(request.page_size)
        number, after = shard_position(token, self._shards.count)
        if (leader := await self._shards.find(number)) != self._shards.own:
            part = pb.ListTenantsRequest(destination=request.destination, page_size=size, page_token=token, secrets=request.secrets)
            answer: pb.ListTenantsResponse = await self._shards.at(leader, "ListTenants", part, timeout=CALL_SECONDS)
            return answer

        response = pb.ListTenantsResponse(next_page_token=shard_token(number + 1) if number < self._shards.count else "")
        room = PAGE_BYTES_MAX
        for subject, row in self._shards.led_here(number).state.settings.after(request.destination.encode(), after):
            tenant = tenant_proto(subject.partition(b"\0")[2].decode(), row)
            if not request.secrets and tenant.HasField("http"):
                hide_secrets(tenant.http)
            response.tenants.append(tenant)
            room -= len(row)
            if len(response.tenants) == size or room <= 0:
                response.next_page_token = shard_token(number, subject)
                break
        return response


def _subjects(destination: str, names: Sequence[str], suffix: str) -> list[bytes]:
    """Returns the subjects of a request's tenants. `suffix` follows the path of one in errors. Raises RequestError."""
    if not 0 < len(names) <= TENANTS_PER_REQUEST_MAX:
        raise RequestError("tenants", f"has {len(names)} entries; it must have 1 to {TENANTS_PER_REQUEST_MAX}")
    seen: set[str] = set()
    for i, name in enumerate(names):
        check_name(f"tenants[{i}]{suffix}", name, empty=True)
        if name in seen:
            raise RequestError(f"tenants[{i}]{suffix}", f"{name!r} appears twice")
        seen.add(name)
    return [f"{destination}\0{name}".encode() for name in names]


async def _parsed(tenants: list[pb.Tenant], destination: Destination) -> tuple[list[bytes], int]:
    """Returns the rows of tenants, and the traits that their destination needs. Raises RequestError."""
    rows, traits = [], 0
    for i, tenant in enumerate(tenants):
        settings = parse_tenant(f"tenants[{i}]", tenant)
        if settings.endpoint and destination.http is None:
            raise RequestError(f"tenants[{i}].http", f"needs a destination that is delivered by HTTP; give {destination.name!r} a URL, "
                                                     "or url_per_tenant (--url-per-tenant)")
        rows.append(encode_row(settings))
        traits |= settings.traits
        if len(rows) % AT_ONCE == 0 or tenant.filter:
            await asyncio.sleep(0)
    return rows, traits


def _change(tenant: pb.Tenant, old: bytes, new: bytes, http: pb.HttpTarget | None) -> pb.TenantChange:
    """Describes what an update does to a tenant. `http` is its destination's."""
    change = pb.TenantChange(created=not old)
    if old != new:  # an empty limit differs from an unset one, but in no single field
        before = tenant_proto(tenant.name, old)
        change.differences.extend(differences(before, tenant) or (["policy: changed"] if old else []))
        if before.http.signing_secrets and not tenant.http.signing_secrets:
            now = "signed with the destination's" if http is not None and http.signing_secrets else "not signed"
            change.warnings.append(no_longer_signed("http.signing_secrets", now))
    if http is not None:
        withheld = PRIVATE_ADDRESSES in http.withhold_from_tenants
        change.warnings.extend(unreachable("http.url", tenant.http.url, http.allow_private_addresses, withheld))
        change.warnings.extend(tenant_warnings(http, tenant.http))
        if http.url_per_tenant and not tenant.http.url:
            change.warnings.append("http.url: nothing will be delivered until the tenant has one")
    return change

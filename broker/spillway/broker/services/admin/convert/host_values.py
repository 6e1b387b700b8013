"""Treats the values that choose a vendor's server as a part of the origin.

The URL of a catalog's destination is that of the bridge, which finds the receiver by a value such
as a subdomain or a region. A destination's `needs` mark those values with `host`.
"""

from __future__ import annotations

from collections.abc import Mapping

from spillway.broker.core.policy import Need
from spillway.broker.errors import RequestError
from spillway.contract.http.authentication import awaits_grant, logins_of
from spillway.contract.http.inheritance import effective
from spillway.contract.http.origins import origin_of
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint


def changed_host(needs: Mapping[str, Need], old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """Returns the part of a need that chooses another server by the `new` values, or "".
    Credentials that are given before a required host belong to the first one."""
    for part, need in needs.items():
        name = part.removeprefix("values.")
        before, after = (_server(values.get(name) or need.default) for values in (old, new))
        if need.host and before != after and (before or not need.required):
            return part
    return ""


def changed_tenant_host(
    needs: Mapping[str, Need], target: HttpTarget, old: Endpoint, new: Endpoint
) -> str:
    """Works as `changed_host`, for a tenant that inherits the values of `target`."""
    return changed_host(needs, {**target.values, **old.values}, {**target.values, **new.values})


def check_shared_keys(
    field: str, needs: Mapping[str, Need], target: HttpTarget, old: Endpoint, new: Endpoint
) -> None:
    """Raises RequestError if a change sends the destination's keys to a host of the tenant's own,
    and no operator has granted that."""
    hosts = _own_hosts(needs, new)
    if not hosts or new.inherits_credentials or not (keys := _shared_keys(needs, target, new)):
        return
    if hosts != _own_hosts(needs, old) or not keys <= _shared_keys(needs, target, old):
        raise RequestError(
            f"{field}.{min(hosts)}",
            f"chooses the server that would get the destination's {', '.join(sorted(keys))}; leave "
            "it out, or have an operator set http.inherits_credentials",
        )


def check_added_keys(
    field: str, needs: Mapping[str, Need], old: HttpTarget, new: HttpTarget
) -> None:
    """Raises RequestError if a destination gains a key that would reach hosts which its tenants
    have chosen before. `check_shared_keys` sees only changes of tenants."""
    hosts = sorted(part for part, need in needs.items() if need.host)
    added = _shared_keys(needs, new, Endpoint()) - _shared_keys(needs, old, Endpoint())
    if hosts and added:
        raise RequestError(
            field,
            f"adds {', '.join(sorted(added))}, which would be sent to any server that a tenant has "
            f"chosen in {', '.join(hosts)}. Set it for single tenants instead. If you trust all "
            "those servers, set move_credentials (--move-credentials)",
        )


def _own_hosts(needs: Mapping[str, Need], endpoint: Endpoint) -> dict[str, str]:
    return {
        part: _server(text)
        for name, text in endpoint.values.items()
        if text and (part := f"values.{name}") in needs and needs[part].host
    }


def _shared_keys(needs: Mapping[str, Need], target: HttpTarget, endpoint: Endpoint) -> set[str]:
    """Returns the secret needs that the destination meets for a tenant."""
    inherited = effective(target, endpoint).inherited
    names = {*inherited.values, *inherited.secrets} - {*endpoint.values, *endpoint.secrets}
    parts = {f"values.{name}" for name in names}
    if not (logins_of(endpoint) or awaits_grant(inherited.oauth2)):
        parts.update(login.name for login in logins_of(inherited))
    return {part for part in parts if part in needs and needs[part].secret}


def _server(text: str) -> str:
    """Returns one spelling of a host, so that a corrected path or case is no change."""
    return origin_of(text.strip()) or text.strip().lower()

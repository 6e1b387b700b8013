"""Makes the preview for a destination and a tenant, with placeholders for their secrets."""
from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from spillway.client.admin.convert import tenant_to_pb
from spillway.client.endpoints import Endpoint, HttpTarget
from spillway.client.errors import InvalidArgument
from spillway.client.model import Destination, Tenant
from spillway.contract.http.headers import token_header
from spillway.dispatcher.http.customer_rules import lent_to
from spillway.dispatcher.mapping.runner import Runner
from spillway.dispatcher.ports import Target
from spillway.dispatcher.preview.placeholders import with_placeholders
from spillway.dispatcher.preview.rehearsal import Event, Lease, Rehearsed, Reply, rehearse


async def preview(destination: Destination, tenant: Tenant, key: str, events: Iterable[Event], reply: Reply, secrets: bool = False,
                  runner: Runner | None = None) -> tuple[Rehearsed, list[str]]:
    """Returns what becomes of events, and what a dispatcher does beyond that. With `secrets`, those stay that are stored in clear. Raises
    InvalidArgument."""
    name, http, own = destination.name, destination.http, tenant.http or Endpoint()
    if http is None:
        raise InvalidArgument("destination", f"{name!r} is not delivered over HTTP; give it an http.url")
    if not (http.url or own.url):
        raise InvalidArgument("tenant", f"destination {name!r} has a URL for each tenant; name a tenant that has one")
    shown = replace(with_placeholders(http, secrets), compression="", redirects_max=0)
    endpoint = tenant_to_pb("tenant", Tenant(tenant.name, with_placeholders(own, secrets))).http.SerializeToString()
    leases = [Lease(name, tenant.name, key, endpoint, event) for event in events]
    try:
        return await rehearse(Target(name, shown), leases, reply, runner), _left_out(http, own)
    except ValueError as error:
        raise InvalidArgument("", str(error)) from None


def _left_out(http: HttpTarget, own: Endpoint) -> list[str]:
    """Returns what a dispatcher does beyond the request that is shown."""
    lent = lent_to(own, http)
    logins = "authorization", token_header(lent.oauth2).lower()
    login = own if own.oauth2 or own.aws or any(name.lower() in logins for name in own.headers) else lent
    return [what for what, has in (("OAuth token", login.oauth2), ("AWS signature", login.aws), ("gzip", http.compression),
                                   ("webhook signature", own.signing_secrets or lent.signing_secrets)) if has]

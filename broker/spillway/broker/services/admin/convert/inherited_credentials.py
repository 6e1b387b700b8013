"""Warns of what tenants' own URLs get from their destination. Customers often choose these URLs, and could then collect the destination's
credentials, or reach the dispatcher's network (SSRF)."""
from __future__ import annotations

from spillway.contract.http.fields import CREDENTIALS, PRIVATE_ADDRESSES
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

HEADERS_NAMED_MAX = 3
_ANY_TENANT = Endpoint(url="https://")


def destination_warnings(field: str, http: HttpTarget) -> list[str]:
    """Returns the warnings for a destination whose tenants have URLs, or will."""
    return _warnings(field, "a tenant's own URL", http, _ANY_TENANT)


def tenant_warnings(http: HttpTarget, own: Endpoint) -> list[str]:
    """Returns the warnings for a tenant of this destination."""
    if own.url:
        return _warnings("http.url", "this URL", http, own)
    return _warnings("http.oauth2.token_url", "this URL", http, own) if own.HasField("oauth2") else []


def _warnings(field: str, subject: str, http: HttpTarget, own: Endpoint) -> list[str]:
    def remedy(what: str) -> str:
        return f'if customers choose their URLs, add "{what}" to the destination\'s http.withhold_from_tenants'

    found = []
    if CREDENTIALS not in http.withhold_from_tenants and (lent := _credentials(http, own)):
        found.append(f"{field}: {subject} gets the destination's credentials ({', '.join(lent)}); {remedy(CREDENTIALS)}")
    if http.allow_private_addresses and PRIVATE_ADDRESSES not in http.withhold_from_tenants:
        found.append(f"{field}: {subject} may lead to private addresses, as the destination has allow_private_addresses; "
                     f"{remedy(PRIVATE_ADDRESSES)}")
    return found


def _credentials(http: HttpTarget, own: Endpoint) -> list[str]:
    """Names what a tenant's URLs get, by the rules of the dispatcher's `tenant_senders`. Any header may be a secret."""
    lent = []
    if own.url:
        replaced = {name.lower() for name in own.headers}
        if own.HasField("oauth2") or "@" in own.url.split("/")[2]:
            replaced.add("authorization")
        lent += [f"header {name}" for name in sorted(http.headers) if name.lower() not in replaced][:HEADERS_NAMED_MAX]
        if http.HasField("oauth2") and "authorization" not in replaced:
            lent.append("OAuth token")
    if http.tls.certificate and not own.HasField("tls"):
        lent.append("client certificate")
    return lent + sorted(set(own.secrets.values()).intersection(http.secrets.values()))

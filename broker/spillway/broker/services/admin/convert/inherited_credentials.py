"""Warns of what tenants' own URLs get from their destination. Customers often choose these URLs, and could then collect the destination's
credentials, or reach the dispatcher's network (SSRF)."""
from __future__ import annotations

from urllib.parse import urlsplit

from spillway.contract.http.addresses import special_host
from spillway.contract.http.customers import AWS, OAUTH2, TLS, header_part, value_part
from spillway.contract.http.fields import CREDENTIALS, PRIVATE_ADDRESSES
from spillway.contract.http.guard import GUARDS
from spillway.contract.http.headers import token_header
from spillway.contract.http.secrets import wrapper_names
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

NAMED_MAX = 3  # headers, and values
_ANY_TENANT = Endpoint(url="https://")


def destination_warnings(field: str, http: HttpTarget) -> list[str]:
    """Returns the warnings for a destination whose tenants have URLs, or will."""
    return _warnings(field, "a tenant's own URL", http, _ANY_TENANT)


def tenant_warnings(http: HttpTarget, own: Endpoint) -> list[str]:
    """Returns the warnings for a tenant of this destination."""
    if own.url:
        return _warnings("http.url", "this URL", http, own)
    logs_in = own.HasField("oauth2") and OAUTH2 not in own.set_by_customer
    return _warnings("http.oauth2.token_url", "this URL", http, own) if logs_in else []


def customer_url_warnings(http: HttpTarget, own: Endpoint) -> list[str]:
    """Returns the warnings for a tenant whose URL a customer chose."""
    found = []
    if kind := special_host(urlsplit(own.url).hostname or ""):
        found.append(f"http.url: nothing will be delivered: it is {kind}, and set_by_customer has it; remove that entry")
    if http.signing_secrets and not own.signing_secrets:
        found.append("http.signing_secrets: requests to a customer's URL are signed only with the tenant's own; make one")
    parts = [*map(header_part, sorted(own.headers)), *[OAUTH2] * own.HasField("oauth2"), *[AWS] * own.HasField("aws"),
             *[TLS] * own.HasField("tls"), *map(value_part, sorted(own.values))]
    if lent := [part for part in parts if part not in own.set_by_customer]:
        found.append(f"http.url: a customer chose it, and it gets what an operator set for the tenant ({', '.join(lent)})")
    return found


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
    """Names what a tenant's URLs get, by the rules of the dispatcher's `tenant_target`. Any header or value may be a secret."""
    lent = []
    if own.url:
        replaced = {name.lower() for name in own.headers}
        if own.HasField("oauth2") or own.HasField("aws") or "@" in own.url.split("/")[2] or token_header(http.oauth2).lower() in replaced:
            replaced |= {"authorization", token_header(own.oauth2).lower()}
        lent += [f"header {name}" for name in sorted(http.headers) if name.lower() not in replaced][:NAMED_MAX]
        referred = http.secrets.keys() if http.HasField("mapping") or own.HasField("mapping") else wrapper_names(http.batch.wrapper)
        values = {*http.values, *http.secrets.keys() & referred} - {*GUARDS, *own.values, *own.secrets}
        lent += [f"value {name}" for name in sorted(values)][:NAMED_MAX]
        if http.HasField("oauth2") and "authorization" not in replaced:
            lent.append("OAuth token")
        if http.HasField("aws") and "authorization" not in replaced:
            lent.append("AWS signature")
    if http.tls.certificate and not own.HasField("tls"):
        lent.append("client certificate")
    return lent + sorted(set(own.secrets.values()).intersection(http.secrets.values()))

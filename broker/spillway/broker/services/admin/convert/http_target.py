"""Converts HTTP targets between what callers send and what is stored. Fills in defaults, refuses what is wrong, and warns of what is
accepted but will not work."""
from __future__ import annotations

import re
from collections.abc import Mapping

from spillway.broker.core import directory as d
from spillway.broker.core.tenant_settings import URLS
from spillway.broker.errors import RequestError
from spillway.broker.services.admin.convert.endpoints import check_endpoint, hide_secrets, no_longer_signed, unreachable, unresolved
from spillway.broker.services.admin.convert.http_batch import parse_batch
from spillway.broker.services.admin.convert.inherited_credentials import destination_warnings
from spillway.broker.services.rpc.fields import count, duration, entry
from spillway.contract.http.withholding import WITHHELD
from spillway.contract.limits import CONCURRENCY, CONCURRENCY_MAX
from spillway.v1 import admin_service_pb2 as pb

CONTENT_TYPE_BYTES_MAX = 255
_STATUS = re.compile(r"[3-9]\d\d|[3-9]xx", re.ASCII)  # 2xx is always a success, and 1xx is never the final status
_CONTENT_TYPE = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+ *(;[\x20-\x7e]*[\x21-\x7e])?", re.ASCII)  # RFC 6838 4.2, RFC 9110 8.3.1


def parse_http(field: str, http: pb.HttpTarget) -> d.HttpTarget:
    """Returns a target as it is stored, with defaults for what the caller left out. Raises RequestError naming the field."""
    default = d.HttpTarget("")
    if http.url_per_tenant and http.url:
        raise RequestError(f"{field}.url", "must be empty with url_per_tenant")
    check_endpoint(field, http, needs_url=not http.url_per_tenant)
    timeout = duration(field, http, "timeout", 100, 600_000, default.timeout_ms)
    return d.HttpTarget(http.url, timeout, _parse_concurrency(f"{field}.concurrency_max", http), dict(sorted(http.headers.items())),
                        tuple(http.signing_secrets), http.allow_private_addresses, count(f"{field}.redirects_max", http.redirects_max, 5),
                        _parse_statuses(f"{field}.statuses", http.statuses),
                        _parse_content_type(f"{field}.content_type", http.content_type), http.url_per_tenant, _parse_delivery(field, http))


def http_proto(http: d.HttpTarget, secrets: bool) -> pb.HttpTarget:
    """Returns a stored target as the protocol's message, with or without its secrets."""
    message = pb.HttpTarget(
        url=http.url, concurrency_max=http.concurrency_max or CONCURRENCY, concurrency_auto=http.concurrency_auto,
        headers=http.headers, signing_secrets=http.signing_secrets,
        allow_private_addresses=http.allow_private_addresses, redirects_max=http.redirects_max,
        statuses=http.statuses,  # type: ignore[arg-type]
        content_type=http.content_type, url_per_tenant=http.url_per_tenant)
    message.timeout.FromMilliseconds(http.timeout_ms)
    message.MergeFromString(http.delivery)
    if not secrets:
        hide_secrets(message)
    return message


def warnings(field: str, http: d.HttpTarget | None, traits: int = 0, before: d.HttpTarget | None = None) -> list[str]:
    """Returns warnings about a target that is accepted but is unlikely to work or is a risk, with what to do. `traits` are those of its
    destination, and `before` is the target that it replaces."""
    if http is None:
        return []
    found = unreachable(f"{field}.url", http.url, http.allow_private_addresses)
    if not pb.HttpTarget.FromString(http.delivery).secrets:
        found += unresolved(f"{field}.secrets", (http.url, *http.headers.values()))
    if http.url_per_tenant or traits & URLS:
        found += destination_warnings(field, http_proto(http, secrets=False))
    if before is not None and before.signing_secrets and not http.signing_secrets:
        found.append(no_longer_signed(f"{field}.signing_secrets", "not signed"))
    return found


def _parse_concurrency(field: str, http: pb.HttpTarget) -> int:
    """Returns concurrency_max as it is stored: 0 for "auto". Raises RequestError."""
    if not http.concurrency_auto:
        return count(field, http.concurrency_max, CONCURRENCY_MAX) or CONCURRENCY
    if http.concurrency_max not in (0, CONCURRENCY):  # a caller may send back what it has read
        raise RequestError(field, f"is {http.concurrency_max}, and cannot be combined with concurrency_auto; leave out one of them")
    return 0


def _parse_delivery(field: str, http: pb.HttpTarget) -> bytes:
    """Returns the fields that only dispatchers use, serialized. Raises RequestError."""
    if http.method not in ("", "POST", "PUT", "PATCH"):
        raise RequestError(f"{field}.method", f"{http.method[:20]!r} is not POST, PUT or PATCH")
    for one in http.withhold_from_tenants:
        if one not in WITHHELD:
            raise RequestError(f"{field}.withhold_from_tenants", f"{one[:40]!r} is not {' or '.join(map(repr, WITHHELD))}")
    return pb.HttpTarget(
        withhold_from_tenants=sorted(set(http.withhold_from_tenants)),
        method="" if http.method == "POST" else http.method, secrets=http.secrets,
        oauth2=http.oauth2 if http.HasField("oauth2") else None, tls=http.tls if http.HasField("tls") else None,
        batch=parse_batch(f"{field}.batch", http.batch) if http.HasField("batch") else None).SerializeToString(deterministic=True)


def _parse_statuses(field: str, statuses: Mapping[str, pb.StatusOutcome.ValueType]) -> dict[str, int]:
    """Returns the outcomes by "404" or "4xx". They are sorted, so the same target is always stored as the same bytes. Raises
    RequestError."""
    found: dict[str, int] = {}
    for status in sorted(statuses):
        path, name = entry(field, status), status.lower()
        if not _STATUS.fullmatch(name):
            raise RequestError(path, 'is neither a status from 300 to 999 nor a class such as "4xx"; 2xx always means delivered')
        if name in found:
            raise RequestError(path, "appears twice")
        if statuses[status] not in pb.StatusOutcome.values()[1:]:
            raise RequestError(path, f"{statuses[status]} is not the outcome of a status")
        found[name] = statuses[status]
    return found


def _parse_content_type(field: str, content_type: str) -> str:
    if content_type and not (len(content_type) <= CONTENT_TYPE_BYTES_MAX and _CONTENT_TYPE.fullmatch(content_type)):
        raise RequestError(field, f'{content_type[:100]!r} is not a media type such as "application/json"')
    return content_type

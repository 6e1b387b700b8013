"""Converts HTTP targets between what callers send and what is stored. Fills in defaults, refuses
what is wrong, and warns of what is accepted but will not work.

An HTTP target is the `http` part of a destination, which says how dispatchers call its receiver.
Ranges and defaults come from the table in `contract.http.fields`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec
from google.protobuf.message import Message
from spillway.broker.core import directory as d
from spillway.broker.core.tenant_settings import MAPPINGS, URLS
from spillway.broker.errors import RequestError
from spillway.broker.services.admin.convert.aws_roles import AwsRoles
from spillway.broker.services.admin.convert.endpoints import (
    check_endpoint,
    check_nothing_dropped,
    hide_secrets,
    unreachable,
    unresolved,
)
from spillway.broker.services.admin.convert.field_rules import several_paths
from spillway.broker.services.admin.convert.kept_headers import kept_headers
from spillway.broker.services.admin.convert.reloads import destination_reloads
from spillway.broker.services.admin.convert.signature import check_signature, without_key
from spillway.broker.services.admin.convert.warehouses import (
    check_feed,
    lowered_tables,
)
from spillway.broker.services.rpc.fields import count, duration, entry
from spillway.broker.services.rpc.wrapper_values import values_of_wrapper, without_value_names
from spillway.contract.filters import FilterError, check_in_batch
from spillway.contract.http.accounts import chooses_host
from spillway.contract.http.fields import FIELDS
from spillway.contract.http.guard import GUARDS
from spillway.contract.http.sealed import clear_size, is_sealed
from spillway.contract.http.secrets import expanded, used_in, wrapper_names
from spillway.contract.limits import CONCURRENCY
from spillway.contract.mapping.fields import OF_BATCH
from spillway.contract.policy import (
    BYTES,
    CHOICE,
    CHOICES,
    COUNT,
    COUNT_OR_AUTO,
    SECONDS,
    TABLE,
    TEXT,
    TEXTS,
    Field,
)
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Batch

# A batch's wrapper, the JSON template around its events, gets warnings for at most this many
# unknown names.
WRAPPER_WARNINGS_MAX = 3
# Fields that the stored target has by name. All others, and every new one, are in its `delivery`,
# which is an encoded protobuf.
_STORED_BY_NAME = (
    "url",
    "timeout",
    "concurrency_max",
    "concurrency_auto",
    "headers",
    "signing_secrets",
    "allow_private_addresses",
    "redirects_max",
    "statuses",
    "content_type",
    "url_per_tenant",
)
# 2xx is always a success, and 1xx is never the final status.
_STATUS = re.compile(r"[3-9]\d\d|[3-9]xx", re.ASCII)
_JSON_STRING = re.compile(r'"(?:[^"\\]|\\.)*"?')
# RFC 6838 4.2, RFC 9110 8.3.1.
_CONTENT_TYPE = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+ *(;[\x20-\x7e]*[\x21-\x7e])?", re.ASCII)


def parse_http(field: str, http: pb.HttpTarget) -> d.HttpTarget:
    """Returns a target as it is stored, with defaults for what the caller left out. Raises
    RequestError naming the field."""
    # This reads the guards, which `checked` removes. Without it, an older client that writes a
    # destination back would silently delete the fields that it does not know.
    check_nothing_dropped(field, http, http)
    http = checked(field, http)
    if http.warehouse and not http.url_per_tenant:
        raise RequestError(
            f"{field}.url_per_tenant",
            "must be true for a warehouse, because each tenant has its own connection",
        )
    check_feed(field, http)
    if http.url_per_tenant and http.url:
        raise RequestError(f"{field}.url", "must be empty with url_per_tenant")
    if http.relay and (http.url_per_tenant or chooses_host(http.url)):
        raise RequestError(
            f"{field}.relay",
            "needs one host for all tenants; remove it, or set a url without url_per_tenant and "
            "without {account} in its host",
        )
    check_endpoint(field, http, needs_url=not http.url_per_tenant, warehouse=http.warehouse)
    _check_batch(f"{field}.batch", http.batch)
    if http.HasField("signature"):
        check_signature(f"{field}.signature", http)

    # Reads show the default `concurrency_max` beside `concurrency_auto`. A caller may write that
    # back, so only another value is a conflict.
    if http.concurrency_auto and http.concurrency_max != CONCURRENCY:
        raise RequestError(
            f"{field}.concurrency_max",
            f"is {http.concurrency_max}, and cannot be combined with concurrency_auto; "
            "leave out one of them",
        )
    if http.content_type and not _CONTENT_TYPE.fullmatch(http.content_type):
        raise RequestError(
            f"{field}.content_type",
            f'{http.content_type[:100]!r} is not a media type such as "application/json"',
        )

    statuses = _parse_statuses(f"{field}.statuses", http.statuses)
    http.ClearField("statuses")
    http.statuses.update(statuses)
    return stored_http(http)


def stored_http(http: pb.HttpTarget) -> d.HttpTarget:
    """Returns a checked target as it is stored. Tables are sorted, so the same target is always the
    same bytes."""
    delivery = pb.HttpTarget(
        **{
            field.name: value
            for field, value in http.ListFields()
            if field.name not in _STORED_BY_NAME
        }
    )
    return d.HttpTarget(
        http.url,
        http.timeout.ToMilliseconds(),
        # A stored limit of 0 means automatic concurrency.
        0 if http.concurrency_auto else http.concurrency_max,
        dict(sorted(http.headers.items())),
        tuple(http.signing_secrets),
        http.allow_private_addresses,
        http.redirects_max,
        dict(sorted(http.statuses.items())),
        http.content_type,
        http.url_per_tenant,
        delivery.SerializeToString(deterministic=True),
    )


def checked[M: Message](path: str, message: M) -> M:
    """Returns a target, an endpoint or a part of one with the defaults of the table of HTTP fields.
    Raises RequestError for a value outside the table's range."""
    found = {field.name: value for field, value in message.ListFields()}
    # A caller may write back the guards against older programs that it has read. They are not real
    # references, and `sealing` adds them anew. `check_endpoint` would refuse their names.
    if "secrets" in found:
        found["secrets"] = {
            name: reference for name, reference in found["secrets"].items() if name not in GUARDS
        }
    for field in FIELDS[message.DESCRIPTOR.name]:
        if field.kind == SECONDS:
            ms = duration(
                path,
                message,
                field.name,
                *(
                    round(float(seconds) * 1000)
                    for seconds in (field.least, field.most, field.default)
                ),
            )
            found[field.name] = {"seconds": ms // 1000, "nanos": ms % 1000 * 1_000_000}
        # Where a field has a `kept` value, `node_defaults` has filled in the default if it is due.
        elif value := found.get(field.name, field.default if field.kept is None else field.kept):
            found[field.name] = _checked_value(f"{path}.{field.name}", field, value)
        elif value is False:  # it is stored as unset
            found.pop(field.name, None)
    return type(message)(**found)


def _checked_value(path: str, field: Field, value: Any) -> Any:
    if field.kind in FIELDS:
        return checked(path, value)
    if field.kind in (COUNT, COUNT_OR_AUTO, BYTES):
        return count(path, value, int(field.most), int(field.least))
    if field.kind == TEXT and clear_size(value) > field.most:
        raise RequestError(path, f"has more than {field.most} bytes")
    if field.kind in (TEXTS, TABLE) and len(value) > field.most:
        raise RequestError(path, f"has {len(value)} entries; at most {field.most} are allowed")
    if field.kind not in (CHOICE, CHOICES):
        return value
    for choice in [value] if field.kind == CHOICE else value:
        if choice not in field.choices:
            raise RequestError(
                path, f"{choice[:40]!r} is not {' or '.join(map(repr, field.choices))}"
            )
    if field.kind == CHOICES:
        return sorted(set(value))
    # The default is stored as unset, so that naming it is no change.
    return "" if value == field.default else value


def http_proto(http: d.HttpTarget, secrets: bool) -> pb.HttpTarget:
    """Returns a stored target as the protocol's message, with or without its secrets.

    `sealing` and `signing_secrets` store the result again through `stored_http`. So a field that is
    left out here is not just missing in reads: it is lost whenever a destination is stored.
    """
    message = pb.HttpTarget(
        url=http.url,
        concurrency_max=http.concurrency_max or CONCURRENCY,
        concurrency_auto=http.concurrency_auto,
        headers=http.headers,
        signing_secrets=http.signing_secrets,
        allow_private_addresses=http.allow_private_addresses,
        redirects_max=http.redirects_max,
        statuses=http.statuses,  # type: ignore[arg-type]
        content_type=http.content_type,
        url_per_tenant=http.url_per_tenant,
    )
    message.timeout.FromMilliseconds(http.timeout_ms)
    # The names that a sealed wrapper uses are stored beside it.
    message.MergeFromString(without_value_names(http.delivery))
    if not secrets:
        hide_secrets(message)
    return message


def warnings(
    field: str,
    http: d.HttpTarget | None,
    roles: AwsRoles,
    traits: int = 0,
    before: d.HttpTarget | None = None,
    given: d.HttpTarget | None = None,
) -> list[str]:
    """Returns warnings about a target that is accepted but is unlikely to work or is a risk, with
    what to do. `traits` are the bits that say which kinds of settings the destination's tenants
    have, `before` is the target that it replaces, and `given` is the request's, whose secrets are
    not sealed yet."""
    old = pb.HttpTarget.FromString(b"" if before is None else before.delivery)
    if http is None:
        return []

    given = given or http
    found = unreachable(f"{field}.url", http.url, http.allow_private_addresses)
    delivery = pb.HttpTarget.FromString(http.delivery)
    found += roles.advice(field, delivery, old)
    found += lowered_tables(field, old, delivery)
    if traits & URLS:
        found += destination_reloads(field, old, delivery)
    found += several_paths(field, delivery)

    if not delivery.secrets.keys() - {*GUARDS}:
        found += unresolved(f"{field}.secrets", (given.url, *given.headers.values()))
    found += [
        f"{field}.batch.wrapper: neither values nor secrets has an entry for ${{{name}}}; add "
        "one, unless every tenant has its own"
        for name in dict.fromkeys(values_of_wrapper(given) or values_of_wrapper(http) or ())
        if name not in delivery.values and name not in delivery.secrets
    ][:WRAPPER_WARNINGS_MAX]

    if traits & MAPPINGS and before is not None and _batching(old) != _batching(delivery):
        found.append(
            f"{field}.batch: the mappings of tenants were checked against the old setting, and "
            "their attempts fail if they do not fit the new one; to check them, export the "
            "tenants and apply that file with --dry-run"
        )

    if not delivery.omit_message_headers:
        found += kept_headers(field, delivery.mapping)
    if delivery.HasField("signature"):
        found += without_key(field, http_proto(http, secrets=True))
    return found


def _batching(http: pb.HttpTarget) -> tuple[bool, bool]:
    """Returns what of a target decides whether a mapping fits it."""
    return http.HasField("batch"), http.batch.lines


def _parse_statuses(
    field: str, statuses: Mapping[str, pb.StatusOutcome.ValueType]
) -> dict[str, pb.StatusOutcome.ValueType]:
    """Returns the outcomes by "404" or "4xx". Raises RequestError."""
    found: dict[str, pb.StatusOutcome.ValueType] = {}
    for status in sorted(statuses):
        path, name = entry(field, status), status.lower()
        if not _STATUS.fullmatch(name):
            raise RequestError(
                path,
                'is neither an HTTP status from 300 to 999 nor a class such as "4xx"; 2xx always '
                "means delivered",
            )
        if name in found:
            raise RequestError(path, "appears twice")
        # The slice leaves out the enum's unspecified value.
        if statuses[status] not in pb.StatusOutcome.values()[1:]:
            raise RequestError(
                path, f"{statuses[status]} is not a valid outcome for an HTTP status"
            )
        found[name] = statuses[status]
    return found


def _check_batch(field: str, batch: Batch) -> None:
    if batch.wrapper:
        _check_wrapper(f"{field}.wrapper", batch)
    for name in ("failed_item", "stores_rest"):
        if getattr(batch, name) and not batch.failed:
            raise RequestError(
                f"{field}.{name}", "needs `failed`, which selects the list of failed events"
            )
    for name in OF_BATCH:
        if expression := getattr(batch, name):
            try:
                check_in_batch(name, expression)
            except FilterError as error:
                raise RequestError(f"{field}.{name}", str(error)) from None


def _check_wrapper(field: str, batch: Batch) -> None:
    """Checks the JSON template that surrounds the events of a batch. Raises RequestError."""
    if batch.lines:
        raise RequestError(field, "cannot be combined with `lines`")
    # Nodes cannot read a sealed wrapper.
    if is_sealed(batch.wrapper):
        return
    # With all strings emptied, any name that remains stands outside a string.
    for name in wrapper_names(_JSON_STRING.sub('""', batch.wrapper)):
        raise RequestError(
            field, f'has ${{{name}}} outside a JSON string; a value is text, so write "${{{name}}}"'
        )
    try:
        msgspec.json.decode(expanded(batch.wrapper, {"events": '["event"]', "tenant": '"tenant"'}))
        if used_in(batch.wrapper).count("events") == 1:
            return
    except msgspec.DecodeError, RecursionError:
        pass
    raise RequestError(
        field, 'must be JSON with ${events} exactly once as a value, such as {"batch": ${events}}'
    )

"""Sets and shows single fields of destinations and tenants as text, for `--with KEY=VALUE` and the
web console's forms.

A key is a path in a policy file: "attempts_max", "limit.burst", "http.batch.wait". A *part*, such
as "limit", has fixed fields of its own. A *table* has entries whose names are free, so the rest of
the key is such a name: "http.headers.X-Key".

A text is what a person types, with commas in a list of names, and line breaks in a list of
sentences. "" removes a field, an entry, a table or a part. "true" adds a part without fields, such
as "http.batch".
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from typing import Any

from spillway.client.admin.convert import CLASSES, FIELDS, python_field
from spillway.client.errors import InvalidArgument
from spillway.client.files.field_keys import DESTINATION_KEYS, TENANT_KEYS, text_of
from spillway.client.files.policy_export import destination_table, tenant_table
from spillway.client.files.policy_file import Cell, parser_of
from spillway.client.model import Destination, Tenant
from spillway.contract import policy as kinds
from spillway.contract.field_paths import split_paths
from spillway.contract.http.fields import AUTHENTICATION, HIDDEN, RULE_LISTS, hidden
from spillway.contract.http.guard import GUARDS
from spillway.contract.policy import Field

SHORT_MAX = 100  # characters of a number, a duration or a choice
_TABLES, _LISTS = (kinds.TABLE, kinds.STATUSES), (kinds.TEXTS, kinds.CHOICES)
# These parts mean something even when they are empty. Others are removed with their last field.
_MEANT_WHEN_EMPTY = (
    "Batch",
    "HttpTarget",
    *(
        field.kind
        for field in FIELDS["HttpTarget"]
        if field.name in AUTHENTICATION and not AUTHENTICATION[field.name].server
    ),
)
_NOT_SHOWN = (
    "name",
    "tenants",
    "needs",
    "subscriptions",
    "events",
    "http.signing_secret_ends",
    "http.credentials_generation",
    "http.set_by_customer",
)
_SWITCH = Field("", kinds.SWITCH)


def with_texts[T: (Destination, Tenant)](owner: T, texts: Mapping[str, str]) -> T:
    """Returns a destination or tenant with some fields changed. A text that equals what `texts_of`
    shows changes nothing, so a form can send back a hidden secret without erasing it. Raises
    InvalidArgument naming the key. Nodes check the ranges."""
    if not texts:
        return owner
    keys, shown = _keys_of(owner), texts_of(owner)
    policy = Field("policy", "DeliveryPolicy" if isinstance(owner, Destination) else "TenantPolicy")
    # This order applies removals first, and a part before its fields.
    for key in sorted(texts, key=lambda key: (bool(texts[key]), key)):
        known, entry = _split(keys, key)
        text, names = texts[key], known.split(".")
        # An unchanged text is skipped, unless a part or table around it has just been removed.
        if (
            text
            and text == shown.get(key)
            and not any(key.startswith(f"{other}.") for other in texts if not texts[other])
        ):
            continue
        path: list[Field] = [keys[".".join(names[: depth + 1])] for depth in range(len(names))]
        if entry is None:
            value = _parsed(key, path[-1], text)
        else:
            entry = entry.lower() if path[-1].kind == kinds.STATUSES else entry
            value = _entry_parsed(key, path[-1], text)
        owner = _put(owner, path if hasattr(owner, names[0]) else [policy, *path], entry, value)
    return _with_one_url(owner, texts) if isinstance(owner, Destination) else owner


def update_mask(keys: Iterable[str]) -> list[str]:
    """Returns the paths by which `patch_tenants` changes these keys."""
    return [
        key
        if key.partition(".")[0] in ("http", "filter", "disabled", "consent_categories")
        else f"policy.{key}"
        for key in keys
    ]


def key_of(field: str) -> str:
    """Returns the key for the field of an error: "lease_seconds" for
    "destination.policy.lease_duration"."""
    if not field.startswith("destination."):
        return field
    key = python_field(field).removeprefix("destination.").removeprefix("policy.")
    if entry := re.fullmatch(r'(?s)([\w.]+)\[(".*")\]', key):
        with suppress(ValueError):
            return f"{entry[1]}.{json.loads(entry[2])}"
    return re.sub(r"\[\d+\]$", "", key)


def _keys_of(owner: Destination | Tenant) -> dict[str, Field]:
    return DESTINATION_KEYS if isinstance(owner, Destination) else TENANT_KEYS


def _split(keys: Mapping[str, Field], key: str) -> tuple[str, str | None]:
    """Returns the key of a field, and the name of an entry if the key has one. Raises
    InvalidArgument."""
    if key in keys:
        return key, None
    for known, field in keys.items():
        if field.kind in _TABLES and key.startswith(f"{known}.") and key != f"{known}.":
            return known, key[len(known) + 1 :]
    if key.startswith("tenants.") and "tenants" in keys:
        raise InvalidArgument(
            key, "cannot be set as a single field; use `spillway tenant apply`, or a policy file"
        )
    if key.startswith("needs.") and "needs" in keys:
        raise InvalidArgument(key, "cannot be set as a single field; use a policy file")
    alike = "".join(f"did you mean {match}? " for match in get_close_matches(key[:64], keys, 1))
    raise InvalidArgument(
        key,
        "unknown key; "
        f"{alike}docs/{'reference/policies' if 'tenants' in keys else 'deliver/tenants'}.md lists "
        "the valid keys",
    )


def _parsed(key: str, field: Field, text: str) -> Any:
    """Returns the value of a field; None to remove it, and True to add a part."""
    if not text:
        return None
    if field.kind == kinds.NEEDS:
        raise InvalidArgument(
            key, "is a table; set it in a policy file, or remove it with an empty value"
        )
    if field.kind in _TABLES or field.kind == kinds.TENANTS:
        raise InvalidArgument(
            key,
            f"is a table; set an entry as {key}.NAME, or remove all entries with an empty value",
        )
    if HIDDEN in text and (field.secret or text == HIDDEN):
        raise InvalidArgument(
            key,
            f"contains {HIDDEN}, the placeholder for a hidden secret; enter the complete value, "
            "or leave the field unchanged",
        )
    if field.kind == kinds.TEXT:
        return text
    if field.name in RULE_LISTS:
        return split_paths(text)
    if field.kind in _LISTS:
        items = text.split("\n" if field.line_bytes_max else ",")
        return tuple(item.strip() for item in items if item.strip())
    if len(text) > SHORT_MAX:
        raise InvalidArgument(key, f"has more than {SHORT_MAX} characters")
    if field.kind not in FIELDS:
        return parser_of(field)(key, Cell(text.strip()))
    try:
        return parser_of(_SWITCH)(key, Cell(text.strip())) or None
    except InvalidArgument:
        example = f"{key}.{FIELDS[field.kind][0].name}"
        raise InvalidArgument(
            key,
            f"is a section; set one of its fields, such as {example}, set it to true to add it "
            "with its defaults, or remove it with an empty value",
        ) from None


def _entry_parsed(key: str, table: Field, text: str) -> str | None:
    if table.kind == kinds.TABLE or not text:
        found: str | None = _parsed(key, table._replace(kind=kinds.TEXT), text)
        return found
    try:
        return str(parser_of(table)(key, {"": text.strip()})[""])
    except InvalidArgument as error:
        raise InvalidArgument(key, error.description) from None


def _put(owner: Any, path: list[Field], entry: str | None, value: Any) -> Any:
    """Returns a copy of the dataclass `owner` with a value set at a path, or removed if it is None.
    Setting a field to its default does not create the part that it belongs to."""
    field, old = path[0], getattr(owner, path[0].name)
    declared = next(
        candidate for candidate in dataclasses.fields(owner) if candidate.name == field.name
    )
    unset = (
        declared.default
        if declared.default_factory is dataclasses.MISSING
        else declared.default_factory()
    )
    if path[1:]:
        empty = CLASSES[field.kind]()
        new = _put(old or empty, path[1:], entry, value)
        # An empty part is left out if it was missing before, or has just lost its last field.
        if new == empty and (old is None or (old != empty and field.kind not in _MEANT_WHEN_EMPTY)):
            new = unset
    elif entry is not None:
        normalize = str.lower if field.name == "headers" else str  # headers ignore case
        others = {name: item for name, item in old.items() if normalize(name) != normalize(entry)}
        new = others | ({} if value is None else {entry: value})
    elif value is None and field.kept is not None and old == field.kept:
        new = field.default  # nodes would keep the old value if the field were left out
    elif value is None:
        new = unset
    else:
        new = old or CLASSES[field.kind]() if field.kind in FIELDS else value
    return dataclasses.replace(owner, **{field.name: new})


def _with_one_url(destination: Destination, texts: Mapping[str, str]) -> Destination:
    """Returns the destination with either a URL or `url_per_tenant`. Setting one replaces the
    other, as with the options of `destination apply`. Raises InvalidArgument if neither is left."""
    if (http := destination.http) is None:
        return destination
    if (
        http.url
        and http.url_per_tenant
        and ("http.url" in texts) != ("http.url_per_tenant" in texts)
    ):
        http = (
            dataclasses.replace(http, url_per_tenant=False)
            if "http.url" in texts
            else dataclasses.replace(http, url="")
        )
    if "http.url" in texts and not (http.url or http.url_per_tenant):
        raise InvalidArgument(
            "http.url",
            "is required unless http.url_per_tenant is true; to stop delivering over HTTP, remove "
            "the key http",
        )
    return dataclasses.replace(destination, http=http)


def texts_of(owner: Destination | Tenant) -> dict[str, str]:
    """Returns the fields that differ from their defaults, with secrets hidden."""
    table = destination_table(owner) if isinstance(owner, Destination) else tenant_table(owner)
    return dict(_texts_in(_keys_of(owner), table, ""))


def _texts_in(
    keys: Mapping[str, Field], table: Mapping[str, Any], prefix: str
) -> Iterator[tuple[str, str]]:
    for name, value in table.items():
        if (key := prefix + name) in _NOT_SHOWN:
            continue
        field = keys[key]
        if field.kind in FIELDS:
            # A part of the HTTP target does something even if it has only defaults.
            yield from list(_texts_in(keys, value, f"{key}.")) or (
                [(key, "true")] if not value or key.startswith("http.") else []
            )
        elif field.kind in _TABLES:
            yield from (
                (f"{key}.{entry}", text)
                for entry, text in hidden(field.secret, value).items()
                if entry not in GUARDS
            )
        elif value != field.default:
            yield key, text_of(field, hidden(field.secret, value))

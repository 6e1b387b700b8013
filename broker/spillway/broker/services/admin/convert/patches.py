"""Applies a field mask to a tenant, as AIP-161 describes it. The key of a map may have dots.

PatchTenants uses it to change some fields and leave the others as they are stored. A field that the
mask names and the request leaves out is cleared. An empty mask means the fields that the request
sets, and `*` means all.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.duration_pb2 import Duration
from spillway.broker.errors import RequestError
from spillway.broker.services.rpc.fields import check_size
from spillway.v1.admin_service_pb2 import Subscription, Tenant

ALL = "*"
# Every path is applied to every tenant of a request, so their number is bounded.
PATHS_MAX = 256
# No patch changes these fields: they name the tenant, are conditions, or nodes set them.
_FIXED = ("name", "etag", "must_not_exist", "disabled_time", "disabled_reason", "event_patterns")
# Matches what follows `subscriptions.`. The groups are the target in backticks, the target without
# them, a field of the subscription, and anything deeper, which is refused.
_SUBSCRIPTION = re.compile(
    r"(?:`(.*)`|(.*?))(?:\.(filter|events|disabled|http)(\..*)?)?", re.DOTALL
)


class Path(NamedTuple):
    """Names a field of a tenant, or one entry of a map."""

    fields: tuple[FieldDescriptor, ...]
    # The key of the map's entry, or None for the whole field.
    key: str | None = None
    # If the entry is a subscription, this may name one of its fields.
    part: FieldDescriptor | None = None


# The paths of the mask `*`. Callers recognize this list by its identity.
WHOLE = [Path((field,)) for field in Tenant.DESCRIPTOR.fields if field.name not in _FIXED]


def parse_mask(mask: Sequence[str]) -> list[Path]:
    """Returns the paths of a mask. Raises RequestError."""
    check_size("update_mask", len(mask), PATHS_MAX, "entries")
    paths = [_parse_path(f"update_mask[{i}]", text) for i, text in enumerate(mask) if text != ALL]
    return WHOLE if ALL in mask else paths


def _parse_path(field: str, text: str) -> Path:
    fields: list[FieldDescriptor] = []
    rest = text
    while True:
        name, dot, rest = rest.partition(".")
        known = {
            descriptor.name: descriptor
            for descriptor in (_parts(fields[-1]) if fields else (path.fields[0] for path in WHOLE))
        }
        if name not in known:
            above = ".".join(descriptor.name for descriptor in fields)
            remedy = (
                f"use {', '.join(f'{above}.{option}'.lstrip('.') for option in known)}"
                if known
                else f"use {above}"
            )
            raise RequestError(
                field, f"{text[:100]!r} is not a field that can be changed; {remedy}"
            )
        fields.append(known[name])
        if dot and name == "subscriptions" and (found := _SUBSCRIPTION.fullmatch(rest)):
            if found[4]:
                raise RequestError(
                    field,
                    f"{text[:100]!r} goes too deep; end it at {found[3]}, or put the target's "
                    "name in backticks",
                )
            return Path(
                tuple(fields),
                found[1] or found[2] or "",
                Subscription.DESCRIPTOR.fields_by_name.get(found[3] or ""),
            )
        if not dot or _is_map(fields[-1]):
            return Path(tuple(fields), rest if dot else None)


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def _parts(field: FieldDescriptor) -> Sequence[FieldDescriptor]:
    """Returns the fields inside a field that can be changed alone. Scalars, lists, maps and
    protobuf's own types, such as Duration, have none."""
    inner = field.message_type
    return (
        ()
        if inner is None
        or field.is_repeated
        or inner.file.package == Duration.DESCRIPTOR.file.package
        else inner.fields
    )


def _set_in(message: Any, above: tuple[FieldDescriptor, ...]) -> Iterator[Path]:
    """Yields the paths that an empty mask stands for: those of all values that a message sets."""
    for field, value in message.ListFields():
        fields = (*above, field)
        if field.name == "subscriptions":
            # Naming a subscription sets `disabled`, and so switches it on by default. Its
            # filter and events stay unless new ones are given.
            for key, subscription in sorted(value.items()):
                names = [name for name in ("filter", "events") if getattr(subscription, name)]
                if subscription.disabled or not subscription.keep_disabled:
                    names.append("disabled")
                for name in (*names, "http"):
                    yield Path(fields, key, Subscription.DESCRIPTOR.fields_by_name[name])
        elif _is_map(field):
            yield from (Path(fields, key) for key in sorted(value))
        elif _parts(field) and (not above or value.ByteSize()):
            # An empty message at the top, such as a policy, sets nothing. One further down, such as
            # a limit, is a value, and takes the next branch.
            yield from _set_in(value, fields)
        elif above or field.name not in _FIXED:
            yield Path(fields)


def patched(old: Tenant, given: Tenant, paths: Sequence[Path]) -> Tenant:
    """Returns a tenant that has the given values at some paths, and the old ones elsewhere. An
    empty `paths` means all fields that `given` sets."""
    # `old` must stay as it is, because `customer_parts` compares it with the result to see what a
    # customer has changed.
    new = Tenant()
    new.CopyFrom(old)
    for path in paths or _set_in(given, ()):
        if path.key is None or path.part is None:
            _copy(new, given, path.fields, path.key)
        elif path.key in given.subscriptions or path.key in new.subscriptions:
            _copy(
                new.subscriptions[path.key],
                given.subscriptions.get(path.key, Subscription()),
                (path.part,),
                None,
            )
    return new


def subscriptions_in(given: Tenant, paths: Sequence[Path]) -> list[str] | None:
    """Returns the names of the subscriptions that a patch sets or removes; None if it replaces
    all.

    `auth.tenant_scopes` checks the caller's scopes for exactly these. A subscription that is
    missing here could be changed without any scope for its target.
    """
    keys = (
        [path.key for path in paths if path.fields[0].name == "subscriptions"]
        if paths
        else list(given.subscriptions)
    )
    return None if None in keys else sorted(map(str, keys))


def _copy(new: Any, given: Any, fields: tuple[FieldDescriptor, ...], key: str | None) -> None:
    """Makes `new` equal to `given` at one path, which clears what `given` lacks there."""
    field, name = fields[0], fields[0].name
    value = getattr(given, name)
    if fields[1:]:
        if given.HasField(name) or new.HasField(name):
            _copy(getattr(new, name), value, fields[1:], key)
            # Clearing the last field removes the message, too, because an empty limit means
            # something else than none.
            if not given.HasField(name) and not getattr(new, name).ByteSize():
                new.ClearField(name)
    elif key is not None:
        entries = getattr(new, name)
        # The names of headers ignore case, so a stored one with another spelling is replaced, too.
        for replaced in [
            stored_key
            for stored_key in entries
            if stored_key == key
            or (name == "headers" and stored_key.lower() == key.lower() and stored_key not in value)
        ]:
            del entries[replaced]
        if key in value:
            new.MergeFrom(type(new)(**{name: {key: value[key]}}))
    else:
        new.ClearField(name)
        if not field.has_presence or given.HasField(name):
            new.MergeFrom(type(new)(**{name: value}))

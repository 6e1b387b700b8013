"""Remembers which fields a sample of each tenant's events has, without their values. It is in
memory only. Pure.

Field rules are compared with these samples. They are kept for each kind of event, because a
customer must learn nothing of the kinds that an operator withholds.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
from spillway.broker.core.diagnosis.sent_shapes import KEPT_MS, TENANT_SHAPES_MAX, WINDOW_MS, Shape
from spillway.contract import exact_json
from spillway.primitives.bounded_map import BoundedMap

Outline = dict[str, "Outline"]
"""The keys of an event, each with the keys below it. An array has the keys of all its items."""

DEPTH_MAX = 8  # deeper keys are left out
# Segment's limit for one call. A larger event would take too long in one step.
PAYLOAD_BYTES_MAX = 32 << 10
# Reading this much in each second takes about half a percent of a process's time.
SECOND_BYTES = 128 << 10
# Bounds what one tenant takes of that in a window, however many names it invents.
WINDOW_BYTES = 1 << 20
# A kind of event that already has an outline is read again only while the tenant is below this.
WINDOW_REPEAT_BYTES = 32 << 10
OUTLINE_BYTES_MAX = 4096  # about 250 keys
BYTES_MAX = 16 << 20  # for all tenants together
_ENTRY_BYTES = 500  # what an entry takes beside its outline


class Sample(NamedTuple):
    """The fields of one kind of event."""

    outline: bytes = b"{}"  # as JSON
    partial: bool = False  # some of the sampled events have fields that the outline lacks
    seen_ms: int = 0


class _Tenant:
    def __init__(self) -> None:
        # By the route's source or the destination to which the events were sent.
        self.samples: BoundedMap[tuple[str, Shape], Sample] = BoundedMap(TENANT_SHAPES_MAX)
        self.window = self.read = 0  # the number of the latest window, and the bytes read in it


def _weight(name: str, tenant: _Tenant) -> int:
    return sum(_ENTRY_BYTES + len(sample.outline) for _, sample in tenant.samples.items())


def add_keys(outline: Outline, value: Any, depth: int = 0) -> None:
    """Adds the keys of an event, or of another outline, to an outline."""
    if type(value) is list:
        for item in value:
            add_keys(outline, item, depth)
    elif type(value) is dict and depth < DEPTH_MAX:
        for key, inner in value.items():
            add_keys(outline.setdefault(key, {}), inner, depth + 1)


class SentFields:
    """Keeps the samples that the shards of one process have taken while it led them."""

    def __init__(self) -> None:
        self._tenants: BoundedMap[str, _Tenant] = BoundedMap(BYTES_MAX, _weight)
        self._second = self._read = 0  # the latest second, and the bytes read in it

    def has_time(self, now_ms: int) -> bool:
        """Returns whether any event can still be read in this second."""
        return self._second != now_ms // 1000 or self._read < SECOND_BYTES

    def charge(self, size: int, now_ms: int) -> None:
        """Counts work, which is measured in the bytes that could be read in the same time."""
        self._read = size + (self._read if self._second == now_ms // 1000 else 0)
        self._second = now_ms // 1000

    def add(self, name: str, source: str, shape: Shape, payload: bytes, now_ms: int) -> None:
        """Notes the fields of a tenant's event, unless enough events like it have been read."""
        tenant = self._tenants.get(name) or _Tenant()
        if tenant.window != now_ms // WINDOW_MS:
            tenant.window, tenant.read = now_ms // WINDOW_MS, 0
        old = tenant.samples.get((source, shape))
        has_outline = old is not None and old.outline != b"{}"
        limit = WINDOW_REPEAT_BYTES if has_outline else WINDOW_BYTES
        may_read = self.has_time(now_ms) and tenant.read < limit
        if old is not None and not may_read:
            return

        if may_read and len(payload) <= PAYLOAD_BYTES_MAX:
            size = _ENTRY_BYTES + len(payload)
            tenant.read += size
            self.charge(size, now_ms)
            sample = _with_event(old if old is not None and has_outline else Sample(), payload)
        else:
            tenant.read += _ENTRY_BYTES
            sample = (old or Sample())._replace(partial=True)
        # The map accounts for each tenant by its weight. That must not change while the tenant is
        # in the map, so it is taken out and put back.
        self._tenants.pop(name, None)
        tenant.samples.put((source, shape), sample._replace(seen_ms=now_ms))
        self._tenants[name] = tenant

    def of(self, name: str, sources: set[str], now_ms: int) -> list[tuple[Shape, Sample]]:
        """Returns the samples of what a tenant has lately sent to some routes or destinations."""
        tenant = self._tenants.get(name) or _Tenant()
        return [
            (shape, sample)
            for (source, shape), sample in tenant.samples.items()
            if source in sources and sample.seen_ms > now_ms - KEPT_MS
        ]

    def tenants(self) -> list[str]:
        """Returns the tenants that may have samples."""
        return list(self._tenants)

    def forget(self, name: str) -> None:
        """Removes a tenant's samples. A key of an event may be a user's data."""
        self._tenants.pop(name, None)

    def clear(self) -> None:
        """Removes all samples."""
        self._tenants.clear()


def _with_event(sample: Sample, payload: bytes) -> Sample:
    outline: Outline = msgspec.json.decode(sample.outline)
    try:
        add_keys(outline, exact_json.decode(payload))
    except ValueError, RecursionError:
        return sample  # field rules find no field in it, either
    encoded = msgspec.json.encode(outline)
    if len(encoded) > OUTLINE_BYTES_MAX:
        return sample._replace(partial=True)
    return sample._replace(outline=encoded)

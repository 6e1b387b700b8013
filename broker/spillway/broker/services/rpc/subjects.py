"""Translates the destination, tenant and key of an admin request into the names that shards store.

What a user sees as one queue may be stored as several parts: one for each lane, or one for each
message if the destination is unordered. A call about that queue must cover them all.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from spillway.broker.core.queue_names import (
    QueueName,
    Subject,
    after_parts,
    as_unnumbered,
    encode_queue,
    encode_subject,
    just_after,
    prefix_of,
)
from spillway.broker.core.shard.heads import QueueSummary
from spillway.broker.errors import RequestError
from spillway.broker.runtime.cpu.spare_time import SCAN_PAGE
from spillway.broker.runtime.replica.leader import Leader


class RequestedNames(NamedTuple):
    """What a request is about. None means all tenants or keys, whereas "" is a name like any
    other."""

    destination: str
    tenant: str | None
    key: str | None


class QueuePrefix(NamedTuple):
    """Selects the queues whose names begin with `prefix`, or if `exact` only the one of that
    name."""

    prefix: bytes
    exact: bool


def subject_of_request(request: Any) -> RequestedNames:
    """Returns the destination, tenant and key that a request names. None means all of them."""
    tenant = request.tenant if request.HasField("tenant") else None
    key = (
        request.key
        if "key" in request.DESCRIPTOR.fields_by_name and request.HasField("key")
        else None
    )
    return RequestedNames(request.destination, tenant, key)


def check_extent(request: Any, *, single: bool = False) -> None:
    """Raises RequestError unless a bulk action says how much it covers. A tenant or a key that is
    missing by mistake would otherwise select everything.

    `single` says that the request names one message. That needs no confirmation, nor does a dry
    run.
    """
    _, tenant, key = subject_of_request(request)
    if request.whole_destination and tenant is not None:
        raise RequestError("whole_destination", "cannot be combined with a tenant")
    if request.whole_tenant and (tenant is None or key is not None):
        raise RequestError("whole_tenant", "needs a tenant, and cannot be combined with a key")
    if single or request.validate_only or key is not None:
        return
    if tenant is None and not request.whole_destination:
        raise RequestError(
            "tenant", "is missing; name a tenant, or set whole_destination to select all tenants"
        )
    if tenant is not None and not request.whole_tenant:
        raise RequestError(
            "whole_tenant",
            f"is not set, but the request would cover the whole tenant {tenant!r}; set it, or "
            "select less",
        )


def requested_subject(request: Any) -> Subject:
    """Returns the subject that a request names: its destination, or one tenant of that."""
    return encode_subject(
        request.destination, request.tenant if request.HasField("tenant") else None
    )


def prefixes_of(request: Any) -> list[QueuePrefix]:
    """Returns what selects all stored queues that a request is about.

    PurgeMessages deletes whatever this selects.
    """
    destination, tenant, key = subject_of_request(request)
    if tenant is None or key is None:
        return [QueuePrefix(prefix_of(encode_subject(destination, tenant)), exact=False)]
    # As a prefix, the key `bob` would also select `bobby`. So the live lane's queue, whose name has
    # no suffix, is matched exactly, and the other parts by what all their names begin with.
    queue = encode_queue(destination, tenant, key)
    return [QueuePrefix(queue, exact=True), QueuePrefix(as_unnumbered(queue), exact=False)]


def parts_of(shard: Leader, name: QueueName, limit: int) -> Iterator[QueueSummary]:
    """Yields up to `limit` parts in which the messages of a queue are stored: one for each lane, or
    one for each message if it is unordered. It reads a few at a time, and entries may be applied in
    between. It ends early if this process no longer leads the shard."""
    start: bytes = name
    while limit > 0 and shard.leading:
        parts = shard.state.queue_summaries(start, after_parts(name), min(limit, SCAN_PAGE))
        yield from parts
        if len(parts) < SCAN_PAGE:
            return
        start = just_after(parts[-1].name)
        limit -= len(parts)

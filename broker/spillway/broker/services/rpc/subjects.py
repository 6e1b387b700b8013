"""Tells what an operator's request is about: a destination, a tenant of it, or a queue."""
from __future__ import annotations

from typing import Any

from spillway.broker.core.rows import prefix_end
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.contract.hashing import PART, queue_key


def subject_of_request(request: Any) -> tuple[str, str | None, str | None]:
    """Returns the destination, tenant and key that a request names. None means all of them."""
    tenant = request.tenant if request.HasField("tenant") else None
    key = request.key if "key" in request.DESCRIPTOR.fields_by_name and request.HasField("key") else None
    return request.destination, tenant, key


def gate_of(request: Any) -> bytes:
    """Returns the subject of a gate: `destination`, or `destination NUL tenant`."""
    name: str = request.destination
    return f"{name}\0{request.tenant}".encode() if request.HasField("tenant") else name.encode()


def prefixes_of(request: Any) -> list[tuple[bytes, bool]]:
    """Returns (prefix, whether it is a whole name) for the names of the queues that a request means."""
    destination, tenant, key = subject_of_request(request)
    if tenant is None:
        return [(destination.encode() + b"\0", False)]
    if key is None:
        return [(f"{destination}\0{tenant}\0".encode(), False)]
    name = queue_key(destination, tenant, key)
    return [(name, True), (name + PART, False)]


def parts_of(shard: ShardRuntime, name: bytes, limit: int) -> list[bytes]:
    """Returns up to `limit` names under which the messages of a queue are stored: one for each lane, or one for each message if it
    is unordered."""
    state = shard.state
    found = [name] if state.open(name) is not None else []
    prefix = name + PART
    return found + state.queue_names(prefix, b"", limit) if prefix < prefix_end(prefix) else found

"""Scopes that a queue's name is in: `destination`, and `destination NUL tenant`."""
from __future__ import annotations


def destination_of(queue: bytes) -> bytes:
    """Returns the destination of a queue."""
    return queue[:queue.index(b"\0")]


def tenant_scope_of(queue: bytes) -> bytes:
    """Returns `destination NUL tenant` of a queue."""
    return queue[:queue.index(b"\0", queue.index(b"\0") + 1)]

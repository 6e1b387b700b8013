"""Marks the calls in which a customer browses messages, or has them sent again.

Their scans yield to traffic, so that a customer cannot slow down the deliveries of others.
`auth.access` sets the mark. Other processes do not know the caller, so `shard_leaders` passes it on
to them as metadata.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

# Marks a call between nodes. The value has no meaning.
METADATA = ("spillway-unhurried", "100")

UNHURRIED: ContextVar[bool] = ContextVar("spillway_unhurried", default=False)
"""Whether the call that this task serves is marked."""


def passed_on(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options of a call to another node, with the mark."""
    return (
        {**options, "metadata": (*options.get("metadata", ()), METADATA)}
        if UNHURRIED.get()
        else options
    )


def take_over(context: Any) -> None:
    """Marks a call that comes from another node, if that has marked it.

    `ShardLeaders.page` reads the mark. Without it, the scan would compete with this process's
    traffic as an operator's does.
    """
    if METADATA[0] in dict(context.invocation_metadata() or ()):
        UNHURRIED.set(True)

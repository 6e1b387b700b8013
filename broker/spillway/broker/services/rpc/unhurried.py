"""Marks the calls in which a customer looks through messages, or has them sent again. A loop of those must not take from its neighbours, so
they yield to traffic and keep to a rate, also on the other nodes that they reach."""
from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any

METADATA = "spillway-unhurried"  # of a call between nodes: messages per second

_rate: ContextVar[int] = ContextVar("spillway_unhurried", default=0)


def slow_down(per_second: int) -> None:
    """Marks the call that this task serves."""
    _rate.set(per_second)


def slow_rate() -> int:
    """Returns how many messages a second the call may have sent again; 0 if it is not marked."""
    return _rate.get()


async def wait_for_messages(count: int) -> None:
    """Waits for as long as some messages take at the call's rate."""
    if count and (rate := _rate.get()):
        await asyncio.sleep(count / rate)


def passed_on(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options of a call to another node, with the mark."""
    return {**options, "metadata": (*options.get("metadata", ()), (METADATA, str(rate)))} if (rate := _rate.get()) else options


def take_over(context: Any) -> None:
    """Marks a call that comes from another node, if that has marked it."""
    told = dict(context.invocation_metadata() or ()).get(METADATA, "")
    if isinstance(told, str) and told.isascii() and told.isdigit() and len(told) < 10:
        _rate.set(int(told))

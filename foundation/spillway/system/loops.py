"""Chooses the event loop for nodes, commands and the other programs."""

from __future__ import annotations

import asyncio


def event_loop() -> asyncio.AbstractEventLoop:
    """Makes an event loop: uvloop's if that is installed, because it halves the cost of leases over
    gRPC."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop

"""Helps to test code that sends or handles messages.

    with recording() as sent:  # no server is needed
        place_order()
    assert run_handler(send_invoice, sent[0]).outcome == "ack"

`running_node` starts a real node instead. Parts are imported when they are first used, because
pytest loads this package for `plugin` in every run.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from spillway.client.testing.handlers import (
        Handled,
        make_message,
        run_handler,
        run_handler_async,
    )
    from spillway.client.testing.nodes import running_node
    from spillway.client.testing.sends import Sent, recording

__all__ = [
    "Handled",
    "Sent",
    "make_message",
    "recording",
    "run_handler",
    "run_handler_async",
    "running_node",
]


def __getattr__(name: str) -> Any:
    if name in __all__:
        for home in ("handlers", "sends", "nodes"):
            if (value := getattr(import_module(f"{__name__}.{home}"), name, None)) is not None:
                return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

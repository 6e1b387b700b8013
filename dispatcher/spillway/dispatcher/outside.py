"""Defines what the dispatcher needs of the world around it: senders, clocks, and a measure of its own work.

`network` has the real senders. The simulation brings its own, so the same engine runs without sockets and in simulated time.
"""
from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from spillway.dispatcher.engine.loop_load import Turns
from spillway.dispatcher.http.result import Answer
from spillway.dispatcher.source import Target


class Sends(Protocol):
    """Sends requests to one endpoint."""

    async def post(self, payload: bytes, headers: Mapping[str, str]) -> Answer:
        """Sends a request, and returns what came of it within the target's timeout. Raises only for cancellation."""


class Senders(Protocol):
    """Makes senders that may share their connections."""

    def of(self, target: Target) -> Sends:
        """Makes a sender. Raises ValueError if the target cannot be used."""

    def close(self) -> None:
        """Closes idle connections now, and the others when their requests are done."""


class Network(Protocol):
    """Reaches receivers."""

    @property
    def requests_max(self) -> int:
        """How many requests it can have under way."""

    @property
    def lag(self) -> float:
        """How many seconds what arrives has lately waited for this process to look at it."""

    def senders(self) -> Senders:
        """Returns a new group of senders, which shares no connection with the others."""

    def close(self) -> None:
        """Frees what it holds."""


@dataclass(frozen=True, slots=True)
class Outside:
    """Holds everything that differs between a real dispatcher and a simulated one, but the broker."""

    network: Network
    monotonic: Callable[[], float] = time.monotonic
    wall: Callable[[], float] = time.time  # seconds since 1970
    turns: Callable[[], Turns] = Turns

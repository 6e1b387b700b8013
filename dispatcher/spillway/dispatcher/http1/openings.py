"""Paces the new TLS connections of one sender, so that a request uses whichever comes first: a
connection that another request has finished with, or its own turn to open one.

Without this, a dispatcher that is short of CPU time gets worse by itself. Handshakes wait for their
thread, so more requests find no connection, and each adds another handshake. The pace follows only
that thread. While the delay is the network's or the receiver's, the openings double at each step.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from spillway.dispatcher.http1.handshakes import RunStep, Step

AT_ONCE = 2  # this many connections may be opened without any wait, whatever the load
# With time to spare, a usual batch of events does not wait for the steps. More handshakes than this
# would only queue for their thread.
AT_ONCE_WITH_TIME_TO_SPARE = 20
STEP_SECONDS = 0.02

_Connection = TypeVar("_Connection")


class Openings:
    """The connections that a sender is opening, and its requests that wait for a turn. Senders that
    share idle connections do not share this, or a tenant would wait behind another's burst."""

    __slots__ = ("_count", "_stepping", "computing", "waiting")

    def __init__(self) -> None:
        self._count = 0
        self._stepping = False
        self.computing = 0  # handshakes that wait for their thread, or run in it
        # The result of each tells its request whether it may open a connection.
        self.waiting: OrderedDict[asyncio.Future[bool], None] = OrderedDict()

    async def idle_or_turn(
        self, take: Callable[[], _Connection | None], has_time_to_spare: bool = False
    ) -> _Connection | None:
        """Returns an idle connection from `take`, or None when the caller may open one."""
        at_once = AT_ONCE_WITH_TIME_TO_SPARE if has_time_to_spare else AT_ONCE
        may_open, is_new = self._count < at_once and not self.waiting, True
        while not may_open:
            woken: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self.waiting[woken] = None
            self.waiting.move_to_end(woken, last=is_new)
            is_new = False
            self._step_later()
            try:
                may_open = await woken
            finally:
                self.waiting.pop(woken, None)
            if (connection := take()) is not None:
                if may_open:
                    self.wake(may_open=True)
                return connection
        return None

    def wake(self, may_open: bool) -> None:
        """Lets the request that has waited longest look for an idle connection."""
        while self.waiting:
            woken, _ = self.waiting.popitem(last=False)
            if not woken.cancelled():
                woken.set_result(may_open)
                return

    @contextmanager
    def one(self) -> Iterator[None]:
        """Counts a connection while it is being opened, and then passes its turn on."""
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1
            self.wake(may_open=True)

    async def compute(self, run: RunStep, step: Step) -> float:
        """Runs a step of a handshake; see `RunStep`."""
        self.computing += 1
        try:
            return await run(step)
        finally:
            self.computing -= 1
            self._step_later()

    def _step_later(self) -> None:
        if self.waiting and not self._stepping:
            self._stepping = True
            asyncio.get_running_loop().call_later(STEP_SECONDS, self._step)

    def _step(self) -> None:
        self._stepping = False
        if not self.computing:
            for _ in range(max(AT_ONCE, self._count)):
                self.wake(may_open=True)
            self._step_later()

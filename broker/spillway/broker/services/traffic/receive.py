"""Subscribes for Receive calls, and hands them the leases. Such a receiver has credit only while calls wait.

Receivers are kept between calls, so that a call needs no new streams to other nodes, and tenants are served fairly across calls. Calls
without a worker share a receiver. A worker has its own, with a session. Opening that makes every node give back the worker's earlier
leases.
"""
from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress

from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.broker.errors import Unavailable
from spillway.broker.services.traffic.received import Received, of_local, of_remote
from spillway.broker.services.traffic.streams import StreamCount
from spillway.broker.services.traffic.subscriptions import Subscriptions
from spillway.contract.limits import CREDIT_MESSAGES_MAX, FRAME_BYTES_MAX, FRAME_BYTES_SOFT_MAX
from spillway.v1.queue_service_pb2 import LeasedRun, Subscribe

GATHER_SECONDS = 0.005  # after the first message, for those of other shards
SPARE_SECONDS = 0.25  # for which leases that came after their call's response wait for the next call
IDLE_SECONDS = 30.0  # after which an unused receiver is closed
IDLE_MAX = 1024  # with more receivers than this, unused ones are closed at once
LOOKS_MAX = 8  # receivers that a call looks at to find an unused one; thousands may be in use
SESSION_SECONDS = 5.0  # after which a worker's is opened anew: a shard that had no leader last time may still have a lease of it
UNSETTLED_MAX = 100_000  # handles of workers that are remembered; older ones come back when their worker's receiver is opened anew

GiveBack = Callable[[Iterable[LeasedRun]], None]


class Receiver:
    """Keeps the leases of one subscription until calls take them. Implements lease_buffers.Taker."""

    def __init__(self, subscriptions: Subscriptions, streams_open: StreamCount, give_back: GiveBack, subscribe: Subscribe) -> None:
        """Raises TooMuch."""
        self._subscriptions = subscriptions
        self._streams_open = streams_open
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self.opened_at = self.used_at = self._loop.time()
        self.wanted = 0  # by all calls that wait
        self.ended = False
        self._credit = self._credit_bytes = 0
        self._runs: deque[Received] = deque()
        self._bytes = 0  # of their messages
        self._line = asyncio.Lock()
        self._came = asyncio.Event()
        self._spare: asyncio.TimerHandle | None = None
        self._crediting = False
        streams_open.add()
        self._subscriber = subscriptions.open(subscribe, self)  # the call was checked before

    async def take(self, most: int, seconds: float) -> list[Received]:
        """Returns up to `most` runs, or nothing after `seconds`. Calls are served in turn. Raises Unavailable."""
        self._want(most)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds), self._line:
                    await self._wait_for(1)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(GATHER_SECONDS):
                            await self._wait_for(most)
                    return self._pop(most)
            return []
        finally:
            self._want(-most)

    async def _wait_for(self, count: int) -> None:
        while self.ended or len(self._runs) < count:
            if self.ended:
                raise Unavailable("this node is stopping, or the same worker has called again")
            self._came.clear()
            await self._came.wait()

    def _pop(self, most: int) -> list[Received]:
        taken: list[Received] = []
        before = self._bytes
        while self._runs and len(taken) < most and before - self._bytes < FRAME_BYTES_SOFT_MAX // 2:  # leaves room for one large message
            taken.append(self._runs.popleft())
            self._bytes -= taken[-1].size
        return taken

    def _want(self, more: int) -> None:
        self.wanted += more
        self.used_at = self._loop.time()
        self._follow()

    def _follow(self) -> None:
        if not self._crediting:  # once for all that changes in this turn of the loop, and never while a shard delivers
            self._crediting = True
            self._loop.call_soon(self._give_credit)
        if len(self._runs) > self.wanted and self._spare is None:
            self._spare = self._loop.call_later(SPARE_SECONDS, self._return_spare)

    def _give_credit(self) -> None:
        self._crediting = False
        messages = max(0, min(self.wanted - len(self._runs), CREDIT_MESSAGES_MAX)) - self._credit
        size = max(0, FRAME_BYTES_MAX - self._bytes - self._credit_bytes)
        if (messages or size) and not self.ended:
            self._credit += messages
            self._credit_bytes += size
            self._subscriptions.credit(self._subscriber, messages, size)

    def _return_spare(self) -> None:
        self._spare = None
        spare = [self._runs.pop() for _ in range(len(self._runs) - (0 if self.ended else self.wanted))]
        self._bytes -= sum(one.size for one in spare)
        self._give_back([one.lease() for one in spare])

    def take_local(self, shard: int, queue: Queue, message: Message) -> None:
        """See lease_buffers.Taker."""
        self._add(of_local(shard, queue, message))

    def take_remote(self, runs: list[LeasedRun]) -> None:
        """See lease_buffers.Taker."""
        for run in runs:
            self._add(of_remote(run))

    def _add(self, one: Received) -> None:
        self._runs.append(one)
        self._bytes += one.size
        self._credit -= 1
        self._credit_bytes -= one.size
        self._came.set()
        self._follow()

    def close(self) -> None:
        """Ends the subscription, and gives back what no call has taken."""
        if not self.ended:
            self.ended = True
            self._came.set()
            self._loop.call_soon(self._unsubscribe)  # `Subscriptions` may be the caller

    def _unsubscribe(self) -> None:
        self._subscriptions.close(self._subscriber)
        self._streams_open.remove()
        self._return_spare()


class Receivers:
    """Opens and closes the receivers of a process."""

    def __init__(self, subscriptions: Subscriptions, streams_open: StreamCount, give_back: GiveBack) -> None:
        self._subscriptions = subscriptions
        self._streams_open = streams_open
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self._open: OrderedDict[tuple[str, str, int], Receiver] = OrderedDict()  # by last use
        self._timer: asyncio.TimerHandle | None = None

    def of(self, subscribe: Subscribe) -> Receiver:
        """Returns the receiver for a subscription. Raises TooMuch."""
        key = subscribe.destinations[0], subscribe.session, subscribe.lease_duration.ToMilliseconds()
        found = self._open.pop(key, None)
        if found is not None and subscribe.session and (found.wanted or self._loop.time() > found.opened_at + SESSION_SECONDS):
            found.close()  # a call that still waits there is from before the worker's restart
        if found is None or found.ended:
            self._make_room()
            found = Receiver(self._subscriptions, self._streams_open, self._give_back, subscribe)
        self._open[key] = found
        self._timer = self._timer or self._loop.call_later(IDLE_SECONDS, self._close_unused)
        return found

    def _make_room(self) -> None:
        for _ in range(LOOKS_MAX if len(self._open) >= IDLE_MAX else 0):
            key = next(iter(self._open))
            if not self._open[key].wanted:
                self._open.pop(key).close()
                return
            self._open.move_to_end(key)

    def _close_unused(self) -> None:
        before = self._loop.time() - IDLE_SECONDS
        for key in [key for key, one in self._open.items() if not one.wanted and one.used_at <= before]:
            self._open.pop(key).close()
        self._timer = self._loop.call_later(IDLE_SECONDS, self._close_unused) if self._open else None


class Unsettled:
    """Holds handles, each with the session of its worker."""

    def __init__(self) -> None:
        self._sessions: OrderedDict[str, str] = OrderedDict()  # by handle
        self._handles: dict[str, dict[str, None]] = {}  # by session

    def add(self, session: str, handle: str) -> None:
        self._sessions[handle] = session
        self._handles.setdefault(session, {})[handle] = None
        if len(self._sessions) > UNSETTLED_MAX:
            self.remove(next(iter(self._sessions)))

    def remove(self, handle: str) -> None:
        if (session := self._sessions.pop(handle, None)) is not None:
            del self._handles[session][handle]
            if not self._handles[session]:
                del self._handles[session]

    def of(self, session: str) -> list[str]:
        return list(self._handles.get(session, ()))

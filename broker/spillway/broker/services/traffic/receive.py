"""Holds Lease streams inside the node, from which Receive calls take messages. Such a receiver has credit only while calls wait.

Receivers are kept between calls, so that a call needs no new streams to other nodes, and tenants are served fairly across calls. Calls
without a worker share a receiver. A worker has its own, with a session. Opening that makes every node give back the worker's earlier
leases.
"""
from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, NoReturn

from spillway.broker.errors import BrokerError, TooMuch, Unavailable
from spillway.contract.limits import CREDIT_MESSAGES_MAX, FRAME_BYTES_MAX, FRAME_BYTES_SOFT_MAX
from spillway.v1.queue_service_pb2 import Credit, LeasedRun, LeaseRequest, LeaseResponse, Subscribe

GATHER_SECONDS = 0.005  # after the first message, for those of other shards
SPARE_SECONDS = 0.25  # for which leases that came after their call's answer wait for the next call

Lease = Callable[[AsyncIterator[bytes], Any], Coroutine[None, None, None]]
GiveBack = Callable[[Iterable[LeasedRun]], None]


class Receiver:
    """Plays both the client of the stream, and its gRPC context."""

    def __init__(self, lease: Lease, give_back: GiveBack, subscribe: Subscribe) -> None:
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self.opened_at = self.used_at = self._loop.time()
        self.wanted = 0  # by all calls that wait
        self.ended: BrokerError | None = None
        self._credit = self._credit_bytes = 0
        self._runs: deque[LeasedRun] = deque()
        self._bytes = 0  # of their messages
        self._line = asyncio.Lock()
        self._came, self._changed = asyncio.Event(), asyncio.Event()
        self._spare: asyncio.TimerHandle | None = None
        self._serving = self._loop.create_task(self._serve(lease, subscribe))

    async def take(self, most: int, seconds: float) -> list[LeasedRun]:
        """Returns up to `most` runs, or nothing after `seconds`. Calls are served in turn. Raises Unavailable, TooMuch."""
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
        while len(self._runs) < count:
            if self.ended is not None:
                raise self.ended
            self._came.clear()
            await self._came.wait()

    def _pop(self, most: int) -> list[LeasedRun]:
        taken: list[LeasedRun] = []
        before = self._bytes
        while self._runs and len(taken) < most and before - self._bytes < FRAME_BYTES_SOFT_MAX // 2:  # leaves room for one large message
            taken.append(self._runs.popleft())
            self._bytes -= _size(taken[-1])
        return taken

    def _want(self, more: int) -> None:
        self.wanted += more
        self.used_at = self._loop.time()
        self._follow()

    def _follow(self) -> None:
        self._changed.set()
        if len(self._runs) > self.wanted and self._spare is None:
            self._spare = self._loop.call_later(SPARE_SECONDS, self._return_spare)

    def _return_spare(self) -> None:
        self._spare = None
        spare = [self._runs.pop() for _ in range(len(self._runs) - (self.wanted if self.ended is None else 0))]
        self._bytes -= sum(map(_size, spare))
        self._give_back(spare)

    def close(self, why: BrokerError | None = None) -> None:
        """Ends the stream, and gives back what no call has taken."""
        self.ended = self.ended or why or Unavailable("this node is stopping, or the same worker has called again")
        self._return_spare()
        self._came.set()
        self._changed.set()

    async def _serve(self, lease: Lease, subscribe: Subscribe) -> None:
        try:
            await lease(self._requests(subscribe), self)
        except TooMuch as error:
            self.close(error)
        finally:
            self.close()

    async def _requests(self, subscribe: Subscribe) -> AsyncIterator[bytes]:
        yield LeaseRequest(subscribe=subscribe).SerializeToString()
        while self.ended is None:
            self._changed.clear()
            messages = max(0, min(self.wanted - len(self._runs), CREDIT_MESSAGES_MAX)) - self._credit
            size = max(0, FRAME_BYTES_MAX - self._bytes - self._credit_bytes)
            if messages or size:
                self._credit += messages
                self._credit_bytes += size
                yield LeaseRequest(credit=Credit(messages=messages, bytes=size)).SerializeToString()
            await self._changed.wait()

    async def write(self, frame: bytes) -> None:
        """See grpc.aio.ServicerContext."""
        response = LeaseResponse.FromString(frame)
        size = sum(map(_size, response.runs))
        self._runs += response.runs
        self._bytes += size
        self._credit -= len(response.runs)
        self._credit_bytes -= size
        if response.draining or self.ended is not None:
            self.close()
        self._came.set()
        self._follow()

    async def abort(self, code: Any, details: str, trailing_metadata: Any) -> NoReturn:
        """See grpc.aio.ServicerContext. The call was checked before, so only the node's limit on streams can refuse it."""
        raise TooMuch(details)


def _size(run: LeasedRun) -> int:
    return run.messages[0].message.ByteSize()


IDLE_SECONDS = 30.0  # after which an unused receiver is closed
IDLE_MAX = 1024  # with more receivers than this, unused ones are closed at once
LOOKS_MAX = 8  # receivers that a call looks at to find an unused one; thousands may be in use
SESSION_SECONDS = 5.0  # after which a worker's is opened anew: a shard that had no leader last time may still have a lease of it


class Receivers:
    """Opens and closes the receivers of a process."""

    def __init__(self, lease: Lease, give_back: GiveBack) -> None:
        self._lease = lease
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self._open: OrderedDict[bytes, Receiver] = OrderedDict()  # by last use
        self._timer: asyncio.TimerHandle | None = None

    def of(self, subscribe: Subscribe) -> Receiver:
        """Returns the receiver for a subscription."""
        key = subscribe.SerializeToString()
        found = self._open.pop(key, None)
        if found is not None and subscribe.session and (found.wanted or self._loop.time() > found.opened_at + SESSION_SECONDS):
            found.close()  # a call that still waits there is from before the worker's restart
        if found is None or found.ended is not None:
            self._make_room()
            found = Receiver(self._lease, self._give_back, subscribe)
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


UNSETTLED_MAX = 100_000  # handles of workers that are remembered; older ones come back when their worker's receiver is opened anew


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

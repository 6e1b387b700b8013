"""Keeps receivers between Receive calls, so that a call needs no new streams to other nodes, and tenants are served fairly across calls.

Calls without a worker share a receiver. A worker has its own, with a session. Opening that makes every node give back the worker's
earlier leases.
"""
from __future__ import annotations

import asyncio
from collections import OrderedDict

from spillway.broker.services.receiver import GiveBack, Lease, Receiver
from spillway.v1.queue_service_pb2 import Subscribe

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

"""Defines the interface of everything that puts operations into a shard's log entries.

To add a kind of operation, subclass `EntrySource` and add an instance to the list in
`Leader.__init__`. The leader then proposes it, reports its outcome, and aborts it at the end of
the term. This module is compiled, so the subclass's module must be listed in `broker/native.py`.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any

from spillway.broker.core.entry import HeadsEntry, Notes
from spillway.broker.core.shard import Effects
from spillway.broker.core.urgency import Urgency
from spillway.broker.errors import Unavailable


class Proposal:
    """One log entry, from when its sources fill it until it is applied or the term ends."""

    def __init__(self, entry: HeadsEntry) -> None:
        self.entry = entry
        self.waiters: list[asyncio.Future[None]] = []
        """The leader completes these when the entry is applied, or fails them if the term ends."""

    def notes(self) -> Notes:
        """Returns the entry's notes, and creates them if it has none."""
        if self.entry.notes is None:
            self.entry.notes = Notes([], [], [])
        return self.entry.notes


class EntrySource(ABC):
    """Collects one kind of work for the log, during one term of one shard's leader.

    At most one entry is in flight. So each `fill` is followed by exactly one `applied` or `lost`
    before the next `fill`, and a source may simply remember what it has put in last.
    """

    @abstractmethod
    def urgency(self) -> Urgency:
        """Returns how soon the waiting work needs an entry."""

    @abstractmethod
    def fill(self, proposal: Proposal) -> None:
        """Moves waiting work into an entry, as far as this source's share of an entry allows."""

    def applied(self, entry: HeadsEntry, effects: Effects) -> None:  # noqa: B027
        """Reports the outcome of the last `fill` to those who wait for it."""

    def lost(self, entry: HeadsEntry) -> None:  # noqa: B027
        """Handles the end of the term with an entry in flight, which may or may not be
        committed."""

    @abstractmethod
    def abort(self) -> None:
        """Fails or forwards the work that was never proposed. The source is not used afterwards."""


def complete_waiter(waiter: asyncio.Future[Any], result: Any) -> None:
    """Gives a result to a caller, unless that has been cancelled."""
    if not waiter.done():
        waiter.set_result(result)


def fail_waiters(waiters: Iterable[asyncio.Future[Any]]) -> None:
    """Makes callers retry at the shard's next leader."""
    for waiter in waiters:
        if not waiter.done():
            waiter.set_exception(Unavailable("the shard's leader changed; retry"))
            # Marks the error as seen. Otherwise asyncio logs it if nobody awaits the future.
            waiter.exception()

"""Keeps a shard with its rows and its log, for tests that tell one story each."""

from __future__ import annotations

from msgspec.structs import astuple
from spillway.broker.core import rows
from spillway.broker.core.entry import (
    ACK,
    REJECT,
    VERSION,
    VERSION_OF_HEADS,
    BreakerChange,
    Enqueue,
    Entry,
    Expire,
    Grant,
    HeadsEntry,
    Notes,
    Option,
    Settle,
    Trim,
    decode_entry,
    encode_entry,
)
from spillway.broker.core.queue_names import tenant_subject_of
from spillway.broker.core.shard import Effects, SettleStatus, Shard
from spillway.broker.core.view import MemoryView

NOW = 1_700_000_000_000
QUEUE = b"d\0t\0k"
OTHER = b"d\0t\0l"

# The letters of the rows that sum up a shard, whatever messages it has.
TOTALS = {b"A", b"M", b"R", b"S", b"V", b"b", rows.STATS, rows.CLOCK}


class Log:
    """A shard, the rows of its last checkpoint, and its log."""

    def __init__(self, version: int = VERSION) -> None:
        self.view = MemoryView()
        self.shard = Shard(self.view)
        self.entries: list[tuple[int, bytes]] = []
        self.saved = 0
        self.version_of_notes = version

    def apply(
        self,
        enqueues: list[Enqueue] | None = None,
        settles: list[Settle] | None = None,
        grants: list[Grant] | None = None,
        breakers: list[BreakerChange] | None = None,
        expires: list[Expire] | None = None,
        now: int = NOW,
        trims: list[Trim] | None = None,
        purges: list[bytes] | None = None,
        redrives: list[bytes] | None = None,
        dead_purges: list[bytes] | None = None,
        notes: Notes | None = None,
    ) -> Effects:
        """Applies one entry, encoded and decoded again."""
        entry = Entry(
            2,  # the last version without notes
            now,
            enqueues or [],
            settles or [],
            expires or [],
            breakers or [],
            grants or [],
            ["c"],
            trims or [],
            purges or [],
            redrives or [],
            dead_purges or [],
        )
        if notes is not None or self.version_of_notes > VERSION_OF_HEADS:
            entry = HeadsEntry(self.version_of_notes, *astuple(entry)[1:], notes=notes)
        self.entries.append((len(self.entries) + 1, encode_entry(entry)))
        effects = Effects()
        self.shard.apply(len(self.entries), decode_entry(self.entries[-1][1]), effects)
        return effects

    def enqueue(
        self,
        *bodies: bytes,
        name: bytes = QUEUE,
        producer: str = "",
        first: int = 0,
        options: dict[int, Option] | None = None,
        now: int = NOW,
    ) -> Effects:
        """Enqueues messages to one queue."""
        return self.apply(
            [Enqueue(producer, first, [name] * len(bodies), list(bodies), None, options)], now=now
        )

    def grant(self, messages: int, name: bytes = QUEUE) -> int:
        """Leases the first messages of a queue. Returns the fencing token."""
        (queue,) = self.apply(grants=[Grant(name, messages, NOW + 1_000, 0)]).granted
        assert queue is not None
        return queue.token

    def settle(
        self,
        token: int,
        position: int,
        outcome: int,
        sequence: int = 0,
        argument: int = 0,
        reason: str = "",
    ) -> int:
        """Settles a lease. Returns the status."""
        (status,) = self.apply(
            settles=[Settle(token, position, sequence, outcome, argument, reason)]
        ).settled
        return status

    def checkpoint(self) -> None:
        """Saves the shard."""
        self.view.commit(self.shard.checkpoint())
        self.saved = len(self.entries)

    def restart(self) -> Shard:
        """Replaces the shard by a new one, made from the rows and the rest of the log."""
        self.shard = Shard(self.view)
        for index, command in self.entries[self.saved :]:
            self.shard.apply(index, decode_entry(command))
        return self.shard

    def reject(self, count: int, name: bytes = QUEUE, reason: str = "no") -> list[bytes]:
        """Dead-letters the first messages, one after the other. Returns the keys of the dead
        letters."""
        keys = []
        for _ in range(count):
            token = self.grant(1, name)
            queue = self.shard.leases[token]
            self.shard.ensure(queue, 1)
            keys.append(dead_key(name, queue.front[0].sequence))
            assert self.settle(token, 0, REJECT, reason=reason) == SettleStatus.OK
        return keys

    def finish(self, count: int, name: bytes = QUEUE) -> list[bytes]:
        """Leases and acknowledges the first messages. Returns their bodies."""
        token = self.grant(count, name)
        queue = self.shard.leases[token]
        self.shard.ensure(queue, count)
        run = queue.front[:count]
        assert self.settle(token, count, ACK, run[-1].sequence) == SettleStatus.OK
        return [m.body for m in run]

    def bodies(self, name: bytes = QUEUE) -> list[bytes]:
        """Returns the bodies of all messages of a queue, in order, after a restart."""
        self.restart()
        queue = self.shard.open(name)
        return [m.body for m in self.shard.messages(queue)] if queue is not None else []


def dead_key(name: bytes, sequence: int) -> bytes:
    """Returns the key of a dead letter's row."""
    return rows.DEAD + tenant_subject_of(name) + b"\0" + sequence.to_bytes(8, "big")

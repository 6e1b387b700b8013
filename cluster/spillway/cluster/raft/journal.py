"""Stores the Raft log, term and vote of every group of a process in one key-value store.

`JournalStore` collects the changes of all groups in one batch, so that they share a write and a
sync. `GroupJournal` is one group's log. It keeps the newest entries in memory, and has the methods
that the library pysyncobj expects of a journal. These are the rows:

    FF FF FF FF N             node row: format, cluster, node id, incarnation, formed, recovering,
                              founders, cluster id (msgpack)
    FF FF FF FF W             number of the last write (8 bytes); see `disk`
    <group> H                 term (8 bytes) and vote
    <group> E <index>         entry: term (8 bytes), command
    <group> I                 only while a snapshot is being installed: the applied index
                              before it (8 bytes)
    <group> C                 configuration as of the first entry: its index (8 bytes),
                              Configuration.encode
    <group> A                 incarnation of the store that may vote and acknowledge
                              (see `recovery`)

Changes collect in the store's batch. `write` hands the batch to the disk, and `sync` makes it
durable. Nothing that depends on it may leave the node before that (R2, sync before send). If you
change the format of a row, raise FORMAT.

A group's journal refuses what would break Raft: a gap, a lower term, a second vote in a term, and
the loss of a committed or applied entry (R4, our own log). Each of these is a bug, so it raises
LogViolation, and the process ends.
"""

from __future__ import annotations

import bisect
import secrets
import struct
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from spillway.cluster.errors import (
    REPLACE_HINT,
    LogViolation,
    StorageDamaged,
    StorageFailed,
    StoreRefused,
)
from spillway.cluster.raft.configuration import Configuration, decode_configuration
from spillway.cluster.raft.disk import Disk, RocksDisk
from spillway.cluster.raft.guard import LogEntry
from spillway.cluster.raft.node_row import NodeRow
from spillway.cluster.raft.seam import CONFIGURATION, NO_OP, REGULAR
from spillway.cluster.raft.wire import NUMBER_MAX
from spillway.system.telemetry.metrics import Histogram

# Format 1 had no configurations, and format 2 had no A rows for founding members. Both are still
# read, and the host upgrades them when it starts.
FORMAT = 3
ENTRY_OVERHEAD_BYTES = 64  # roughly what an entry costs beside its command
NODE_KEY = b"\xff\xff\xff\xffN"
_KEY = struct.Struct(">IcQ")
_TERM = struct.Struct("<Q")
_INDEX_MAX = (1 << 64) - 1
_TYPES = (REGULAR, NO_OP, CONFIGURATION)


class TermRun(NamedTuple):
    """Describes consecutive entries of one term."""

    first: int  # index of the first of them
    term: int


class LoggedConfiguration(NamedTuple):
    """Holds a configuration and the index of its entry."""

    entry: int  # 0 for the configuration that the group was founded with
    configuration: Configuration


class JournalStore:
    """Holds the rows of all groups of a node. Only the host writes."""

    def __init__(
        self,
        source: Path | Disk,
        cluster: str,
        node_id: str,
        incarnation: Callable[[], str] = lambda: secrets.token_hex(8),
    ) -> None:
        """Opens the store at a path, or on a disk. Raises StoreRefused if it belongs to another
        node or a newer version, is damaged, or is in use."""
        self.disk: Disk = RocksDisk(source) if isinstance(source, Path) else source
        self._batch = self.disk.batch()
        self.batch_bytes = 0
        self.syncs = Histogram()
        """How long syncs took, in microseconds."""
        self.groups: dict[int, GroupJournal] = {}
        self.founding = True
        """Whether the node starts with the replicas that the cluster is founded with. Otherwise
        `has_replica` knows which it has."""

        row = self.disk.get(NODE_KEY)
        if row is None:
            self.node = NodeRow(FORMAT, cluster, node_id, incarnation())
            self._put_node()
            return
        try:
            self.node = msgspec.msgpack.decode(row, type=NodeRow)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            self._refuse("its node row is damaged; restart this node with an empty data directory")

        if self.node.format > FORMAT:
            self._refuse(
                f"it has format {self.node.format}, written by a newer Spillway, and this version "
                f"reads up to {FORMAT}; start the newer version"
            )
        if (self.node.cluster, self.node.node_id) != (cluster, node_id):
            self._refuse(
                f"it belongs to node {self.node.node_id!r} of cluster {self.node.cluster!r}, not "
                f"to {node_id!r} of {cluster!r}; start that node, or use another directory"
            )
        self.founding = not self.node.formed or self.node.format < FORMAT

    def _refuse(self, why: str) -> None:
        self.disk.close()
        raise StoreRefused(f"the Raft log of this directory is not usable: {why}")

    def _put_node(self) -> None:
        batch = self.disk.batch()
        batch.put(NODE_KEY, msgspec.msgpack.encode(self.node))
        self.disk.write(batch)
        self.disk.sync()

    def change_node(self, **changes: Any) -> None:
        """Changes fields of the node row, durably. Raises StorageFailed."""
        self.node = msgspec.structs.replace(self.node, **changes)
        self._put_node()

    def has_replica(self, group: int) -> bool:
        """Tells whether the node has a log of a group, even if it is empty."""
        return (
            group not in self.node.dropped
            and self.disk.get(group.to_bytes(4, "big") + b"C") is not None
        )

    def journal(self, group: int, tail_bytes_max: int = 2 << 20, durable: int = 0) -> GroupJournal:
        """Opens the log of a group. `durable` is the last entry in its saved state. Raises
        StoreRefused if entries are missing or damaged."""
        journal = self.groups[group] = GroupJournal(self, group, tail_bytes_max, durable)
        return journal

    def drop(self, group: int) -> None:
        """Removes a replica's rows in the turn's batch. Keeps its term and vote, as the node may
        become a member again.

        The intent is durable on return: the next start finishes what a crash prevents. Raises
        StorageFailed."""
        self.change_node(dropped=sorted({*self.node.dropped, group}))
        self.groups.pop(group, None)
        name = group.to_bytes(4, "big")
        self.delete_range(name + b"A", name + b"H")
        self.delete_range(name + b"I", name + b"J")

    def put(self, key: bytes, value: bytes) -> None:
        """Adds a row to the turn's batch."""
        self._batch.put(key, value)
        self.batch_bytes += len(value) + ENTRY_OVERHEAD_BYTES

    def delete(self, key: bytes) -> None:
        """Removes a row in the turn's batch."""
        self._batch.delete(key)
        self.batch_bytes += ENTRY_OVERHEAD_BYTES

    def delete_range(self, begin: bytes, end: bytes) -> None:
        """Removes the rows of [begin, end) in the turn's batch."""
        self._batch.delete_range(begin, end)
        self.batch_bytes += ENTRY_OVERHEAD_BYTES

    def touch(self) -> None:
        """Gives the turn something to write and sync, without changing any row."""
        self.delete(NODE_KEY + b"-unused")

    def write(self) -> int:
        """Hands the turn's batch to the disk, without a sync. Returns its size in bytes, 0 if it
        was empty. Raises StorageFailed."""
        size = self.batch_bytes
        if size:
            batch, self._batch = self._batch, self.disk.batch()
            self.batch_bytes = 0
            self.disk.write(batch)
        return size

    def sync(self) -> None:
        """Makes every write durable. May run in a thread. Raises StorageFailed."""
        begin = time.perf_counter_ns()
        self.disk.sync()
        self.syncs.add((time.perf_counter_ns() - begin) // 1000)

    def rest(self) -> None:
        """Frees the memory of write buffers. Call it in quiet times, in a thread. Raises
        StorageFailed."""
        self.disk.rest()

    def synced(self) -> None:
        """Marks what the logs hold as durable. Call it on the loop after `sync`; no turn may have
        begun since `write`."""
        for journal in self.groups.values():
            if journal.synced != journal.last:
                journal.synced = journal.last
                if journal.tail_bytes > journal.tail_bytes_max:
                    journal.evict()

    def close(self) -> None:
        """Closes the disk."""
        self.disk.close()


class GroupJournal:
    """Holds one group's log, as a sequence that the library can use: entries without gaps, from
    index `first` to `last`.

    Memory has the newest `tail_bytes_max` bytes, and every entry that is not applied and synced
    yet. Older entries are read from the disk when somebody asks for them. The terms of all entries
    are in memory, as runs. A new log is empty, and its `first` is 0."""

    def __init__(
        self, store: JournalStore, group: int, tail_bytes_max: int, durable: int = 0
    ) -> None:
        self.store = store
        self.group = group
        self.tail_bytes_max = tail_bytes_max
        self.first = 0
        self.last = 0
        self.synced = 0  # index of the last durable entry
        self.commit = 0  # entries up to here are never cut off
        self.applied = 0  # nor up to here
        self.bytes = 0  # size of all entries, in memory or not
        self.tail_bytes = 0  # size of those in memory
        self._runs: list[TermRun] = []
        self._sizes: deque[int] = deque()  # one for every entry
        # The newest entries, which are in memory.
        self._tail: list[LogEntry] = []
        self._tail_first = 0
        # Caches the first entry if it is not in `_tail`, because the library often asks for it.
        self._head: LogEntry | None = None
        # The configuration as of the first entry, followed by the later ones in the log.
        self._configurations: list[LoggedConfiguration] = []
        self._name = group.to_bytes(4, "big")
        self._load(durable)

    def _load(self, durable: int) -> None:
        disk = self.store.disk
        founded = disk.get(self._name + b"C")
        if founded is not None:
            if len(founded) < _TERM.size:
                raise self._damaged("its configuration row is truncated")
            self._configurations.append(
                LoggedConfiguration(
                    _TERM.unpack_from(founded)[0], self._decode(founded[_TERM.size :])
                )
            )

        term_and_vote = disk.get(self._name + b"H")
        self._term, self._vote = (
            self._unpack_term_and_vote(term_and_vote) if term_and_vote else (0, None)
        )

        for key, value in disk.scan(self._key(0), self._key(_INDEX_MAX)):
            index = int.from_bytes(key[-8:], "big")
            if self.last and index != self.last + 1:
                raise StoreRefused(
                    f"the log of group {self.group} lacks the entries {self.last + 1} to "
                    f"{index - 1}; restart this node with an empty data directory"
                )
            if (
                len(key) != _KEY.size
                or len(value) <= _TERM.size
                or value[_TERM.size : _TERM.size + 1] not in _TYPES
            ):
                raise self._damaged(f"the row of entry {index} is not an entry")
            term = _TERM.unpack_from(value)[0]
            if self._runs and term < self._runs[-1].term:
                raise self._damaged(f"entry {index} has term {term}, after {self._runs[-1].term}")
            self._append(LogEntry(value[_TERM.size :], index, term))
            if self.tail_bytes > self.tail_bytes_max:
                # The log may be long, if it was kept for a replica that is behind.
                self._evict(durable)

        if self.last > 1 and not term_and_vote:
            raise StoreRefused(
                f"term and vote of group {self.group} are lost; restart this node with an empty "
                "data directory"
            )
        if (
            max(
                self._term,
                self.last,
                self._runs[-1].term if self._runs else 0,
                *[at for at, _ in self._configurations],
            )
            > NUMBER_MAX
        ):
            raise self._damaged("a term or an index is out of range")
        self.synced = self.last

        intent = disk.get(self._name + b"I")
        if intent is not None and len(intent) != _TERM.size:
            raise self._damaged("its row of the snapshot that is being installed has a wrong size")
        self.install_above: int | None = None if intent is None else _TERM.unpack(intent)[0]
        admitted = disk.get(self._name + b"A")
        self.admitted: str | None = None if admitted is None else self._text(admitted)

    def _unpack_term_and_vote(self, term_and_vote: bytes) -> tuple[int, str | None]:
        if len(term_and_vote) < _TERM.size:
            raise self._damaged("its row of term and vote is truncated")
        return _TERM.unpack_from(term_and_vote)[0], self._text(term_and_vote[_TERM.size :]) or None

    def _text(self, value: bytes) -> str:
        try:
            return value.decode()
        except UnicodeDecodeError:
            raise self._damaged(f"{value!r} is not a name") from None

    def _damaged(self, why: str) -> StorageDamaged:
        return StorageDamaged(f"the log of group {self.group} is damaged: {why}. {REPLACE_HINT}")

    def _decode(self, data: bytes) -> Configuration:
        try:
            return decode_configuration(data)
        except ValueError as e:
            raise self._damaged(str(e)) from None

    def _key(self, index: int) -> bytes:
        return _KEY.pack(self.group, b"E", index)

    def _append(self, entry: LogEntry) -> None:
        command, index, term = entry
        size = len(command) + ENTRY_OVERHEAD_BYTES
        if not self._tail:
            self._tail_first = index
        if not self.first:
            self.first = index
        if not self._runs or self._runs[-1].term != term:
            self._runs.append(TermRun(index, term))
        if command[:1] == CONFIGURATION and (
            not self._configurations or index > self._configurations[-1].entry
        ):
            self._configurations.append(LoggedConfiguration(index, self._decode(command[1:])))
        self.last = index
        self._tail.append(entry)
        self._sizes.append(size)
        self.bytes += size
        self.tail_bytes += size

    # The library's interface of a journal, with its names

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Appends an entry. Raises LogViolation on a gap or a lower term."""
        if self.last and (idx != self.last + 1 or term < self._runs[-1].term):
            raise LogViolation(
                f"group {self.group}: entry {idx} of term {term} after {self.last} of "
                f"{self._runs[-1].term}"
            )
        self._append(LogEntry(command, idx, term))
        self.store.put(_KEY.pack(self.group, b"E", idx), _TERM.pack(term) + command)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Cuts off the entries from a position on, because they conflict with the leader's. Raises
        LogViolation if one of them is committed or applied."""
        index = self.first + entryFrom
        if index > self.last:
            return
        if index <= self.commit or index <= self.applied:
            raise LogViolation(
                f"group {self.group}: cut at {index}, committed {self.commit}, applied "
                f"{self.applied}"
            )

        self.store.delete_range(self._key(index), self._key(_INDEX_MAX))
        del self._tail[index - self._tail_first :]
        for _ in range(self.last - index + 1):
            size = self._sizes.pop()
            self.bytes -= size
            self.tail_bytes -= size
        while self._runs[-1].first >= index:
            self._runs.pop()
        while self._configurations and self._configurations[-1].entry >= index:
            self._configurations.pop()
        self.last = index - 1
        self.synced = min(self.synced, self.last)

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Raises LogViolation: the library's own compaction is off."""
        raise LogViolation("compaction is the host's")

    def clear(self) -> None:
        """Raises LogViolation: the library's own snapshots are off."""
        raise LogViolation("snapshots are the host's")

    def __getitem__(self, item: Any) -> Any:
        if item.__class__ is int:
            if item == -1:
                return self._tail[-1]
            if item == 0:
                return self._first_entry()
            return self.entries(self.first + item, self.first + item + 1)[0]
        start, stop, _ = item.indices(self.last - self.first + 1)
        return self.entries(self.first + start, self.first + stop)

    def __len__(self) -> int:
        return self.last - self.first + 1 if self.first else 0

    def onOneSecondTimer(self) -> None:
        """Does nothing: the library's own journal saves its commit index then."""

    def _destroy(self) -> None:
        """Does nothing: the owner of the store closes it."""

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Sets the commit index, up to which nothing may be cut off. It is not stored: a leader
        finds it again when a majority answers."""
        if raftCommitIndex < self.commit:
            raise LogViolation(
                f"group {self.group}: the commit index goes back from {self.commit} to "
                f"{raftCommitIndex}"
            )
        self.commit = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        """Returns the commit index. It is at least 1: the first entry is the same everywhere."""
        return max(1, self.commit)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Stores term and vote. Raises LogViolation if the term goes back or a vote is changed."""
        if term < self._term or (
            term == self._term and self._vote is not None and self._vote != votedForNodeId
        ):
            raise LogViolation(
                f"group {self.group}: term {self._term}, vote {self._vote} to {term}, "
                f"{votedForNodeId}"
            )
        self._term, self._vote = term, votedForNodeId
        self.store.put(self._name + b"H", _TERM.pack(term) + (votedForNodeId or "").encode())

    def getCurrentTerm(self) -> int:
        """Returns the stored term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:
        """Returns the stored vote."""
        return self._vote

    # Reading, compaction, snapshots and configurations

    def _first_entry(self) -> LogEntry:
        if self._tail_first == self.first:
            return self._tail[0]
        if self._head is None or self._head.index != self.first:
            self._head = self._read(self.first, self.first + 1)[0]
        return self._head

    def _read(self, begin: int, end: int) -> list[LogEntry]:
        rows = list(self.store.disk.scan(self._key(begin), self._key(end)))
        if len(rows) != end - begin:
            raise StorageFailed(
                f"the log of group {self.group} lacks entries of {begin} to {end - 1} on disk"
            )
        return [
            LogEntry(value[_TERM.size :], begin + i, _TERM.unpack_from(value)[0])
            for i, (_, value) in enumerate(rows)
        ]

    def entries(self, begin: int, end: int) -> list[LogEntry]:
        """Returns the entries of [begin, end), from memory or disk. The log must have them all."""
        tail = self._tail_first
        if begin >= tail:
            return self._tail[begin - tail : end - tail]
        return self._read(begin, min(end, tail)) + self._tail[: max(0, end - tail)]

    def entries_up_to(self, begin: int, end: int, size_max: int) -> list[LogEntry]:
        """Returns the first entries of [begin, end) that fit into `size_max` bytes, but at least
        one."""
        sizes, at = self._sizes, begin - self.first
        size = sizes[at]
        stop = begin + 1
        while stop < end:
            at += 1
            size += sizes[at]
            if size > size_max:
                break
            stop += 1
        return self.entries(begin, stop)

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry, or None if the log does not have it."""
        if not self.first <= index <= self.last or not self.first:
            return None
        last = self._runs[-1]
        return last.term if index >= last.first else self._run_of(index).term

    def term_start(self, index: int) -> int:
        """Returns the index at which the term of the entry `index` begins in the log."""
        return max(self.first, self._run_of(index).first)

    def _run_of(self, index: int) -> TermRun:
        return self._runs[bisect.bisect_right(self._runs, (index, _INDEX_MAX)) - 1]

    def evict(self) -> None:
        """Frees the memory of the oldest entries that are applied and synced, down to three
        quarters of the limit."""
        self._evict(min(self.applied, self.synced))

    def _evict(self, upto: int) -> None:
        # The entry `upto` stays in memory. All later ones may be cut off, and the last entry of the
        # log must always be in memory.
        limit = min(upto, self.last) - self._tail_first
        drop = 0
        while drop < limit and self.tail_bytes > self.tail_bytes_max * 3 // 4:
            self.tail_bytes -= len(self._tail[drop].command) + ENTRY_OVERHEAD_BYTES
            drop += 1
        if drop:
            del self._tail[:drop]
            self._tail_first += drop

    def compact(self, upto: int, keep_bytes: int) -> int:
        """Removes entries below `upto` from the log; returns how many. Their effects must be
        durable in the state.

        Keeps the newest `keep_bytes` for followers that are merely slow, and two entries that the
        library needs."""
        limit = min(upto, self.applied, self.commit, self.last - 1) - self.first
        drop, sizes = 0, self._sizes
        while drop < limit and self.bytes > keep_bytes:
            self.bytes -= sizes.popleft()
            drop += 1

        if drop:
            first = self.first + drop
            self.store.delete_range(self._key(self.first), self._key(first))

            inside = max(0, first - self._tail_first)
            for entry in self._tail[:inside]:
                self.tail_bytes -= len(entry.command) + ENTRY_OVERHEAD_BYTES
            del self._tail[:inside]
            self._tail_first = max(self._tail_first, first)
            self.first = first

            runs = self._runs
            while len(runs) > 1 and runs[1].first <= first:
                runs.pop(0)
            configurations = self._configurations
            if len(configurations) > 1 and configurations[1].entry <= first:
                while len(configurations) > 1 and configurations[1].entry <= first:
                    configurations.pop(0)
                self._store_first_configuration()
        return drop

    def restart(self, index: int, term: int, configuration: LoggedConfiguration | None) -> None:
        """Begins the log anew after a snapshot, with the snapshot's last entry (index, term) alone.

        `configuration` is the one in the snapshot, or None if the group still has the one that it
        was founded with."""
        if index <= self.applied:
            raise LogViolation(
                f"group {self.group}: a snapshot ends at {index}, but {self.applied} is applied"
            )

        self.store.delete_range(self._key(0), self._key(_INDEX_MAX))
        self.first = self.last = self.synced = 0
        self.bytes = self.tail_bytes = 0
        self._runs, self._tail, self._head = [], [], None
        self._sizes.clear()
        self._configurations = (
            self._configurations[:1] if configuration is None else [configuration]
        )
        self._store_first_configuration()
        self.commit = self.applied = index
        self.add(NO_OP, index, term)

    def found(self, configuration: Configuration) -> None:
        """Sets the configuration that the group was founded with, unless the disk already has
        one."""
        if not self._configurations or self._configurations[0].entry > self.first:
            self._configurations.insert(0, LoggedConfiguration(0, configuration))
            self._store_first_configuration()

    def _store_first_configuration(self) -> None:
        index, configuration = self._configurations[0]
        self.store.put(self._name + b"C", _TERM.pack(index) + configuration.encode())

    @property
    def configuration(self) -> Configuration:
        """The last configuration in the log, committed or not. It is the same object until another
        one follows."""
        return self._configurations[-1].configuration

    @property
    def configuration_index(self) -> int:
        """Index of the entry with `configuration`; 0 for the one that the group was founded
        with."""
        return self._configurations[-1].entry

    @property
    def configuration_before(self) -> Configuration | None:
        """The configuration before the last one. None if it is no longer kept, as the last one was
        committed long ago."""
        return self._configurations[-2].configuration if len(self._configurations) > 1 else None

    def begin_install(self, applied: int) -> None:
        """Notes that a snapshot is to replace the state, whose last entry is `applied`. If the node
        crashes, its next start checks whether that has happened."""
        self.install_above = applied
        self.store.put(self._name + b"I", _TERM.pack(applied))

    def end_install(self) -> None:
        """Notes that the state and the log agree again."""
        self.install_above = None
        self.store.delete(self._name + b"I")

    def admit(self, incarnation: str) -> None:
        """Lets this replica vote and acknowledge."""
        self.admitted = incarnation
        self.store.put(self._name + b"A", incarnation.encode())

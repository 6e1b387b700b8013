"""Writes each table as a folder of Parquet files, which readers find by a wildcard.

A commit stages its files where readers do not look, and then creates the next numbered record in
`_commits`, which only one writer can do. Only then are the files moved into the tables. The next
writer finishes those moves after a crash. A writer that wakes up late finds its staged files gone,
and so changes nothing.
"""

from __future__ import annotations

import io
import re
import secrets
import time
from collections.abc import Iterator, Set
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import msgspec
from arro3.core import Array, DataType, Table
from arro3.io import read_parquet, write_parquet
from obstore.exceptions import AlreadyExistsError, BaseError
from spillway.archive.events import EPOCH, ms_of
from spillway.system.stores.clouds import reason
from spillway.warehouse import layout
from spillway.warehouse.layout import ACCEPTED_AT, IDENTIFIES, KEY_DIGEST, USERS, Columns, Tables
from spillway.warehouse.rows import IDENTITY_COLUMNS, Batch, Identity, Row, identity_of
from spillway.warehouse.writers import user_tree
from spillway.warehouse.writers.files import Files, open_files
from spillway.warehouse.writers.interface import (
    STEP_SECONDS,
    Busy,
    Connection,
    Erasures,
    Progress,
    WarehouseError,
)
from spillway.warehouse.writers.repeats import EventFile, drop_repeats, missing_rows
from spillway.warehouse.writers.user_tree import Buffer, Change, Flush

COMMITS, STAGED = "_commits", "_staged"
# arro3 cannot read single columns. So each file of rows has a small copy in this folder, with only
# the columns by which erasures and reloads search.
KEYS = "_keys"
_KEY_COLUMNS = (*IDENTITY_COLUMNS, KEY_DIGEST)
USER_CHANGES = "_user_changes"  # the buffers of `user_tree`
# The file of a table that has all its columns and no rows. It sorts first, for readers that take
# the columns from the first file.
COLUMNS_FILE = "0-columns.parquet"
_EVENTS_FILE = re.compile(r".*/(\d+)-(\d+)-\d+\.parquet")  # first and last time, and the commit
_USERS_FILE = re.compile(r"users/hash([01]*)\.parquet")  # how the hashes of its ids begin
_BUFFER_FILE = re.compile(r".*/hash([01]+)-\d{12}-(\d+)-(\d+)")  # node, commit, size, oldest time
_MICROSECOND = timedelta(microseconds=1)
_ARROW_TYPES = {
    layout.TEXT: DataType.string(),
    layout.NUMBER: DataType.float64(),
    layout.BOOLEAN: DataType.bool(),
    layout.TIMESTAMP: DataType.timestamp("us", tz="UTC"),
}


class _Commit(msgspec.Struct):
    """Is one record in `_commits`."""

    progress: Progress | None = None
    tables: Tables = {}
    deletes: list[str] = []  # These paths are never used again.
    moves: dict[str, str] = {}  # staged path -> path in a table


def connect(connection: Connection) -> ParquetWriter:
    """Raises WarehouseError."""
    with _translated_errors():
        return ParquetWriter(open_files(connection, STAGED))


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except (BaseError, OSError) as error:
        raise WarehouseError(reason(error).replace("AWS_REGION", "region")) from None
    except msgspec.DecodeError:
        raise WarehouseError(
            f"a file in {COMMITS} or {USER_CHANGES} is damaged; choose another folder"
        ) from None


def _record_path(number: int) -> str:
    return f"{COMMITS}/{number:012}.json"


class ParquetWriter:
    """A Writer for one folder. It also implements EventFiles and UserFiles."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._number = max(self._numbered(COMMITS).values(), default=0)
        last = _Commit()
        if self._number:
            last = msgspec.json.decode(files.read(_record_path(self._number)), type=_Commit)
            self._publish(last)
        self.tables, self.progress = last.tables, last.progress
        self._next = _Commit()

    def _numbered(self, folder: str) -> dict[str, int]:
        """Returns the files of a folder of ours, each with the number of its commit."""
        return {
            path: int(found[1])
            for path in self._files.paths(folder)
            if (found := re.match(rf"{folder}/(\d{{12}})\.", path))
        }

    def _stage(self, path: str, content: bytes) -> None:
        staged = f"{STAGED}/{self._number + 1:012}.{secrets.token_hex(8)}"
        self._files.create(staged, content)
        self._next.moves[staged] = path

    def _stage_rows(self, path: str, columns: Columns, rows: list[Row]) -> None:
        keys = {name: columns[name] for name in _KEY_COLUMNS if name in columns}
        self._stage(path, _encoded(columns, rows))
        self._stage(_keys_path(path), _encoded(keys, rows))

    def _commit_staged(self) -> None:
        record, self._next = self._next, _Commit()
        record.progress, record.tables = self.progress, self.tables
        self._number += 1
        try:
            self._files.create(_record_path(self._number), msgspec.json.encode(record))
        except (AlreadyExistsError, FileExistsError):
            raise Busy from None
        # The number may have been free only because a later commit has removed its record.
        records = self._numbered(COMMITS)
        if max(records.values()) > self._number:
            raise Busy
        self._publish(record)
        for path, number in records.items():
            if number < self._number:
                self._files.delete(path)

    def _publish(self, record: _Commit) -> None:
        # These go first, because their rows may be in the new files.
        for path in record.deletes:
            self._files.delete(path)
        for staged, number in self._numbered(STAGED).items():
            if staged in record.moves:
                self._files.move(staged, record.moves[staged])
            elif number <= self._number:  # its writer was killed or overtaken
                self._files.delete(staged)

    def commit(self, batch: Batch, progress: Progress) -> None:
        """See Writer."""
        with _translated_errors():
            drop_repeats(self, batch, progress.reloading_until_ms)
            for table, columns in batch.tables.items():
                if columns != self.tables.get(table):
                    self._stage(f"{table}/{COLUMNS_FILE}", _encoded(columns, []))
            self.tables, self.progress = batch.tables, progress
            for table, offered in batch.rows.items():
                if rows := missing_rows(self, table, offered, progress.reloading_until_ms):
                    first, last = ms_of(rows[0][ACCEPTED_AT]), ms_of(rows[-1][ACCEPTED_AT])
                    path = f"{table}/{first}-{last}-{self._number + 1}.parquet"
                    self._stage_rows(path, self.tables[table], rows)
            if users := batch.users:
                user_tree.change(self, users)  # commits all that is staged
            else:
                self._commit_staged()

    def event_files(self, table: str, first_ms: int, last_ms: int) -> list[EventFile]:
        """See EventFiles."""
        return [
            EventFile(int(found[1]), int(found[2]), found[0])
            for found in self._matching(table, _EVENTS_FILE)
            if int(found[1]) <= last_ms and int(found[2]) >= first_ms
        ]

    def identities(self, table: str, file: EventFile, ids: set[str]) -> list[Identity]:
        """See EventFiles."""
        return [identity_of(row) for row in self._keys_with(file.handle, "id", ids)]

    def _matching(self, folder: str, form: re.Pattern[str]) -> list[re.Match[str]]:
        return [found for path in self._files.paths(folder) if (found := form.fullmatch(path))]

    def _read(self, path: str) -> Table:
        return read_parquet(io.BytesIO(self._files.read(path))).read_all()

    def _keys_with(self, path: str, column: str, values: Set[str] | None) -> list[Row]:
        """Returns the keys of a file's rows that have one of some values, or with None of all."""
        try:
            keys = self._read(_keys_path(path))
        except FileNotFoundError:  # the customer has deleted the copy
            keys = self._read(path)
        if values is not None and values.isdisjoint(keys[column].to_pylist()):
            return []
        return [row for row in _rows_in(keys) if values is None or row[column] in values]

    def leaves(self) -> set[str]:
        """See UserFiles."""
        return {found[1] for found in self._matching(USERS, _USERS_FILE)}

    def buffers(self) -> dict[str, Buffer]:
        """See UserFiles."""
        buffers: dict[str, Buffer] = {}
        for found in self._matching(USER_CHANGES, _BUFFER_FILE):
            node, size, oldest_ms = found[1], int(found[2]), int(found[3])
            earlier = buffers.get(node, Buffer(0, oldest_ms))
            buffers[node] = Buffer(earlier.size + size, min(earlier.oldest_ms, oldest_ms))
        return buffers

    def _buffer_paths(self, node: str) -> list[str]:
        return [
            found[0] for found in self._matching(USER_CHANGES, _BUFFER_FILE) if found[1] == node
        ]

    def read_leaf(self, node: str) -> list[Row]:
        """See UserFiles."""
        return _rows_in(self._read(_users_path(node)))

    def read_buffer(self, node: str) -> list[Change]:
        """See UserFiles."""
        return [
            change
            for path in self._buffer_paths(node)
            for change in msgspec.msgpack.decode(self._files.read(path), type=list[Change])
        ]

    def save(self, flush: Flush) -> None:
        """See UserFiles."""
        if flush.node:
            self._next.deletes += self._buffer_paths(flush.node)
        if len(flush.leaves) > 1:
            self._next.deletes += _users_path(flush.node), _keys_path(_users_path(flush.node))
        for node, rows in flush.leaves.items():
            self._stage_rows(_users_path(node), self.tables[USERS], rows)
        for node, changes in flush.passed_on.items():
            content = msgspec.msgpack.encode(changes)
            oldest_ms = ms_of(min(change.accepted_at for change in changes))
            name = f"hash{node}-{self._number + 1:012}-{len(content)}-{oldest_ms}"
            self._stage(f"{USER_CHANGES}/{name}", content)
        self._commit_staged()

    def merge_users(self) -> int | None:
        """See Writer."""
        with _translated_errors():
            return user_tree.drain(self, time.monotonic() + STEP_SECONDS)

    def erase(self, erasures: Erasures, after: str) -> str:
        """See Writer. `after` is the last file that is finished."""
        deadline = time.monotonic() + STEP_SECONDS
        with _translated_errors():
            stopped_at = self._erase_until(deadline, erasures, after)
            if self._next.moves:
                self._commit_staged()
        return stopped_at

    def _erase_until(self, deadline: float, erasures: Erasures, after: str) -> str:
        for table in sorted(name for name in self.tables if name >= after.partition("/")[0]):
            # Buffers are not searched, so they must be empty. `identifies` has had its turn.
            if table == USERS and user_tree.drain(self, deadline) is not None:
                return USERS
            for found in self._matching(table, _USERS_FILE if table == USERS else _EVENTS_FILE):
                if (path := found[0]) > after:
                    self._erase_in(table, path, erasures)
                    if time.monotonic() > deadline:
                        return path
        return ""

    def _erase_in(self, table: str, path: str, erasures: Erasures) -> None:
        def is_erased(row: Row) -> bool:
            until = max(erasures.get("", EPOCH), erasures.get(row[KEY_DIGEST], EPOCH))
            return bool(row[ACCEPTED_AT] <= until)

        digests = None if "" in erasures else erasures.keys()
        if not any(map(is_erased, self._keys_with(path, KEY_DIGEST, digests))):
            return
        rows = _rows_in(self._read(path))
        self._stage_rows(path, self.tables[table], [row for row in rows if not is_erased(row)])
        if table == IDENTIFIES:
            user_tree.erase(self, filter(is_erased, rows))

    def close(self) -> None:
        """See Writer."""


def _users_path(node: str) -> str:
    return f"{USERS}/hash{node}.parquet"


def _keys_path(path: str) -> str:
    """Leaves out the ending, so that no reader's wildcard finds the copy."""
    return f"{KEYS}/{path.removesuffix('.parquet').replace('/', '.')}"


def _encoded(columns: Columns, rows: list[Row]) -> bytes:
    arrays: dict[str, Any] = {}
    for name, kind in columns.items():
        values = [row.get(name) for row in rows]
        if kind == layout.TIMESTAMP:
            values = [value and (value - EPOCH) // _MICROSECOND for value in values]
            arrays[name] = Array(values, DataType.int64()).cast(_ARROW_TYPES[kind])
        else:
            arrays[name] = Array(values, _ARROW_TYPES[kind])
    file = io.BytesIO()
    write_parquet(Table.from_pydict(arrays), file, compression="snappy")
    return file.getvalue()


def _rows_in(table: Table) -> list[Row]:
    columns = []
    for column in table.columns:
        if DataType.is_timestamp(column.type):
            counts = column.cast(DataType.int64()).to_pylist()
            columns.append(
                [None if count is None else EPOCH + count * _MICROSECOND for count in counts]
            )
        else:
            columns.append(column.to_pylist())
    names = table.column_names
    return [dict(zip(names, values, strict=True)) for values in zip(*columns, strict=True)]

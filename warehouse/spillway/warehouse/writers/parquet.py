"""Writes each table as a folder of Parquet files, which readers find by a wildcard.

A commit stages its files where readers do not look, and then creates the next numbered record in
`_commits`, which only one writer can do. Only then are the files moved into the tables. The next
writer finishes those moves after a crash. A writer that wakes up late finds its staged files gone,
and so changes nothing.
"""

from __future__ import annotations

import hashlib
import io
import re
import secrets
import time
from collections import defaultdict
from collections.abc import Iterator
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
from spillway.warehouse.layout import ACCEPTED_AT, KEY_DIGEST, USERS, Columns, Tables
from spillway.warehouse.rows import Batch, Row, UserChange
from spillway.warehouse.writers.files import Files, open_files
from spillway.warehouse.writers.interface import (
    STEP_SECONDS,
    Busy,
    Connection,
    Erasures,
    Progress,
    WarehouseError,
)

COMMITS, STAGED = "_commits", "_staged"
USERS_IN_FILE_MAX = 20_000  # a fuller file is split in two
# The file of a table that has all its columns and no rows. It sorts first, for readers that take
# the columns from the first file.
COLUMNS_FILE = "0-columns.parquet"
_EVENTS_FILE = re.compile(r".*/(\d+)-(\d+)-\d+\.parquet")  # first and last time, and the commit
_USERS_FILE = re.compile(r"users/hash([01]*)\.parquet")  # how the hashes of its ids begin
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
        raise WarehouseError(f"the folder {COMMITS} is damaged; choose another folder") from None


def _record_path(number: int) -> str:
    return f"{COMMITS}/{number:012}.json"


class ParquetWriter:
    """A Writer for one folder."""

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

    def _stage(self, path: str, columns: Columns, rows: list[Row]) -> None:
        staged = f"{STAGED}/{self._number + 1:012}.{secrets.token_hex(8)}"
        self._files.create(staged, _encoded(columns, rows))
        self._next.moves[staged] = path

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
            for table, columns in batch.tables.items():
                if columns != self.tables.get(table):
                    self._stage(f"{table}/{COLUMNS_FILE}", columns, [])
            self.tables, self.progress = batch.tables, progress
            for table, rows in batch.rows.items():
                first, last = ms_of(rows[0][ACCEPTED_AT]), ms_of(rows[-1][ACCEPTED_AT])
                if first <= progress.reloading_until_ms:
                    stored = self._ids_between(table, first, last)
                    rows = [row for row in rows if row["id"] not in stored]
                if rows:
                    path = f"{table}/{first}-{last}-{self._number + 1}.parquet"
                    self._stage(path, self.tables[table], rows)
            if batch.users:
                self._change_users(batch.users)
            self._commit_staged()

    def _ids_between(self, table: str, first: int, last: int) -> set[str]:
        return {
            row_id
            for path in self._files.paths(table)
            if (times := _EVENTS_FILE.fullmatch(path))
            and int(times[1]) <= last
            and int(times[2]) >= first
            for row_id in self._read(path)["id"].to_pylist()
        }

    def _read(self, path: str) -> Table:
        return read_parquet(io.BytesIO(self._files.read(path))).read_all()

    def _change_users(self, changes: dict[str, UserChange]) -> None:
        stored = {
            found[1] for path in self._files.paths(USERS) if (found := _USERS_FILE.fullmatch(path))
        }
        split = {prefix[:length] for prefix in stored for length in range(len(prefix))}
        by_prefix = defaultdict(list)
        for user in changes:
            bits, length = _hash_bits(user), 0
            while bits[:length] in split:
                length += 1
            by_prefix[bits[:length]].append(user)
        for prefix, users in by_prefix.items():
            rows = _rows_in(self._read(_users_path(prefix))) if prefix in stored else []
            by_id = {row["id"]: row for row in rows}
            for user in users:
                by_id[user] = changes[user].applied_to(by_id.get(user, {}))
            self._stage_users(prefix, list(by_id.values()))

    def _stage_users(self, prefix: str, rows: list[Row]) -> None:
        if len(rows) <= USERS_IN_FILE_MAX:
            self._stage(_users_path(prefix), self.tables[USERS], rows)
            return
        self._next.deletes.append(_users_path(prefix))
        for half in (f"{prefix}0", f"{prefix}1"):
            self._stage_users(half, [row for row in rows if _hash_bits(row["id"]).startswith(half)])

    def erase(self, erasures: Erasures, after: str) -> str:
        """See Writer. `after` is the last file that is finished."""
        deadline = time.monotonic() + STEP_SECONDS
        with _translated_errors():
            stopped_at = ""
            for table, path in self._files_after(after):
                self._erase_in(table, path, erasures)
                if time.monotonic() > deadline:
                    stopped_at = path
                    break
            if self._next.moves:
                self._commit_staged()
        return stopped_at

    def _files_after(self, after: str) -> Iterator[tuple[str, str]]:
        for table in sorted(name for name in self.tables if name >= after.partition("/")[0]):
            for path in self._files.paths(table):
                if path > after and (_EVENTS_FILE.fullmatch(path) or _USERS_FILE.fullmatch(path)):
                    yield table, path

    def _erase_in(self, table: str, path: str, erasures: Erasures) -> None:
        stored = self._read(path)
        if erasures.keys().isdisjoint(["", *stored[KEY_DIGEST].to_pylist()]):
            return
        of_tenant = erasures.get("", EPOCH)
        kept = [
            row
            for row in _rows_in(stored)
            if row[ACCEPTED_AT] > max(of_tenant, erasures.get(row[KEY_DIGEST], EPOCH))
        ]
        if len(kept) < stored.num_rows:
            self._stage(path, self.tables[table], kept)

    def close(self) -> None:
        """See Writer."""


def _users_path(prefix: str) -> str:
    return f"{USERS}/hash{prefix}.parquet"


def _hash_bits(user: str) -> str:
    return f"{int.from_bytes(hashlib.sha256(user.encode()).digest()[:8]):064b}"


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

"""Keeps a tenant's Iceberg tables consistent with its progress, though each commits by itself.

A commit has three steps. Each fails if another writer has changed the same table meanwhile.

1. It notes beside the progress which tables it is about to change.
2. It changes these tables. Each skips the rows that it has already.
3. It stores the new progress, and removes the note.

A writer that freezes in step 2 could later add rows of a user who has been erased since. So an
erasure first fences the tables that are still noted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TypeVar

import msgspec
from botocore.exceptions import BotoCoreError, ClientError
from pydantic import ValidationError
from pyiceberg import exceptions
from pyiceberg.table import Table
from spillway.warehouse.layout import IDENTIFIES, STANDARD_TABLES, TEXT, USERS, Columns, Tables
from spillway.warehouse.rows import Batch, Identity, Row
from spillway.warehouse.writers import user_tree
from spillway.warehouse.writers.iceberg.catalogs import open_catalog
from spillway.warehouse.writers.iceberg.table import (
    append,
    columns_of,
    create,
    erase,
    event_files,
    fence,
    identities,
    newest_row_ms,
)
from spillway.warehouse.writers.iceberg.users import UserTables
from spillway.warehouse.writers.interface import (
    STEP_SECONDS,
    Busy,
    Connection,
    Erasures,
    Progress,
    WarehouseError,
)
from spillway.warehouse.writers.repeats import EventFile, drop_repeats, missing_rows

THREADS = 8  # one after another, 200 tables of a distant catalog would take too long
_PROGRESS = "_progress"  # a table without rows
_STATE = "spillway.state"  # its property
# S3 Tables and SeaweedFS refuse names that begin with an underscore, so these get a prefix. No
# event's table begins like the result, because snake case never has two underscores in a row.
_PREFIX = "spillway_"

T = TypeVar("T")


class _State(msgspec.Struct):
    progress: Progress | None = None
    changing: set[str] = set()  # the tables to which some writer may still commit


def _catalog_name(name: str) -> str:
    return _PREFIX + name if name.startswith("_") else name


def _layout_name(name: str) -> str:
    return name.removeprefix(_PREFIX) if name.startswith(f"{_PREFIX}_") else name


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except exceptions.CommitFailedException:
        raise Busy from None
    except msgspec.DecodeError:
        name = _catalog_name(_PROGRESS)
        raise WarehouseError(f"the table {name} is damaged; drop it to reload") from None
    except ValidationError:  # its text may quote credentials
        raise WarehouseError(
            "the response is not that of an Iceberg catalog; check the URL"
        ) from None
    except (OSError, BotoCoreError, ClientError, NotImplementedError) as error:
        raise WarehouseError(str(error).partition("\n")[0]) from None
    except Exception as error:
        if type(error).__module__ != exceptions.__name__:  # they have no common base class
            raise
        raise WarehouseError(str(error).partition("\n")[0]) from None


def _for_each(work: Callable[[str], T], names: Collection[str]) -> dict[str, T]:
    with ThreadPoolExecutor(THREADS) as threads:
        return dict(zip(names, threads.map(work, names), strict=True))


class IcebergWriter:
    """A Writer for one namespace. It also implements EventFiles."""

    def __init__(self, connection: Connection) -> None:
        self._namespace = _catalog_name(connection.schema)
        with _translated_errors(), ExitStack() as stack:
            self._catalog = open_catalog(connection, stack)
            # This is read first, so that no table is older than the progress.
            self._state_table = self._load(_PROGRESS) or self._create_state_table()
            state = msgspec.json.decode(self._state_table.properties.get(_STATE, "{}"), type=_State)
            self.progress, self._changing = state.progress, state.changing
            listed = self._catalog.list_tables(self._namespace)
            names = {_layout_name(name) for *_, name in listed if not name.startswith("_")}
            loaded = _for_each(self._load, names - {_PROGRESS})
            self._loaded = {name: table for name, table in loaded.items() if table}
            self.tables: Tables = {
                name: columns_of(table) if table else {} for name, table in loaded.items()
            }
            for name in STANDARD_TABLES:
                if self.tables.get(name) == {}:
                    raise self._taken(name)
            self._stack = stack.pop_all()

    def _taken(self, name: str) -> WarehouseError:
        return WarehouseError(
            f"{self._namespace}.{_catalog_name(name)} was made by another program; rename it, or "
            "choose another schema"
        )

    def _load(self, name: str) -> Table | None:
        with suppress(exceptions.NoSuchTableError, exceptions.NoSuchPropertyException):
            return self._catalog.load_table((self._namespace, _catalog_name(name)))
        return None

    def _create_state_table(self) -> Table:
        # An account may have the right to use its namespace, but not to create one.
        try:
            self._catalog.load_namespace_properties(self._namespace)
        except exceptions.NoSuchNamespaceError:
            self._catalog.create_namespace_if_not_exists(self._namespace)
        return self._create(_PROGRESS, {"id": TEXT})

    def _create(self, name: str, columns: Columns) -> Table:
        try:
            table = create(self._catalog, (self._namespace, _catalog_name(name)), columns)
        except exceptions.TableAlreadyExistsError:
            raise (Busy() if self._load(name) else self._taken(name)) from None
        if table.current_snapshot():  # some catalogs respond with the table that exists
            raise Busy
        return table

    def _store_state(self) -> None:
        state = _State(self.progress, self._changing)
        fence(self._state_table, {_STATE: msgspec.json.encode(state).decode()})

    @contextmanager
    def _noted(self, names: set[str]) -> Iterator[None]:
        """Surrounds a commit to each of these tables. The next stored state removes the note."""
        if names:
            self._changing |= names
            self._store_state()
        yield
        self._changing -= names

    def _users(self) -> UserTables:
        return UserTables(self._loaded, self._create, self._noted)

    def commit(self, batch: Batch, progress: Progress) -> None:
        """See Writer."""
        with _translated_errors():
            drop_repeats(self, batch, max(map(newest_row_ms, self._loaded.values()), default=-1))
            missing = batch.tables.keys() - self.tables.keys()
            self._loaded |= _for_each(lambda name: self._create(name, batch.tables[name]), missing)
            batch.rows |= _for_each(lambda name: self._missing_rows(name, batch), batch.rows)
            names = {name for name, own in self.tables.items() if own != batch.tables[name]}
            names.update(name for name, rows in batch.rows.items() if rows)
            with self._noted(names):
                _for_each(lambda name: self._change(name, batch), names)
            # This comes last, because an erasure finds users by their rows in `identifies`.
            if users := batch.users:
                user_tree.change(self._users(), users)
            self.tables, self.progress = batch.tables, progress
            self._store_state()

    def _missing_rows(self, name: str, batch: Batch) -> list[Row]:
        return missing_rows(self, name, batch.rows[name], newest_row_ms(self._loaded[name]))

    def _change(self, name: str, batch: Batch) -> None:
        append(self._loaded[name], batch.tables[name], batch.rows.get(name, []))

    def event_files(self, table: str, first_ms: int, last_ms: int) -> list[EventFile]:
        """See EventFiles."""
        return event_files(self._loaded[table], first_ms, last_ms) if table in self._loaded else []

    def identities(self, table: str, file: EventFile, ids: set[str]) -> Iterator[Identity]:
        """See EventFiles."""
        return identities(self._loaded[table], file.handle, ids)

    def merge_users(self) -> int | None:
        """See Writer."""
        with _translated_errors():
            return user_tree.drain(self._users(), time.monotonic() + STEP_SECONDS)

    def erase(self, erasures: Erasures, after: str) -> str:
        """See Writer. `after` is the first unfinished table, and the time from which to go on."""
        first, _, first_ms = after.rpartition("/")
        with _translated_errors():
            _for_each(
                lambda name: fence(self._loaded[name], {}), self._changing & set(self._loaded)
            )
            self._changing = set()
            self._store_state()  # stops the writers that have not noted their tables yet
            deadline = time.monotonic() + STEP_SECONDS
            names = sorted(name for name, own in self.tables.items() if own and name >= first)
            for name in names:
                if name != names[0] and time.monotonic() > deadline:
                    return f"{name}/0"
                # Buffers are not searched, so they must be empty. `identifies` has had its turn.
                if name == USERS and user_tree.drain(self._users(), deadline) is not None:
                    return f"{name}/0"
                from_ms = int(first_ms) if name == first else 0
                erase_users = (
                    partial(user_tree.erase, self._users()) if name == IDENTIFIES else None
                )
                next_ms = erase(self._loaded[name], erasures, from_ms, deadline, erase_users)
                if next_ms is not None:
                    return f"{name}/{next_ms}"
        return ""

    def close(self) -> None:
        """See Writer."""
        with suppress(OSError):
            self._stack.close()

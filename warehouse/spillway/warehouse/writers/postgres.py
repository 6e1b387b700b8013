"""Writes to PostgreSQL. Rows and progress share one transaction."""

from __future__ import annotations

import os
import secrets
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC
from tempfile import NamedTemporaryFile
from typing import Any

import msgspec
import psycopg
from spillway.contract.http.addresses import special
from spillway.warehouse import layout
from spillway.warehouse.layout import (
    ACCEPTED_AT,
    IDENTIFIES,
    KEY_DIGEST,
    STANDARD_TABLES,
    USERS,
    Tables,
)
from spillway.warehouse.rows import CALL_TABLES, IDENTITY_COLUMNS, Batch, Identity, Row, UserChange
from spillway.warehouse.writers.interface import (
    CONNECT_SECONDS,
    STEP_SECONDS,
    Busy,
    Connection,
    Erasures,
    Progress,
    WarehouseError,
)

PORT = 5432
SSL_MODES = ("verify-full", "require", "disable")
DELETED_ROWS_MAX = 50_000  # by one statement
_PROGRESS = "_progress"
_SQL_TYPES = {
    layout.TEXT: "text",
    layout.NUMBER: "numeric",
    layout.BOOLEAN: "boolean",
    layout.TIMESTAMP: "timestamp with time zone",
}
_TYPES = {sql: kind for kind, sql in _SQL_TYPES.items()}
# Set in each transaction, because a connection pooler may share the session. The last one frees the
# locks of a writer that is frozen.
_BEGIN = """
    begin isolation level read committed;
    set local lock_timeout = '10s';
    set local statement_timeout = '60s';
    set local idle_in_transaction_session_timeout = '60s'"""
# Each relation and type of a schema, with the types of its columns if it is a table. The search
# goes through pg_depend, because pg_class has no index by schema.
_CATALOG = """
    select coalesce(c.relname, t.typname), (
        select json_object_agg(attname, format_type(atttypid, atttypmod))
        from pg_attribute
        where attrelid = c.oid and attnum > 0 and not attisdropped and c.relkind in ('r', 'p'))
    from pg_depend d
    left join pg_class c on d.classid = 'pg_class'::regclass and c.oid = d.objid
    left join pg_type t on d.classid = 'pg_type'::regclass and t.oid = d.objid
    where d.refclassid = 'pg_namespace'::regclass and d.refobjid = to_regnamespace(%s)"""


def connect(connection: Connection) -> PostgresWriter:
    """Raises WarehouseError."""
    mode = connection.values.get("sslmode") or SSL_MODES[0]
    if mode not in SSL_MODES:
        raise WarehouseError(f"the setting sslmode must be one of {', '.join(SSL_MODES)}")
    addresses = _addresses(connection)
    with _translated_errors(), _trusted_file(connection.ca) as trusted:
        session = psycopg.connect(
            host=",".join([connection.host] * len(addresses)),
            hostaddr=",".join(addresses),
            port=connection.port or PORT,
            dbname=connection.path,
            user=connection.required("user"),
            password=connection.required("password"),
            sslmode=mode,
            sslrootcert=trusted if mode == "verify-full" else None,
            # These four keep libpq from using the credentials of the loader's machine.
            passfile=os.devnull,
            sslcertmode="disable",
            gssencmode="disable",
            require_auth="password,md5,scram-sha-256,none",
            connect_timeout=CONNECT_SECONDS,
            client_encoding="UTF8",
            application_name="spillway",
            autocommit=True,
            prepare_threshold=None,
        )
        try:
            return PostgresWriter(session, connection.schema)
        except BaseException:
            session.close()
            raise


def _addresses(connection: Connection) -> list[str]:
    """Resolves the host here, so that libpq connects to the very addresses that were checked."""
    try:
        found = socket.getaddrinfo(connection.host, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        raise WarehouseError(f"the host {connection.host} was not found; check the URL") from None
    addresses = [str(address[0]) for *_, address in found]
    if not connection.allow_private_addresses and any(map(special, addresses)):
        raise WarehouseError(
            f"the host {connection.host} has an address that is not public; use a public host, or "
            "ask an operator to set the URL and allow private addresses"
        )
    return addresses


@contextmanager
def _trusted_file(ca: str) -> Iterator[str]:
    if not ca:
        # The OpenSSL that comes with psycopg does not know where this system keeps its CAs.
        yield ssl.get_default_verify_paths().cafile or "system"
        return
    with NamedTemporaryFile(buffering=0) as file:
        file.write(ca.encode())
        yield file.name


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        # Further lines may quote a row.
        raise WarehouseError(str(error).partition("\n")[0]) from None
    except msgspec.DecodeError:
        raise WarehouseError(f"the table {_PROGRESS} is damaged; drop it to reload") from None


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


class PostgresWriter:
    """A Writer for one schema."""

    def __init__(self, session: psycopg.Connection[Any], schema: str) -> None:
        if session.info.parameter_status("server_encoding") != "UTF8":
            raise WarehouseError("the database cannot store all text; use one with encoding UTF8")
        self._session = session
        self._schema = _quoted(schema)
        self.tables: Tables = {}
        with self._transaction():
            for name, columns in session.execute(_CATALOG, [self._schema]):
                own = columns if columns and KEY_DIGEST in columns else {}
                self.tables[name] = {
                    column: _TYPES.get(kind, layout.OTHER) for column, kind in own.items()
                }
            if taken := [name for name in STANDARD_TABLES if self.tables.get(name) == {}]:
                raise WarehouseError(
                    f"the table {schema}.{taken[0]} was made by another program; choose another "
                    "schema"
                )
            if _PROGRESS not in self.tables:
                self._create_progress()
            self.progress = self._stored_progress()

    def _value(self, statement: str, *parameters: object) -> Any:
        row = self._session.execute(statement, parameters).fetchone()
        return row and row[0]

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """After an error, `close` rolls it back."""
        with _translated_errors():
            self._session.execute(_BEGIN)
            if not self._value(
                "select pg_try_advisory_xact_lock(hashtextextended(%s, 0))", self._schema
            ):
                raise Busy
            yield
            self._session.execute("commit")

    def _table(self, name: str) -> str:
        return f"{self._schema}.{_quoted(name)}"

    def _create_progress(self) -> None:
        # IF NOT EXISTS would need the right to create schemas, even if this one exists.
        if not self._value("select to_regnamespace(%s)", self._schema):
            self._session.execute(f"create schema {self._schema}")
        self._session.execute(
            f"create table {self._table(_PROGRESS)} (id integer primary key, progress text)"
        )

    def _stored_progress(self) -> Progress | None:
        text = self._value(f"select progress from {self._table(_PROGRESS)}")
        return msgspec.json.decode(text, type=Progress) if text else None

    def commit(self, batch: Batch, progress: Progress) -> None:
        """See Writer."""
        with self._transaction():
            if self._stored_progress() != self.progress:
                raise Busy
            if statements := list(self._definitions(batch.tables)):
                self._session.execute("; ".join(statements))
            self.tables = batch.tables
            for table in CALL_TABLES:
                rows = batch.rows.get(table)
                if rows and self._insert(table, rows, "do nothing") < len(rows):
                    batch.drop_repeats(table, self._identities(table, rows))
            for table, rows in batch.rows.items():
                if rows and table not in CALL_TABLES:
                    self._insert(table, rows, "do nothing")
            if changes := batch.users:
                self._change_users(changes)
            self._session.execute(
                f"insert into {self._table(_PROGRESS)} values (1, %s) "
                "on conflict (id) do update set progress = excluded.progress",
                [msgspec.json.encode(progress).decode()],
            )
        self.progress = progress

    def _definitions(self, wanted: Tables) -> Iterator[str]:
        """Yields only statements that are needed, because each waits for the table's readers."""
        for name, columns in wanted.items():
            stored = self.tables.get(name, {})
            if len(columns) == len(stored):
                continue
            table = self._table(name)
            added = [
                f"{_quoted(column)} {_SQL_TYPES[kind]}"
                for column, kind in columns.items()
                if column not in stored
            ]
            if stored:
                yield f"alter table {table} add " + ", add ".join(added)
                continue
            # Indexes share their names with tables, and no event's table begins like this.
            index = f"__{secrets.token_hex(8)}"
            key = f"constraint {index}_id primary key (id)"
            yield f"create table {table} ({', '.join(added)}, {key})"
            yield f"create index {index}_user on {table} ({KEY_DIGEST})"

    def _insert(self, table: str, rows: list[Row], on_conflict: str) -> int:
        """Returns how many rows it has written."""
        columns = ", ".join(map(_quoted, set[str]().union(*rows)))
        return self._session.execute(
            f"insert into {self._table(table)} as stored ({columns}) select {columns} "
            f"from json_populate_recordset(null::{self._table(table)}, %s) "
            f"on conflict {on_conflict}",
            [msgspec.json.encode(rows).decode()],
        ).rowcount

    def _identities(self, table: str, rows: list[Row]) -> set[Identity]:
        found = self._session.execute(
            f"select {', '.join(IDENTITY_COLUMNS)} from {self._table(table)} where id = any(%s)",
            [[row["id"] for row in rows]],
            binary=True,  # as text, times would depend on the server's DateStyle
        )
        return {(row_id, call, accepted.astimezone(UTC)) for row_id, call, accepted in found}

    def _change_users(self, changes: dict[str, UserChange]) -> None:
        """Does in SQL what `UserChange.applied_to` does."""
        fills = [change.fills for change in changes.values()]
        replaces = [change.replaces | {"id": user} for user, change in changes.items()]
        for rows, first, second in (fills, "stored", "excluded"), (replaces, "excluded", "stored"):
            assignments = []
            for name in set[str]().union(*rows):
                column, choose = _quoted(name), "least" if name == ACCEPTED_AT else "coalesce"
                assignments.append(f"{column} = {choose}({first}.{column}, {second}.{column})")
            self._insert(USERS, rows, f"(id) do update set {', '.join(assignments)}")

    def merge_users(self) -> None:
        """See Writer. No commit defers anything here."""

    def erase(self, erasures: Erasures, after: str) -> str:
        """See Writer. `after` is the first table that is not finished."""
        deadline = time.monotonic() + STEP_SECONDS
        for name in sorted(name for name, own in self.tables.items() if own and name >= after):
            deleted = DELETED_ROWS_MAX
            while deleted >= DELETED_ROWS_MAX:
                if time.monotonic() > deadline:
                    return name
                with self._transaction():
                    deleted = self._erase_in(name, erasures)
        return ""

    def _erase_in(self, name: str, erasures: Erasures) -> int:
        matches = f"digest in ({KEY_DIGEST}, '')" if "" in erasures else f"digest = {KEY_DIGEST}"
        statement = (
            f"delete from {self._table(name)} where id in (select distinct id "
            f"from (select id, {KEY_DIGEST}, {ACCEPTED_AT} from {self._table(name)}) t "
            "join unnest(%s::text[], %s::timestamptz[]) as erased (digest, until) "
            f"on {matches} and {ACCEPTED_AT} <= until limit {DELETED_ROWS_MAX})"
        )
        if name == IDENTIFIES and self.tables.get(USERS):
            # A user's row names only the first of the ordering keys that have written to it.
            statement = (
                f"with calls as ({statement} returning user_id, {ACCEPTED_AT}), "
                f"their_users as (delete from {self._table(USERS)} u using calls "
                f"where u.id = calls.user_id and u.{ACCEPTED_AT} <= calls.{ACCEPTED_AT}) "
                "select 1 from calls"
            )
        return self._session.execute(statement, [list(erasures), list(erasures.values())]).rowcount

    def close(self) -> None:
        """See Writer."""
        self._session.close()

"""Tests that a release's write key, tracking plan and field rules still apply, and that today's
loader continues the tables which the release's loader has begun."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import duckdb
import psycopg
import pytest
from psycopg.rows import dict_row
from spillway.broker.core.features import LEVEL_MAX
from spillway.client import Client, TokenScope
from spillway.contract.http.seal_keys import new_key
from spillway.contract.warehouses import KINDS
from spillway.warehouse.layout import FIRST_LAYOUT
from spillway.warehouse.writers import iceberg
from spillway.warehouse.writers.interface import Connection

from bench.harness.children import Children, wait_listening
from bench.harness.warehouses import Postgres, running_postgres
from tests.archive.seaweed import TABLE_BUCKET, WEED, Seaweed
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.unit.warehouse.calls import archived, track
from tests.upgrade.conftest import PARAMETERS
from tests.upgrade.processes import at_level, call, running, tools
from tests.upgrade.release import Release
from tests.waiting import until
from tests.warehouse.parquet_folder import Folder

ADMIN_TOKEN = "the-operators-token-for-an-upgrade"
RULES = {"hash_fields": ["properties.email"], "drop_fields": ["properties.phone"]}
PLAN = {
    "on_violation": "dead_letter",
    "events": {"Paid": {"properties": {"properties": {"required": ["total"]}}}},
}
# With the column that names a row.
TABLES = {
    "tracks": "id",
    "paid": "id",
    "identifies": "id",
    "users": "id",
    "_violations": "message_id",
}
Rows = list[dict[str, Any]]


class Warehouses:
    """Reads the tables of the tenant `acme`, in one warehouse of each kind."""

    def __init__(self, postgres: Postgres, s3: Seaweed, directory: Path) -> None:
        self.directory, self._dsn = directory, postgres.dsn
        values = {
            "prefix": TABLE_BUCKET,
            "signing_name": "s3",
            "endpoint": s3.url,
            "access_key_id": "test",
            "secret_access_key": "secret",
        }
        database = postgres.endpoint()
        self.endpoints = {
            "postgres": {"url": database.url, "values": dict(database.values)},
            "parquet": {"url": "dir://acme"},
            "iceberg": {"url": f"http://127.0.0.1:{s3.iceberg_port}", "values": values},
        }
        self._lake = iceberg.connect(
            Connection("iceberg", "http", "127.0.0.1", s3.iceberg_port, "", "acme", values, True)
        )

    def close(self) -> None:
        self._lake.close()

    def rows(self, kind: str, table: str) -> Rows:
        if kind == "postgres":
            with psycopg.connect(self._dsn, row_factory=dict_row) as session:
                return session.execute(f"select * from acme.{table}").fetchall()
        if kind == "parquet":
            files = self.directory / "acme" / table / "*.parquet"
            query = f"select to_json(t) from read_parquet('{files}', union_by_name = true) t"
            return [json.loads(row) for (row,) in duckdb.sql(query).fetchall()]
        name = f"spillway_{table}" if table.startswith("_") else table
        return self._lake._catalog.load_table(("acme", name)).scan().to_arrow().to_pylist()

    async def have(self, visits: dict[str, list[int]]) -> None:
        """Waits until all tables have each of these users' visits once, and nothing else."""
        from pyiceberg.exceptions import NoSuchTableError

        def ids(prefix: str) -> list[str]:
            return sorted(f"{prefix}-{user}-{n}" for user in visits for n in visits[user])

        wanted = {
            "tracks": ids("paid"),
            "paid": ids("paid"),
            "identifies": ids("identify"),
            "users": sorted(visits),
            "_violations": ids("invalid"),
        }
        found: dict[str, Any] = {}

        def has(kind: str) -> bool:
            found["kind"] = kind
            # A table may not exist yet, and an erasure may replace a file while it is read.
            with suppress(psycopg.errors.UndefinedTable, duckdb.Error, NoSuchTableError, OSError):
                for table, column in TABLES.items():
                    found[table] = sorted(row[column] for row in self.rows(kind, table))
                    if found[table] != wanted[table]:
                        return False
                return True
            return False

        for kind in KINDS:
            await until(lambda kind=kind: asyncio.to_thread(has, kind), lambda: str(found))


@pytest.fixture
def warehouses(tmp_path: Path) -> Iterator[Warehouses]:
    if not WEED.exists():
        pytest.skip("needs `make seaweedfs`")
    if not list(Path("/usr/lib/postgresql").glob("*/bin/postgres")):
        pytest.skip("apt-get install postgresql")

    with Children() as children, patch.dict(os.environ):
        s3 = children.start(Seaweed(tmp_path, iceberg=True))
        with running_postgres(tmp_path) as postgres:
            s3.create_bucket()
            s3.create_table_bucket()
            wait_listening(s3, s3.iceberg_port)
            with closing(Warehouses(postgres, s3, tmp_path / "tables")) as found:
                yield found


async def configure(session: aiohttp.ClientSession, url: str, warehouses: Warehouses) -> str:
    """Creates a route to the archive and a webhook, and the warehouses. Returns a write key."""
    private = {"allow_private_addresses": True}
    for destination in (
        {"name": "archive", "policy": {"ordering": "ORDERING_UNORDERED"}},
        {"name": "crm", "http": {"url": url} | private | RULES},
        *({"name": k, "http": {"warehouse": k, "url_per_tenant": True} | private} for k in KINDS),
    ):
        await call(session, "CreateDestination", destination=destination)
    for kind, endpoint in warehouses.endpoints.items():
        tenant = {"name": "acme", "http": endpoint | RULES}
        await call(session, "UpdateTenants", destination=kind, tenants=[tenant])

    targets = [{"destination": "archive"}, {"destination": "crm"}]
    await call(session, "CreateRoute", route={"source": "events", "targets": targets})
    await call(session, "SetPlan", tenant="acme", document=json.dumps(PLAN))
    return (await call(session, "CreateWriteKey", tenant="acme", source="events"))["secret"]


async def visit(session: aiohttp.ClientSession, key: str, number: int, *users: str) -> None:
    """Sends three calls for each user: an identify call, a payment, and one that the plan stops.
    The first two have a field that no earlier visit had, so their tables need a new column."""
    new = {f"visit{number}": True}
    batch = []
    for user in users:
        paid = {"total": number, "email": f"{user}@example.com", "phone": "555-0100"} | new
        paid |= {"größe": number, "가격": number}
        for name, fields in {
            "identify": {"type": "identify", "traits": {"last": number} | new},
            "invalid": {"type": "track", "event": "Paid", "properties": {}},
            "paid": {"type": "track", "event": "Paid", "properties": paid},
        }.items():
            batch.append({"messageId": f"{name}-{user}-{number}", "userId": user} | fields)

    headers = {"Authorization": f"Bearer {key}"}
    async with session.post("/v1/batch", json={"batch": batch}, headers=headers) as response:
        assert response.ok, await response.text()


async def drained(client: Client, destination: str) -> None:
    async def is_empty() -> bool:
        return not (await client.admin.destination_stats(destination)).messages

    await until(is_empty, f"{destination} is empty")


def filled(rows: Rows, *users: str) -> Rows:
    """Returns some users' rows without their empty columns, which may have been added later."""
    return [
        {column: value for column, value in row.items() if value is not None}
        for row in sorted(rows, key=lambda row: row["id"])
        if row["user_id"] in users
    ]


@pytest.mark.timeout(600)  # it starts two servers, and eight programs with their children
# The first one that has warehouses.
@pytest.mark.parametrize("previous", PARAMETERS[5:], indirect=True)
async def test_the_tables_of_a_release_are_continued_and_erased_from(
    previous: Release, warehouses: Warehouses, tmp_path: Path
) -> None:
    """When the release's programs are killed, visit 1 is in the tables, visit 2 in the archive and
    visit 3 in the node. One erasure has reached the tables, and another has not. This version loads
    the rest once, keeps the old rows as they are until a reload fills their columns, and erases
    rows of both versions."""
    private_key, public_key = new_key()
    (keys := tmp_path / "keys.pem").write_text(private_key)
    flags = ["--shards", "2", "--seal-public-key", public_key.text]
    processes, receiver = ClusterProcesses(tmp_path, 1, flags, admin_token=ADMIN_TOKEN), Receiver()
    node = processes.nodes["n1"]
    store = str(tmp_path / "archive"), "--every", "1s"
    archiver = "archive", "archive", *store
    loader = "load", *store, "--syncs", "3", "--directory", str(warehouses.directory)

    async with AsyncExitStack() as stack:
        stack.callback(processes.end)
        await stack.enter_async_context(receiver.server)
        previous.run(node)
        await asyncio.to_thread(processes.start)
        client = await stack.enter_async_context(Client(node.address, token=ADMIN_TOKEN))
        await at_level(client, previous.level)
        scopes = [TokenScope(action) for action in ("produce", "lease", "admin")]
        _, token = await client.admin.create_token("programs", scopes)
        new = {"SPILLWAY_TOKEN": token, "SPILLWAY_SEAL_KEYS": str(keys)}
        old = new | previous.env

        async with tools(node.address, old) as web:
            key = await configure(web, str(receiver.server.make_url("/")), warehouses)
            with running(node.address, old, *archiver):
                await visit(web, key, 1, "ada", "bob", "cy", "dee")
                await drained(client, "archive")
                with running(node.address, old, *loader):
                    await warehouses.have({"ada": [1], "bob": [1], "cy": [1], "dee": [1]})
                    await client.admin.erase_users("acme", ["dee"])
                    await warehouses.have({"ada": [1], "bob": [1], "cy": [1]})
                await visit(web, key, 2, "ada", "bob", "cy")
                await drained(client, "archive")
            await client.admin.erase_users("acme", ["cy"])
            await visit(web, key, 3, "ada", "bob")
            await drained(client, "crm")
        await asyncio.to_thread(node.kill)
        before = {kind: filled(warehouses.rows(kind, "paid"), "ada", "bob") for kind in KINDS}

        node.env = {}
        await asyncio.to_thread(processes.start)
        await at_level(client, LEVEL_MAX)
        async with tools(node.address, new) as web:
            with running(node.address, new, *archiver), running(node.address, new, *loader):
                await visit(web, key, 4, "ada", "bob")
                await warehouses.have({"ada": [1, 2, 3, 4], "bob": [1, 2, 3, 4]})
                for kind in KINDS:
                    check_tables(warehouses, kind, before[kind], previous)
                await reload(web, warehouses)
                await client.admin.erase_users("acme", ["ada"])
                await warehouses.have({"bob": [1, 2, 3, 4]})
            await drained(client, "crm")
        stopped = [one async for one in client.admin.list_dead_letters("crm")]

    # The webhook got the same treatment from both dispatchers. A crash may repeat a delivery.
    assert [one.key for one in stopped] == ["bob"] * 4
    calls = {one["messageId"]: one for one in map(json.loads, receiver.bodies("acme"))}
    payments = [calls[f"paid-bob-{n}"]["properties"] for n in (1, 2, 3, 4)]
    assert not any(name.startswith("invalid") for name in calls)
    check_hidden(payments)


async def reload(session: aiohttp.ClientSession, warehouses: Warehouses) -> None:
    """Waits until a reload has filled the columns that the release had left empty."""
    for kind, endpoint in warehouses.endpoints.items():
        values = endpoint.get("values", {}) | {"since": "2020-01-01"}
        tenant = {"name": "acme", "http": endpoint | RULES | {"values": values}}
        await call(session, "UpdateTenants", destination=kind, tenants=[tenant])

    def is_filled(kind: str) -> bool:
        with suppress(duckdb.Error, OSError):  # a file may be replaced while it is read
            rows = filled(warehouses.rows(kind, "paid"), "bob")
            found = [(row.get("가격"), row.get("_unmapped")) for row in rows]
            return found == [(number, None) for number in (1, 2, 3, 4)]
        return False

    for kind in KINDS:
        await until(lambda kind=kind: asyncio.to_thread(is_filled, kind), f"{kind} is filled")


# Loads the events 2 to 6 with a release's writer, and erases two users.
ROLLED_BACK = """
import sys
from datetime import UTC, datetime
from json import dumps
from spillway.archive.events import Event, line_of, parse, time_text
from spillway.contract.hashing import digest_of
from spillway.warehouse.rows import Batch
from spillway.warehouse.writers import parquet
from spillway.warehouse.writers.interface import Connection

writer = parquet.connect(Connection("parquet", "dir", "", None, sys.argv[1], "", {}))
progress, batch = writer.progress, Batch(writer.tables, datetime.now(UTC))
last_ms = progress.reloading_until_ms = progress.cursor[0]
progress.cursor = last_ms + 1, 1, 6
for n in range(2, 7):
    call = {"type": "track", "event": ("Left", "Paid")[n % 2], "messageId": f"m{n}"}
    event = Event(time_text(last_ms - 5 + n), 1, n, "acme", f"u{n}")
    batch.add(parse(line_of(event, dumps(call | {"properties": {}}).encode())))
writer.commit(batch, progress)
erasures, after = {digest_of(b"acme", key).hex(): datetime.now(UTC) for key in (b"u0", b"u3")}, ""
while after := writer.erase(erasures, after):
    pass
"""


@pytest.mark.parametrize("previous", PARAMETERS[5:], indirect=True)
def test_a_release_continues_parquet_files_that_were_merged_or_have_grown(
    previous: Release, tmp_path: Path
) -> None:
    """An operator may roll back a loader. The release reloads the files, and erases from them."""
    folder = Folder(tmp_path, FIRST_LAYOUT)
    names = "회원 가입", "회원 가입", "Left", "Paid", "Left", "Paid"
    for number, name in enumerate(names):
        folder.connection.values["file_mode"] = "merge" if number >= 3 else ""
        folder.load(archived(number, track(number, name), f"u{number}"))
    assert len(folder.files("tracks")) == 2

    command = sys.executable, "-c", ROLLED_BACK, str(tmp_path)
    subprocess.run(command, env=os.environ | previous.env, check=True)
    folder.load(archived(7, track(7)))
    assert folder.select("id", "tracks") == [(f"m{n}",) for n in (1, 2, 4, 5, 6, 7)]
    assert folder.select("id") == [("m5",), ("m7",)]
    assert folder.select("id", "회원_가입") == [("m1",)]


def check_tables(warehouses: Warehouses, kind: str, old_rows: Rows, previous: Release) -> None:
    rows = warehouses.rows(kind, "paid")
    assert [row for row in filled(rows, "ada", "bob") if row["total"] == 1] == old_rows, kind
    check_hidden(filled(rows, "bob"))
    # Queries read the column by the name that the release gave it.
    given, other = ("gr_e", "größe") if previous.version == "0.7.0" else ("größe", "gr_e")
    assert all(row[given] == row["total"] and other not in row for row in rows), kind
    for user in warehouses.rows(kind, "users"):
        assert user["last"] == 4, kind
        assert all(user[f"visit{n}"] for n in (1, 2, 3, 4)), kind


def check_hidden(payments: Rows) -> None:
    """Both versions must give one user's address the same hash, or customers' joins would break."""
    (email,) = {one["email"] for one in payments}
    assert len(bytes.fromhex(email)) == 32
    assert not any("phone" in one for one in payments)

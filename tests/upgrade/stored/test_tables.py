"""Tests that a release's write key, tracking plan and field rules still apply, and that today's
loader continues the tables which the release's loader has begun."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import duckdb
import psycopg
import pytest
from psycopg.rows import dict_row
from spillway.broker.core.features import LEVEL_MAX
from spillway.contract.warehouses import KINDS
from spillway.warehouse.writers import iceberg
from spillway.warehouse.writers.interface import Connection

from bench.harness.children import Children, wait_listening
from bench.harness.warehouses import Postgres, running_postgres
from tests.archive.seaweed import TABLE_BUCKET, WEED, Seaweed
from tests.upgrade.processes import at_level, call, drained, running, tools
from tests.upgrade.release import Known, Release
from tests.upgrade.stored.contents import PLAN
from tests.upgrade.stored.installation import PRIVATE_KEY, PUBLIC_KEY, installed, write_seal_key
from tests.upgrade.stored.recordings import clock_of, pack, since, unpack
from tests.waiting import until

DUMP = "postgres.sql"
RULES = {"hash_fields": ["properties.email"], "drop_fields": ["properties.phone"]}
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
        self.directory, self.dsn = directory, postgres.dsn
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
            with psycopg.connect(self.dsn, row_factory=dict_row) as session:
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


@contextmanager
def serving(directory: Path) -> Iterator[Warehouses]:
    """Runs the warehouses' servers, with the tables of a recording if the directory has one."""
    dump = directory / DUMP
    with Children() as children, patch.dict(os.environ):
        s3 = children.start(Seaweed(directory, iceberg=True))
        with running_postgres(directory) as postgres:
            if dump.exists():
                load = "psql", "--quiet", "--set=ON_ERROR_STOP=1", f"--file={dump}", postgres.dsn
                subprocess.run(load, check=True)
            else:
                s3.create_bucket()
                s3.create_table_bucket()
            wait_listening(s3, s3.iceberg_port)
            with closing(Warehouses(postgres, s3, directory / "tables")) as found:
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
    await connect(session, warehouses)

    targets = [{"destination": "archive"}, {"destination": "crm"}]
    await call(session, "CreateRoute", route={"source": "events", "targets": targets})
    await call(session, "SetPlan", tenant="acme", document=json.dumps(PLAN))
    return (await call(session, "CreateWriteKey", tenant="acme", source="events"))["secret"]


async def connect(session: aiohttp.ClientSession, warehouses: Warehouses, **values: str) -> None:
    """Tells the node where the warehouses' servers are."""
    for kind, endpoint in warehouses.endpoints.items():
        http = endpoint | RULES | {"values": endpoint.get("values", {}) | values}
        await call(
            session, "UpdateTenants", destination=kind, tenants=[{"name": "acme", "http": http}]
        )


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


def filled(rows: Rows, *users: str) -> Rows:
    """Returns some users' rows without their empty columns, which may have been added later."""
    return [
        {column: value for column, value in row.items() if value is not None}
        for row in sorted(rows, key=lambda row: row["id"])
        if row["user_id"] in users
    ]


def programs(directory: Path) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the commands of the archiver and of the loader."""
    store = str(directory / "archive"), "--every", "1s"
    tables = "--directory", str(directory / "tables")
    return ("archive", "archive", *store), ("load", *store, "--syncs", "3", *tables)


async def record(known: Known, release: Release, directory: Path) -> None:
    """When the release's programs are killed, visit 1 is in the tables, visit 2 in the archive and
    visit 3 in the node. One erasure has reached the tables, and another has not."""
    write_seal_key(directory)
    archiver, loader = programs(directory)
    with serving(directory) as warehouses:
        async with installed(known, directory, 1, release.env) as site, site.client() as client:
            await asyncio.to_thread(site.cluster.start)
            await at_level(client, known.level)
            site.use_token(token := await site.create_token())
            async with tools(site.address, site.env) as web:
                key = await configure(web, site.url, warehouses)
                with running(site.address, site.env, *archiver):
                    await visit(web, key, 1, "ada", "bob", "cy", "dee")
                    await drained(client, "archive")
                    with running(site.address, site.env, *loader):
                        await warehouses.have({"ada": [1], "bob": [1], "cy": [1], "dee": [1]})
                        await client.admin.erase_users("acme", ["dee"])
                        await warehouses.have({"ada": [1], "bob": [1], "cy": [1]})
                    await visit(web, key, 2, "ada", "bob", "cy")
                    await drained(client, "archive")
                await client.admin.erase_users("acme", ["cy"])
                await visit(web, key, 3, "ada", "bob")
                await drained(client, "crm")
        dump = "pg_dump", "--no-owner", f"--file={directory / DUMP}", warehouses.dsn
        await asyncio.to_thread(subprocess.run, dump, check=True)

    members = [PRIVATE_KEY, PUBLIC_KEY, "n1", "archive", "tables", "seaweed", DUMP]
    notes = {"token": token, "key": key, "sent": site.receiver.bodies("acme")}
    pack(known, "tables", directory, members, notes)


@pytest.mark.timeout(600)  # it starts two servers, and five programs with their children
@pytest.mark.skipif(not WEED.exists(), reason="needs `make seaweedfs`")
@pytest.mark.skipif(
    not list(Path("/usr/lib/postgresql").glob("*/bin/postgres")),
    reason="apt-get install postgresql",
)
@since(7)  # the first one with warehouses
async def test_tables_are_continued_and_erased_from(known: Known, tmp_path: Path) -> None:
    """This version loads the rest once, keeps the old rows as they are until a reload fills their
    columns, and erases rows of both versions."""
    notes = unpack(known, "tables", tmp_path)
    archiver, loader = programs(tmp_path)
    with serving(tmp_path) as warehouses:
        await warehouses.have({"ada": [1], "bob": [1], "cy": [1]})
        before = {kind: filled(warehouses.rows(kind, "paid"), "ada", "bob") for kind in KINDS}
        async with installed(known, tmp_path, 1, clock_of(notes)) as site, site.client() as client:
            await asyncio.to_thread(site.cluster.start)
            await at_level(client, LEVEL_MAX)
            site.use_token(notes["token"])
            async with tools(site.address, site.env) as web:
                await connect(web, warehouses)
                with (
                    running(site.address, site.env, *archiver),
                    running(site.address, site.env, *loader),
                ):
                    await visit(web, notes["key"], 4, "ada", "bob")
                    await warehouses.have({"ada": [1, 2, 3, 4], "bob": [1, 2, 3, 4]})
                    for kind in KINDS:
                        check_tables(warehouses, kind, before[kind], known)
                    await reload(web, warehouses)
                    await client.admin.erase_users("acme", ["ada"])
                    await warehouses.have({"bob": [1, 2, 3, 4]})
                await drained(client, "crm")
            stopped = [one async for one in client.admin.list_dead_letters("crm")]

    # The webhook got the same treatment from both dispatchers. A crash may repeat a delivery.
    assert [one.key for one in stopped] == ["bob"] * 4
    bodies = notes["sent"] + site.receiver.bodies("acme")
    calls = {one["messageId"]: one for one in map(json.loads, bodies)}
    payments = [calls[f"paid-bob-{n}"]["properties"] for n in (1, 2, 3, 4)]
    assert not any(name.startswith("invalid") for name in calls)
    check_hidden(payments)


async def reload(session: aiohttp.ClientSession, warehouses: Warehouses) -> None:
    """Waits until a reload has filled the columns that the release had left empty."""
    await connect(session, warehouses, since="2020-01-01")

    def is_filled(kind: str) -> bool:
        with suppress(duckdb.Error, OSError):  # a file may be replaced while it is read
            rows = filled(warehouses.rows(kind, "paid"), "bob")
            found = [(row.get("가격"), row.get("_unmapped")) for row in rows]
            return found == [(number, None) for number in (1, 2, 3, 4)]
        return False

    for kind in KINDS:
        await until(lambda kind=kind: asyncio.to_thread(is_filled, kind), f"{kind} is filled")


def check_tables(warehouses: Warehouses, kind: str, old_rows: Rows, known: Known) -> None:
    rows = warehouses.rows(kind, "paid")
    assert [row for row in filled(rows, "ada", "bob") if row["total"] == 1] == old_rows, kind
    check_hidden(filled(rows, "bob"))
    # Queries read the column by the name that the release gave it.
    given, other = ("gr_e", "größe") if known.version == "0.7.0" else ("größe", "gr_e")
    assert all(row[given] == row["total"] and other not in row for row in rows), kind
    for user in warehouses.rows(kind, "users"):
        assert user["last"] == 4, kind
        assert all(user[f"visit{n}"] for n in (1, 2, 3, 4)), kind


def check_hidden(payments: Rows) -> None:
    """Both versions must give one user's address the same hash, or customers' joins would break."""
    (email,) = {one["email"] for one in payments}
    assert len(bytes.fromhex(email)) == 32
    assert not any("phone" in one for one in payments)

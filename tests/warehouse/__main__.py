"""Checks that events reach real warehouses exactly once, while every program is killed.

Of 50 tenants, one has Iceberg tables and nine have Parquet files, both in SeaweedFS. The others use
PostgreSQL, where `tracks` loses its primary key, so that only the cursor prevents duplicates.
"""

import argparse
import asyncio
import itertools
import os
import signal
import tempfile
import time
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import duckdb
from msgspec.structs import replace
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    Record,
    Tenant,
)
from spillway.contract.warehouses import KINDS
from spillway.system.stores import open_store
from spillway.warehouse.writers import iceberg
from spillway.warehouse.writers.interface import Connection

from bench.harness.children import command
from bench.harness.nodes import open_nodes
from bench.harness.usage import children_of
from bench.harness.warehouses import running_postgres, segment_call
from tests.archive.seaweed import BUCKET, TABLE_BUCKET, Seaweed
from tests.waiting import until

SECONDS_MAX = 900
VICTIMS = (
    "loader",
    "archiver",
    "postgres",
    "loader",
    "node",
    "loader",
    "archiver",
    "postgres",
    "loader",
    "loader",
)
MIX = ["iceberg"] + ["parquet"] * 9 + ["postgres"] * 40
TABLES = ("tracks", "pages", "identifies")


class Proof:
    def __init__(self, client, nodes, postgres, tenant_count):
        self.client, self.admin, self.nodes, self.postgres = client, client.admin, nodes, postgres
        self.kinds = {f"t{n}": MIX[n % len(MIX)] for n in range(tenant_count)}
        store = f"s3://{BUCKET}/archive"
        self.archiver = self.start("archive", "archive", store, "--every", "1s")
        self.loaders = itertools.cycle(
            [self.start("load", store, "--every", "10s", "--syncs", "2") for _ in range(2)]
        )

    def start(self, *arguments):
        return self.nodes.started.start(
            command(self.nodes.directory, self.nodes.addresses, *arguments)
        )

    async def connect(self, s3):
        await self.admin.update_destination(
            Destination("archive", DeliveryPolicy(ordered=False)), create=True
        )
        login = {"endpoint": s3.url, "access_key_id": "test", "secret_access_key": "secret"}
        for_catalog = login | {"prefix": TABLE_BUCKET, "signing_name": "s3"}
        self.catalog = Connection(
            "iceberg", "http", "127.0.0.1", s3.iceberg_port, "", "", for_catalog, True
        )
        for kind in KINDS:
            http = HttpTarget(warehouse=kind, url_per_tenant=True, allow_private_addresses=True)
            await self.admin.create_destination(Destination(kind, http=http))
        for name, kind in self.kinds.items():
            endpoints = {
                "postgres": self.postgres.endpoint(),
                "parquet": Endpoint(f"s3://{BUCKET}/{name}", values=login),
                "iceberg": Endpoint(f"http://127.0.0.1:{s3.iceberg_port}", values=for_catalog),
            }
            await self.admin.update_tenants(kind, [Tenant(name, endpoints[kind])])
        await self.caught_up()
        for table, key in self.postgres.query(
            "select conrelid::regclass, conname from pg_constraint where contype = 'p' and "
            "conrelid::regclass::text like '%.tracks'"
        ):
            self.postgres.query(f"alter table {table} drop constraint {key}")

    async def caught_up(self):
        wanted = f"loaded up to {datetime.now(UTC).isoformat()}"
        for name, kind in self.kinds.items():

            async def is_loaded(name=name, kind=kind):
                answers = [one.answer for one in await self.admin.attempts(kind, name)]
                return any(answer.startswith("loaded") and answer > wanted for answer in answers)

            await until(is_loaded, next(self.loaders).tail, SECONDS_MAX)

    async def syncs(self):
        return sum([(await self.admin.destination_stats(kind)).acked_total for kind in KINDS])

    async def send(self, events):
        async with self.client.producer() as producer:
            for step, victim in enumerate(VICTIMS):
                for number in range(step, events, len(VICTIMS)):
                    call = segment_call(number)
                    await producer.send_many(
                        [Record("archive", call, name, f"k{number}") for name in self.kinds]
                    )
                if victim != "archiver":  # it is busiest right now
                    await self.wait_for_syncs()
                await self.kill(victim)
                print(time.strftime("%X"), "killed:", victim, flush=True)

    async def wait_for_syncs(self):
        before = await self.syncs()

        async def are_under_way():
            return await self.syncs() > before + len(self.kinds) // 10

        await until(are_under_way, next(self.loaders).tail, SECONDS_MAX)

    async def kill(self, victim):
        if victim == "node":
            await asyncio.to_thread(self.nodes.restart, "n1")
        elif victim == "postgres":
            # The server then ends all sessions, and recovers from its write-ahead log.
            os.kill(children_of(self.postgres.pid)[0], signal.SIGKILL)
        else:
            program = self.archiver if victim == "archiver" else next(self.loaders)
            for worker in children_of(program.pid):
                os.kill(worker, signal.SIGKILL)
            program.kill()
            program.start()

    async def files_of(self, name, table):
        if self.kinds[name] == "parquet":
            store = open_store(f"s3://{BUCKET}/{name}")
            return store, await store.list(table)
        with closing(iceberg.connect(replace(self.catalog, schema=name))) as writer:
            tasks = writer._catalog.load_table((name, table)).scan().plan_files()
        url = f"s3://{TABLE_BUCKET}/"
        return open_store(url), [task.file.file_path.removeprefix(url) for task in tasks]

    async def ids_of(self, name):
        if self.kinds[name] == "postgres":
            return self.postgres.query(
                " union all ".join(f"select id from {name}.{table}" for table in TABLES)
            )
        with tempfile.TemporaryDirectory() as copies:
            for table in TABLES:
                store, paths = await self.files_of(name, table)
                for number, path in enumerate(paths):
                    Path(copies, f"{table}{number}").write_bytes(await store.get(path))
            return duckdb.sql(
                f"select id from read_parquet('{copies}/*', union_by_name = true)"
            ).fetchall()


async def prove(nodes, postgres, s3, options):
    async with Client(nodes.addresses) as client:
        proof = Proof(client, nodes, postgres, options.tenants)
        await proof.connect(s3)
        await proof.send(options.events)
        await proof.caught_up()
        wanted = Counter((f"m{number}",) for number in range(options.events))
        found = [Counter(await proof.ids_of(name)) for name in proof.kinds]
    lost = sum((wanted - one).total() for one in found)
    doubled = sum((one - wanted).total() for one in found)
    print(f"{options.events * options.tenants:,} events: {lost} lost, {doubled} doubled")
    return bool(lost or doubled)


def main():
    parser = argparse.ArgumentParser(prog="make warehouse", description=__doc__)
    parser.add_argument("--tenants", type=int, default=200)
    parser.add_argument("--events", type=int, default=1000, help="of each tenant")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        open_nodes(Path(folder), 3) as nodes,
        running_postgres(Path(folder)) as postgres,
    ):
        s3 = nodes.started.start(Seaweed(Path(folder), iceberg=True))
        s3.create_bucket()
        s3.create_table_bucket()
        return asyncio.run(prove(nodes, postgres, s3, options))


raise SystemExit(main())

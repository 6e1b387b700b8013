"""Gives each test a warehouse of each kind that needs no catalog."""

import secrets
from pathlib import Path

import duckdb
import pytest
from spillway.client import Destination, Endpoint, HttpTarget
from spillway.system.keyring import Keyring
from spillway.warehouse.connections import connection_of

from bench.harness.warehouses import running_postgres


@pytest.fixture(scope="package")
def postgres(tmp_path_factory):
    if not list(Path("/usr/lib/postgresql").glob("*/bin/postgres")):
        pytest.skip("apt-get install postgresql")
    with running_postgres(tmp_path_factory.mktemp("postgres"), fsync="off") as server:
        yield server


class Warehouse:
    """Is that of one tenant. DuckDB reads its files."""

    def __init__(self, kind, server, directory):
        self.kind, self.server, self.directory = kind, server, directory
        self.tenant = f"t{secrets.token_hex(4)}"
        self.destination = Destination(
            self.tenant,
            http=HttpTarget(warehouse=kind, url_per_tenant=True, allow_private_addresses=True),
        )
        self.endpoint = server.endpoint() if server else Endpoint(f"dir://{self.tenant}")

    def connection(self):
        return connection_of(
            self.destination, self.tenant, self.endpoint, Keyring(None, float), self.directory
        )

    def select(self, columns, table):
        if self.server:
            return self.server.query(f"select {columns} from {self.tenant}.{table} order by 1")
        files = self.directory / self.tenant / table / "*.parquet"
        return duckdb.sql(
            f"select {columns} from read_parquet('{files}', union_by_name = true) order by 1"
        ).fetchall()

    def ids(self, table="tracks"):
        return [row_id for (row_id,) in self.select("id", table)]


@pytest.fixture(params=["postgres", "parquet"])
def warehouse(request, tmp_path):
    server = request.getfixturevalue("postgres") if request.param == "postgres" else None
    return Warehouse(request.param, server, tmp_path / "tables")

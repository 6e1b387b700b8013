"""Has the loader fill real warehouses, and reads them as a customer would."""

from __future__ import annotations

import itertools
import json
import re
from contextlib import closing, contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import duckdb
from spillway.contract.warehouses import LOADED_UP_TO, NOTE_DELAYED
from spillway.warehouse.names import schema_name
from spillway.warehouse.writers.interface import STEP_SECONDS, Connection

from bench.harness.children import Children, wait_listening
from bench.harness.warehouses import running_postgres
from tests.archive.seaweed import TABLE_BUCKET, WEED, Seaweed
from tests.promises import events
from tests.promises.ways_out import Output, WayOut, names_in

# Every sync loads, whatever it has to erase, and one new event needs only a step or two.
SYNCS_MAX = 4
_UNDER_WAY = [f"REMAINS_REASON_{name}" for name in ("UNSPECIFIED", "NEXT_SYNC", "DELETING")]


class Warehouse(WayOut):
    """Events wait in the tables: they are loaded first, and erased afterwards."""

    is_target = False
    reads_archive = True
    counts_erased = False
    is_hosted = False  # by the hub
    has_unreadable_copy = False  # which the loader may not open, and so has to report

    def destination(self):
        http = {"warehouse": self.name, "url_per_tenant": True, "allow_private_addresses": True}
        return super().destination() | {"http": http | events.OPERATORS_RULES}

    def endpoint(self, tenant):
        raise NotImplementedError

    def tables(self, tenant):
        """Returns the rows of each table that the loader has made, as dictionaries."""
        raise NotImplementedError

    def meddle(self, tenant):
        """Does to the tables what their owner may do, and the loader has to cope with."""

    def slow_erasures(self, tenant):
        """Returns a context in which an erasure takes more than one sync."""
        return nullcontext()

    def prepare(self):
        self.syncs = {}  # the customer's, by their start
        self._apply_customers_settings()
        self.stage.patch(self.name, self.tenants.customer, events=events.CHOSEN_EVENTS)

    def hold(self):
        for tenant in self.tenants:
            self.stage.patch(self.name, tenant, http=self.endpoint(tenant))
        self._wait_loaded(*self.tenants)
        self.stage.call("PauseDelivery", destination=self.name)
        stats = partial(self.stage.hub.stats, self.name)
        self.stage.wait(lambda: not int(stats()["leased"]), stats)
        self.before_erasure = self.output(self.tenants.customer)
        self.meddle(self.tenants.customer)

    def release(self):
        with self.slow_erasures(self.tenants.customer):
            self.stage.call("ResumeDelivery", destination=self.name)
            self.loads_between_erasures = self._erase_until_loaded(self.tenants.customer)
        self._wait_erased(self.tenants.customer, keys=[events.ERASED_USER])
        self._wait_erased(self.tenants.leaver, whole_tenant=True)
        self._wait_loaded(self.tenants.customer, self.tenants.neighbour, self.tenants.second_source)

    def output(self, tenant):
        tables = self.tables(tenant)
        calls = [*tables.get("tracks", ()), *tables.get("identifies", ())]
        calls.sort(key=lambda row: (row["_accepted_at"], row["id"]))
        return Output(
            names_in(" ".join(row["context_mark"] for row in calls)),
            names_in(json.dumps(tables.get("_rejects", []), default=str)),
            json.dumps(tables, default=str),
        )

    def repeat(self):
        """Reloads the customer's history. So far the warehouse has followed the route's filters,
        and now the operator gives it routes and a filter of its own."""
        destination = self.destination()
        destination["http"]["warehouse_routes"] = [events.ROUTE]
        destination["http"]["warehouse_filter"] = events.OPERATORS_FILTER
        self.stage.call("UpdateDestination", destination=destination)
        customer = self.tenants.customer
        self.stage.patch(self.name, customer, http={"values": {"since": "2020-01-01"}})
        for _ in range(2):  # The first sync may have begun with the old settings.
            self._wait_loaded(customer)

    def deliveries(self, tenant):
        return len({*self.before_erasure.arrived, *self.output(tenant).arrived})

    def _erase_until_loaded(self, tenant):
        """Erases one user after the other. Returns whether the newest event is loaded within a few
        syncs all the same."""
        now, users = datetime.now(UTC), (f"user-{number}" for number in itertools.count())

        def has_ended():
            user = next(users)
            self.stage.call("Erase", tenant=tenant, keys=[user], one_source=True)
            self.stage.wait_erased(tenant, keys=[user])
            syncs = self._syncs_of(tenant)
            later = [one for one in syncs if int(one["start_unix_ms"]) > now.timestamp() * 1000]
            return len(later) >= SYNCS_MAX or _is_stuck(syncs[0]) or _has_loaded(syncs[0], now)

        self.stage.wait(has_ended, lambda: self._syncs_of(tenant)[0])
        return any(_has_loaded(sync, now) for sync in self._syncs_of(tenant))

    def _wait_loaded(self, *tenants):
        """Waits for a sync of each tenant that has loaded all events up to now, or says why it
        cannot."""
        now = datetime.now(UTC)

        def has_ended(tenant):
            syncs = self._syncs_of(tenant)
            return bool(syncs) and (_is_stuck(syncs[0]) or _has_loaded(syncs[0], now))

        for tenant in tenants:
            self.stage.wait(partial(has_ended, tenant), lambda: list(self.syncs.values())[-1:])

    def _wait_erased(self, tenant, **whom):
        """Waits until the hub says that loaders have done what they can about an erasure."""
        erasure = partial(self.stage.erasure, tenant, **whom)
        self.stage.wait(
            lambda: not any(one["reason"] in _UNDER_WAY for one in erasure()["warehouses"]), erasure
        )

    def _syncs_of(self, tenant):
        """Returns the latest syncs, newest first. The customer's are collected at every look."""
        for name in dict.fromkeys((self.tenants.customer, tenant)):
            syncs = self.stage.call("ListAttempts", destination=self.name, tenant=name)["attempts"]
            if name == self.tenants.customer:
                self.syncs |= {sync["start_unix_ms"]: sync for sync in syncs}
        return syncs


def _is_stuck(sync):
    return sync["outcome"] == "OUTCOME_THROTTLED" or NOTE_DELAYED in sync["answer"]


def _has_loaded(sync, time):
    """Returns whether a sync says that the tables have all events up to a time."""
    until = re.match(f"{LOADED_UP_TO}([^;]+)", sync["answer"])
    return bool(until) and datetime.fromisoformat(until[1]) >= time


class Postgres(Warehouse):
    covers = ("warehouse: postgres", "command: load")
    has_unreadable_copy = True
    lacks = "" if any(Path("/usr/lib/postgresql").glob("*/bin")) else "apt-get install postgresql"

    def open(self, stage):
        super().open(stage)
        self._server = stage.stack.enter_context(running_postgres(stage.directory, fsync="off"))
        # A superuser could write to the analyst's table.
        self._server.query(
            "create user analyst; create user loader password 'secret';"
            "grant create on database postgres to loader"
        )

    def endpoint(self, tenant):
        endpoint = self._server.endpoint(user="loader", password="secret")
        return {"url": endpoint.url, "values": dict(endpoint.values)}

    def meddle(self, tenant):
        """An analyst saves a copy of some rows beside the tables."""
        schema = schema_name(tenant)
        self._server.query(
            f"create table {schema}.a_copy as select * from {schema}.tracks where id = 'plain';"
            f"alter table {schema}.a_copy owner to analyst"
        )

    @contextmanager
    def slow_erasures(self, tenant):
        """Deleting from one table takes as long as if it were large."""
        schema = schema_name(tenant)
        self._server.query(
            f"create function {schema}.slow() returns trigger language plpgsql as "
            f"'begin perform pg_sleep({STEP_SECONDS}); return null; end';"
            f"create trigger slow before delete on {schema}.tracks execute function {schema}.slow()"
        )
        yield
        self._server.query(f"drop function {schema}.slow cascade")

    def tables(self, tenant):
        schema, query = schema_name(tenant), self._server.query
        names = f"select tablename from pg_tables where schemaname = '{schema}'"
        return {
            name: [row for (row,) in query(f"select to_json(t) from {schema}.{name} t")]
            for (name,) in query(f"{names} and tableowner = 'loader'")
        }


class Parquet(Warehouse):
    covers = ("warehouse: parquet",)
    is_hosted = True

    def endpoint(self, tenant):
        return {"url": f"dir://{tenant}"}

    def meddle(self, tenant):
        """The customer merges the files of one table."""
        folder = self.stage.tables / tenant / "viewed"
        small = [path for path in folder.glob("*.parquet") if "columns" not in path.name]
        if small:
            with duckdb.connect() as database:
                merged = database.read_parquet(list(map(str, small)), union_by_name=True)
                merged.write_parquet(str(folder / "merged.parquet"))
        for path in small:
            path.unlink()

    def tables(self, tenant):
        from pyarrow import parquet

        tables = {}
        for path in (self.stage.tables / tenant).glob("*/*.parquet"):
            tables.setdefault(path.parent.name, []).extend(parquet.read_table(path).to_pylist())
        return tables


class Iceberg(Warehouse):
    covers = ("warehouse: iceberg",)
    lacks = "" if WEED.exists() else "needs `make seaweedfs`"

    def open(self, stage):
        super().open(stage)
        children = stage.stack.enter_context(Children())
        self._server = children.start(Seaweed(stage.directory, iceberg=True))
        self._server.create_bucket()
        self._server.create_table_bucket()
        wait_listening(self._server, self._server.iceberg_port)

    def endpoint(self, tenant):
        values = {
            "prefix": TABLE_BUCKET,
            "signing_name": "s3",
            "endpoint": self._server.url,
            "access_key_id": "test",
            "secret_access_key": "secret",
        }
        return {"url": f"http://127.0.0.1:{self._server.iceberg_port}", "values": values}

    def tables(self, tenant):
        from spillway.warehouse.writers import iceberg

        schema, values = schema_name(tenant), self.endpoint(tenant)["values"]
        port = self._server.iceberg_port
        connection = Connection("iceberg", "http", "127.0.0.1", port, "", schema, values, True)
        with closing(iceberg.connect(connection)) as writer:
            catalog = writer._catalog
            return {
                name[-1].removeprefix("spillway_"): table.scan().to_arrow().to_pylist()
                for name in catalog.list_tables(schema)
                for table in [catalog.load_table(name)]
            }

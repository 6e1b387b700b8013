"""Runs the production hub with all its programs, and has the calls that every story needs."""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from spillway.client.sync import Client

from testkit import bridge
from tests.hub import production_hub
from tests.integration.dispatcher.aws_server import isolated
from tests.promises.events import DELAYED_USER, INTERNAL_ROUTE, OPERATORS_FILTER, ROUTE

ARCHIVE, NOTIFICATIONS = "archive", "spillway.events"
# The stories run side by side, and the machine may be busy with other tests.
SECONDS_MAX = 240.0


class Stage:
    """Is shared by all stories, each of which runs in a thread of its own."""

    def __init__(self, hub, stack):
        self.hub, self.stack, self.directory, self.call = hub, stack, hub.directory, hub.call
        self.archive = hub.directory / "var/lib/spillway-archive"
        self.tables = hub.directory / "var/lib/spillway-warehouse"

    def client(self, token):
        """Returns a gRPC client."""
        hub = self.hub
        return Client(hub.node_address, tls_ca=str(hub.config / "ca.pem"), token=token)

    def command(self, *arguments):
        """Runs a command of the operator, and returns its standard output."""
        done = subprocess.run(
            ["spillway", *map(str, arguments)],
            env=self.hub.environment,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def wait(self, condition, what):
        """Is `block_until` with longer pauses, or the looks of all stories together would take
        most of the node's time."""
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            began = time.monotonic()
            if condition():
                return
            assert began < deadline, f"still waiting: {what()}"
            time.sleep(0.6 + min(2 * (time.monotonic() - began), 2))

    def patch(self, destination, tenant, *update_mask, delete_waiting=False, **settings):
        tenants = [{"name": tenant, **settings}]
        self.call(
            "PatchTenants",
            destination=destination,
            tenants=tenants,
            update_mask=update_mask,
            delete_waiting=delete_waiting,
        )

    def pages(self, call, token=None, **request):
        """Returns all pages of a response. A page may be empty, and still not be the last."""
        pages = []
        while not pages or request["page_token"]:
            status, page = self.hub.request(f"/v1/admin/{call}", request, token=token)
            assert status == 200, page
            pages.append(page)
            request["page_token"] = page["next_page_token"]
        return pages

    def wait_erased(self, tenant, **whom):
        """Waits until the cluster has erased a user or a tenant."""
        self.wait(
            lambda: self.erasure(tenant, **whom)["state"] == "ERASURE_STATE_ERASED",
            lambda: self.erasure(tenant, **whom),
        )

    def erasure(self, tenant, **whom):
        return self.call("GetErasures", tenant=tenant, **whom)["erasures"][0]

    def counts(self, destination, tenant):
        """Returns a tenant's delivery counts, which are missing until something has happened."""
        found = self.call("ListDeliveryCounts", destination=destination, tenant=tenant, total=True)
        return found["counts"][0] if found["counts"] else {"delivered": 0, "dropped": []}

    def is_drained(self, destination, tenant):
        """Returns whether nothing but the delayed event is queued. From then on, an event that has
        not come out never will."""
        pages = self.pages("ListQueues", destination=destination, tenant=tenant)
        keys = {queue["key"] for page in pages for queue in page["queues"]}
        return keys <= {DELAYED_USER} and not any(page["shards_missing"] for page in pages)

    def wait_archived(self, tenant, count):
        """Waits until the archive has `count` events of a tenant. A route makes all its copies at
        once, so the other targets have theirs by then, too."""
        self.wait(
            lambda: (
                int(self.counts(ARCHIVE, tenant)["delivered"]) >= count
                and self.is_drained(ARCHIVE, tenant)
            ),
            lambda: f"{count} events of {tenant} are archived: {self.counts(ARCHIVE, tenant)}",
        )


@contextmanager
def staged(directory, columns):
    """Runs the hub, with what these columns of the table need."""
    web_flags = [flag for column in columns for flag in column.way_in.web_flags(directory)]
    node_flags = "--processes", "2", "--events-after-seconds", "1"
    with (
        patch.dict(os.environ, isolated(directory), clear=True),
        ExitStack() as servers,  # These end last, so that the hub's programs can stop in order.
        production_hub(directory, *node_flags, web=web_flags) as hub,
    ):
        stage = Stage(hub, servers)
        _create_routes(stage, [column.way_out for column in columns])
        hub.start("dispatcher", env=hub.environment | {"SPILLWAY_SECRET_BRIDGE": bridge.TOKEN})
        hub.start("archiver", "--every", "1s")
        hub.start("loader", "--every", "3s", "--syncs", "4")
        yield stage


def _create_routes(stage, ways_out):
    """Three routes lead to the archive: that of the customers' events, an internal one, and that
    of the notifications. Only the first has targets that customers can connect."""
    unordered = {"ordering": "ORDERING_UNORDERED"}
    stage.call("CreateDestination", destination={"name": ARCHIVE, "policy": unordered})
    # This target is offered even if only warehouses are tested.
    stage.call("CreateDestination", destination={"name": "hooks", "http": {"url_per_tenant": True}})
    for way in ways_out:
        stage.call("CreateDestination", destination=way.destination())
    offered = [
        {"destination": name, "by_subscription": True, "filter": OPERATORS_FILTER}
        for name in ("hooks", *(way.name for way in ways_out if way.is_target))
    ]
    for source, targets in ((ROUTE, offered), (INTERNAL_ROUTE, []), (NOTIFICATIONS, [])):
        route = {"source": source, "targets": [{"destination": ARCHIVE}, *targets]}
        stage.call("CreateRoute", route=route)

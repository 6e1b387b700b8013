"""Random runs of Terraform, beside a customer's changes, leak nothing; see tests/endpoints."""

from __future__ import annotations

import json
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.endpoints import changes as c
from tests.endpoints.changes import TENANT
from tests.endpoints.interfaces import Interface, Link
from tests.endpoints.story import play
from tests.endpoints.world import running
from tests.go.tofu import Tofu

SEEDS = 4  # one for each kind of destination


class Terraform(Interface):
    """An operator who imports a tenant as it is, and applies a configuration to it."""

    kinds = (c.Edit, c.Replace, c.ListSubscriptions, c.Choose, c.Disconnect, c.Reconnect)

    def __init__(self, provider, place):
        super().__init__(place)
        self._provider = provider

    def fitted(self, change, model):
        self._endpoints = model.endpoints
        if not isinstance(change, c.Edit):
            return change
        # A configuration that sends secrets has all of them, and so replaces the endpoint.
        old, given = model.endpoints[change.endpoint], change.settings
        has_more = old.by_customer or old.granted or c.OAUTH in old.credentials
        if given.credentials or given.grant or has_more:
            settings = c.Settings(given.url or old.url, given.credentials, given.grant)
            return c.Replace(change.endpoint, settings)
        return change

    def make(self, change):
        hub, tenant = self.place.world.hub, self._resource(change)
        tofu = Tofu(
            Path(tempfile.mkdtemp(dir=hub.directory)),
            self._provider,
            SPILLWAY_ADDRESS=hub.node_address,
            SPILLWAY_TLS_CA=str(hub.config / "ca.pem"),
            SPILLWAY_TOKEN=hub.token,
        )
        tofu.write(tenant={"it": tenant})
        if self.place.world.admin.get_tenant(tenant["destination"], tenant["name"]):
            imported = {"to": "spillway_tenant.it", "id": "{destination}/{name}".format(**tenant)}
            (tofu.folder / "imports.tf.json").write_text(json.dumps({"import": [imported]}))
        if not tofu.try_apply():
            raise c.Refused(tofu.said())
        return tofu.state()["tenant.it"].get("signing_secret") or ""

    def _resource(self, change):
        _, route, destination = self.place
        if isinstance(change, c.Edit | c.Replace):
            http = change.settings.table()
            return {
                "destination": destination,
                "name": change.endpoint,
                "store_signing_secret": True,
                **({"http": http} if http else {}),
                **({"secrets_version": 2} if isinstance(change, c.Replace) else {}),
                **({"move_credentials": True} if getattr(change, "move", False) else {}),
            }

        listed = {name: {} for name in getattr(change, "endpoints", self._endpoints)}
        if isinstance(change, c.Choose):
            listed[change.endpoint] = {"events": change.events}
        elif isinstance(change, c.Disconnect | c.Reconnect):
            listed[change.endpoint] = {"disabled": isinstance(change, c.Disconnect)}
        subscriptions = {self.place.target(name): one for name, one in listed.items()}
        return {"destination": route, "name": TENANT, "subscriptions": subscriptions}


def test_random_runs_leak_nothing_and_lose_nothing(provider, tmp_path):
    makers = [partial(Terraform, provider), Link]
    with running(tmp_path) as world, ThreadPoolExecutor(SEEDS) as threads:
        stories = list(threads.map(lambda seed: play(world, seed, makers), range(SEEDS)))
    kinds = {kind for story in stories for name, kind in story.accepted if name == "Terraform"}
    assert kinds >= {"Replace", "Choose", "Disconnect"}

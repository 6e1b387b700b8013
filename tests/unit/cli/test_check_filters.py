"""Tests that `spillway check` looks at filters wherever they are stored. Which of them it names is
tested with the filters, in tests/unit/contract/test_filters.py."""

import re
import tomllib
from importlib.resources import files
from types import SimpleNamespace

from spillway.cli.commands.check.checklist import violations
from spillway.cli.commands.check.filters import differences
from spillway.cli.commands.check.inheritance import of_tenants
from spillway.cli.commands.check.subscriptions import of_subscriptions
from spillway.client import Batch, Destination, HttpTarget, Route, RouteTarget, Subscription, Tenant

from tests.golden import golden

CHANGED, SAME = "size(key) > 3", "key != ''"


class Admin:
    async def list_tenants(self, destination):
        for name, text in (("acme", CHANGED), ("beta", SAME)):
            yield Tenant(name, filter=text, subscriptions={"crm": Subscription(text)})


async def test_every_place_of_a_filter_is_named():
    routes = [Route("events", [RouteTarget("crm", CHANGED), RouteTarget("jobs", SAME)])]
    batch = Batch(failed="size(body.text) > 0 ? [0] : []", failed_item="string(item)")
    destinations = [
        Destination("crm", http=HttpTarget("https://crm.example", batch=batch)),
        Destination("tables", http=HttpTarget(warehouse=True, warehouse_filter=CHANGED)),
    ]
    found = violations(SimpleNamespace(nodes=[]), {}, destinations, routes, {})
    found += await of_subscriptions(Admin(), routes, read_all=False)
    found += await of_tenants(Admin(), [Destination("jobs")], read_all=False)
    named = [one.text.partition(" may give")[0] for one in found if one.item == "filter-results"]
    places = ["events crm", "crm failed", "crm failed_item", "tables"]
    places += ["acme crm events", "acme jobs"]
    for text, words in zip(named, places, strict=True):
        assert set(words.split()) <= set(re.findall(r"\w+", golden(text)))


def test_no_recipe_is_named():
    recipes = [
        one for one in files("spillway.client.files.recipes").iterdir() if ".toml" in one.name
    ]
    batches = [tomllib.loads(one.read_text()).get("http", {}).get("batch", {}) for one in recipes]
    texts = [(one.get("failed", ""), one["failed_item"]) for one in batches if "failed_item" in one]
    assert texts
    for failed, failed_item in texts:
        assert differences("it", failed, ("body", "status")) == ()
        assert differences("it", failed_item, ("item",)) == ()

"""Runs the catalog on the production hub: under faults, and with a customer's link."""

from __future__ import annotations

import json
from collections import Counter

import pytest

from testkit.bridge import TOKEN, Arrival
from tests.bridge.hub import ROUTE, bridged_hub, values_for
from tests.bridge.under_faults import Run, disorder
from tests.waiting import block_until

pytestmark = pytest.mark.xdist_group("bridge-hub")


@pytest.fixture(scope="module")
def bridged(tmp_path_factory):
    with bridged_hub(tmp_path_factory.mktemp("hub")) as made:
        yield made


@pytest.mark.parametrize(
    ("numbers", "is_in_order"),
    [
        ([0, 1, 2], True),
        ([0, 1, 1, 2], True),
        ([0, 1, 0, 2], False),
        ([0, 2, 1], False),
        ([0, 1], False),
        ([], False),
    ],
    ids=str,
)
def test_the_judge_allows_a_repeat_only_before_the_next_event(numbers, is_in_order):
    arrivals = [Arrival("braze", "key", "ada", f"step_{number}", {}) for number in numbers]
    assert (disorder(arrivals, Counter({("braze", "key", "ada"): 3})) == []) == is_in_order


def test_events_arrive_in_order_while_bridges_are_killed_and_vendors_fail(bridged):
    run = Run(bridged, events=480, tenants=6, rounds=2, fault_chance=0.1, seed=1)
    assert run.run() == []
    assert run.figures["wrong keys corrected"]
    assert any(name.startswith("vendor faults") for name in run.figures)


class Customer:
    """Calls the hub with a link to the portal."""

    def __init__(self, hub, name):
        self._hub, self.name = hub, name
        self._token = hub.call("CreatePortalLink", tenant=name)["url"].rpartition("token=")[2]

    def call(self, method, **request):
        return self._hub.request(f"/v1/admin/{method}", request, token=self._token)

    def connect(self, **http):
        tenant = {"name": self.name, "subscriptions": {"braze": {"http": http}}}
        return self.call("PatchTenants", destination=ROUTE, tenants=[tenant])


@pytest.mark.parametrize(
    ("http", "field"),
    [
        ({"url": "https://elsewhere.example/"}, "url"),
        ({"headers": {"Bridge-Token": "forged"}}, "headers"),
        ({"headers": {"Bridge_Token": "forged"}}, "headers"),
        ({"headers": {"Spillway-Tenant": "other"}}, "headers"),
        ({"headers": {"X-Copy": "${bridge}"}}, "headers"),
        ({"values": {"api_key": "${bridge}"}}, "values"),
        ({"values": {"bridge": "forged"}}, "values"),
        ({"secrets": {"copy": "env:SPILLWAY_SECRET_BRIDGE"}}, "secrets"),
        ({"mapping": {"body": "values.bridge"}}, "mapping"),
        ({"relay": False}, "relay"),
    ],
    ids=str,
)
def test_a_customer_can_neither_reach_nor_replace_the_token(bridged, http, field):
    status, answer = Customer(bridged.hub, f"curious-{field}").connect(**http)
    assert status in (400, 403) and field in json.dumps(answer), answer


def test_a_customers_settings_reach_the_vendor_and_its_headers_change_nothing(bridged):
    """Its headers and values are as large as nodes allow. If the bridge broke off such a request,
    one customer could park the destination."""
    customer = Customer(bridged.hub, "acme")
    key = "key-" + "k" * 5980
    headers = {"Bridge-Settings": "e30=", "X-Large": "x" * 8120, "Authorization": "Bearer own"}
    values = values_for("braze", key) | {"endpoint": "https://rest.iad-02.braze.com"}
    status, answer = customer.connect(values=values | {"history": "true"}, headers=headers)
    assert status == 200, answer

    subject = {"destination": "braze", "tenant": customer.name}
    assert customer.call("SendTestEvent", **subject)[0] == 200
    (arrived,) = block_until(
        lambda: [one for one in bridged.vendors.arrivals if one.key == key],
        lambda: bridged.hub.call("Explain", **subject)["sentence"],
    )
    assert arrived.user == "spillway-test-user"
    shown = [customer.call(method, **subject) for method in ("GetTenant", "ListAttempts")]
    shown += [customer.call("GetDestination", name="braze"), arrived]
    assert TOKEN not in json.dumps(shown)

"""Tests that `spillway check` lists the tenants whose settings the operator should review."""

from itertools import count

import pytest
from spillway.cli.commands.check import inheritance
from spillway.client import Destination, Endpoint, HttpMapping, HttpTarget, Tenant

SHARED, OTHER = "https://shared.example/in", "https://other.example/in"
WITH_KEY = HttpTarget(SHARED, headers={"X-Key": "operator"})
FILTERING = HttpTarget(SHARED, mapping=HttpMapping(filter="true"))
CUSTOMERS_KEY = Endpoint(headers={"X-Key": "own"}, set_by_customer=("headers.x-key",))


class Admin:
    """Every destination has the same tenants, which have the same endpoint."""

    def __init__(self, endpoint, numbers):
        self.endpoint, self.numbers, self.read = endpoint, numbers, 0

    async def list_tenants(self, destination):
        for number in self.numbers:
            self.read += 1
            yield Tenant(f"t{number}", self.endpoint)


@pytest.mark.parametrize(
    ("target", "own", "item"),
    [
        (WITH_KEY, Endpoint(OTHER, inherits_credentials=True), "granted-credentials"),
        (WITH_KEY, Endpoint(OTHER), None),
        (WITH_KEY, Endpoint(f"{SHARED}/acme", inherits_credentials=True), None),
        (WITH_KEY, Endpoint(OTHER, {"X-Key": "own"}, inherits_credentials=True), None),
        (FILTERING, Endpoint(OTHER, inherits_credentials=True), None),
        (WITH_KEY, None, None),
        (WITH_KEY, CUSTOMERS_KEY, "held-tenants"),
        (HttpTarget(SHARED, credentials_generation=7), CUSTOMERS_KEY, "held-tenants"),
        (FILTERING, CUSTOMERS_KEY, None),
        (FILTERING, Endpoint(mapping=HttpMapping(filter="key != ''")), "tenant-filters"),
        (FILTERING, Endpoint(mapping=FILTERING.mapping), None),
        (WITH_KEY, Endpoint(mapping=FILTERING.mapping), None),
    ],
)
async def test_a_grant_a_hold_and_a_second_filter_are_listed(target, own, item):
    found = await inheritance.of_tenants(Admin(own, [1]), [Destination("crm", http=target)], False)
    assert [(one.item, one.subjects) for one in found] == [(item, ("t1",))] * bool(item)


async def test_the_number_of_tenants_that_are_read_is_bounded(monkeypatch):
    """Those of a destination at which least can be wrong are read last."""
    monkeypatch.setattr(inheritance, "TENANTS_READ_MAX", 5)
    destinations = [Destination("plain", http=HttpTarget(SHARED))]
    destinations += [Destination(name, http=WITH_KEY) for name in "ab"]
    admin = Admin(None, count())
    (found,) = await inheritance.of_tenants(admin, destinations, False)
    assert (found.item, found.subjects, admin.read) == ("unchecked", ("a", "b", "plain"), 6)

    admin = Admin(None, range(10))
    assert await inheritance.of_tenants(admin, destinations, True) == [] and admin.read == 30

"""Tests that `spillway check` finds the erasures that have left out a customer's source."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from spillway.cli.commands.check.erasures import missed_sources
from spillway.client import ErasurePage, ListedErasure

NOW = datetime(2030, 1, 31, tzinfo=UTC)
USER, WHOLE = b"digest", b""


class Admin:
    """Only the customer "acme" has a second source."""

    def __init__(self, erasures):
        self.erasures = [
            ListedErasure(tenant, digest, NOW - timedelta(minutes=age), None)
            for tenant, digest, age in erasures
        ]

    async def list_erasures(self, cursor):
        return ErasurePage(self.erasures, "", more=False)

    async def list_sources(self, customer, removed):
        tenants = [customer, *["acme~ios"] * (customer == "acme")]
        return [SimpleNamespace(tenant=tenant) for tenant in tenants]


@pytest.mark.parametrize(
    ("erasures", "is_reported"),
    [
        ([("acme", USER, 60)], True),
        ([("acme", USER, 60), ("acme~ios", USER, 600)], True),
        ([("acme", USER, 60), ("acme~ios", WHOLE, 600)], True),
        ([("acme", USER, 60), ("acme~ios", USER, 59)], False),
        ([("acme", USER, 60), ("acme~ios", WHOLE, 5)], False),
        ([("acme", USER, 31 * 24 * 60)], False),
        ([("acme~ios", USER, 60), ("other", USER, 60)], False),
    ],
)
async def test_a_source_without_an_erasure_of_the_same_time_is_named(erasures, is_reported):
    found = await missed_sources(Admin(erasures), NOW)
    assert [(one.subjects, "acme~ios" in one.what) for one in found] == [
        (("acme",), True)
    ] * is_reported

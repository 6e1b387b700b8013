"""Tests the estimate of how many copies a message makes behind filters."""
from __future__ import annotations

from spillway.broker.core.directory import Directory, Route, Target
from spillway.broker.runtime.base.fanout import Fanout


def test_a_tenant_whose_messages_are_filtered_out_does_not_lower_the_price_of_others():
    directory = Directory()
    directory.routes["s"] = Route("s", 1, tuple(Target(f"d{n}", 'key == "k"') for n in range(10)))
    fanout = Fanout(directory, "s", lambda: 0)
    fanout.note("wide", 10, {})
    for _ in range(1000):
        fanout.note("narrow", 1, {})
    assert [fanout.likely_copies(tenant, {}) for tenant in ("narrow", "wide", "new")] == [1, 10, 10]

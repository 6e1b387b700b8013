"""SQL on the tables gives the answers that the events give, however their senders spell them."""

import json
from collections import Counter, defaultdict
from decimal import Decimal

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from spillway.warehouse import worker
from spillway.warehouse.unmapped_counts import Count
from spillway.warehouse.worker import Close, Commit, MergeUsers, Open, Response, Worker
from spillway.warehouse.writers.interface import Progress

from tests.integration.warehouse.conftest import Warehouse
from tests.unit.warehouse.calls import archived, track
from tests.unit.warehouse.senders import EVENTS, IDENTIFIES, TRAITS, Identify, Order, orders

pytestmark = pytest.mark.xdist_group("warehouse")


def sync(warehouse, events, dropped=()):
    """Loads events as a sync of the loader does, and returns the response to its commit."""
    child = Worker()

    def ask(job):
        response = msgspec.json.decode(child.respond(msgspec.json.encode(job)), type=Response)
        assert not (response.own_error or response.warehouse_error or response.busy), response
        return response

    progress = ask(Open(warehouse.connection())).progress or Progress("acme")
    progress.cursor = events[-1].unix_ms, 1, events[-1].sequence
    response = ask(Commit(events, progress, list(dropped)))
    while ask(MergeUsers()).unmerged_since_ms is not None:
        pass
    ask(Close())
    return response


def check_orders(warehouse, sent):
    counts = Counter(EVENTS[order.name][0] for order in sent)
    assert Counter(event for (event,) in warehouse.select("event", "tracks")) == counts
    for name in {order.name for order in sent}:
        table, _, price = EVENTS[name]
        own = [order for order in sent if order.name == name]
        ((count, *sums),) = warehouse.select(f'count(*), sum("{price}"), sum(revenue)', table)
        total = sum(order.amount for order in own)
        assert count == len(own)
        assert all(abs(Decimal(found) - total) < Decimal("0.00001") for found in sums)

        seconds = [f"extract(epoch from {column})::bigint" for column in ('"timestamp"', "paid_at")]
        found = warehouse.select(", ".join(["product_id::text", *seconds]), table)
        wanted = [(str(one.product), one.at.timestamp(), one.at.timestamp()) for one in own]
        assert sorted(found) == sorted(wanted)


def check_users(warehouse, sent):
    latest = defaultdict(dict)
    for call in sent:
        latest[call.user] |= call.traits
    for key in {key for traits in latest.values() for key in traits}:
        for user, value, unmapped in warehouse.select(
            f'id, "{TRAITS[key]}"::text, _unmapped', "users"
        ):
            found = {value, json.loads(unmapped or "{}").get("traits", {}).get(key)} - {None}
            assert found == ({str(latest[user][key])} if key in latest[user] else set())
    assert sorted(warehouse.ids("users")) == sorted(latest)


@pytest.mark.parametrize("share", [25, pytest.param(10, marks=pytest.mark.long)])
def test_sums_counts_and_latest_traits_are_those_of_the_events(warehouse, share):
    @settings(
        max_examples=settings().max_examples // share, suppress_health_check=list(HealthCheck)
    )
    @given(st.lists(st.lists(orders() | IDENTIFIES, min_size=6), min_size=2, max_size=3))
    def load(syncs):
        empty, calls = Warehouse(warehouse.kind, warehouse.server, warehouse.directory), []
        for new in syncs:
            sync(empty, [archived(n, call.payload) for n, call in enumerate(new, len(calls))])
            calls += new
        check_orders(empty, [call for call in calls if isinstance(call, Order)])
        check_users(empty, [call for call in calls if isinstance(call, Identify)])

    load()


def test_events_for_many_tables_take_several_commits_and_count_once(warehouse, monkeypatch):
    monkeypatch.setattr(worker, "COMMIT_TABLES_MAX", 3)
    events = [archived(n, track(n, f"Step {n % 5}", n="x" if n > 4 else n)) for n in range(7)]
    dropped = [worker.Dropped(before, "filter", True, 1) for before in range(8)]
    response = sync(warehouse, events, dropped)
    assert response.outcomes == response.progress.totals.events == {"loaded": 7, "filter": 8}
    assert response.progress.cursor[2] == 6 and not response.events_left
    assert set(response.unmapped) == {Count(f"step_{n}", "n", "wrong_type", 1) for n in (0, 1)}
    assert len(warehouse.ids()) == 7

"""Tests which archived events an operator's routes let through to a warehouse or a replay."""

import pytest
from spillway.archive.events import Event
from spillway.contract.filters import PASSES
from spillway.contract.withholding import (
    ReplayFeed,
    Target,
    WarehouseFeed,
    Withholding,
    is_notification,
)
from spillway.v1.counts_pb2 import DROP_REASON_FILTER as FILTER
from spillway.v1.counts_pb2 import DROP_REASON_FILTER_ERROR as FILTER_ERROR

NO_FRAUD = "headers['event'] != 'fraud'"
ARCHIVE = Target("archive")
HOOKS = Target("hooks", NO_FRAUD, by_subscription=True)
ROUTES = {
    "events": [ARCHIVE, HOOKS, Target("ops")],
    "internal": [ARCHIVE, Target("ops")],
    "spillway.events": [ARCHIVE],
}


def event(name, route="events"):
    return Event("", 1, 1, "acme", "ada", headers={"event": name} if name else {}, route=route)


def feed(routes=ROUTES, listed=(), expression="", url_per_tenant=(), keys=()):
    return WarehouseFeed(Withholding(routes, "archive", url_per_tenant), listed, expression, keys)


@pytest.mark.parametrize("route", ["events", ""])
@pytest.mark.parametrize(
    ("name", "refusal"), [("order", PASSES), ("fraud", FILTER), ("", FILTER_ERROR)]
)
def test_by_default_a_warehouse_gets_what_customers_can_get(route, name, refusal):
    assert not feed().is_internal(route)
    assert feed().refusal(event(name, route)) == refusal


@pytest.mark.parametrize(
    ("other", "refusal"),
    [
        (Target("crm", by_subscription=True), PASSES),
        (Target("own-url"), PASSES),
        (Target("own-url", NO_FRAUD), FILTER),
        (Target("the-operators"), FILTER),
    ],
)
def test_one_target_for_customers_is_enough(other, refusal):
    routes = {"events": [ARCHIVE, HOOKS, other]}
    assert feed(routes, url_per_tenant=["own-url"]).refusal(event("fraud")) == refusal


@pytest.mark.parametrize("route", ["events", ""])
def test_a_filter_before_an_inner_route_counts(route):
    routes = {
        "events": [ARCHIVE, Target("public", NO_FRAUD)],
        "public": [ARCHIVE, Target("hooks", by_subscription=True)],
    }
    assert feed(routes).refusal(event("fraud", route)) == FILTER
    assert feed(routes).refusal(event("order", route)) == PASSES


def test_a_route_is_internal_unless_something_says_that_it_is_for_customers():
    assert feed().is_internal("internal")
    assert feed().is_internal("deleted")
    assert not feed(listed=["internal"]).is_internal("internal")
    for routes in ({}, {"events": [HOOKS]}):
        alone = feed(routes | {"internal": ROUTES["internal"]})
        assert not alone.is_internal("internal")
        assert alone.refusal(event("fraud", "internal")) == PASSES
        assert alone.is_internal("deleted")


ONE = {"events": [ARCHIVE]}
TWO = ONE | {"risk": [ARCHIVE]}


@pytest.mark.parametrize(
    ("routes", "keys", "stored", "chosen"),
    [
        (ONE, [], "", "events"),
        (TWO, ["events", "not archived"], "", "events"),
        (ROUTES, [], "", "events"),
        (ROUTES, ["internal"], "", "internal"),
        ({}, [], "", ""),
        (TWO, ["archive"], "", ""),
        (TWO, [], "", None),
        (TWO, ["events", "risk"], "", None),
        (ONE, ["not archived"], "", None),
        (ROUTES | {"development": [ARCHIVE, HOOKS]}, [], "", None),
        (ROUTES | {"development": [ARCHIVE, HOOKS]}, [], "events", "events"),
        (TWO, ["events", "risk"], "events", "events"),
        (TWO, ["events"], "risk", None),
        (TWO, [], "events", None),
        (ONE, [], "deleted", None),
    ],
)
def test_the_route_of_tables_is_never_guessed(routes, keys, stored, chosen):
    assert feed(routes, keys=keys).route_for(stored) == chosen


def test_a_replay_to_customers_gets_neither_of_two_routes_without_their_targets():
    rules = ReplayFeed(Withholding(TWO, "archive", ()), "new", to_customers=True)
    assert [rules.refusal(event("order", route)) for route in TWO] == [FILTER, FILTER]


@pytest.mark.parametrize(
    ("listed", "loaded"),
    [
        (["events"], {"events"}),
        (["internal", "archive"], {"internal", ""}),
        (["deleted"], {"deleted"}),
        (["inner"], {"internal"}),
    ],
)
def test_listed_routes_alone_feed_a_warehouse(listed, loaded):
    rules = feed(ROUTES | {"internal": [Target("inner")], "inner": [ARCHIVE]}, listed)
    sources = ("events", "internal", "deleted", "")
    assert {route for route in sources if not rules.refusal(event("order", route))} == loaded


def test_a_warehouses_filter_adds_to_those_of_routes_unless_it_is_true():
    assert feed(listed=["events"]).refusal(event("fraud")) == FILTER
    rules = feed(expression="headers['event'] != 'order'")
    assert [rules.refusal(event(name)) for name in ("fraud", "order", "", "visit")] == [
        FILTER,
        FILTER,
        FILTER_ERROR,
        PASSES,
    ]
    assert feed(expression="true").refusal(event("fraud")) == PASSES


def test_notifications_are_known_by_their_route_or_else_by_their_form():
    headers = {"event-type": "tenant.failing", "event-tenant": "bank"}
    assert is_notification(event("order", "spillway.events"))
    assert is_notification(Event("", 1, 1, "crm", "", headers=headers))
    assert not is_notification(Event("", 1, 1, "crm", "", headers=headers, route="events"))
    assert not is_notification(event("order", ""))


@pytest.mark.parametrize(
    ("destination", "to_customers", "replayed"),
    [
        ("hooks", True, ["order"]),
        ("new", True, ["order"]),
        ("ops", False, ["order", "fraud", "audit", "old", "failing"]),
    ],
)
def test_a_replay_to_customers_keeps_the_same_rules(destination, to_customers, replayed):
    rules = ReplayFeed(Withholding(ROUTES, "archive", ()), destination, to_customers=to_customers)
    events = (
        event("order"),
        event("fraud"),
        event("audit", "internal"),
        event("old", "deleted"),
        event("failing", "spillway.events"),
    )
    assert [one.headers["event"] for one in events if not rules.refusal(one)] == replayed


def test_a_filter_reads_the_tenant_the_key_and_the_id():
    exact = "tenant == 'acme' && key == 'ada' && id == 'm1'"
    order = Event("", 1, 1, "acme", "ada", "m1", headers={"event": "order"})
    assert feed(expression=exact).refusal(order) == PASSES


def test_only_the_filters_of_an_events_own_route_count():
    routes = ROUTES | {"open": [ARCHIVE, Target("hooks", by_subscription=True)]}
    refusals = [feed(routes).refusal(event("fraud", route)) for route in ("events", "open", "")]
    assert refusals == [FILTER, PASSES, PASSES]


def test_a_replay_to_the_operators_own_destination_obeys_only_the_filters_on_its_way():
    routes = {"events": [ARCHIVE, HOOKS, Target("ops", "headers['event'] != 'order'")]}

    def refusals(destination):
        replay = ReplayFeed(Withholding(routes, "archive", ()), destination, to_customers=False)
        return [replay.refusal(event(name)) for name in ("order", "fraud")]

    assert (refusals("ops"), refusals("new")) == ([FILTER, PASSES], [PASSES, PASSES])

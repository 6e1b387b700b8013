"""A replay reads from the cluster which events its tenant has chosen and consented to."""

from __future__ import annotations

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from spillway.archive.event_filter import (
    EventFilter,
    own_categories,
    read_withholding,
    subscription_filters,
)
from spillway.archive.events import Event
from spillway.client import (
    DeliveryPolicy,
    Destination,
    HttpMapping,
    HttpTarget,
    PermissionDenied,
)
from spillway.contract import opt_outs
from spillway.contract.event_names import filter_of
from spillway.contract.filters import PASSES, FilterError
from spillway.contract.withholding import Target
from spillway.v1 import counts_pb2 as pb


def event(tenant="acme", **call) -> Event:
    headers = {"kind": "good"}
    return Event(
        "",
        1,
        1,
        tenant,
        "ada",
        "m1",
        headers=headers,
        text=json.dumps({"type": "track", "userId": "ada", **call}),
    )


def consenting(*categories: str, tenant="acme") -> Event:
    preferences = dict.fromkeys(categories, True) | {"other": False}
    return event(tenant, context={"consent": {"categoryPreferences": preferences}})


def route(source: str, *targets: Target):
    return SimpleNamespace(source=source, targets=targets)


def admin_with(settings: dict):
    """`settings` are by destination and tenant."""
    return SimpleNamespace(get_tenant=AsyncMock(side_effect=lambda *key: settings.get(key)))


async def test_a_tenants_own_categories_replace_the_destinations_and_are_read_once():
    categories_of = AsyncMock(side_effect={"acme": ("own",), "plain": None}.__getitem__)
    wanted = EventFilter(
        Destination("crm", DeliveryPolicy(consent_categories=("ads",))), [], categories_of
    )
    events = [consenting(one, tenant=name) for name in ("acme", "plain") for one in ("own", "ads")]
    refused = pb.DROP_REASON_CONSENT
    assert [await wanted.refusal(one) for one in events] == [PASSES, refused, refused, PASSES]
    assert await wanted.refusal(event("unknown", integrations={"crm": False})) != PASSES
    assert categories_of.await_count == 2


@pytest.mark.parametrize(
    ("destination", "integrations", "is_refused"),
    [
        (Destination("d", DeliveryPolicy(segment_names=("Tool",))), {"Tool": False}, True),
        (Destination("d"), {"All": False}, False),
        (Destination("d", DeliveryPolicy(segment_all="follow")), {"All": False}, True),
        (Destination("d", http=HttpTarget("https://d")), {"All": False}, True),
        (Destination("d", http=HttpTarget("https://d")), {"Warehouses": False}, False),
        (Destination("d", http=HttpTarget(warehouse="parquet")), {"Warehouses": False}, True),
        (
            Destination("d", http=HttpTarget(mapping=HttpMapping(query=opt_outs.WAREHOUSE_QUERY))),
            {"Warehouses": False},
            True,
        ),
    ],
)
async def test_an_event_opts_out_by_what_the_destination_is(destination, integrations, is_refused):
    refusal = await EventFilter(destination, [], None).refusal(event(integrations=integrations))
    assert refusal == (pb.DROP_REASON_OPT_OUT if is_refused else PASSES)


async def test_the_operator_decides_first_then_the_filter_then_the_event():
    async def refusal(expression, by_operator=PASSES, **call):
        async def operator(asked):
            assert asked.id == "m1"
            return by_operator

        return await EventFilter(Destination("d"), [expression], None, operator).refusal(
            event(**call)
        )

    exact = 'headers.kind == "good" && tenant == "acme" && key == "ada" && id == "m1"'
    failing, opted_out = 'headers.missing == "x"', {"integrations": {"d": False}}
    assert await refusal(exact) == PASSES
    assert await refusal("false", pb.DROP_REASON_FILTER_ERROR) == pb.DROP_REASON_FILTER_ERROR
    assert await refusal("false", **opted_out) == pb.DROP_REASON_FILTER
    assert await refusal(failing, **opted_out) == pb.DROP_REASON_OPT_OUT
    with pytest.raises(FilterError):
        await refusal(failing)


async def test_the_first_tenant_with_categories_counts_unless_the_token_may_not_read_them():
    admin = admin_with(
        {
            ("crm", name): SimpleNamespace(consent_categories=categories)
            for name, categories in {"none": (), "a": ("x",), "b": ("y",)}.items()
        }
    )
    assert await own_categories(admin, "crm", ["unknown", "none", "a", "b"]) == ("x",)
    assert await own_categories(admin, "crm", ["none"]) is None
    admin.get_tenant.side_effect = PermissionDenied("no")
    assert await own_categories(admin, "crm", ["a"]) == ()


async def test_subscriptions_count_on_the_routes_that_feed_the_archive_or_else_on_all():
    def subscribed(**choice):
        chosen = SimpleNamespace(**{"events": [], "filter": "", "event_patterns": []} | choice)
        return SimpleNamespace(subscriptions={"crm": chosen})

    paid = {"events": ["Paid"], "filter": "true", "event_patterns": ["Order *"]}
    admin = admin_with({("a", "acme"): subscribed(**paid), ("b", "acme"): subscribed()})
    routes = [route("a", Target("archive")), route("b", Target("crm")), route("c")]
    chosen = [filter_of(*paid.values())]
    assert await subscription_filters(admin, routes, "archive", "crm", "acme") == chosen
    assert await subscription_filters(admin, routes, "archive", "ads", "acme") is None
    assert await subscription_filters(admin, routes, "other", "crm", "acme") == []
    assert await subscription_filters(admin, routes[::2], "other", "crm", "acme") == chosen


async def test_a_route_is_internal_unless_customers_can_connect_one_of_its_targets():
    async def listing(*items):
        for item in items:
            yield item

    ends = Target("crm", "true", True), Target("own"), Target("shared"), Target("queue")
    routes = [route(f"to {end.destination}", Target("archive"), end) for end in ends]
    destinations = (
        Destination("own", http=HttpTarget(url_per_tenant=True)),
        Destination("shared", http=HttpTarget("https://shared")),
        Destination("queue"),
    )
    admin = SimpleNamespace(
        list_routes=lambda: listing(*routes), list_destinations=lambda: listing(*destinations)
    )
    withholding = await read_withholding(admin, "archive")
    assert withholding.customers_routes() == ["to crm", "to own"]
    assert withholding.routes["to crm"][1] == ends[0]

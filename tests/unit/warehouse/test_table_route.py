"""Tests which route feeds a tenant's tables. `test_withholding` tests the rules of the choice."""

from unittest.mock import AsyncMock

from msgspec.structs import replace
from spillway.contract.withholding import Target, WarehouseFeed, Withholding
from spillway.warehouse.layout import FIRST_LAYOUT
from spillway.warehouse.table_route import TableRoute
from spillway.warehouse.writers.interface import Progress

from tests.unit.warehouse.calls import archived, track


def sent_to(route):
    return replace(archived(1, track(1)), route=route)


def chooser(*write_keys):
    routes = {name: [Target("archive")] for name in ("events", "development")}
    rules = WarehouseFeed(Withholding(routes, "archive", ()), (), "", write_keys)
    return TableRoute(AsyncMock(**{"rules.return_value": rules}), may_mix=False)


async def test_new_tables_store_their_route_with_its_first_event():
    route, progress = chooser("events"), Progress("acme")
    assert await route.decide(progress)
    assert route.takes(sent_to(""), progress) and not progress.route
    assert route.takes(sent_to("events"), progress) and progress.route == "events"


async def test_tables_keep_their_route_and_say_what_they_leave_out():
    route, progress = chooser("events", "development"), Progress("acme", route="events")
    assert await route.decide(progress) and not route.note()
    assert not route.takes(sent_to("development"), progress) and "'development'" in route.note()


async def test_tables_in_the_first_layout_take_several_routes_but_wait_if_none_is_allowed():
    route, progress = chooser("events", "development"), Progress("acme", FIRST_LAYOUT)
    assert await route.decide(progress)
    assert route.takes(sent_to("events"), progress)
    assert route.takes(sent_to("development"), progress)
    assert not await chooser().decide(progress)

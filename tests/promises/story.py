"""Tells the one story that every column of the table goes through, and notes what happens.

Each column has four tenants of its own. The customer has every kind of setting. The neighbour has
none, and uses the same ids. So does the customer's second source. The leaver is erased as a whole.
Nothing is judged here; `promises.py` does that.
"""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from spillway.contract.sources import split_source

from tests.promises import events
from tests.promises.events import ROUTE
from tests.promises.ways_in import WayIn
from tests.promises.ways_out import Output, WayOut

SEARCHED = ("plain", "violates", "filtered", "not-chosen", "withheld", "erased")


class Tenants(NamedTuple):
    customer: str
    neighbour: str
    leaver: str
    second_source: str


class Column(NamedTuple):
    tenants: Tenants
    way_in: WayIn
    way_out: WayOut


@dataclass
class Seen:
    """Is all that one story has shown. A field is about the customer, unless its name says
    otherwise."""

    tenants: Tenants
    way: WayOut
    output: Output
    output_after_repeat: Output
    neighbours_output: Output
    leavers_output: Output
    second_sources_output: Output
    drops: Counter[str]
    erasure_while_pending: dict
    erasure: dict
    searches: dict[str, list[dict]]  # by the event's name
    customers_searches: dict[str, list[dict]]  # the same, with its portal link
    customers_lists: list[dict]  # of event names and violations, with that link
    usage: Counter[str]
    usage_in_two_periods: Counter[str]
    deliveries: int  # as the other end has counted them
    intruder_is_refused: bool | None  # None if senders have no credentials of the hub
    second_source_is_refused: bool | None  # the same, when it sends as the customer


def play(stage, column):
    """Returns what was seen."""
    tenants, way_in, way = column
    customer, neighbour, leaver, second_source = tenants
    began = datetime.now(UTC)
    stage.call("AddSources", customer=customer, names=[split_source(second_source)[1]])
    way_in.open(stage)
    way.open(stage)
    way.prepare()

    notifications = _cause_notification(stage, tenants) if way.reads_archive else 0
    _send(way_in, customer, events.EVENTS)
    _send(way_in, neighbour, events.NEIGHBOURS_EVENTS)
    _send(way_in, leaver, events.LEAVERS_EVENTS)
    _send(way_in, second_source, events.SECOND_SOURCES_EVENTS)
    way_in.repeat(customer, events.REPEATED)
    refused = way_in.is_refused(neighbour, customer, events.PLAIN._replace(name="intruder"))
    stray = events.PLAIN._replace(name="stray")
    second_source_is_refused = way_in.is_refused(second_source, customer, stray)
    archived = len(events.EVENTS) - 1  # The delayed event is not due.
    stage.wait_archived(customer, archived)
    stage.wait_archived(neighbour, len(events.NEIGHBOURS_EVENTS) + notifications)
    stage.wait_archived(leaver, len(events.LEAVERS_EVENTS))
    stage.wait_archived(second_source, len(events.SECOND_SOURCES_EVENTS))
    way.hold()
    link = stage.call("CreatePortalLink", tenant=customer, sources=True)["url"].rpartition(
        "token="
    )[2]
    customers_lists = _lists(stage, customer, link)  # An erasure empties them.

    _erase(stage, tenants)
    erasure_while_pending = stage.erasure(customer, keys=[events.ERASED_USER])
    _send(way_in, customer, [events.SUPPRESSED, events.LAST])
    stage.wait_archived(customer, archived + 1)
    way.release()

    output, drops = way.output(customer), way.drops(customer)
    ids = {one.name: way_in.id_of(customer, one) for one in events.EVENTS if one.name in SEARCHED}
    searches = {name: _search(stage, ids[name], customer) for name in ids}
    customers_searches = {name: _search(stage, ids[name], customer, link) for name in ids}
    customers_lists += _lists(stage, customer, link)
    way.repeat()

    # Two bills meet in the middle of the hour in which the story began.
    border, day = began.replace(minute=30), timedelta(days=1)
    return Seen(
        tenants=tenants,
        way=way,
        output=output,
        output_after_repeat=way.output(customer),
        neighbours_output=way.output(neighbour),
        leavers_output=way.output(leaver),
        second_sources_output=way.output(second_source),
        drops=drops,
        erasure_while_pending=erasure_while_pending,
        erasure=stage.erasure(customer, keys=[events.ERASED_USER]),
        searches=searches,
        customers_searches=customers_searches,
        customers_lists=customers_lists,
        usage=_usage(stage, customer, border - day, border + day),
        usage_in_two_periods=_usage(stage, customer, border - day, border)
        + _usage(stage, customer, border, border + day),
        deliveries=way.deliveries(customer),
        intruder_is_refused=refused,
        second_source_is_refused=second_source_is_refused,
    )


def _send(way_in, tenant, some_events):
    def is_special(event):
        return bool(event.record) or event.route != ROUTE

    for special, group in itertools.groupby(some_events, is_special):
        if special:
            for event in group:
                way_in.send_record(tenant, event)
        else:
            way_in.send(tenant, list(group))


def _cause_notification(stage, tenants):
    """Has the hub archive a notification about a destination that is named like the neighbour, and
    so under the neighbour's name. Returns how many the archive then has."""
    name = tenants.neighbour
    stage.call("CreateDestination", destination={"name": name})
    stage.hub.send(name, "{}", tenant="somebody-else")
    stage.hub.take(name, 1, "reject")
    stage.wait_archived(name, 1)
    return 1


def _erase(stage, tenants):
    """Erases three users, and then the leaver, before any warehouse has heard of its user."""
    users = [
        (tenants.customer, events.ERASED_USER),
        (tenants.customer, events.SUPPRESSED_USER),
        (tenants.leaver, events.ERASED_USER),
    ]
    for tenant, user in users:
        stage.call(
            "Erase",
            tenant=tenant,
            keys=[user],
            one_source=True,
            suppress=user == events.SUPPRESSED_USER,
        )
    for tenant, user in users:
        stage.wait_erased(tenant, keys=[user])
    stage.call("Erase", tenant=tenants.leaver, whole_tenant=True)
    stage.wait_erased(tenants.leaver, whole_tenant=True)


def _search(stage, message_id, tenant, token=None):
    """Returns the copies and the missed targets. Searches again if the response says that a shard
    was too slow, as on a busy machine."""
    request, pages = {"message_id": message_id, "tenant": tenant, "payloads": True}, []

    def is_complete():
        pages[:] = stage.pages("SearchMessages", token, **request)
        return not any(page["shards_missing"] for page in pages)

    stage.wait(is_complete, lambda: pages)
    return [one for page in pages for one in page["messages"] + page["missed"]]


def _lists(stage, tenant, link):
    """Returns the event names and the violations that the portal shows to a customer."""
    responses = [
        stage.hub.request(f"/v1/admin/{call}", {"tenant": tenant}, token=link)
        for call in ("ListEventNames", "ListViolations")
    ]
    assert [status for status, _ in responses] == [200, 200], responses
    return [body for _, body in responses]


def _usage(stage, tenant, start, end):
    period = {"start_time": start.isoformat(), "end_time": end.isoformat()}
    return Counter(
        {
            figure: int(total[figure])
            for one in stage.call("GetUsage", tenant=tenant, total=True, **period)["tenants"]
            for total in one["periods"]
            for figure in ("events", "deliveries")
        }
    )

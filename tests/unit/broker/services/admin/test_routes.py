"""Tests how operators manage routes: what is stored, which field an error names, and that a refusal
changes nothing."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core import directory as d
from spillway.broker.core.access import ADMIN, Permissions, Scope
from spillway.broker.core.policy import Policy
from spillway.broker.services.admin.tenants import TenantHandlers
from spillway.broker.services.rpc import pages
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.broker.serving import admin_service
from spillway.v1 import admin_service_pb2 as pb

from tests.golden import golden
from tests.unit.broker.node_world import Context, Refused, World
from tests.unit.broker.several_nodes import Asked


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything, with three destinations."""
    made = World(tmp_path)
    made.know("a", "b", "c")
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


def route(source: str, *targets: str | pb.RouteTarget, etag: str = "") -> pb.Route:
    """Returns a route to destinations."""
    return pb.Route(
        source=source,
        etag=etag,
        targets=[
            t if isinstance(t, pb.RouteTarget) else pb.RouteTarget(destination=t) for t in targets
        ],
    )


async def create(world: World, *args: Any, **fields: Any) -> pb.Route:
    """Creates a route, and returns the answer."""
    answer: pb.Route = (
        await world.admin("CreateRoute", pb.CreateRouteRequest(route=route(*args, **fields)))
    ).route
    return answer


async def test_a_route_is_made_read_replaced_and_removed(world: World) -> None:
    """A route can be created, read, replaced and removed. Answers show what was sent, with defaults
    and etag filled in, and messages follow each change at once."""
    made = await create(
        world,
        "s",
        pb.RouteTarget(destination="a", filter="tenant == 't'", over_budget=pb.OVER_BUDGET_SKIP),
        "b",
    )
    assert made == pb.Route(
        source="s",
        etag=made.etag,
        targets=[
            pb.RouteTarget(
                destination="a", filter="tenant == 't'", over_budget=pb.OVER_BUDGET_SKIP
            ),
            pb.RouteTarget(destination="b", over_budget=pb.OVER_BUDGET_REFUSE),
        ],
    )
    assert int(made.etag) > 0
    assert (await world.admin("GetRoute", pb.GetRouteRequest(source="s"))).route == made
    changed = (
        await world.admin(
            "UpdateRoute", pb.UpdateRouteRequest(route=route("s", "c", etag=made.etag))
        )
    ).route
    assert [t.destination for t in changed.targets] == ["c"] and changed.etag != made.etag
    assert (await world.admin("ListRoutes", pb.ListRoutesRequest())).routes == [changed]
    await world.put("s", b"x")
    for _ in range(20):
        world.host.turn()
    assert world.totals("c").enqueued == 1
    await world.admin("DeleteRoute", pb.DeleteRouteRequest(source="s", etag=changed.etag))
    assert not world.node.meta.directory.routes
    assert not (await world.admin("ListRoutes", pb.ListRoutesRequest())).routes
    for shard_leader in world.node.shards.led():
        shard_leader.copier.stop()


async def test_a_destination_is_deleted_once_it_is_empty(world: World) -> None:
    """A destination can be deleted once it is empty and no route leads to it."""
    await create(world, "s", "b")
    await world.put("a", b"x")
    for name, why in (
        ("a", "INVALID_ARGUMENT: name: 'a' has 1 messages"),
        ("none", "NOT_FOUND: name"),
        ("b", "INVALID_ARGUMENT: name: is a target"),
        ("*", "INVALID_ARGUMENT: name"),
    ):
        with pytest.raises(Refused, match=re.escape(why), check=golden):
            await world.admin("DeleteDestination", pb.DeleteDestinationRequest(name=name))
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="a", whole_destination=True)
    )
    await world.admin("DeleteDestination", pb.DeleteDestinationRequest(name="a"))
    assert set(world.node.meta.directory.destinations) == {"b", "c"}


async def test_updates_may_create(world: World) -> None:
    """An update creates a route only with allow_missing. An etag is then refused, as there is no
    route that it could belong to."""
    with pytest.raises(Refused, match=r"NOT_FOUND: route\.source"):
        await world.admin("UpdateRoute", pb.UpdateRouteRequest(route=route("s", "a")))
    with pytest.raises(Refused, match=r"ABORTED: route\.etag"):
        await world.admin(
            "UpdateRoute",
            pb.UpdateRouteRequest(route=route("s", "a", etag="5"), allow_missing=True),
        )
    made = await world.admin(
        "UpdateRoute", pb.UpdateRouteRequest(route=route("s", "a"), allow_missing=True)
    )
    assert made.route.source == "s" and set(world.node.meta.directory.routes) == {"s"}


@pytest.mark.parametrize(
    ("wanted", "says"),
    [
        (route("", "a"), "route.source: must not be empty"),
        (route("s" * 256, "a"), "route.source: has 256 bytes; at most 255"),
        (route("s*", "a"), "route.source: has a '*'"),
        (route("s\n", "a"), "route.source: has the control character"),
        (route("s"), "route.targets: has 0 targets"),
        (route("s", *[f"d{i}" for i in range(65)]), "route.targets: has 65 targets"),
        (
            route(
                "s",
                *[pb.RouteTarget(destination=f"d{i}", by_subscription=True) for i in range(1001)],
            ),
            "route.targets: has 1001 targets",
        ),
        (route("s", "a", ""), r"route.targets[1].destination: must not be empty"),
        (route("s", "a", "b*"), r"route.targets[1].destination: has a '*'"),
        (route("s", "a", "b", "a"), "route.targets[2].destination: 'a' appears twice"),
        (route("s", "a", "b", "none"), "route.targets[2].destination: 'none'"),
        (
            route("s", "a", "b", pb.RouteTarget(destination="c", filter="payload == 'x'")),
            "route.targets[2].filter: line 1, column 1: ",
        ),
        (
            route(
                "s", pb.RouteTarget(destination="c", filter="timestamp(key).getHours('+01:00') < 8")
            ),
            "route.targets[0].filter: getHours takes no time",
        ),
        (
            route("s", pb.RouteTarget(destination="c", filter="tenant ==")),
            "route.targets[0].filter: line 1, column 10: mismatched input",
        ),
        (
            route("s", pb.RouteTarget(destination="c", filter="x" * 4097)),
            "route.targets[0].filter: has 4097 bytes; the limit is 4096",
        ),
        (
            route("s", pb.RouteTarget(destination="c", filter=" ")),
            "route.targets[0].filter: is empty",
        ),
        (
            route("s", pb.RouteTarget(destination="c", over_budget=3)),
            "route.targets[0].over_budget: 3 is not a valid",
        ),  # type: ignore[arg-type]
        (route("s", "s"), "route.targets: would create a cycle"),
        (route("a", "b"), "route.source: 'a' is a destination"),
        (route("old", "inner"), "route.targets: would create a cycle"),
    ],
    ids=lambda value: str(value)[:40] if isinstance(value, str) else "",
)
async def test_a_wrong_route_is_refused_by_its_field(
    world: World, wanted: pb.Route, says: str
) -> None:
    """A wrong route is refused, whether it is created or replaced, and the error names the field.
    All routes stay as they were."""
    world.route("old", "c")
    world.route("inner", "old", "a")
    before = dict(world.node.meta.directory.routes)
    for method, request in (
        ("CreateRoute", pb.CreateRouteRequest(route=wanted)),
        ("UpdateRoute", pb.UpdateRouteRequest(route=wanted, allow_missing=True)),
    ):
        if method == "CreateRoute" and wanted.source == "old":
            continue
        with pytest.raises(Refused) as refused:
            await world.admin(method, request)
        assert refused.value.code in (
            grpc.StatusCode.INVALID_ARGUMENT,
            grpc.StatusCode.INVALID_ARGUMENT.value[0],
        )
        assert golden(refused.value.details).startswith(says)
        assert world.node.meta.directory.routes == before


@pytest.mark.parametrize(
    ("method", "request_", "says"),
    [
        (
            "CreateRoute",
            pb.CreateRouteRequest(route=route("old", "a")),
            "ALREADY_EXISTS: route.source",
        ),
        (
            "UpdateRoute",
            pb.UpdateRouteRequest(route=route("old", "a", etag="77")),
            "ABORTED: route.etag: 77 is not current",
        ),
        (
            "UpdateRoute",
            pb.UpdateRouteRequest(route=route("old", "a", etag="x")),
            "INVALID_ARGUMENT: route.etag: 'x' is not an etag",
        ),
        ("UpdateRoute", pb.UpdateRouteRequest(route=route("none", "a")), "NOT_FOUND: route.source"),
        ("GetRoute", pb.GetRouteRequest(source="none"), "NOT_FOUND: source"),
        ("GetRoute", pb.GetRouteRequest(source=""), "INVALID_ARGUMENT: source: must not be empty"),
        ("DeleteRoute", pb.DeleteRouteRequest(source="none"), "NOT_FOUND: source"),
        ("DeleteRoute", pb.DeleteRouteRequest(source="*"), "INVALID_ARGUMENT: source"),
        ("DeleteRoute", pb.DeleteRouteRequest(source="old", etag="77"), "ABORTED: etag"),
        ("DeleteRoute", pb.DeleteRouteRequest(source="old", etag="-1"), "INVALID_ARGUMENT: etag"),
        (
            "DeleteRoute",
            pb.DeleteRouteRequest(source="old"),
            "INVALID_ARGUMENT: source: is a target",
        ),
        ("ListRoutes", pb.ListRoutesRequest(page_size=1001), "INVALID_ARGUMENT: page_size"),
        ("ListRoutes", pb.ListRoutesRequest(page_size=-1), "INVALID_ARGUMENT: page_size"),
        ("ListRoutes", pb.ListRoutesRequest(page_token="%"), "INVALID_ARGUMENT: page_token"),
        ("ListRoutes", pb.ListRoutesRequest(page_token="_w=="), "INVALID_ARGUMENT: page_token"),
        (
            "CreateDestination",
            pb.CreateDestinationRequest(destination=pb.Destination(name="old")),
            "ALREADY_EXISTS: destination.name: 'old'",
        ),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
async def test_a_refusal_changes_nothing(
    world: World, method: str, request_: Any, says: str
) -> None:
    """Each refusal has its own status and names the field. All routes stay as they were."""
    world.route("old", "c")
    world.route("outer", "old")
    before = dict(world.node.meta.directory.routes)
    with pytest.raises(Refused) as refused:
        await world.admin(method, request_)
    assert golden(refused.value).startswith(says)
    assert world.node.meta.directory.routes == before


async def test_a_route_leads_to_so_many_destinations_only(world: World) -> None:
    """A route may lead to a limited number of destinations, counted through other routes. Each gets
    a copy of every message."""
    names = [f"d{i}" for i in range(17 * 64)]
    world.know(*names)
    for i in range(17):
        world.route(f"r{i:02}", *names[i * 64 : (i + 1) * 64])
    await create(world, "enough", *[f"r{i:02}" for i in range(16)])
    with pytest.raises(Refused, match="lead to 1088 destinations; at most 1024"):
        await create(world, "more", *[f"r{i:02}" for i in range(17)])


async def test_routes_are_listed_by_source_in_pages(world: World) -> None:
    """Routes are listed by source, each once. A page ends early when it grows too large for a
    client."""
    names = [f"s{i:03}" for i in range(30)]
    for name in reversed(names):
        world.route(name, *[d.Target(f"d{i}", "x" * 4000) for i in range(64)])
    found: list[str] = []
    sizes = []
    token = ""
    while True:
        page = await world.admin("ListRoutes", pb.ListRoutesRequest(page_size=20, page_token=token))
        found += [r.source for r in page.routes]
        sizes.append(len(page.routes))
        assert page.ByteSize() < pages.PAGE_BYTES_MAX + (300 << 10)
        if not (token := page.next_page_token):
            break
    assert found == names and max(sizes) < 20
    assert [
        r.source
        for r in (await world.admin("ListRoutes", pb.ListRoutesRequest(page_size=2))).routes
    ] == names[:2]


async def test_many_large_routes_at_once_fit_the_log(world: World) -> None:
    """Entries in the log stay small, however many changes to routes wait."""
    wanted = [
        route(
            f"s{i}",
            *[
                pb.RouteTarget(destination=x, filter="tenant == '" + "x" * 4000 + "'")
                for x in ("a", "b", "c")
            ],
        )
        for i in range(100)
    ]
    largest = world.host.largest
    calls = [
        asyncio.ensure_future(
            admin_service(world.node).CreateRoute(pb.CreateRouteRequest(route=r), Context())
        )
        for r in wanted
    ]
    await asyncio.sleep(0)
    for _ in range(20):
        await asyncio.sleep(0)
        world.host.turn()
    await asyncio.gather(*calls)
    assert len(world.node.meta.directory.routes) == 100
    assert largest < world.host.largest <= (1 << 20) + 1024


class Leader:
    """Stands in for the leader of the meta group, which runs on another node."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []

    def __getattr__(self, method: str) -> Any:
        async def call(request: Any, timeout: float) -> Any:
            self.calls.append((method, request))
            return getattr(pb, method + "Response")()

        return lambda *request, **options: Asked(call(*request, **options))


async def test_changes_go_to_the_meta_groups_leader(tmp_path: Path, monkeypatch) -> None:
    """Changes are checked here, and then sent unchanged to the leader of the meta group. A node
    that is behind also asks the leader for a route that it does not know."""
    leader = Leader()

    async def find_meta() -> str:
        return "n2"

    node = World(tmp_path).node
    node.leaders.find_meta = find_meta  # type: ignore[method-assign]
    node.links.to = lambda node_id: SimpleNamespace(admin=leader)  # type: ignore[method-assign, assignment, return-value]

    async def has_tenants(*_) -> bool:
        return False

    monkeypatch.setattr(TenantHandlers, "exist", has_tenants)
    service = admin_service(node)
    requests = [
        ("CreateRoute", pb.CreateRouteRequest(route=route("s", "a"))),
        ("UpdateRoute", pb.UpdateRouteRequest(route=route("s", "a"))),
        ("GetRoute", pb.GetRouteRequest(source="s")),
        ("DeleteRoute", pb.DeleteRouteRequest(source="s")),
    ]
    for method, request in requests:
        await getattr(service, method)(request, Context())
    # An update first reads the route, to see what it would remove.
    requests.insert(1, ("GetRoute", pb.GetRouteRequest(source="s")))
    assert leader.calls == requests
    with pytest.raises(Refused):
        await service.CreateRoute(pb.CreateRouteRequest(route=route("s")), Context())
    assert leader.calls == requests
    peer = admin_service(node, peer=True)
    # A call is passed on only once.
    with pytest.raises(Refused, match="does not lead", check=golden):
        await peer.CreateRoute(requests[0][1], Context())


@pytest.mark.parametrize(
    ("own", "inner", "seconds"),
    [(None, None, 3600), (None, 90, 300), (None, 7200, 7200), (600, 7200, 600)],
)
async def test_a_source_has_its_own_dedup_window_or_the_longest_of_its_targets(
    world: World, own, inner, seconds
) -> None:
    world.know("a", policy=Policy(dedup_ms=300_000))
    world.know("b", policy=Policy(dedup_ms=3_600_000))
    for made, window in ((route("inner", "b"), inner), (route("s", "a", "inner"), own)):
        if window:
            made.dedup_window.seconds = window
        stored = (await world.admin("CreateRoute", pb.CreateRouteRequest(route=made))).route
        assert (stored.HasField("dedup_window"), stored.dedup_window.seconds) == (
            bool(window),
            window or 0,
        )

    copies = []
    for ms in (0, seconds * 1000 - 100, 200):
        world.tick(ms)
        await world.put("s", b"x", dedup_id="event-1")
        copies.append(world.totals("a").enqueued)
    assert copies == [1, 1, 2]


async def test_a_dedup_window_is_checked(world: World) -> None:
    made = pb.Route(source="s", targets=[{"destination": "a"}], dedup_window=Duration())
    with pytest.raises(Refused, match=r"route.dedup_window.*it must be 1 s to 604800 s"):
        await world.admin("CreateRoute", pb.CreateRouteRequest(route=made))
    assert not world.node.meta.directory.routes


async def test_a_refusal_names_the_scope_that_is_missing(world: World) -> None:
    await create(world, "events", "a")
    enter(Principal("caller", Permissions([Scope(ADMIN, "events")])))
    with pytest.raises(Refused, match="no read or admin scope", check=golden):
        await world.admin("GetRoute", pb.GetRouteRequest(source="events"))
    with pytest.raises(Refused, match="no admin scope", check=golden):
        await world.admin("DeleteRoute", pb.DeleteRouteRequest(source="events"))

"""Tests a node whose copy of the meta group is behind: it must not deny what another node has just
told the caller."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from spillway.broker.core.directory import destination
from spillway.broker.core.policy import Policy
from spillway.broker.errors import NotFound, RequestError, Unavailable
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.services.admin.destinations import DestinationHandlers
from spillway.broker.services.admin.routes import RouteHandlers
from spillway.broker.services.admin.tokens import TokenHandlers
from spillway.broker.services.rpc import meta_leader
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.traffic import auto_create
from spillway.v1.admin_service_pb2 import (
    DeleteRouteRequest,
    DeleteRouteResponse,
    GetDestinationRequest,
    GetDestinationResponse,
)
from spillway.v1.message_pb2 import ERROR_CODE_DESTINATION_NOT_FOUND, ERROR_CODE_UNAVAILABLE
from spillway.v1.token_pb2 import ListTokensRequest, ListTokensResponse, Token

from tests.unit.broker.several_nodes import Asked

SPARE = SpareTime(lambda: 0.0, None)


class Leader:
    """Stands in for the leader of the meta group, which runs on another node."""

    def __init__(self, names: set[str], asked: Any) -> None:
        self.names = names
        self.asked = asked

    async def GetDestination(
        self, request: GetDestinationRequest, timeout: float
    ) -> GetDestinationResponse:
        """Returns the leader's answer."""
        self.asked(request.name)
        if request.name not in self.names:
            raise grpc.aio.AioRpcError(
                grpc.StatusCode.NOT_FOUND, grpc.aio.Metadata(), grpc.aio.Metadata()
            )
        return GetDestinationResponse()


def follower(known: dict[str, Any], leader: Leader) -> MetaLeader:
    """Returns a node's view of the meta group: it knows some destinations, and another node
    leads."""

    async def find_meta() -> str:
        return "n2"

    meta: Any = SimpleNamespace(
        get=known.get,
        directory=SimpleNamespace(destinations=known, routes={}),
    )
    leaders: Any = SimpleNamespace(own="n1", find_meta=find_meta)
    links: Any = SimpleNamespace(to=lambda node_id: SimpleNamespace(admin=leader))
    return MetaLeader(meta, leaders, links, peer=False)


async def no_report(*_: Any) -> None:
    """Fails, as these tests ask for no report."""
    raise AssertionError


async def test_a_destination_that_the_leader_knows_is_waited_for() -> None:
    """A destination that was just created through another node is waited for, not reported as
    missing."""
    known: dict[str, Any] = {}
    stored = destination("new", Policy())

    def asked(name: str) -> None:
        asyncio.get_running_loop().call_later(0.03, known.__setitem__, name, stored)

    assert await follower(known, Leader({"new"}, asked)).known("name", "new") is stored


async def test_only_the_leader_says_that_there_is_none() -> None:
    """The node asks the leader once for a name that it does not know. Only if the leader does not
    know it either, the caller gets NotFound."""
    names: list[str] = []
    with pytest.raises(NotFound):
        await follower({}, Leader(set(), names.append)).known("name", "none")
    assert names == ["none"]


async def test_another_nodes_lookup_is_not_passed_on() -> None:
    """Two nodes that take each other for the leader would otherwise send it back and forth."""
    names: list[str] = []
    leader = follower({}, Leader(set(), names.append))
    leader.peer = True
    admin = DestinationHandlers(
        leader, None, 1 << 20, no_report, None, None, None, SPARE, None, None
    )
    with pytest.raises(Unavailable):
        await admin.GetDestination(GetDestinationRequest(name="new"), None)
    assert not names


@pytest.mark.parametrize(
    ("told", "index"),
    [((("other", "x"), (meta_leader.INDEX, "7")), 7), ((), 6), (((meta_leader.INDEX, "8"),), 7)],
)
async def test_what_the_leader_made_is_known_here_before_the_answer(
    monkeypatch: pytest.MonkeyPatch, told: Any, index: int
) -> None:
    """A node answers a change only when its own copy has it. Otherwise the caller would read the
    old state here, and its next change would be refused as outdated. It also answers if the leader
    runs an older version that does not say how far to wait, and if no news arrives for a while."""
    monkeypatch.setattr(meta_leader, "BEHIND_SECONDS", 0.3)

    class Storing(Leader):
        def DeleteRoute(self, request: DeleteRouteRequest, timeout: float) -> Asked:
            async def answer() -> DeleteRouteResponse:
                asyncio.get_running_loop().call_later(0.05, setattr, at, "applied_index", 7)
                return DeleteRouteResponse()

            return Asked(answer(), *told)

    leader = follower({}, Storing(set(), print))

    async def has_tenants(source: str) -> bool:
        return False

    at, asked = leader.meta, RouteHandlers(leader, None, None, None, None)
    asked._has_tenants = has_tenants
    at.applied_index = 6
    assert await asked.DeleteRoute(DeleteRouteRequest(source="d"), None) == DeleteRouteResponse()
    assert at.applied_index == index


@pytest.mark.parametrize(
    ("reaches", "refused"),
    [
        (7, {b"none": ERROR_CODE_DESTINATION_NOT_FOUND}),
        (6, dict.fromkeys([b"new", b"routed", b"none"], ERROR_CODE_UNAVAILABLE)),
    ],
)
async def test_records_are_refused_for_good_only_if_the_leader_lacks_their_destination(
    monkeypatch, reaches, refused
):
    """Without `auto_create`, a send may follow a creation through another process at once. One call
    to the leader serves all names of a request."""
    monkeypatch.setattr(meta_leader, "BEHIND_SECONDS", 0.3)
    known, calls = {}, []

    def apply():
        known["new"], node.meta.directory.routes["routed"] = destination("new", Policy()), "route"
        node.meta.applied_index = 7

    class Ahead(Leader):
        def GetDestination(self, request, timeout):
            calls.append(request.name)
            if reaches == 7:
                asyncio.get_running_loop().call_later(0.02, apply)
            return Asked(asyncio.sleep(0), (meta_leader.INDEX, "7"))

    node = follower(known, Ahead(set(), print))
    node.meta.applied_index = 6
    found = await auto_create.create(node, {"new", "routed", "none"}, allowed=False)
    assert {name: code for name, (code, _) in found.items()} == refused and len(calls) == 1


async def test_a_token_that_only_the_leader_knows_is_listed() -> None:
    """Whoever misses a new token in the list would create another one, and leave the first
    valid."""
    listed = ListTokensResponse(tokens=[Token(token_id="new")])

    class Listing(Leader):
        def ListTokens(self, request: ListTokensRequest, timeout: float) -> Asked:
            return Asked(asyncio.sleep(0, listed))

    leader = follower({}, Listing(set(), print))
    leader.meta.directory.tokens, leader.meta.applied_index = {}, 6
    assert (
        await TokenHandlers(leader, lambda: 0, None).ListTokens(ListTokensRequest(), None) == listed
    )


async def test_several_destinations_are_read_at_once() -> None:
    """One request can read several destinations. Names that this node does not know are left out;
    only a request for that one name says whether it exists."""
    known = {name: destination(name, Policy()) for name in ("a", "b", "c")}
    admin = DestinationHandlers(
        follower(known, Leader(set(known), lambda name: None)),
        None,
        1 << 20,
        no_report,
        None,
        None,
        None,
        SPARE,
        None,
        None,
    )
    found = await admin.GetDestination(
        GetDestinationRequest(name="a", other_names=["c", "new", "b"]), None
    )
    assert (found.destination.name, [one.name for one in found.others]) == ("a", ["c", "b"])


async def test_too_many_destinations_at_once_are_refused() -> None:
    """A request for too many destinations is refused, and the error names the field."""
    admin = DestinationHandlers(
        follower({"a": destination("a", Policy())}, Leader(set(), lambda name: None)),
        None,
        1 << 20,
        no_report,
        None,
        None,
        None,
        SPARE,
        None,
        None,
    )
    with pytest.raises(RequestError, match="other_names: has 101 names; at most 100"):
        await admin.GetDestination(GetDestinationRequest(name="a", other_names=["a"] * 101), None)


async def test_a_node_that_lacks_a_revision_has_the_caller_try_another() -> None:
    """A dispatcher asks so after a lease has named a version that this node has not heard of."""
    leader = follower({"a": destination("a", Policy())}, Leader(set(), lambda name: None))
    leader.meta.applied_index = 13
    admin = DestinationHandlers(
        leader, None, 1 << 20, no_report, None, None, None, SPARE, None, None
    )
    assert (
        await admin.GetDestination(GetDestinationRequest(name="a", revision_min=13), None)
    ).destination.name == "a"
    with pytest.raises(Unavailable, match="change 14"):
        await admin.GetDestination(GetDestinationRequest(name="a", revision_min=14), None)

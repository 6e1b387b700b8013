"""Tests who may join and leave a cluster, what the others are told, and how shards move."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import msgspec
import pytest
from spillway.broker.core import directory as d
from spillway.broker.errors import NotFound, RequestError, Unavailable
from spillway.broker.runtime.cpu.idle_timer import IdleTimer
from spillway.broker.runtime.membership import balance, placement
from spillway.broker.runtime.membership.balance import ASK_SECONDS, Balance
from spillway.broker.runtime.membership.joining import (
    JoinCoordinator,
    check_addresses,
    check_departure,
    check_newcomer,
)
from spillway.broker.runtime.membership.placement import MOVES_MAX, Placement
from spillway.broker.runtime.membership.presence import Presence
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.serving import cluster_service, member_service
from spillway.cluster.placement import place
from spillway.cluster.raft.configuration import Change, ChangeKind, Configuration
from spillway.contract.processes import ONLY
from spillway.peer.v1.member_service_pb2 import ClusterMember, JoinRequest, JoinResponse
from spillway.peer.v1.member_service_pb2_grpc import (
    MemberServiceServicer,
    add_MemberServiceServicer_to_server,
)
from spillway.v1 import cluster_service_pb2 as pb

from tests.golden import golden
from tests.unit.broker.node_world import Refused, World
from tests.unit.broker.several_nodes import PeersContext, finish


def known(incarnation: str = "i", leaving: int = d.STAYS) -> d.Member:
    return d.Member("n4", 1, "p:1", "c:1", incarnation=incarnation, leaving=leaving)


@pytest.mark.parametrize(
    ("formed", "inside", "member", "running", "refused"),
    [
        (False, False, None, None, None),  # a new node
        (True, False, None, None, "is not a node"),
        (False, True, None, None, "is not a node"),  # it was removed meanwhile
        (True, False, known(), "i", None),  # a member that reports a change
        (False, False, known(), None, None),
        (False, False, known("old"), None, None),  # it lost its disk
        (False, True, known("old"), "i", None),  # it lost its disk, and has recovered
        (True, False, known(""), None, None),  # a founder that had not reported itself
        (True, False, known("old"), None, "has other data"),
        (False, False, known("old"), "old", "already running"),  # two nodes with one id
        (False, True, known("old"), "old", "already running"),
        (False, False, known(leaving=d.GONE), None, "being removed"),
        (
            False,
            True,
            known(leaving=d.GONE),
            None,
            None,
        ),  # a removed node that only reports a change
        (True, False, known(leaving=d.DRAINS), None, None),
    ],
)
def test_who_may_join(
    formed: bool, inside: bool, member: d.Member | None, running: str | None, refused: str | None
) -> None:
    """A new node with an empty directory may join, and so may members that come back with their
    data. A member of the cluster may join whatever happened to its disk, because the others have
    let it in before."""
    new = ClusterMember(node_id="n4", incarnation="i")
    if refused is None:
        check_newcomer(new, formed, inside, member, running)
        return
    with pytest.raises(RequestError, match=refused, check=golden) as caught:
        check_newcomer(new, formed, inside, member, running)
    assert caught.value.field == "node_id"


@pytest.mark.parametrize(
    ("staying", "dead", "replicas", "refused"),
    [
        ("abcd", "", 3, None),
        ("ab", "", 1, None),
        ("abc", "", 3, "there are 2 nodes"),
        ("ab", "", 3, "there are 1 nodes"),
        ("a", "", 3, "the last one"),
        ("a", "", 1, "the last one"),
        ("abcd", "a", 3, None),  # the node itself is dead, and enough others are left
        ("abcd", "d", 3, "2 reachable nodes.* start d,"),
        ("abcd", "cd", 3, "1 reachable nodes.* start c, d,"),
        ("abcd", "ad", 3, "there are 2 reachable nodes"),
        ("abcde", "ad", 3, None),
        ("ab", "b", 1, "there are 0 reachable nodes"),
    ],
)
def test_who_may_leave(staying: str, dead: str, replicas: int, refused: str | None) -> None:
    """No node may leave if fewer nodes than replicas would be left. Its replicas would then wait
    for ever for nodes that do not answer."""
    there = set(staying) - set(dead)
    if refused is None:
        check_departure("a", list(staying), there, replicas)
        return
    with pytest.raises(RequestError, match=refused, check=golden):
        check_departure("a", list(staying), there, replicas)


@pytest.mark.parametrize(
    ("peer", "client", "refused"),
    [
        ("p:2", "c:2", None),
        ("p:1", "c:2", "peer_address: is p:1, .* node 'n1'"),
        ("p:2", "c:1", "client_address: is c:1"),
    ],
)
def test_two_nodes_are_not_at_one_address(peer: str, client: str, refused: str | None) -> None:
    """Two nodes cannot have the same address, or the others would confuse them. A node may keep its
    own address, or go back to it."""
    members = [d.Member("n1", 1, "p:1", "c:1"), known()]
    members[1] = msgspec.structs.replace(members[1], peer_address="p:4")
    new = ClusterMember(node_id="n4", peer_address=peer, client_address=client)
    if refused is None:
        check_addresses(new, members)
    else:
        with pytest.raises(RequestError, match=refused, check=golden):
            check_addresses(new, members)


def test_nobody_joins_whom_it_cannot_reach() -> None:
    """Nobody can join a cluster of one that listens on all addresses and has not said where it can
    be reached. The error says how to fix that."""
    new = ClusterMember(node_id="n4", peer_address="p:4", client_address="c:4")
    with pytest.raises(Unavailable, match=r"'n1' advertises 0\.0\.0\.0:7071", check=golden):
        check_addresses(new, [d.Member("n1", 1, "0.0.0.0:7071", "c:1")])


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path)
    yield world
    world.store.close()


@pytest.mark.parametrize(
    ("said", "leaving", "shards", "answered"),
    [
        ({}, d.STAYS, 2, True),
        ({}, d.DRAINS, 2, True),
        ({}, d.GONE, 2, False),
        ({}, d.STAYS, 3, False),
        ({"node_id": "n5"}, d.STAYS, 2, False),
        ({"incarnation": "other"}, d.STAYS, 2, False),
        ({"peer_address": "p:2"}, d.STAYS, 2, False),
    ],
)
async def test_who_is_a_member_already_needs_no_leader(
    world: World, said: dict[str, str], leaving: int, shards: int, answered: bool
) -> None:
    """A node that was killed right after joining asks again, and any member tells it who the others
    are. It may be the voter without which the meta group has no leader. Only a change about the
    node needs the leader."""

    async def find_meta() -> str:
        raise Unavailable("there is no leader")

    world.node.meta.directory.members.update(
        n1=d.Member("n1", 1, "p:1", "c:1"), n4=known(leaving=leaving)
    )
    world.node.leaders.find_meta = find_meta  # type: ignore[method-assign]
    member = ClusterMember(
        **{
            "node_id": "n4",
            "peer_address": "p:1",
            "client_address": "c:1",
            "incarnation": "i",
            **said,
        }
    )
    request = JoinRequest(cluster="spillway", member=member, shard_count=shards, replica_count=1)
    joining = member_service(world.node).Join(request, PeersContext())
    if answered:
        assert [m.node_id for m in (await joining).members] == ["n1", "n4"]
    else:
        with pytest.raises(Refused, match="UNAVAILABLE: there is no leader"):
            await joining


@pytest.mark.parametrize(
    ("said", "refused"),
    [
        ({"peer_address": "0.0.0.0:7071"}, "peer_address: is 0.0.0.0:7071"),
        ({"client_address": "[::]:7070"}, "client_address: is"),
        ({"client_address": "c:0"}, "client_address: is c:0"),
    ],
)
async def test_a_node_that_is_nowhere_does_not_join(
    world: World, said: dict[str, str], refused: str
) -> None:
    """A node cannot join with an address that means "this machine", as the others would look for it
    on their own machines."""
    member = ClusterMember(
        **{"node_id": "n4", "peer_address": "p:1", "client_address": "c:1", **said}
    )
    with pytest.raises(Refused, match=f"INVALID_ARGUMENT: {refused}", check=golden):
        await member_service(world.node).Join(
            JoinRequest(cluster="spillway", member=member), PeersContext()
        )


async def test_what_a_node_says_is_newer_than_what_the_operator_said_of_it(tmp_path: Path) -> None:
    """When a node starts, the addresses in --peers win over those in the log, because all of them
    may have changed. An address that a node reports later wins over both, as the node may have
    joined again on another machine."""
    world = World(tmp_path, peers=["n1=p:1/c:1", "n2=named:2/c:2"])
    statuses: dict[int, Any] = {}
    world.host.status_of = statuses.get  # type: ignore[attr-defined]
    node, told = world.node, []
    node.members.connect = told.append
    node.meta.directory.members.update(
        n1=d.Member("n1", 5, "p:1", "c:1"), n2=d.Member("n2", 5, "said:2", "c:2")
    )

    def follow() -> None:
        node.meta.directory.nodes_revision += 1
        node.members.follow()

    follow()
    statuses[0] = SimpleNamespace(log_last_index=9)
    # From an entry that was logged before the node started.
    node.meta.directory.members["n2"] = d.Member("n2", 9, "logged:2", "c:2")
    follow()
    assert told == [] and node.members["n2"].peer_address == "named:2"
    node.meta.directory.members["n2"] = d.Member("n2", 10, "new:2", "c:2")
    follow()
    assert told == [{"n2": "new:2"}] and node.members["n2"].peer_address == "new:2"
    world.store.close()


class Elsewhere(MemberServiceServicer):
    """Stands in for a node that is asked."""

    def __init__(self, answer: JoinResponse | tuple[grpc.StatusCode, str]) -> None:
        self.answer = answer
        self.asked: list[JoinRequest] = []

    async def Join(self, request: JoinRequest, context: Any) -> JoinResponse:  # type: ignore[override]
        self.asked.append(request)
        if isinstance(self.answer, tuple):
            await context.abort(*self.answer)
        assert isinstance(self.answer, JoinResponse)
        return self.answer


@pytest.mark.parametrize(
    "answer",
    [
        JoinResponse(
            members=[
                ClusterMember(node_id="n1", peer_address="p:1"),
                ClusterMember(node_id="n2", peer_address="moved:2"),
                ClusterMember(node_id="n5", peer_address="p:5"),
            ]
        ),
        (grpc.StatusCode.NOT_FOUND, "node_id: none of this one"),
        (grpc.StatusCode.INVALID_ARGUMENT, "cluster_id: another one"),
        (grpc.StatusCode.UNAVAILABLE, "no leader"),
    ],
)
async def test_who_cannot_reach_the_leader_asks_others(
    tmp_path: Path, answer: JoinResponse | tuple[grpc.StatusCode, str]
) -> None:
    """A node that cannot reach the leader asks other nodes. They say where the nodes are, or that
    this one was removed, and only then it ends. Once there is a leader, the meta group decides
    again."""
    server = grpc.aio.server()
    there = Elsewhere(answer)
    add_MemberServiceServicer_to_server(there, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    world = World(tmp_path, join=["127.0.0.1:1", f"127.0.0.1:{port}"])
    node = world.node
    world.host.present = set()  # type: ignore[attr-defined]
    world.host.hello = lambda: SimpleNamespace(incarnation="i")  # type: ignore[attr-defined]
    world.host.cluster_id = "x"
    ended: list[bool] = []
    told: list[dict[str, str]] = []
    node.members.on_removal = lambda: ended.append(True)
    node.members.connect = told.append
    node.meta.directory.members.update(
        n1=d.Member("n1", 1, "p:1", "c:1"), n2=d.Member("n2", 1, "127.0.0.1:1", "c:2")
    )
    node.meta.revision += 1
    node.members.follow()
    told.clear()
    await node.joining.introduce()
    await server.stop(None)
    (request,) = there.asked
    assert (request.inside, request.cluster_id, request.member.node_id) == (True, "x", "n1")
    if isinstance(answer, JoinResponse):
        assert told == [{"n2": "moved:2", "n5": "p:5"}] and not ended
        own, levels = node.members.own, node.levels.own
        node.meta.directory.members["n1"] = d.Member(
            "n1",
            1,
            own.peer_address,
            own.client_address,
            incarnation="i",
            feature_min=levels.low,
            feature_max=levels.high,
        )
        world.host.leader, world.host.present = "n2", {"n2"}  # type: ignore[attr-defined]
        await node.joining.introduce()
        assert told[1:] == [{"n2": "127.0.0.1:1"}]
    else:
        assert told == [] and ended == [True] * (answer[0] is grpc.StatusCode.NOT_FOUND)
    world.store.close()


async def test_nobody_leaves_a_cluster_that_is_only_forming(world: World) -> None:
    """While the nodes of a new cluster have not reported themselves yet, removing one is refused as
    unavailable, not because there is no node of that name."""
    with pytest.raises(Unavailable, match="still forming; try again"):
        await world.node.joining.leave("n1", d.DRAINS)
    world.node.meta.directory.members.update(n1=d.Member("n1", 1, "p:1", "c:1"))
    world.node.meta.leading = True
    with pytest.raises(NotFound, match="no node 'n2'", check=golden):
        await finish(world, world.node.joining.leave("n2", d.DRAINS))


async def test_who_watches_hears_of_leaders_of_shards_that_are_elsewhere(world: World) -> None:
    """A node without a replica of a shard, for example a drained one, tells its watchers when that
    shard's leader changes. Otherwise clients would never ask the new leader."""
    watching = asyncio.create_task(world.node.topology.wait(world.node.topology.revision))
    await asyncio.sleep(0)
    for watcher in world.host.watchers:
        watcher(2, "n3", 5)
    await asyncio.wait_for(watching, 10)


async def test_a_destination_more_wakes_nobody_who_watches_the_nodes(world: World) -> None:
    """A new destination wakes nobody who watches the topology. Hundreds of clients would each get
    the whole topology again for nothing."""
    node = world.node
    node.members.follow()
    revision = node.topology.revision
    world.know("orders")
    node.members.follow()
    assert node.topology.revision == revision
    node.meta.directory.members["n1"] = known()
    node.meta.directory.nodes_revision += 1
    node.members.follow()
    assert node.topology.revision > revision


async def test_the_topology_is_built_once_for_all_who_watch(world: World) -> None:
    """The topology is built once for all watchers, and again only when something in it has
    changed."""
    view = cluster_service(world.node)._view
    first = view.topology()
    assert view.topology() is first and [s.shard for s in first.shards] == [1, 2]
    world.node.topology.changed()
    assert view.topology() is first
    world.host.lead(1)
    assert view.topology() is not first and view.topology().shards[0].leader == "n1"


class Host:
    """Stands in for RaftHost: each group has a leader, n1, and members."""

    def __init__(self, present: str, groups: dict[int, tuple[str, str]]) -> None:
        self.present = self.connected = {f"n{n}" for n in present}
        self.groups = {
            number: Configuration(*(tuple(f"n{n}" for n in names) for names in members))
            for number, members in groups.items()
        }
        self.changes: list[tuple[int, str, str]] = []
        self.asked: list[str] = []
        self.able: set[str] = set()

    def status_of(self, group: int) -> Any:
        """See RaftHost."""
        return (
            SimpleNamespace(configuration=self.groups[group], configuration_index=1, commit_index=1)
            if group in self.groups
            else None
        )

    def propose_change(self, group: int, change: Change, done: Any) -> None:
        """See RaftHost."""
        self.changes.append((group, change.kind.value, change.node_id))

    def transfer(self, group: int, to: str) -> bool:
        """See RaftHost."""
        self.asked.append(to)
        return to in self.able


class Known(dict):
    """The members, none of which has said how many processes it has."""

    def __init__(self, members: dict) -> None:
        super().__init__(members)
        self.counts: dict[str, int] = {}


class Parts:
    """The parts of node n1, which leads all groups. `assignments` names nodes by their digits, and
    `answers` has what other nodes say."""

    def __init__(
        self, host: Host, assignments: dict[int, str], members: dict[str, int], replicas: int = 3
    ) -> None:
        self.now = 0.0
        self.directory = directory = d.Directory()
        directory.identity = d.Identity("0123456789abcdef", 1)
        directory.members = {
            n: d.Member(n, 1, "p:1", "c:1", leaving=leaving) for n, leaving in members.items()
        }
        directory.assignments = {
            shard: d.Assignment(shard, 1, tuple(f"n{n}" for n in nodes))
            for shard, nodes in assignments.items()
        }
        self.meta: Any = SimpleNamespace(
            directory=directory,
            leading=0 in host.groups,
        )
        self.shards = Shards(lambda number: None)
        self.shards.update(
            {
                number: SimpleNamespace(leading=True, leader=SimpleNamespace(number=number))
                for number in host.groups
                if number
            }
        )  # type: ignore[misc]
        self.presence = Presence("n1", host, 10.0)  # type: ignore[arg-type]
        self.answers: dict[str, pb.GetNodeStatusResponse] = {}
        self.leaders: dict[int, str] = {}
        context: Any = SimpleNamespace(
            config=SimpleNamespace(node_id="n1", shards=len(assignments), replicas=replicas),
            clock=SimpleNamespace(monotonic=lambda: self.now),
        )
        levels: Any = SimpleNamespace(require_members=lambda: None)
        leaders: Any = SimpleNamespace(of=self.leaders.get)
        unused: Any = None
        self.placement = Placement(
            context,
            {},
            self.meta,
            host,
            Known(directory.members),
            self.presence,
            self.shards,  # type: ignore[arg-type]
            self,
            unused,
        )  # type: ignore[arg-type]
        self.joining = JoinCoordinator(
            context,
            self.meta,
            host,
            unused,
            self.presence,
            levels,
            self.placement,
            leaders,
            unused,  # type: ignore[arg-type]
            self,
        )  # type: ignore[arg-type]

    async def of(self, node_id: str) -> pb.GetNodeStatusResponse | None:
        """See NodeStatus."""
        return self.answers.get(node_id)


ALL = dict.fromkeys(["n1", "n2", "n3", "n4"], d.STAYS)


def test_a_new_node_that_steps_aside_gets_into_the_meta_group() -> None:
    """It steps aside until it has caught up with the meta group, which it can only do as a
    member."""
    host = Host("23", {0: ("123", ""), 1: ("123", "")})
    host.connected = {*host.present, "n4"}
    Parts(host, {1: "124"}, ALL).placement.lead_groups(0.0)
    assert host.changes == [(0, "add-learner", "n4")]


def test_learners_that_are_dead_do_not_hold_up_others() -> None:
    """Learners that are dead do not stop other shards from moving, because they may never catch up.
    Only a few learners catch up at a time."""
    moving = dict.fromkeys(range(1, MOVES_MAX + 1), ("123", "5"))
    host = Host("234", {**moving, 8: ("123", "")})
    Parts(host, {**dict.fromkeys(moving, "125"), 8: "124"}, ALL).placement.lead_groups(0.0)
    assert host.changes == [(8, "add-learner", "n4")]
    host.present.add("n5")
    host.changes.clear()
    Parts(host, {**dict.fromkeys(moving, "125"), 8: "124"}, ALL).placement.lead_groups(0.0)
    assert host.changes == [(number, "promote", "n5") for number in moving]


def test_a_leader_that_leaves_hands_over_to_whoever_can_take_over() -> None:
    """A leader that must leave its group hands over to a member that can take over. The first
    member may be recovering, or far behind, for a long time."""
    host = Host("234", {1: ("1234", "")})
    host.able = {"n3"}
    Parts(host, {1: "234"}, ALL).placement.lead_groups(0.0)
    assert host.asked == ["n2", "n3"]


def test_a_node_that_was_let_go_does_not_come_into_the_meta_group_again() -> None:
    """A removed node is not taken back into the meta group. A new leader does not know that the one
    before had already let it go."""
    host = Host("234", {0: ("12", "3")})
    members = {"n1": d.STAYS, "n2": d.GONE, "n3": d.STAYS, "n4": d.GONE, "n5": d.STAYS}
    assert sorted(
        Parts(host, {1: "123"}, members).placement._wanted_in_meta(host.groups[0], 0.0)
    ) == ["n1", "n2", "n3", "n5"]


@pytest.mark.parametrize(
    ("dead", "leaving", "steps_back"),
    [("4", "", "n4"), ("", "5", "n5"), ("4", "5", "n4"), ("", "", None)],
)
def test_who_is_dead_or_drained_votes_in_the_meta_group_no_longer_than_need_be(
    dead: str, leaving: str, steps_back: str | None
) -> None:
    """Dead and drained nodes stop voting in the meta group once others can replace them. They stay
    in it as learners, because a node that is removed from the group ends."""
    names = "12345678"
    host = Host("".join(set(names) - {"1", dead}), {0: ("1234567", "8")})
    of = Parts(host, {1: "123"}, {f"n{n}": d.DRAINS if n == leaving else d.STAYS for n in names})
    of.presence._seen.update({f"n{n}": 0.0 if n == dead else 20.0 for n in names})
    of.placement.lead_groups(20.0)
    assert host.changes == ([] if steps_back is None else [(0, "demote", steps_back)])
    host.changes.clear()
    if steps_back is not None:
        host.groups[0] = host.groups[0].after(Change(ChangeKind.DEMOTE, steps_back))
        of.placement.lead_groups(20.0)
        assert host.changes == [(0, "promote", "n8")]
        host.groups[0] = host.groups[0].after(Change(ChangeKind.PROMOTE, "n8"))
        host.changes.clear()
        of.presence._seen[steps_back] = 20.0
        of.placement.lead_groups(20.0)
        assert host.changes == [], "one that is back goes on as it is"


async def test_where_shards_belong_is_found_when_something_has_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Where shards belong is computed only after a change. With many shards it takes 0.1 s of the
    event loop, too much for every step."""
    found: list[list[str]] = []

    def count(sites: Any, *rest: Any) -> Any:
        found.append([site.node_id for site in sites])
        return place(sites, *rest)

    monkeypatch.setattr(placement, "place", count)
    assignments = {
        shard: "".join(n[1] for n in nodes) for shard, nodes in place(sorted(ALL), 4, 3).items()
    }
    of = Parts(Host("234", {0: ("1234", "")}), assignments, ALL)
    directory = of.directory
    settled: list[set[int]] = []

    async def settle(changed: Any) -> bool:
        settled.append(set(changed))
        directory.assignments.update(
            {shard: d.Assignment(shard, 1, tuple(nodes)) for shard, nodes in changed.items()}
        )
        directory.nodes_revision += 1
        return True

    of.meta.place_shards = settle
    for _ in range(3):
        await of.placement.settle(0.0)
    assert found == [sorted(ALL)] and settled == []
    of.presence._seen.update(dict.fromkeys(["n1", "n2", "n3"], 10.0))
    for _ in range(3):
        await of.placement.settle(10.0)
    assert found[1:] == [["n1", "n2", "n3"]], (
        "n4 is away for too long; what follows from it is not placed again"
    )
    assert settled == [{shard for shard, nodes in assignments.items() if "4" in nodes}]


def asking(monkeypatch: pytest.MonkeyPatch, **parts: Any) -> tuple[Balance, list[str]]:
    """Runs a node's steps without delay and counts them, with parts that ask others. Returns the
    parts, and what happened in order."""
    happened: list[str] = []
    times = iter(range(0, 1 << 30, int(ASK_SECONDS)))

    def asks(name: str) -> Any:
        async def part() -> None:
            happened.append(name)
            if name in parts:
                await parts[name]()

        return part

    context: Any = SimpleNamespace(
        clock=SimpleNamespace(monotonic=lambda: float(next(times))), idle_timer=IdleTimer()
    )
    joining: Any = SimpleNamespace(introduce=asks("introduce"), let_go=asks("let_go"))
    placed: Any = SimpleNamespace(end_replicas=asks("end_replicas"), admitting=False)
    meta: Any = SimpleNamespace(leading=True)
    unused: Any = None
    of = Balance(
        context,
        meta,
        SimpleNamespace(process=ONLY),
        unused,
        unused,
        placed,
        joining,
        Shards(lambda number: None),
    )

    async def step() -> None:
        happened.append("step")

    of.step = step  # type: ignore[method-assign]
    monkeypatch.setattr(balance, "STEP_SECONDS", 0)
    return of, happened


async def test_a_silent_peer_holds_up_neither_groups_nor_their_places(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node that does not answer stops neither the steps of groups nor the placement. Questions to
    other nodes run beside the steps, one at a time, and end with the node."""
    silent = asyncio.Event()
    cancelled: list[bool] = []

    async def wait() -> None:
        try:
            await silent.wait()
        except asyncio.CancelledError:
            cancelled.append(True)
            raise

    of, happened = asking(monkeypatch, end_replicas=wait)
    running = asyncio.create_task(of.run())
    while happened.count("step") < 20:
        await asyncio.sleep(0)
    assert [what for what in happened if what != "step"] == ["introduce", "end_replicas"]
    silent.set()
    while happened.count("introduce") < 3:
        await asyncio.sleep(0)
    silent.clear()
    while happened[-1] != "step" or happened.count("end_replicas") == happened.count("let_go"):
        await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await asyncio.sleep(0)
    assert cancelled == [True]


async def test_what_is_refused_disables_nothing_else(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If one question is refused, the other work goes on. A refusal is logged once if somebody can
    do something about it, and not if the other node just does not answer now."""
    why: Exception = RequestError("node_id", "choose another")

    async def refuse() -> None:
        raise why

    of, happened = asking(monkeypatch, introduce=refuse)
    for _ in range(3):
        await of.ask()
    assert happened == ["introduce", "end_replicas", "let_go"] * 3
    for code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.UNAVAILABLE):
        why = grpc.aio.AioRpcError(
            code, grpc.aio.Metadata(), grpc.aio.Metadata(), details="said elsewhere"
        )
        await of.ask()
    warned = [
        golden(record.getMessage()) for record in caplog.records if record.levelname == "WARNING"
    ]
    assert [one.partition(": ")[2] for one in warned] == [
        "node_id: choose another",
        "INVALID_ARGUMENT: said elsewhere",
    ]


async def test_a_bug_where_others_are_asked_ends_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unexpected error while other nodes are asked ends the node, as it does everywhere else."""

    async def fail() -> None:
        raise KeyError("a bug")

    of, _ = asking(monkeypatch, let_go=fail)
    with pytest.raises(KeyError):
        await of.run()


async def test_a_leader_that_does_not_answer_hides_no_other() -> None:
    """A replica that is no member of its group any more is dropped as soon as the group's own
    leader says so, even if the leaders of other groups do not answer."""
    dropped: list[int] = []
    host = Host("23", {})
    host.leader_of = lambda group: (f"n{group + 1}", 1)  # type: ignore[attr-defined]
    host.drop_group = lambda group, *_: dropped.append(group)  # type: ignore[attr-defined]
    of = Parts(host, {1: "234", 2: "234"}, ALL)
    of.shards.update({number: SimpleNamespace(leading=False) for number in (1, 2)})  # type: ignore[misc]
    of.answers["n3"] = pb.GetNodeStatusResponse(
        groups=[pb.GroupStatus(group=2, role="leader", voters=["n2", "n3", "n4"])]
    )
    await of.placement.end_replicas()
    assert dropped == [2]
    of.leaders.update({1: "n2", 2: "n3"})
    with pytest.raises(Unavailable, match="shard 1 has no leader"):
        await of.joining._members_of_shards()


async def test_a_drain_is_judged_by_who_is_there() -> None:
    """Whether a node may be drained depends on the nodes that are running, not on the list of
    members. Here n4 is away for so long that it counts as replaced."""
    of = Parts(Host("23", {0: ("1234", "")}), {1: "123"}, ALL)
    of.presence._seen.update(n1=20.0, n2=20.0, n3=20.0, n4=0.0)
    of.now = 20.0
    put: list[tuple[str, int, int]] = []
    members = of.directory.members

    async def put_member(member: d.Member, etag: int, **rest: Any) -> None:
        put.append((member.node_id, member.leaving, etag))

    async def barrier() -> None:  # an earlier leader had changed it
        members["n4"] = msgspec.structs.replace(members["n4"], revision=9)

    of.meta.put_member, of.meta.barrier = put_member, barrier
    with pytest.raises(RequestError, match="start n4", check=golden):
        await of.joining.leave("n3", d.DRAINS)
    await of.joining.leave("n4", d.GONE)
    assert put == [("n4", d.GONE, 9)]


@pytest.mark.parametrize("why", ["joins", "recovers"])
async def test_a_node_that_does_not_know_the_others_yet_names_no_nodes(
    world: World, why: str
) -> None:
    """A node whose copy of the meta group has not caught up names no nodes. Clients would otherwise
    forget all others. Watchers hear from it once it knows them."""
    view = cluster_service(world.node)._view
    world.node.members.follow()
    assert view.topology().shard_count == 2
    if why == "recovers":
        world.host.recovering = True
    else:
        world.node.members._config = msgspec.structs.replace(
            world.node.context.config, join=["127.0.0.1:7071"]
        )
    world.node.members.follow()
    assert (view.topology().cluster, view.topology().shard_count, len(view.topology().nodes)) == (
        "spillway",
        0,
        0,
    )
    watching = asyncio.create_task(world.node.topology.wait(world.node.topology.revision))
    await asyncio.sleep(0)
    world.node.meta.directory.members.update(n1=d.Member("n1", 1, "p:1", "c:1"))
    world.node.meta.leading = True
    world.node.members.follow()
    await asyncio.wait_for(watching, 10)
    assert view.topology().shard_count == 2

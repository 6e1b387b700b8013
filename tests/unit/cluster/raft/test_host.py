"""Tests the turns of a host, who leads, and what happens with snapshots, failures and stops.

The rules are explained in `spillway.cluster.raft.rules`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from spillway.cluster.errors import ChangeRefused, SnapshotInvalid, StorageFailed, StoreRefused
from spillway.cluster.machine import Role
from spillway.cluster.raft import host as host_module
from spillway.cluster.raft.configuration import Change, ChangeKind, Configuration
from spillway.cluster.raft.host import RaftHost
from spillway.cluster.raft.journal import JournalStore
from spillway.cluster.raft.progress import Limits
from spillway.cluster.raft.seam import Timing
from spillway.cluster.snapshots import Position
from spillway.cluster.transport.memory import MemoryNetwork, MemoryTransport
from spillway.peer.v1.raft_pb2 import RaftFrame

from tests.simulation.raft.checkers import Violation
from tests.simulation.raft.disk import SimDisk
from tests.simulation.raft.mutations import SEEN
from tests.simulation.raft.world import Options, World
from tests.unit.cluster.raft.bench import Machine
from tests.waiting import until

QUICK = Timing(
    heartbeat=0.01, election_min=0.05, election_max=0.1, fallback=0.1, lost_min=0.005, lost_max=0.02
)


def _calm(nodes: int = 3, **options: Any) -> World:
    """Returns a simulated cluster without faults, once every group has a leader."""
    world = World(1, Options(nodes=nodes, **options))
    for name in world.names:
        world.nodes[name].start()
    assert world.run_until(
        world.now + 10,
        lambda: all(
            any(n.machines[g].role is Role.LEADER for n in world.nodes.values())
            for g in range(world.options.groups)
        ),
    )
    return world


def _leader(world: World, group: int = 0) -> Any:
    return next(
        n for n in world.nodes.values() if n.alive and n.machines[group].role is Role.LEADER
    )


# The turn


def _append_arrives(world: World) -> tuple[Any, Any]:
    """Returns the leader and a follower, whose next turn will take a new entry. The leader has not
    synced that entry."""
    leader = _leader(world)
    follower = next(n for n in world.nodes.values() if n is not leader)
    assert world.run_until(world.now + 0.5, lambda: not leader.busy and not follower.busy)
    frames: dict[str, bytes] = {}
    leader.transport.send = lambda peer, epoch, frame: frames.update({peer: frame})
    world.propose(leader, 0)
    assert leader.host.begin(world.now) > 0
    assert len(frames) == 2
    follower.host.handlers().frame(
        leader.name, follower.host._epochs[leader.name], frames[follower.name]
    )
    return leader, follower


def test_only_a_leaders_entries_leave_before_the_sync() -> None:
    """R2, sync before send: followers get an entry while their leader syncs it. Their answers leave
    in `finish`, which follows `sync`."""
    world = _calm()
    leader, node = _append_arrives(world)
    sent: list[str] = []
    node.transport.send = lambda peer, epoch, frame: sent.extend(
        [peer] * len(RaftFrame.FromString(frame).messages)
    )
    assert node.host.begin(world.now) > 0
    assert node.host.groups[0].journal.last == leader.host.groups[0].journal.synced + 1
    node.host.sync()
    assert sent == []
    node.host.finish()
    assert set(sent) == {leader.name}


def test_a_turn_that_only_follows_leaves_out_the_scheduler() -> None:
    world = _calm(groups=1)
    _, node = _append_arrives(world)
    host, calls = node.host, []
    host.before_collect = lambda: calls.append(1)
    last = host.groups[0].journal.last
    host.turn(host._last_tick)
    assert host.groups[0].journal.last > last and not calls
    host.wake(0)
    host.turn(host._last_tick)
    assert calls == [1]


def test_a_leader_may_lose_an_entry_that_it_has_sent() -> None:
    """A leader crashes between sending an entry and syncing it. All replicas agree afterwards, and
    the group goes on."""
    world = _calm()
    leader, follower = _append_arrives(world)
    follower.host.turn(world.now)
    leader.stop()
    leader.start()
    world.run_until(world.now + 10)
    command = world.propose(_leader(world), 0)
    world.run_until(world.now + 1)
    first, *others = (node.machines[0].contents for node in world.nodes.values())
    assert command in first.values() and others == [first, first]


def test_one_write_and_one_sync_for_all_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """R2, sync before send: entries of all groups share a batch."""
    world = _calm(nodes=1, groups=2)
    node = world.nodes["n0"]
    world.run_until(world.now + 1)
    for group in range(2):
        world.propose(node, group)
    writes: list[int] = []
    write = node.disk.write
    monkeypatch.setattr(
        node.disk, "write", lambda batch: (writes.append(len(batch.changes)), write(batch))
    )
    node.host.turn(world.now)
    assert writes == [2]


def test_the_scheduler_runs_between_applies_and_proposals() -> None:
    """`before_collect` sees what the turn has applied, and what it hands out goes into entries of
    the same turn."""
    world = _calm(nodes=1)
    node = world.nodes["n0"]
    world.run_until(world.now + 1)
    machine = node.machines[0]
    world.propose(node, 0)
    node.host.turn(world.now)
    seen: list[int] = []

    def schedule() -> None:
        seen.append(len(machine.contents))
        machine.waiting.append(b"granted")
        node.host.wake(0)

    node.host.before_collect = schedule
    node.host.turn(world.now)
    assert seen == [1]
    assert node.host.groups[0].journal[-1][0] == b"\0granted"


@pytest.mark.interpreted
def test_frames_of_an_older_connection_are_dropped() -> None:
    """R8, no frame outlives its connection: even if it arrived before the connection broke."""

    def delivered() -> list[str]:
        world = _calm()
        node, taken = world.nodes["n0"], []
        frames: list[bytes] = []
        other = world.nodes["n1"]
        other.transport.send = lambda peer, epoch, frame: (
            frames.append(frame) if peer == "n0" else None
        )
        world.run_until(world.now + 2, lambda: bool(frames))
        epoch = node.host._epochs["n1"]
        node.host._deliver = lambda peer, *rest: taken.append(peer)  # type: ignore[method-assign]
        node.host._on_frame("n1", epoch - 1, frames[0])  # late
        # In time, but the connection breaks before the turn.
        node.host._on_frame("n1", epoch, frames[0])
        node.host._on_disconnected("n1", epoch)
        node.host.begin(world.now)
        return taken

    assert delivered() == []
    with SEEN["any epoch"]():
        assert delivered() == ["n1", "n1"]


def test_messages_of_a_turn_do_not_go_into_a_new_connection() -> None:
    """R8, no frame outlives its connection: if the connection changes during the sync, the turn's
    messages are dropped."""
    world = _calm()
    leader, node = _append_arrives(world)
    peer = leader.name
    node.host.begin(world.now)
    node.busy = True
    assert node.host._after_sync
    world.network.disconnect(node.name, peer)
    world.network.connect(node.name, peer)
    sent: list[str] = []
    node.transport.send = lambda to, epoch, frame: sent.append(to)
    node.host.sync()
    node.host.finish()
    assert peer not in sent


def test_a_frame_of_unknown_shape_closes_the_connection() -> None:
    """R7, our own encoding: nothing of the frame is delivered, and the cluster goes on with a new
    connection."""
    world = _calm()
    before = world.nodes["n0"].host._epochs["n1"]
    MemoryTransport.send(
        world.nodes["n1"].transport, "n0", world.nodes["n1"].host._epochs["n0"], b"\xff\xff"
    )
    world.run_until(world.now + 0.1)
    assert "n1" not in world.nodes["n0"].host._epochs
    world.network.connect("n0", "n1")
    assert world.nodes["n0"].host._epochs["n1"] > before


def test_an_idle_follower_learns_of_the_commit_within_a_heartbeat() -> None:
    """A commit costs no extra message, and a follower is never long behind. Heartbeats are rare
    only while there is nothing to learn."""
    world = _calm()
    node = _leader(world)
    for _ in range(5):
        world.run_until(world.now + 1.01)
        command = world.propose(node, 0)
        assert world.run_until(
            world.now + 0.2,
            lambda command=command: all(
                command in n.machines[0].contents.values() for n in world.nodes.values()
            ),
        )


def test_a_busy_shard_needs_no_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its entries stand in for them. Followers still learn of the last commit."""
    world = _calm(groups=2)
    node, appends = _leader(world, 1), []
    send = node.transport.send
    monkeypatch.setattr(
        node.transport,
        "send",
        lambda peer, epoch, frame: (
            appends.extend(
                len(one.append.entries)
                for one in RaftFrame.FromString(frame).messages
                if one.group == 1
            ),
            send(peer, epoch, frame),
        ),
    )
    for i in range(21):
        command = world.propose(node, 1)
        world.run_until(world.now + 0.15)
        if not i:
            appends.clear()
    assert appends == [1] * 40
    assert world.run_until(
        world.now + 0.4,
        lambda: all(command in n.machines[1].contents.values() for n in world.nodes.values()),
    )


def test_heartbeats_are_seldom_once_everybody_knows_everything(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node whose groups have nothing new costs its peers little, even before they sleep."""
    monkeypatch.setattr("spillway.cluster.raft.group.HEARTBEATS_BEFORE_SLEEP", 1 << 30)
    world = _calm(groups=2)
    node = _leader(world)
    world.run_until(world.now + 2)
    sent: list[str] = []
    send = node.transport.send
    monkeypatch.setattr(
        node.transport,
        "send",
        lambda peer, epoch, frame: (sent.append(peer), send(peer, epoch, frame)),
    )
    world.run_until(world.now + 10)
    # To each of two peers: four heartbeats a second, and the claims.
    assert 10 * 2 * 4 <= len(sent) <= 10 * 2 * 6


def test_much_for_one_peer_takes_several_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """A frame has a limited size, however much a turn has to send. The order is kept."""
    monkeypatch.setattr(host_module.wire, "FRAME_BYTES_SOFT_MAX", 200)
    world = _calm(limits=Limits(append=100, window=1 << 20))
    node = _leader(world)
    frames: list[bytes] = []
    send = node.transport.send
    monkeypatch.setattr(
        node.transport,
        "send",
        lambda peer, epoch, frame: (frames.append(frame), send(peer, epoch, frame)),
    )
    commands = [world.propose(node, 0) for _ in range(40)]
    assert world.run_until(
        world.now + 1,
        lambda: all(commands[-1] in n.machines[0].contents.values() for n in world.nodes.values()),
    )
    assert max(map(len, frames)) < 600
    other = next(n for n in world.nodes.values() if n is not node)
    assert [c for c in other.machines[0].contents.values() if c in commands] == commands


@pytest.mark.interpreted
def test_idle_groups_are_ticked_seldom(monkeypatch: pytest.MonkeyPatch) -> None:
    """R1, one driver: turns of one group cost the others nothing."""
    world = _calm(nodes=1, groups=2)
    node = world.nodes["n0"]
    world.run_until(world.now + 1, lambda: not node.busy)
    ticks: list[float] = []
    monkeypatch.setattr(node.host.groups[1], "tick", lambda: ticks.append(world.now))
    for i in range(100):
        node.host.wake(0)
        node.host.turn(world.now + i * 0.01)
    assert 15 <= len(ticks) <= 21


# Leadership


class OnThree(RaftHost):
    """Has replicas of group 0 on the first three nodes only."""

    def add_group(self, group: int, members: list[str], machine: Any) -> None:
        """See RaftHost."""
        if self.node_id != "n3":
            super().add_group(group, members[:3], machine)


def test_leaders_are_known_where_there_is_no_replica() -> None:
    """`leader_of` and `on_leadership` work for groups without a replica here, and forget a leader
    that is gone."""
    world = World(3, Options(nodes=4))
    heard: list[tuple[int, str | None, int]] = []
    for name in world.names:
        world.nodes[name].host_class = OnThree  # type: ignore[misc]
        world.nodes[name].start()
    last = world.nodes["n3"].host
    last.on_leadership(lambda group, leader, term: heard.append((group, leader, term)))
    assert last.leader_of(0) == (None, 0)
    world.run_until(world.now + 10, lambda: last.leader_of(0)[0] is not None)
    leader = _leader(world)
    assert last.leader_of(0) == (leader.name, leader.host.groups[0].engine.term)
    assert heard[-1] == (0, leader.name, leader.host.groups[0].engine.term)
    leader.stop()
    world.run_until(world.now + 0.01, lambda: not last._input)
    last.begin(world.now)
    last.finish()
    assert last.leader_of(0)[0] is None
    world.run_until(world.now + 10, lambda: last.leader_of(0)[0] is not None)
    assert last.leader_of(0)[0] != leader.name


def test_a_later_term_is_believed() -> None:
    """A replica that was removed without hearing of it goes on naming an old leader, even if that
    is gone. So a leader that announces a later term is believed instead."""
    world = _calm()
    follower = next(n for n in world.nodes.values() if n.host.groups[0].role is Role.FOLLOWER)
    leader, term = follower.host.leader_of(0)
    other = next(name for name in world.names if name not in (leader, follower.name))
    follower.host._claims.take(other, [(0, term)], False)
    assert follower.host.leader_of(0) == (leader, term)
    follower.host._claims.take(other, [(0, term + 1)], False)
    assert follower.host.leader_of(0) == (other, term + 1)


def test_status_names_every_replica() -> None:
    """The status describes each replica, for people and metrics."""
    world = _calm()
    node = _leader(world)
    status = node.host.status()[0]
    assert node.host.status_of(0) == status and node.host.status_of(99) is None
    assert (status.role, status.leader, status.term) == (
        Role.LEADER,
        node.name,
        node.host.groups[0].engine.term,
    )
    assert (
        status.log_first_index
        <= status.applied_index
        <= status.commit_index
        <= status.log_last_index
    )
    assert "leads 1" in repr(node.host)


def test_a_killed_leader_is_replaced_soon() -> None:
    """A broken connection shortens the wait for a new leader from two seconds to half a second."""
    world = _calm()
    leader = _leader(world)
    began = world.now
    leader.stop()
    assert world.run_until(
        began + 5,
        lambda: any(n.alive and n.machines[0].role is Role.LEADER for n in world.nodes.values()),
    )
    assert world.now - began < 1.0


# Starting


@pytest.mark.parametrize("flipped", [True, False])
def test_an_interrupted_snapshot_is_finished_at_the_next_start(flipped: bool) -> None:
    """R16, snapshots are all or nothing: after a crash between the state and the log, there is
    either the new state with a log to match, or the old one."""
    world = _calm()
    node = next(n for n in world.nodes.values() if n.machines[0].role is not Role.LEADER)
    world.run_until(world.now + 0.5, lambda: not node.busy)
    journal = node.host.groups[0].journal
    journal.begin_install(node.host.groups[0].engine.applied)
    node.host.store.write()
    node.host.store.sync()
    if flipped:
        node.saved[0] = (500, 1, {500: b"s"}, (400, Configuration.of(["n0", "n1"]).encode()))
    node.stop()
    node.start()
    journal = node.host.groups[0].journal
    assert journal.install_above is None
    assert (journal.first == journal.last == 500) is flipped
    assert (journal.configuration_index == 400) is flipped


def test_a_node_that_lost_its_disk_comes_back() -> None:
    """R18, stay out after losing data: the node recovers by itself, under its old name, and shows
    that it is recovering."""
    world = _calm()
    node = next(n for n in world.nodes.values() if n.machines[0].role is not Role.LEADER)
    node.stop()
    node.wipe()
    node.start()
    roles: set[Role] = set()

    def back() -> bool:
        if 0 in node.host.groups:
            roles.add(role := node.host.groups[0].role)
            assert (0 in node.host.terms()) == (role is not Role.RECOVERING)
        return bool(node.whole)

    assert world.run_until(world.now + 10, back)
    assert Role.RECOVERING in roles
    assert node.host.hello().formed
    assert node.host.hello().founders == {}


def test_what_is_founded_is_on_the_disk_with_the_row_that_says_so() -> None:
    """A node that counts as formed has its replicas on the disk, even after a crash at that
    moment."""
    world = World(1, Options(nodes=1))
    (node,) = world.nodes.values()
    node.start()
    node.stop()
    store = JournalStore(node.disk, "sim", "n0")
    assert store.node.formed and store.has_replica(0)


def _lead(world: World, name: str, group: int = 0) -> None:
    node = world.nodes[name]
    assert world.run_until(
        world.now + 20, lambda: group in node.machines and node.machines[group].role is Role.LEADER
    )


def _change(world: World, leader: str, kind: ChangeKind, name: str) -> int:
    """Proposes a change until it is made and committed. Returns the index of its entry."""
    host, made = world.nodes[leader].host, []

    def done(what: int | ChangeRefused) -> None:
        if isinstance(what, int):
            made.append(what)
        else:
            world.later(0.1, propose)

    def propose() -> None:
        host.propose_change(0, Change(kind, name), done)
        world.nodes[leader].kick()

    propose()
    assert world.run_until(
        world.now + 20, lambda: bool(made) and host.groups[0].engine.commit >= made[0]
    )
    return made[0]


def test_a_replica_that_never_became_a_member_is_dropped() -> None:
    """A replica ends if it has joined, but the change that should add it was never made. A member
    stays, even if it is told to end."""
    world = World(1, Options(nodes=1, spares=1))
    founder, spare = world.nodes["n0"], world.nodes["n1"]
    founder.start()
    spare.start()
    _lead(world, "n0")
    spare.join(0)
    assert world.run_until(world.now + 1, lambda: 0 in spare.host.groups)
    for node in founder, spare:
        node.host.drop_group(0, 0, 0)
        node.kick()
    assert world.run_until(world.now + 1, lambda: 0 not in spare.machines)
    world.run_until(world.now + 1)
    assert founder.machines[0].role is Role.LEADER


def test_a_replica_that_became_a_member_in_vain_is_dropped() -> None:
    """A replica ends if the leader that added it was deposed before the change was committed. It
    follows an entry that the group does not have."""
    world = World(1, Options(nodes=3, spares=1))
    for node in world.nodes.values():
        node.start()
    spare = world.nodes["n3"]
    assert world.run_until(
        world.now + 20,
        lambda: any(
            m.role is Role.LEADER for n in world.nodes.values() for m in n.machines.values()
        ),
    )
    leader = _leader(world)
    added = _change(world, leader.name, ChangeKind.ADD_LEARNER, "n3")
    spare.join(0)
    assert world.run_until(
        world.now + 20,
        lambda: 0 in spare.host.groups and "n3" in spare.host.groups[0].configuration,
    )
    # It may have been added later, or goes by this very entry.
    for by, upto in ((0, added - 1), (added, added)):
        spare.host.drop_group(0, by, upto)
        spare.kick()
        world.run_until(world.now + 1)
        assert 0 in spare.host.groups
    spare.host.drop_group(0, 0, added)
    spare.kick()
    assert world.run_until(world.now + 1, lambda: 0 not in spare.host.groups)


def test_a_replica_that_is_being_dropped_is_none(tmp_path: Path) -> None:
    """A replica that is being dropped does not count as there. That is also true on a node that
    recovers from a lost disk, although the founders' list names it. Otherwise the replica would be
    dropped again, beneath a new one."""
    store = JournalStore(tmp_path, "c", "n0")
    network = MemoryNetwork(lambda seconds, action: None, lambda: 0.0)
    host = RaftHost("n0", ["n0", "n1"], store, MemoryTransport(network, "n0", lambda: host.hello()))
    assert store.founding and host.has_replica(3, ["n0", "n1"])
    store.drop(3)
    assert not host.has_replica(3, ["n0", "n1"]) and host.ended() == [3]
    store.close()


def _return() -> None:
    """Removes a node that was once the only voter, and adds it again with an empty log. The log
    that it gets first ends where it was the only voter, and then it is alone for a while."""
    world = World(1, Options(nodes=1, spares=1, limits=Limits(append=1, window=1)))
    first, second = world.nodes["n0"], world.nodes["n1"]
    first.start()
    second.start()
    _lead(world, "n0")
    past = _change(world, "n0", ChangeKind.ADD_LEARNER, "n1")
    second.join(0)
    _change(world, "n0", ChangeKind.PROMOTE, "n1")
    assert first.host.transfer(0, "n1")
    _lead(world, "n1")
    _change(world, "n1", ChangeKind.REMOVE, "n0")
    assert world.run_until(world.now + 10, lambda: 0 not in first.machines)
    _change(world, "n1", ChangeKind.ADD_LEARNER, "n0")
    first.join(0)
    assert world.run_until(world.now + 1, lambda: 0 in first.host.groups)

    def there() -> bool:
        journal = first.host.groups[0].journal
        return journal.configuration_index == past <= journal.synced

    assert world.run_until(world.now + 10, there)
    second.stop()
    first.stop()
    first.start()
    assert there()
    assert not world.run_until(world.now + 10, lambda: first.machines[0].role is Role.LEADER)
    second.start()
    assert world.run_until(world.now + 20, lambda: first.machines[0].role is Role.FOLLOWER)
    assert first.host.groups[0].configuration == Configuration(("n1",), ("n0",))


@pytest.mark.interpreted
def test_a_returned_member_does_not_go_by_its_past() -> None:
    """R17, one change of members at a time: a node that returns is silent until it is admitted.
    Otherwise it would lead beside the others."""
    _return()
    with SEEN["joiner is fresh"](), pytest.raises(Violation, match="is committed in terms"):
        _return()


# Run, on a real loop


class Snapshots:
    """Provides a SnapshotStore for the list of one Machine."""

    def __init__(self, machine: Machine, failures: int = 0) -> None:
        self.machine = machine
        self.failures = failures
        self.installed = 0

    async def export(
        self, group: int, peer: str, position: Position | None
    ) -> AsyncGenerator[bytes]:
        """See SnapshotStore."""
        for index, term, command in self.machine.seen[:]:
            yield b"%d %d " % (index, term) + command

    def configuration(self, group: int) -> tuple[int, bytes] | None:
        """See SnapshotStore."""
        return None

    async def install(
        self,
        group: int,
        peer: str,
        fetch: Callable[[Position | None], AsyncIterator[bytes]],
        above: int,
    ) -> tuple[int, int]:
        """See SnapshotStore."""
        rows = []
        async for chunk in fetch(None):
            index, term, command = chunk.split(b" ", 2)
            rows.append((int(index), int(term), command))
        if self.failures:
            self.failures -= 1
            raise SnapshotInvalid("the stream ended early")
        if not rows or rows[-1][0] <= above:
            raise SnapshotInvalid("too old")
        self.machine.seen = rows
        self.machine.durable = rows[-1][0]
        self.installed += 1
        return rows[-1][:2]

    def applied(self, group: int) -> tuple[int, int]:
        """See SnapshotStore."""
        return self.machine.seen[-1][:2] if self.machine.seen else (0, 0)


class Running:
    """Runs hosts on the test's loop."""

    def __init__(self, names: str, limits: Limits | None = None, failures: int = 0) -> None:
        loop = asyncio.get_running_loop()
        self.network = MemoryNetwork(loop.call_later, loop.time)
        self.names = list(names)
        self.machines = {n: Machine() for n in self.names}
        self.snapshots = {n: Snapshots(self.machines[n], failures) for n in self.names}
        self.disks = {n: SimDisk() for n in self.names}
        self.limits = limits
        self.errors: list[BaseException] = []
        self.hosts: dict[str, RaftHost] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    def start(self, *names: str) -> None:
        """Starts hosts; all of them by default."""
        for name in names or self.names:
            store = JournalStore(self.disks[name], "c", name)
            transport = MemoryTransport(
                self.network,
                name,
                lambda n=name: self.hosts[n].hello(),  # type: ignore[misc]
                lambda group, peer, position, n=name: self.hosts[n].export(group, peer, position),
            )  # type: ignore[misc]
            host = self.hosts[name] = RaftHost(
                name,
                self.names,
                store,
                transport,
                self.snapshots[name],
                QUICK,
                self.limits,
                fatal=self.errors.append,
            )
            host.add_group(0, self.names, self.machines[name])
            self.tasks[name] = asyncio.get_running_loop().create_task(host.run())

    def leader(self) -> str | None:
        """Returns the node that leads."""
        return next(
            (
                n
                for n, h in self.hosts.items()
                if 0 in h.groups and h.groups[0].serving and not self.tasks[n].done()
            ),
            None,
        )

    async def put(self, *commands: bytes) -> None:
        """Proposes commands, and waits until the leader has applied them."""
        await until(self.leader)
        name = self.leader()
        assert name is not None
        self.machines[name].waiting.extend(commands)
        self.hosts[name].wake(0)
        await until(lambda: commands[-1] in self.machines[name].commands)

    async def stop(self) -> None:
        """Stops all hosts."""
        for host in self.hosts.values():
            await host.stop(0)
        await asyncio.gather(*self.tasks.values())


@pytest.mark.parametrize("threshold", [1 << 20, 0], ids=["inline", "in a thread"])
@pytest.mark.parametrize("names", ["A", "ABC"])
async def test_hosts_run(names: str, threshold: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """One node takes the same path as three, whether a sync runs on the loop or in a thread."""
    monkeypatch.setattr(host_module, "INLINE_SYNC_BYTES", threshold)
    running = Running(names)
    running.start()
    await running.put(b"x", b"y")
    await until(lambda: all(m.commands == [b"x", b"y"] for m in running.machines.values()))
    await running.stop()
    assert running.errors == []


async def test_stopping_hands_leadership_over() -> None:
    """R15, hand over before stopping: a planned stop costs no election timeout, and nothing that
    was proposed is lost."""
    running = Running("ABC")
    running.start()
    await running.put(b"x")
    old = running.leader()
    assert old is not None
    await running.hosts[old].stop()
    await running.tasks[old]
    assert not running.hosts[old].groups[0].serving
    await until(lambda: running.leader() not in (None, old))
    await running.put(b"y")
    await running.stop()
    assert running.errors == []


@pytest.mark.slow
async def test_a_follower_behind_the_log_fetches_a_snapshot() -> None:
    """A follower gets a snapshot even if the first attempts fail."""
    running = Running("ABC", Limits(keep=0), failures=2)
    running.start()
    await running.put(b"first")
    leader = running.leader()
    assert leader is not None
    late = next(n for n in running.names if n != leader)
    await running.hosts[late].stop(0)
    await running.tasks[late]
    running.network.leave(running.hosts[late].transport)  # type: ignore[arg-type]
    await running.put(*[b"%d" % i for i in range(20)])
    others = [n for n in running.names if n != late]  # it does not matter which of them leads
    await until(lambda: all(running.machines[n].commands[-1:] == [b"19"] for n in others))
    for name in others:
        running.machines[name].durable = running.hosts[name].groups[0].engine.applied
    await until(lambda: all(running.hosts[n].groups[0].journal.first > 10 for n in others))
    saved = running.machines[late].seen
    running.machines[late] = running.snapshots[late].machine = Machine()
    running.machines[late].seen, running.machines[late].durable = (
        saved,
        running.hosts[late].groups[0].engine.applied,
    )
    running.start(late)
    await until(lambda: running.snapshots[late].installed)
    await running.put(b"last")
    await until(lambda: running.machines[late].commands == running.machines[leader].commands)
    assert running.machines[late].reloads == 1
    await running.stop()
    assert running.errors == []


async def test_a_failing_sync_is_fatal() -> None:
    """R18, stay out after losing data: after one failed sync nothing more is sent or applied, and
    the process ends."""
    running = Running("A")
    running.start()
    await running.put(b"x")
    running.disks["A"].fails = True
    running.machines["A"].waiting.append(b"y")
    running.hosts["A"].wake(0)
    await running.tasks["A"]
    assert [type(e) for e in running.errors] == [StorageFailed]
    assert running.machines["A"].commands == [b"x"]
    assert running.hosts["A"].failed is running.errors[0]


async def test_a_raising_machine_is_fatal() -> None:
    """R3, stop on a bug: the process ends, so that replicas do not diverge."""
    running = Running("A")
    running.start()
    await running.put(b"x")

    def boom(index: int, term: int, command: bytes) -> None:
        raise RuntimeError("a bug")

    running.machines["A"].apply = boom  # type: ignore[method-assign]
    running.machines["A"].waiting.append(b"y")
    running.hosts["A"].wake(0)
    await running.tasks["A"]
    assert [str(e) for e in running.errors] == ["a bug"]


async def test_a_cluster_of_one_without_its_log_refuses() -> None:
    """R18, stay out after losing data: the node does not start, and does not count as formed."""
    running = Running("A")
    running.machines["A"].durable = 7
    running.start()
    await running.tasks["A"]
    assert isinstance(running.errors[0], StoreRefused)
    assert "both from the same backup" in str(running.errors[0])
    assert not running.hosts["A"].store.node.formed


async def _one_life(
    path: Path, machine: Machine, command: bytes, count: int
) -> list[BaseException]:
    loop = asyncio.get_running_loop()
    errors: list[BaseException] = []
    store = JournalStore(path, "c", "A")
    transport = MemoryTransport(
        MemoryNetwork(loop.call_later, loop.time), "A", lambda: host.hello()
    )
    host = RaftHost("A", ["A"], store, transport, timing=QUICK, fatal=errors.append)
    host.add_group(0, ["A"], machine)
    task = loop.create_task(host.run())
    machine.waiting.append(command)
    host.wake(0)
    await until(lambda: len(machine.seen) >= count)
    await host.stop()
    await task
    store.close()
    return errors


async def test_hosts_run_on_rocksdb(tmp_path: Path) -> None:
    """What was committed is still there after a restart on a real disk."""
    for life, commands in enumerate(([b"0"], [b"0", b"1"]), 1):
        machine = Machine()
        assert await _one_life(tmp_path / "log", machine, commands[-1], life) == []
        assert machine.commands == commands


async def test_streams_get_several_rounds_of_the_loop_after_a_long_turn() -> None:
    """A request takes several rounds of the event loop. On a busy node it must not wait for a turn
    in each of them."""
    running = Running("A")
    running.start()
    host, turns = running.hosts["A"], []

    def busy() -> None:
        turns.append(1)
        time.sleep(0.002)
        host.keep_cluster("")  # asks for the next turn at once

    host.before_collect = busy
    for _ in range(80):
        await asyncio.sleep(0)
    await host.stop(0)
    await running.tasks["A"]
    assert 3 <= len(turns) <= 11

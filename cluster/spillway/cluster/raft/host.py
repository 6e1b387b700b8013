"""Drives all Raft groups of a process together, so that they share one disk write and one sync.

`RaftHost` owns the replicas (see `group`), and connects them to the transport and to the log store.
It works in *turns*. One turn serves all groups, in three phases (R2, sync before send):

    begin    delivers what peers have sent; ticks the groups concerned, which commit and apply;
             calls `before_collect`, where the broker's scheduler runs; takes new commands into
             the logs, and sends them to followers; writes one batch
    sync     makes the batch durable; meanwhile the host only collects input
    finish   sends the turn's other messages; a group's only voter commits and applies

So no vote, no answer and no entry of a leader counts before it is on disk. In a group with several
voters, what a turn has synced is applied and counted in the next one.

The phases are plain functions of the time that they are given. A simulator calls them, and `run` is
a thin loop around them. Errors of the disk, exceptions in a state machine and violations of the log
are fatal: after one failed sync nothing later can be trusted, so `fatal` ends the process.

Groups address nodes, but a node may run several processes. A *peer* is one such process, and the
host finds the peer that has a group's replica. An *epoch* numbers a connection to a peer. The host
also sends each peer a regular keep-alive frame, the *pulse*, which lists the groups that this
process *claims* to lead. Pulses replace the heartbeats of idle groups, which sleep.

Each store has a random id, its *incarnation*. A replica votes only once it is *admitted* under that
id. The founders of a new cluster admit their own replicas. A node that has lost its disk, or joins,
is *recovering* until its replicas have caught up with their leaders. Either way it is then
*formed*. The numbered rules are in `rules.py`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Set
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol

from spillway.cluster.clock import Clock, SystemClock
from spillway.cluster.errors import (
    ChangeRefused,
    ClusterError,
    NotLeading,
    StorageFailed,
    StoreRefused,
)
from spillway.cluster.machine import GroupMachine, Role
from spillway.cluster.raft import wire
from spillway.cluster.raft.claims import Claims
from spillway.cluster.raft.configuration import Change, Configuration
from spillway.cluster.raft.formation import Hello, Standing, decide
from spillway.cluster.raft.group import (
    TRANSFER_SECONDS,
    RaftGroup,
    adopt_snapshot,
    check_log_matches_state,
)
from spillway.cluster.raft.guard import Message
from spillway.cluster.raft.journal import FORMAT, JournalStore
from spillway.cluster.raft.outgoing import Outgoing, Sent
from spillway.cluster.raft.progress import Limits
from spillway.cluster.raft.pulse import BUSY_SECONDS, FAR_SECONDS_MAX, Pulse
from spillway.cluster.raft.seam import Timing, drive
from spillway.cluster.raft.timings import Timings
from spillway.cluster.snapshots import Position, index_in_header
from spillway.cluster.transport.base import Handlers, PeerHello, PeerTransport, process_in
from spillway.contract.processes import ONLY, Process, node_of, process_id
from spillway.peer.v1.raft_pb2 import PeerHealth, RaftFrame
from spillway.primitives.cancelling import cancel_all
from spillway.primitives.waiting import wait_until

log = logging.getLogger(__name__)

TICK_SECONDS = 0.05  # interval between ticks of a group that is awake
# A write up to this size is synced on the event loop. That takes 0.13 ms, which is less than the
# way to a thread and back.
INLINE_SYNC_BYTES = 64 << 10
# After a turn, the host yields to the event loop once more for each SECONDS_PER_YIELD that the turn
# took.
SECONDS_PER_YIELD, YIELDS_MAX = 0.0002, 8
# After a longer gap between turns, the node stood still, so a leader's silence means nothing.
STALL_SECONDS = 0.4
IDLE_SECONDS = 1.0  # after this long with all groups asleep, the host ticks only this often
TIMER_SECONDS = 0.001  # a timer of the event loop may be this early
# How often the logs of sleeping groups are checked, as their state may have been saved meanwhile.
SWEEP_SECONDS = 5.0
STOP_SECONDS = 3.0  # time to hand leaderships over
EXIT_FATAL = 70  # EX_SOFTWARE: the node may be started again
# Something is wrong with the data directory: look at it before you start the node again.
EXIT_REFUSED = 3


class SnapshotStore(Protocol):
    """Lists what the host needs of the state store to send and take in snapshots."""

    def export(self, group: int, peer: str, position: Position | None) -> AsyncGenerator[bytes]:
        """Yields the group's rows as of one moment, in chunks for a peer. Goes on from `position`
        if that moment is still kept. Otherwise begins a new snapshot with its first chunk."""

    async def install(
        self,
        group: int,
        peer: str,
        fetch: Callable[[Position | None], AsyncIterator[bytes]],
        above: int,
    ) -> tuple[int, int]:
        """Replaces the group's rows by those that `fetch` gets from a peer, atomically and durably.
        Returns (index, term) of the last entry in them.

        Raises SnapshotInvalid if the snapshot is damaged or does not go beyond entry `above`.
        Raises SnapshotBroken if the transfer broke; the next call may go on with it. The old rows
        stay in both cases."""

    def applied(self, group: int) -> tuple[int, int]:
        """Returns (index, term) of the last entry in the group's rows."""

    def configuration(self, group: int) -> tuple[int, bytes] | None:
        """Returns the index and the configuration that GroupMachine.configured was last called
        with, as of the group's rows. None if it was never called."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """Describes one replica, for people and metrics."""

    role: Role
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    durable_index: int
    log_first_index: int
    log_last_index: int
    configuration: Configuration
    configuration_index: int


def _status(replica: RaftGroup) -> GroupStatus:
    return GroupStatus(
        replica.role,
        replica.leader,
        replica.engine.term,
        replica.engine.commit,
        replica.engine.applied,
        replica.machine.durable_index(),
        replica.journal.first,
        replica.journal.last,
        replica.configuration,
        replica.membership.index,
    )


async def _let_streams_run(turn_seconds: float) -> None:
    """Yields to the event loop, more often after a longer turn.

    gRPC needs several iterations of the loop to read or write one message. If a turn ran in each
    iteration, a request would wait for several turns.
    """
    for _ in range(min(YIELDS_MAX, 1 + int(turn_seconds / SECONDS_PER_YIELD))):
        await asyncio.sleep(0)


def end_process(error: BaseException) -> None:
    """Ends the process at once; the default of `fatal`. What was acknowledged is safe on disk, and
    a restart goes on from there."""
    if isinstance(error, StoreRefused):
        log.critical("%s", error)
    else:
        log.critical(
            "fatal: %s; the process exits, and acknowledged data is safe", error, exc_info=error
        )
    logging.shutdown()
    os._exit(EXIT_REFUSED if isinstance(error, StoreRefused) else EXIT_FATAL)


class RaftHost:
    """Runs the replicas of one process. Call everything on the process's event loop."""

    def __init__(
        self,
        node_id: str,
        members: list[str],
        store: JournalStore,
        transport: PeerTransport,
        snapshots: SnapshotStore | None = None,
        timing: Timing | None = None,
        limits: Limits | None = None,
        fatal: Callable[[BaseException], None] = end_process,
        clock: Clock | None = None,
        chance: Callable[[], float] = random.random,
        joins: bool = False,
        process: Process = ONLY,
    ) -> None:
        """`members` are the nodes that the cluster is founded with. `joins` says that it was
        founded without this one. `snapshots` is only needed if a replica can fall behind the log.
        `chance` returns random numbers from 0 to 1."""
        self.node_id = node_id
        self.members = members
        self.store = store
        self.transport = transport
        self.snapshots = snapshots
        self.timing = timing or Timing()
        self.limits = limits or Limits()
        self.clock = clock or SystemClock()
        self.chance = chance
        self._joins = joins
        self.process = process

        self.before_collect: Callable[[], Iterable[int] | None] = lambda: None
        """Is called after a turn has applied entries, and before it takes new commands. May return
        groups that have some now. It is not called in a turn that only handles peers' frames, none
        of which gives work to a group that this process leads."""
        self.removed: Callable[[int], None] = lambda group: None
        """Is called when a replica has ended and its log is durably gone. It must drop the group's
        state, durably. After a crash the owner does that itself for all groups that `ended`, before
        it adds groups."""
        self.peers_changed: Callable[[], None] = lambda: None
        """Is called in a turn, after a connection has begun or ended."""
        self.ticked: Callable[[], None] = lambda: None
        """Is called after each regular tick of `run`."""
        self.health_for: Callable[[str], PeerHealth | None] = lambda peer: None
        """Returns what to piggyback on the pulse that is leaving for a peer."""
        self.health_heard: Callable[[str, PeerHealth], None] = lambda peer, health: None
        """Is called with what a peer has piggybacked, as soon as it arrives."""
        self.pulsed_at: dict[str, float] = {}
        """When the last pulse of each connected peer arrived, by the clock."""
        self.demoted: Set[str] = frozenset()
        """Nodes that are chosen as successors only if no other one can be."""
        self.timings = Timings()
        self.processes: dict[str, int] = {}
        """How many processes other nodes have, as they said last."""
        self.features = (0, 0)
        """Lowest and highest feature level of this node, for hellos. Set them before `run`."""
        self.groups: dict[int, RaftGroup] = {}
        self.fetches: dict[int, str] = {}
        """The node to fetch a snapshot from, by group. `run` or a simulator takes them."""
        self.failed: BaseException | None = None
        self.snapshot_bytes_sent = self.snapshot_bytes_received = 0
        self.frames_sent, self.pulses_sent = Sent(), Sent()
        self.turned: float | None = None
        """When the last complete turn began, by the clock; None before the first."""

        self._fatal = fatal
        # Every group that was added: (members, state machine).
        self._added: dict[int, tuple[list[str], GroupMachine]] = {}
        self._started = False
        self._hellos: dict[str, PeerHello] = {}  # the last one of each peer
        self._epochs: dict[str, int] = {}  # peer -> epoch of the present connection
        # (peer or "", epoch, what to do in the next turn).
        self._input: deque[tuple[str, int, Callable[[], None]]] = deque()
        self._woken: dict[int, None] = {}  # groups that need a turn soon; a set in order
        self._is_asked = False  # whether something besides a peer's frame needs the next turn
        self._only_follows = False  # whether the last turn has left out `before_collect`
        self._committing: list[RaftGroup] = []  # groups whose entries need only this turn's sync
        self._before_sync = Outgoing(self.frames_sent)  # leaves before the turn's sync
        self._after_sync = Outgoing(self.frames_sent)  # leaves after it

        self._claims = Claims()
        self._stepping_aside = False
        self._leaving: set[str] = set()  # peers that are about to stop, or step aside
        self._claims_due = False
        self._claims_frame = b""  # as last announced
        # Group -> term, for the groups that the node's other processes lead.
        self._sibling_leads: dict[int, int] = {}
        self._pulse = Pulse()
        self._pulses: list[tuple[str, int]] = []  # (peer, pause) that leave at the end of the turn
        self._last_pulses: dict[str, bytes] = {}  # the last one that each peer sent
        # The result of `_find_voting_peers`, and when it was computed.
        self._voting_peers: set[str] = set()
        self._voting_peers_at = -1e9
        self.busy_at = 0.0  # when there last was more to do than pulses
        self._connected: set[str] = set()  # nodes with a connection
        self._present: set[str] = set()
        self._leads: dict[int, int] = {}  # group -> term, as this node has announced
        self._watchers: list[Callable[[int, str | None, int], None]] = []
        # Group -> what the watchers were told.
        self._reported_leaders: dict[int, tuple[str | None, int]] = {}

        self._last_turn = 0.0
        self._last_tick = 0.0
        self._swept_at = 0.0
        self._written = 0
        self._event = asyncio.Event()  # wakes `run`
        self._alarm: asyncio.TimerHandle | None = None  # sets that at `_alarm_at`
        self._alarm_at = 0.0
        self._stopping = False
        self._fetch_tasks: dict[int, asyncio.Task[None]] = {}  # by group

    # Groups

    def ended(self) -> list[int]:
        """Returns the groups whose replica has ended, but whose state may still be there. Call it
        before you add groups."""
        return self.store.node.dropped

    def has_replica(self, group: int, founders: list[str]) -> bool:
        """Tells whether this node has a replica of a group that was founded with these voters. Call
        it before you add groups."""
        if group in self.store.node.dropped:
            return False
        return (self.store.founding and self.node_id in founders) or self.store.has_replica(group)

    def add_group(self, group: int, members: list[str], machine: GroupMachine) -> None:
        """Adds a replica of a group to this node. It starts once the cluster has formed, or in the
        next turn if that has happened.

        `members` are the voters that the group was founded with. Leave them empty for a replica
        that joins: it waits until a leader makes it a learner."""
        assert not members or self.node_id in members, (
            f"group {group} has no replica on node {self.node_id}"
        )
        assert not members or self.has_replica(group, members), (
            f"group {group} was founded already, without node {self.node_id}"
        )
        assert group not in self._added, f"group {group} has a replica on node {self.node_id}"
        assert not self._started or group not in self.store.node.dropped, (
            f"group {group} is still being dropped"
        )
        self._added[group] = (members, machine)
        if self._started:
            self._in_next_turn(lambda: self._start_group(group, members, machine))

    def drop_group(self, group: int, by: int, upto: int) -> None:
        """Ends a replica that has left its group without hearing of it, or that never became a
        member. Does so in the next turn, and then calls `removed`.

        `by` is the index of the last committed configuration up to entry `upto`, which is committed
        as well. The replica stays if this node is in that configuration after all. It also stays if
        its configuration is from an entry after `upto`, which may have made it a member again.
        Otherwise it is dropped: it has missed `by`, or follows a change that was never
        committed."""

        def drop() -> None:
            replica = self.groups.get(group)
            if replica is None:
                return
            index = replica.membership.index
            if index <= upto and (index != by or self.node_id not in replica.configuration):
                self._drop_group(group)

        self._in_next_turn(drop)

    def _drop_group(self, group: int) -> None:
        del self.groups[group], self._added[group]
        self.fetches.pop(group, None)
        if group in self._fetch_tasks:
            self._fetch_tasks[group].cancel()
        self.store.drop(group)
        self._leads.pop(group, None)
        self._claims_due = True
        self._notify(group)

    def propose_change(
        self, group: int, change: Change, done: Callable[[int | ChangeRefused], None]
    ) -> None:
        """Proposes a change of the members of a group that this node leads, in the next turn. Calls
        `done` with the index of its entry or, if the change was refused, with the error. The change
        is certain once the entry is committed; see RaftGroup.propose_change."""

        def propose() -> None:
            replica = self.groups.get(group)
            try:
                if replica is None:
                    raise NotLeading(f"this node has no replica of group {group}")
                index = replica.propose_change(change)
            except ChangeRefused as error:
                done(error)
                return
            self._woken[group] = None
            done(index)

        self._in_next_turn(propose)

    def wake(self, group: int) -> None:
        """Asks for a turn soon, because the group's state machine has something to propose."""
        self._woken[group] = None
        self._is_asked = True
        self._event.set()

    def shed(self, group: int, index: int) -> bool:
        """Asks to remove the entries below an index from a group's log, even if the log is short.
        Returns whether they are gone. They stay until the state is durable, and while live
        followers need them."""
        replica = self.groups.get(group)
        if replica is None:
            return group not in self._added
        if replica.journal.first >= index:
            return True
        replica.discard_below = index
        self.wake(group)
        return False

    def leader_of(self, group: int) -> tuple[str | None, int]:
        """Returns (node id, term) of a group's leader, as far as this node knows. The node id may
        be None.

        The replica here knows best. What leaders announce counts if there is no replica, if it
        knows no leader, or if the announced term is later: the replica may have left the group
        without hearing of it."""
        replica = self.groups.get(group)
        claimant, claimed_term = self._claims.leader(group)
        if replica is None:
            return claimant, claimed_term
        leader, term = replica.leader, replica.engine.term
        if claimant is not None and (
            claimed_term > term or (leader is None and claimed_term == term)
        ):
            return claimant, claimed_term
        return leader, term

    def on_leadership(self, callback: Callable[[int, str | None, int], None]) -> None:
        """Registers a callback for changes of `leader_of`. It gets (group, node id or None, term),
        within a turn."""
        self._watchers.append(callback)

    def status(self) -> dict[int, GroupStatus]:
        """Describes every replica of this node, by group."""
        return {number: _status(replica) for number, replica in self.groups.items()}

    def status_of(self, group: int) -> GroupStatus | None:
        """Describes this node's replica of a group. Returns None if it has none."""
        replica = self.groups.get(group)
        return None if replica is None else _status(replica)

    def terms(self) -> dict[int, int]:
        """Returns the terms of the replicas here, by group. Leaves out those that recover, as they
        may have forgotten a later one."""
        return {
            number: replica.engine.term
            for number, replica in self.groups.items()
            if replica.recovery is None
        }

    def voters_of(self, group: int) -> tuple[str, ...]:
        """Returns the node ids of a group's voters, as its replica here has them."""
        return self.groups[group].configuration.voters

    @property
    def connected(self) -> Set[str]:
        """Node ids of the connected peers."""
        return self._connected

    @property
    def present(self) -> Set[str]:
        """Node ids of the connected peers, without those that are about to stop or step aside."""
        return self._present

    @property
    def idle(self) -> bool:
        """Whether all groups sleep, and nobody has asked for a turn lately."""
        return self._last_turn - self.busy_at > IDLE_SECONDS and not self._woken

    def hello_of(self, peer: str) -> PeerHello | None:
        """Returns what a connected peer has said about itself, or None if it is not connected."""
        return self._hellos[peer] if peer in self._epochs else None

    def in_touch(self, node_id: str) -> bool:
        """Tells whether `node_id` is this node or a connected one. Check it before you trust
        `leader_of`: a follower that cannot win an election goes on naming a leader that is gone."""
        return node_id == self.node_id or node_id in self._connected

    def is_led(self, group: int) -> bool:
        """Tells whether this process has a replica of a group that leads it, or whose leader is
        connected and still claims to lead."""
        replica = self.groups.get(group)
        if replica is None or replica.leader is None:
            return False
        return replica.serving or self._claims.stands(
            self._peer_of(replica.leader, group), group, replica.engine.term
        )

    def step_aside(self, aside: bool) -> None:
        """Tells peers whether to keep leaderships away from this process."""
        if aside != self._stepping_aside:
            self._stepping_aside, self._claims_due = aside, True
            self._request_turn()

    def transfer_all(self) -> bool:
        """Tries once to hand over each leadership that another node could take. Returns whether
        there are any."""
        led = [
            group for group, replica in self.groups.items() if replica.serving and not replica.alone
        ]
        for number in led:
            self.transfer(number)
        return bool(led)

    def transfer(
        self, group: int, to: str | None = None, seconds: float = TRANSFER_SECONDS
    ) -> bool:
        """Hands the leadership of a group to a follower. Proposals pause meanwhile, for at most
        `seconds`. Returns False if that is not possible now."""
        drive(self.clock.monotonic(), self.chance)
        replica = self.groups.get(group)
        leaving = self._connected - self._present
        done = replica is not None and (
            replica.transfer(to, leaving | self.demoted, seconds)
            or replica.transfer(to, leaving, seconds)
        )
        if done:
            self.wake(group)
        return done

    def keep_pulsing(self, peer: str, at_once: bool = False) -> None:
        """Sends a peer a pulse every second for a while, even if no group talks to it."""
        now = self.clock.monotonic()
        self._pulse.used(peer, now)
        if at_once:
            self._pulse.hurry(peer, now)
        if self.idle and self._pulse.next_at <= now:
            self._request_turn()

    def exercise(self, keep_ticking: bool) -> None:
        """Makes an idle host do some work, so that `timings` has samples of its speed. It syncs
        once, and with `keep_ticking` it also keeps up its regular ticks."""

        def work() -> None:
            if not self.timings.syncs:
                self.store.touch()
            if keep_ticking:
                self.busy_at = self._last_turn

        self._in_next_turn(work)

    @property
    def recovering(self) -> bool:
        """Whether this node has lost its disk, or joins, and has not caught up with all its groups
        yet."""
        return self.store.node.recovering

    @property
    def cluster_id(self) -> str:
        """Identity of the cluster; empty while it is not known."""
        return self.store.node.cluster_id

    def keep_cluster(self, cluster_id: str) -> None:
        """Stores the identity of the cluster, in the next turn."""

        def keep() -> None:
            if self.store.node.cluster_id != cluster_id:
                self.store.change_node(cluster_id=cluster_id)

        self._in_next_turn(keep)

    def hello(self) -> Hello:
        """Returns what this node says about itself when a connection begins."""
        node = self.store.node
        return Hello(
            node.node_id,
            node.incarnation,
            node.formed,
            node.founders,
            *self.features,
            *self.process,
        )

    def __repr__(self) -> str:
        leads = sum(replica.serving for replica in self.groups.values())
        return (
            f"<raft host {self.node_id}: {len(self.groups)} groups, leads {leads}, peers "
            f"{sorted(self._epochs)}>"
        )

    # Input

    def handlers(self) -> Handlers:
        """Returns the callbacks for the transport."""
        return Handlers(self._on_connected, self._on_frame, self._on_disconnected)

    def _enqueue(self, peer: str, epoch: int, action: Callable[[], None]) -> None:
        """Leaves something for the next turn. With a `peer`, it is dropped if the connection
        `epoch` has ended by then."""
        self._input.append((peer, epoch, action))
        self._event.set()

    def _in_next_turn(self, action: Callable[[], None]) -> None:
        """Leaves something for the next turn that depends on no connection."""
        self._is_asked = True
        self._enqueue("", 0, action)

    def _request_turn(self) -> None:
        self._in_next_turn(lambda: None)

    def _on_connected(self, peer: str, epoch: int, hello: PeerHello) -> None:
        self._epochs[peer] = epoch
        self._hellos[peer] = hello
        self._last_pulses.pop(peer, None)
        self.processes[node_of(peer)] = process_in(hello).of
        self._update_connected_nodes()
        self._in_next_turn(lambda: self._connect(peer, epoch))

    def _on_frame(self, peer: str, epoch: int, data: bytes) -> int | None:
        """Returns how many seconds longer than usual the peer may now be silent, or None for no
        change. Raises WireInvalid before anything of the frame is delivered."""
        if self._epochs.get(peer) != epoch:
            return None
        if data.startswith(wire.HEALTH_TAG):
            health, data = wire.split_health(data)
            self.health_heard(peer, health)
        if data == self._last_pulses.get(peer):  # a pulse without news needs no turn
            self.pulsed_at[peer] = self.clock.monotonic()
            return None

        received = wire.decode_frame(data)
        self._enqueue(peer, epoch, lambda: self._deliver(peer, received))
        if not received.complete:  # only a pulse has the complete list of a peer's claims
            return None
        self._last_pulses[peer] = data
        self.pulsed_at[peer] = self.clock.monotonic()
        return min(received.pause_seconds, FAR_SECONDS_MAX)

    def _on_disconnected(self, peer: str, epoch: int) -> None:
        if self._epochs.get(peer) == epoch:
            del self._epochs[peer]
            self._leaving.discard(peer)
            self.pulsed_at.pop(peer, None)
            self._update_connected_nodes()
            process = process_in(self._hellos[peer])
            self._in_next_turn(lambda: self._disconnect(peer, process))

    def _update_connected_nodes(self) -> None:
        self._connected = set(map(node_of, self._epochs))
        self._present = self._connected.difference(map(node_of, self._leaving))

    def _peer_of(self, node_id: str, group: int) -> str:
        """Returns the process that has a node's replica of a group."""
        return process_id(node_id, group % self.processes.get(node_id, 1))

    def _connect(self, peer: str, epoch: int) -> None:
        if self._epochs.get(peer) != epoch:
            return

        hello = self._hellos[peer]
        self._pulse.connected(peer, self._last_turn)
        if self._started:
            for group in self._groups_shared_with(process_in(hello)):
                group.connected(node_of(peer))
        else:
            self._try_start()
        self.peers_changed()

    def _disconnect(self, peer: str, process: Process) -> None:
        self._pulse.disconnected(peer)
        for group in self._groups_shared_with(process):
            group.disconnected(node_of(peer))
        self._changed_claims(self._claims.drop(peer))
        self.peers_changed()

    def _groups_shared_with(self, process: Process) -> list[RaftGroup]:
        """Returns the groups that a connection is for, and gives them a turn."""
        numbers = [number for number in self.groups if process.has(number)]
        self._woken.update(dict.fromkeys(numbers))
        return [self.groups[number] for number in numbers]

    def _deliver(self, peer: str, received: wire.Frame) -> None:
        groups, woken, node_id = self.groups, self._woken, node_of(peer)
        for number, message in received.messages:
            group = groups.get(number)
            if group is not None:
                self.busy_at = self._last_turn
                if group.deliver(node_id, message):
                    woken[number] = None
                if group.asleep:
                    self._wake_if_unclaimed(group)

        if received.complete and received.leaving != (peer in self._leaving):
            self._leaving ^= {peer}
            self._update_connected_nodes()
        if received.claims or received.complete:
            self._changed_claims(self._claims.take(peer, received.claims, received.complete))

    # Starting

    def start(self, now: float) -> None:
        """Starts the groups, or lets them wait until the cluster has formed. Raises StoreRefused if
        a log does not fit its state."""
        drive(now, self.chance)
        self._last_turn = self._last_tick = self.busy_at = now
        self._try_start()

    def _try_start(self) -> None:
        """Starts the groups, unless an empty store must first hear from more peers (see
        `formation`)."""
        node = self.store.node
        if not node.formed and not node.recovering:
            standing = (
                Standing.LOST
                if self._joins
                else decide(self.node_id, node.incarnation, self.members, self._hellos)
            )
            if standing is Standing.WAIT:
                return

            for group, (members, machine) in self._added.items():
                check_log_matches_state(
                    group, self.store.journal(group), machine.durable_index(), members
                )
            if self._joins:
                log.info("this node joins the cluster")
                self.store.change_node(recovering=True)
            elif standing is Standing.LOST:
                log.warning(
                    "this node's store is empty, but its cluster is not new: it recovers from the "
                    "others"
                )
                self.store.change_node(recovering=True)

        self._started = True
        for group in node.dropped:
            # The process may have crashed before the turn that should have removed the rows.
            self.store.drop(group)
        for number, (members, machine) in self._added.items():
            self._start_group(number, members, machine)

        # `founding` is also true for a formed store of an older format, which is upgraded here.
        if self.store.founding and not self.store.node.recovering:
            founders = (
                node.founders
                if node.formed
                else {
                    self.node_id: node.incarnation,
                    **{node_of(peer): hello.incarnation for peer, hello in self._hellos.items()},
                }
            )
            self.store.write()  # the logs must be there before the row that says so
            self.store.change_node(format=FORMAT, formed=True, founders=founders)
            self.store.synced()
        self._check_recovered()

    def _start_group(self, number: int, members: list[str], machine: GroupMachine) -> None:
        journal = self.store.journal(number, self.limits.tail, machine.durable_index())
        if journal.install_above is not None:
            # The process ended while a snapshot was being installed. If the state has changed, the
            # log must follow it now.
            if self.snapshots is None:
                raise StoreRefused(
                    f"group {number}: a snapshot was being installed, but there is no state store "
                    "to check"
                )
            index, term = self.snapshots.applied(number)
            if index > journal.install_above:
                journal.found(Configuration.of(members))
                adopt_snapshot(journal, index, term, self.snapshots.configuration(number))
            else:
                journal.end_install()

        group = self.groups[number] = RaftGroup(
            number,
            self.node_id,
            members,
            machine,
            journal,
            self.timing,
            self.limits,
            self._send,
            self.clock,
            self._replica_changed,
        )
        node = self.store.node
        if journal.admitted != node.incarnation:
            if members and self.store.founding and not node.recovering:
                journal.admit(node.incarnation)
            else:
                # It lost its disk, or it joins. Then an earlier replica of this group may have been
                # dropped here, together with the record of its votes.
                group.recover(node.incarnation)
        for peer in self._epochs:
            if process_in(self._hellos[peer]).has(number):
                group.connected(node_of(peer))
        self._woken[number] = None

    def _check_recovered(self) -> None:
        """Ends the node's recovery once all replicas are admitted. Call it when that is on disk."""
        if (
            self._started
            and self.store.node.recovering
            and all(replica.recovery is None for replica in self.groups.values())
        ):
            log.info("this node has recovered and rejoined its groups")
            self.store.change_node(recovering=False, formed=True)

    # The turn

    def begin(self, now: float) -> int:
        """Runs the first phase, up to the write. Returns how many bytes `sync` has to make durable.
        `now` is in seconds. Any exception is fatal."""
        drive(now, self.chance)  # sets the clock and the random numbers of the Raft library
        groups = self.groups
        if now - self._last_turn > STALL_SECONDS and not self.idle:
            for group in groups.values():
                group.stalled(now - self._last_turn)
        was_ticking = self._last_turn - self.busy_at <= IDLE_SECONDS
        self._last_turn = now

        waiting, epochs = self._input, self._epochs
        for _ in range(len(waiting)):
            peer, epoch, action = waiting.popleft()
            if not peer or epochs.get(peer) == epoch:  # R8, no frame outlives its connection
                action()

        active, self._woken = self._woken, {}
        if now - self._last_tick >= TICK_SECONDS:
            if was_ticking:
                self.timings.tick_lags.append(now - self._last_tick - TICK_SECONDS)
            self._last_tick, self._is_asked = now, True
            keep = self.limits.keep // max(1, len(groups))
            sweeps = now - self._swept_at >= SWEEP_SECONDS
            if sweeps:
                self._swept_at = now
            for number, group in groups.items():
                if not group.asleep or number in active:
                    group.tick()
                    group.compact(keep)
                    active[number] = None
                elif sweeps:
                    group.compact(keep)
        else:
            for number in active:
                if number in groups:
                    groups[number].tick(regular=False)

        self._only_follows = not self._is_asked and self._leads.keys().isdisjoint(active)
        self._is_asked = False
        if not self._only_follows:
            for number in self.before_collect() or ():
                active[number] = None
        if self._woken:
            active.update(self._woken)
            self._woken = {}

        for number in active:
            if number in groups:
                group = groups[number]
                if group.collect() and group.quorum == 1:
                    if group.alone:
                        self._committing.append(group)
                    self._woken[number] = None  # What this turn commits may lead to more entries.
                # This turn's sync lets a follower apply what is committed already.
                elif group.behind or group.journal.synced < group.engine.commit:
                    self._woken[number] = None
                if group.fetch_from is not None:
                    self.fetches[number] = group.fetch_from
                    group.fetch_from = None
                if group.membership.removed:
                    log.info("group %d: this node has left the group; removing its replica", number)
                    self._drop_group(number)

        if active:
            self.busy_at = now
        if self._claims_due or now >= self._pulse.next_at:
            self._prepare_pulses(now)
        self._before_sync.release(self.transport, epochs)
        self._written = self.store.write()
        return self._written

    def sync(self) -> None:
        """Runs the second phase. May be called in a thread. Raises StorageFailed."""
        self.store.sync()

    def finish(self) -> None:
        """Runs the third phase, on the loop: the write is durable, so messages that depend on it
        may leave."""
        if self._written:
            self._written = 0
            self.store.synced()
            if self.store.node.recovering:
                self._check_recovered()
            if self.store.node.dropped:
                for group in self.store.node.dropped:
                    self.removed(group)
                self.store.change_node(dropped=[])

        if self._committing:
            committing, self._committing = self._committing, []
            for replica in committing:
                replica.commit_alone()

        for peer, pause in self._pulses:
            if peer in self._epochs:
                self._send_pulse(peer, pause)
        self._pulses.clear()

        self._after_sync.release(self.transport, self._epochs)
        self.turned = self._last_turn

    def _send_pulse(self, peer: str, pause: int) -> None:
        health = RaftFrame(health=self.health_for(peer)).SerializeToString()
        began = self.clock.monotonic()
        frame = (
            health
            + self._claims_frame
            + RaftFrame(pause_seconds=pause if pause > BUSY_SECONDS else 0).SerializeToString()
        )
        self.transport.send(peer, self._epochs[peer], frame)
        self.timings.pulses.append(self.clock.monotonic() - began)
        self.pulses_sent.add(len(frame))

    def turn(self, now: float) -> None:
        """Runs all three phases."""
        if self.begin(now):
            self.sync()
        self.finish()

    def _send(self, node_id: str, group: int, term: int, message: Message) -> None:
        """Keeps a replica's message until it may leave. It is for the present connection only."""
        peer = self._peer_of(node_id, group)
        epoch = self._epochs.get(peer)
        if epoch is not None:
            self._pulse.used(peer, self._last_turn)
            early = message["type"] == "append_entries" and self.groups[group].may_send_unsynced
            (self._before_sync if early else self._after_sync).add(
                peer, epoch, wire.frame_parts(group, term, message)
            )

    # Leadership

    def _replica_changed(self, group: int) -> None:
        """Is called when a replica's role, term or leader has changed."""
        replica = self.groups.get(group)
        if replica is not None and replica.serving != (group in self._leads):
            self._claims_due = self._is_asked = True
        self._notify(group)

    def _changed_claims(self, groups: set[int]) -> None:
        for group in groups:
            if group in self.groups:
                self._wake_if_unclaimed(self.groups[group])
            self._notify(group)

    def _wake_if_unclaimed(self, replica: RaftGroup) -> None:
        """Wakes a follower whose leader does not claim the group (R19, sleep only under a
        claim)."""
        number, leader = replica.number, replica.leader or ""
        if (
            replica.asleep
            and not replica.serving
            and not self._claims.stands(self._peer_of(leader, number), number, replica.engine.term)
        ):
            replica.wake_up()
            self._woken[number] = None

    def vouch(self, leads: dict[int, int]) -> None:
        """Adds the groups that the node's other processes lead to this process's claims. `leads`
        maps each group to its term. Another node then learns the leader even while its own process
        for that group is down."""
        if leads != self._sibling_leads:
            self._sibling_leads, self._claims_due = leads, True
            self._request_turn()

    def _notify(self, group: int) -> None:
        leader = self.leader_of(group)
        if self._reported_leaders.get(group, (None, 0)) != leader:
            self._reported_leaders[group] = leader
            for watcher in self._watchers:
                watcher(group, *leader)

    def _prepare_pulses(self, now: float) -> None:
        """Prepares the pulses that leave at the end of the turn. If the claims have changed, every
        peer gets one."""
        before = self._claims_frame
        if self._claims_due or not before:
            self._claims_due = False
            self._leads = {
                group: replica.engine.term
                for group, replica in self.groups.items()
                if replica.serving
            }
            frame = RaftFrame(claims_complete=True, leaving=self._stepping_aside)
            for group, term in (self._sibling_leads | self._leads).items():
                frame.claims.add(group=group, term=term)
            self._claims_frame = frame.SerializeToString()

        # Voting peers get pulses more often than others. Finding them visits every group, so it is
        # done rarely, and only if the host has had work that could have changed them.
        if self._voting_peers_at <= self.busy_at and now - self._voting_peers_at >= SWEEP_SECONDS:
            self._voting_peers, self._voting_peers_at = self._find_voting_peers(), now
        self._pulses += self._pulse.take(now, self._voting_peers, self._claims_frame != before)

    def _find_voting_peers(self) -> set[str]:
        """Returns the peers that lead a group in which this process votes, or vote in one that it
        leads."""
        return {
            self._peer_of(node_id, number)
            for number, group in self.groups.items()
            if group.membership.voting
            for node_id in (group.configuration.voters if group.serving else (group.leader or "",))
        }

    # Snapshots

    async def export(
        self, group: int, peer: str, position: Position | None
    ) -> AsyncGenerator[bytes]:
        """Yields the state of a group in chunks, for a peer that fetches it. Goes on from
        `position` if possible.

        Yields nothing if this node has no replica of the group, if the replica's own state is being
        replaced, or if the peer is not a member. Here `peer` is a node id."""
        replica = self.groups.get(group)
        if (
            replica is not None
            and self.snapshots is not None
            and not replica.installing
            and peer in replica.configuration
        ):
            async with aclosing(self.snapshots.export(group, peer, position)) as chunks:
                async for chunk in chunks:
                    replica.exported(peer, len(chunk), index_in_header(chunk))
                    self.snapshot_bytes_sent += len(chunk)
                    yield chunk

    def installed(self, group: int, index: int, term: int) -> None:
        """Makes the log follow a snapshot, in the next turn. The snapshot must be durable, and the
        state machine reloaded."""
        assert self.snapshots is not None
        configuration = self.snapshots.configuration(group)

        def tell() -> None:
            if (replica := self.groups.get(group)) is not None:
                replica.installed(index, term, configuration)

        self._in_next_turn(tell)
        self.wake(group)

    def fetch_failed(self, group: int) -> None:
        """Notes that fetching a snapshot failed, and that the state is as it was."""

        def tell() -> None:
            if (replica := self.groups.get(group)) is not None:
                replica.fetch_failed()

        self._in_next_turn(tell)
        self.wake(group)

    async def _fetch(self, group: int, node_id: str) -> None:
        replica = self.groups.get(group)
        try:
            if replica is None:
                return
            if self.snapshots is None:
                raise StoreRefused(
                    f"group {group} needs a snapshot, but there is no state store to take it"
                )

            log.info("group %d: fetching a snapshot from node %s", group, node_id)
            index, term = await self.snapshots.install(
                group,
                node_id,
                lambda position: self._chunks(node_id, group, position),
                replica.engine.applied,
            )
            # Nothing else runs on the loop between the end of `install` and this.
            replica.machine.reload()
        except (StoreRefused, StorageFailed) as error:
            self.fatal(error)
        except ClusterError as error:
            log.warning(
                "group %d: fetching a snapshot from node %s failed: %s", group, node_id, error
            )
            self.fetch_failed(group)
        except Exception as error:
            self.fatal(error)
        else:
            log.info(
                "group %d: installed a snapshot from node %s as of entry %d", group, node_id, index
            )
            self.installed(group, index, term)

    async def _chunks(
        self, node_id: str, group: int, position: Position | None
    ) -> AsyncIterator[bytes]:
        async for chunk in self.transport.fetch_snapshot(node_id, group, position):
            self.snapshot_bytes_received += len(chunk)
            yield chunk

    # Running

    def fatal(self, error: BaseException) -> None:
        """Stops the turns and calls the `fatal` callback, which ends the process."""
        if self.failed is None:
            self.failed = error
            self._stopping = True
            self._event.set()
            self._fatal(error)

    async def run(self) -> None:
        """Runs turns until `stop`. Every exception is fatal."""
        loop = asyncio.get_running_loop()
        event = self._event
        now = self.clock.monotonic
        try:
            self.transport.start(self.handlers())
            self.start(now())
            while not self._stopping:
                if not self._woken and not self._input:
                    await self._wait_for_work()
                event.clear()

                begun, ticks_at = now(), self._next_tick()
                size = self.begin(begun)
                took = now() - begun
                if size > INLINE_SYNC_BYTES:
                    await loop.run_in_executor(None, self.sync)
                    self.timings.syncs.append(now() - begun - took)
                elif size:
                    if self._epochs and not self._only_follows:
                        # Yielding first lets responses and appends leave before the sync blocks the
                        # loop. The followers then sync at the same time.
                        await _let_streams_run(took)
                    syncing = now()
                    self.sync()
                    self.timings.syncs.append(now() - syncing)
                self.timings.bytes_written += size
                synced = now()
                self.finish()
                took += now() - synced
                if begun >= ticks_at:
                    self.ticked()

                while self.fetches:
                    self._start_fetch(*self.fetches.popitem())
                if not self._only_follows or self._woken or event.is_set():
                    await _let_streams_run(took)
        except Exception as error:
            self.fatal(error)
        finally:
            self._cancel_alarm()

    async def _wait_for_work(self) -> None:
        """Returns when a turn is asked for, or a tick is due. One timer serves all the waits
        between two ticks."""
        due = self._next_tick()
        if (seconds := due - self.clock.monotonic()) <= 0:
            # `run` does not yield after every turn, and would otherwise starve all other tasks.
            await asyncio.sleep(0)
            return
        if self._alarm is None or due != self._alarm_at:
            self._cancel_alarm()
            self._alarm = asyncio.get_running_loop().call_later(seconds + TIMER_SECONDS, self._ring)
            self._alarm_at = due
        await self._event.wait()

    def _ring(self) -> None:
        self._alarm = None
        self._event.set()

    def _cancel_alarm(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None

    def _next_tick(self) -> float:
        """Returns when the next regular tick is due. An idle host ticks just after each whole
        second, when pulses are due."""
        if self.idle:
            return (self._last_turn // IDLE_SECONDS + 1) * IDLE_SECONDS
        return self._last_tick + TICK_SECONDS

    def _start_fetch(self, group: int, node_id: str) -> None:
        task = self._fetch_tasks[group] = asyncio.get_running_loop().create_task(
            self._fetch(group, node_id)
        )
        task.add_done_callback(
            lambda done: (
                self._fetch_tasks.pop(group) if self._fetch_tasks.get(group) is done else None
            )
        )

    async def hand_over(self, seconds: float = STOP_SECONDS) -> None:
        """Hands all leaderships over; takes at most `seconds`. The replicas go on as followers, so
        that clients that wait here still learn who leads."""
        self.step_aside(True)
        if seconds > 0:
            await wait_until(
                lambda: not self._epochs or self._stopping or not self.transfer_all(), seconds, 0.02
            )

    async def stop(self, seconds: float = STOP_SECONDS) -> None:
        """Hands all leaderships over, which takes at most `seconds`, then ends `run`. The transport
        and the store stay open."""
        await self.hand_over(seconds)
        self._stopping = True
        self._event.set()
        await cancel_all(self._fetch_tasks.values())

"""One shard's replica on this node: the state machine under a Raft group and, on its leader, the entries that it proposes and what comes of
them.

While one entry is in flight the next one fills (group commit): latency when idle, batches under load.
"""
from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from spillway.broker.core import entry as e
from spillway.broker.core import features
from spillway.broker.core.admission import prices
from spillway.broker.core.diagnosis.history import History
from spillway.broker.core.diagnosis.last_deliveries import Deliveries
from spillway.broker.core.drops import refused_by_event
from spillway.broker.core.entry import Enqueue, Entry, HeadsEntry, decode_entry, encode_entry
from spillway.broker.core.erasure import Remove
from spillway.broker.core.outbox import OUTBOX, holding_of, is_holding
from spillway.broker.core.outcomes import OUTCOMES
from spillway.broker.core.producers import id_of
from spillway.broker.core.queue import Queue
from spillway.broker.core.scheduler import Pick, Scheduler
from spillway.broker.core.shard import Effects, Shard
from spillway.broker.core.shard.fans import names_of_copies, rest_of
from spillway.broker.core.subjects import tenant_subject_of
from spillway.broker.core.uid_tags import tag_from
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.base.calls import REPETITION, Call, RecordBatch, Releases, Reroutes, joined
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.base.lease_buffers import LeaseBuffer
from spillway.broker.runtime.base.lease_frames import extend_run, run_parts
from spillway.broker.runtime.base.rounds import Rounds
from spillway.broker.runtime.base.timers import Timers
from spillway.broker.runtime.base.topology import Topology
from spillway.broker.runtime.base.tracing import LEASES_MAX, TracedLeases
from spillway.broker.runtime.replica import settling
from spillway.broker.runtime.replica.arrivals import Arrival, foresee, successors
from spillway.broker.runtime.replica.bundle import Bundle
from spillway.broker.runtime.replica.checkpoints import Checkpoints
from spillway.broker.runtime.replica.chores import Chores, Flight
from spillway.broker.runtime.replica.erasing import Erasing
from spillway.broker.runtime.replica.fanning import Fanning
from spillway.broker.runtime.replica.gates import Gates
from spillway.broker.runtime.replica.holding import Holding
from spillway.broker.runtime.replica.id_index import IdIndex
from spillway.broker.runtime.replica.inbox import Inbox
from spillway.broker.runtime.replica.labelling import Labelling
from spillway.broker.runtime.replica.leases import Leases
from spillway.broker.runtime.replica.message_ages import Ages
from spillway.broker.runtime.replica.outbox_copier import Copier
from spillway.broker.runtime.replica.settling import Asked, Settling
from spillway.broker.runtime.replica.side_rows import SideRows
from spillway.broker.runtime.replica.stuck_queues import Stuck
from spillway.cluster.errors import StorageFailed
from spillway.cluster.machine import ENTRY_BYTES_MAX, Role
from spillway.cluster.state_store import GroupRows
from spillway.contract.reasons import UNTRIED, reach_of
from spillway.primitives.bounded_map import BoundedMap
from spillway.v1.message_pb2 import ERROR_CODE_OUT_OF_SEQUENCE

GRANTS_BYTES_MAX = 224 << 10  # of the grants of one entry
GRANT_BYTES: Final = 128  # of one without the name of its queue, at most
ENOUGH_BYTES: Final = 128 << 10  # of messages are worth an entry, so they do not wait for a round
ENOUGH_COPIES: Final = 96  # likewise, of a release
EXPIRES_PER_ENTRY_MAX = 1024
UNSAVED_BYTES_MAX = 512 << 10  # a checkpoint is due: keeps memory bounded and one checkpoint a few milliseconds
UNSAVED_QUEUES_MAX = 1024
LARGE_BYTES: Final = 768 << 10
LARGE_TIMES: Final = 5
LOG_BYTES_MAX = 3 << 20  # log applied since the last checkpoint; bounds the replay at start
NEVER: Final = float("-inf")
SAMPLES = 7  # of what was acknowledged, five seconds apart


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the shards of a node share."""

    context: Context
    scheduler: Scheduler
    timers: Timers
    deliveries: Deliveries
    history: History
    gates: Gates
    checkpoints: Checkpoints
    topology: Topology
    reroute: Reroutes
    rounds: Rounds
    releases: Releases
    ttl_destinations: Callable[[], Iterable[bytes]]
    old_dispatchers: Callable[[], bool]
    """Returns whether a dispatcher is connected that knows no tags of uids."""
    disk_spare: Callable[[], int]
    """Returns the free bytes of the disk for each replica."""
    unscheduled: list[ShardRuntime]
    """Shards that this node has come to lead, and whose queues the scheduler does not know yet."""


class InFlight:
    """A proposed entry, and who waits for it."""

    __slots__ = ("batches", "entry", "flight", "picks", "settlers")

    def __init__(self, entry: Entry, batches: list[RecordBatch], settlers: list[Asked], picks: list[Pick], flight: Flight) -> None:
        self.entry = entry
        self.batches = batches
        self.settlers = settlers
        self.picks = picks
        self.flight = flight


class Granted:
    """A lease that the next entry should have."""

    __slots__ = ("deadline_ms", "messages", "pick")

    def __init__(self, pick: Pick, messages: int, deadline_ms: int) -> None:
        self.pick = pick
        self.messages = messages
        self.deadline_ms = deadline_ms


class ShardRuntime:
    """Owns one `Shard`. It is a GroupMachine, see spillway.cluster.machine."""

    def __init__(self, number: int, rows: GroupRows, shared: Surroundings) -> None:
        self.number = number
        self.rows = rows
        self.state = Shard(rows)
        self.applied = rows.applied_index
        self.applied_term = rows.applied_term
        self.state.erasures.changes.begin((self.state.now_ms, self.applied))
        self.log_bytes = 0  # applied since the last checkpoint
        self._has_large = False  # whether one of those entries was larger than a turn makes of small messages
        self.leading = False
        self.term = 0
        self._led_term = 0  # the last one in which this process led; only it has proposed entries of that term
        self.led_since_ms = 0
        self.led_since = 0.0  # by the monotonic clock, as is the next
        self.proved_at = NEVER  # when its last applied entry was proposed; no other node can have led before that
        self.rebuild: Iterator[tuple[bytes, int]] | None = None  # queues that the scheduler does not know yet
        self.traced: TracedLeases = BoundedMap(LEASES_MAX)  # leases of sampled messages, if anybody makes spans

        self._shared = shared
        self._context = context = shared.context
        self._instruments = context.instruments
        self._rounds = shared.rounds
        self._colocation = context.colocation
        self._informed = False  # it leads, and knows where its queues belong; before that it proposes nothing
        self.stuck = Stuck(lambda: self.state.failures, context.now_ms)
        self.ages = Ages(self.state, self.leads, context.now_ms, context.searches, context.age_search)
        self.ids = IdIndex(rows)
        self.chores = Chores(self.state, self.leads, context.policy, shared.ttl_destinations)
        self.side_rows = SideRows(self.state, context)
        self.erasing = Erasing(self.state, context.policy, context.has_only_events, context.sent_names)
        self.fanning = Fanning(number, self.state, context, self.erasing.blocks, shared.releases)
        self._labelling = Labelling(self.state, context, self.erasing.blocks, shared.disk_spare)
        self.holding = Holding(self.state, context, self.chores, self.leads, self._released, self.next_sequence)
        self.copier = Copier(number, self.state, self.chores, context, shared.reroute, self.wake)
        self.leases = Leases(self.state, context)
        self.picks = self.leases.picks
        self.settling = Settling(self.state, self.leases, context, shared.gates, self.traced, lambda: self.led_since_ms, self._ride)
        self.release_lease = self.settling.release

        self._samples: deque[tuple[int, dict[bytes, int]]] = deque(maxlen=SAMPLES)
        self._barriers: list[asyncio.Future[None]] = []
        self._barriers_in_flight: list[asyncio.Future[None]] = []
        self._in_flight: deque[InFlight] = deque()
        self._proposed_at = 0.0  # when the entry in flight was made
        self._clear_pending()

    def _clear_pending(self) -> None:
        self.inbox = Inbox()
        self.due = False  # the next entry does not wait for the end of a rest; see `rounds`
        self.staged: list[RecordBatch] = []  # what `pacing` took from the inbox for the next entry
        self.arrivals: dict[bytes, Arrival] = {}  # queues that the scheduler knows already, until their entry is applied
        self._gate_changes: list[e.GateChange] = []
        self._grants: list[Granted] = []
        self._floor = 0, 0  # see `barrier`
        self.settling.clear()
        self.leases.expired = []

    def leads(self) -> bool:
        """Returns whether this node leads the shard."""
        return self.leading

    def next_sequence(self) -> int:
        """Returns a number above all sequences and tokens that are applied."""
        return self.state.base(self.applied + 1)

    @property
    def gates(self) -> Mapping[bytes, tuple[int, int]]:
        """The gates that its log keeps closed: subject -> (until in ms since 1970, how often in a row)."""
        return self.state.gates

    def has_messages(self, subject: bytes) -> bool:
        """Returns whether a destination or a tenant has messages here."""
        if b"\0" in subject:
            return self.state.tenant(subject)[0] > 0
        counters = self.state.counters.get(subject)
        return counters is not None and counters.messages > 0

    # What waits for the next entry

    def enqueue(self, stream: int, batch: RecordBatch) -> None:
        """Takes messages of a producer's stream."""
        self.inbox.add(stream, batch)
        if batch.promised is None:
            self._shared.scheduler.funds.balance += prices.of_leases(len(batch.names), batch.size)
        if batch.copies is not None:
            self._rounds.operations += len(batch.names)
        elif batch.promised is None or len(batch.promised) < len(batch.names):
            self.due = True
            self._rounds.others += len(batch.names)
        # The senders of a burst wait for each response, so rounds would limit how fast it is queued.
        if self.inbox.size > ENOUGH_BYTES or (batch.held and not self._context.admission.limited):
            self.due = True

    def wake(self) -> None:
        """Asks for a turn, unless all that waits can wait for the next round."""
        if not self.lingers and (self.inbox or self.waiting):
            self._context.wake(self.number)

    def _ride(self, may: bool) -> None:
        if may:
            self._rounds.riders.add(self.number, self._end_ride)
        else:  # a stream's responses are in order
            self._rounds.riders.propose()

    def _released(self, copies: int) -> None:
        self.due |= copies >= ENOUGH_COPIES
        self.wake()

    def _end_ride(self) -> None:
        self.settling.due |= bool(self.settling)
        self.wake()

    def stage(self, batches: list[RecordBatch]) -> None:
        """Takes batches from the inbox for the next entry."""
        self.staged = []
        for batch in batches:
            if self.fanning.is_astray(batch):
                batch.fail(f"shard {self.number}: a destination is being moved; retry")
            else:
                self.staged.append(batch)
        self._rounds.operations += self.fanning.decide(self.staged)

    def follow_moves(self) -> None:
        """Goes on after a change of colocation, or of the leader."""
        self.inbox.resume()
        if self._informed or self._colocation.revision < self.state.placed:
            return
        self._informed = True
        self._shared.unscheduled.append(self)
        self.copier.start(self.term)

    def schedule(self, name: bytes, first: bool = False) -> None:
        """Hands a queue that is ready to whoever empties it."""
        if name[0] != OUTBOX[0]:
            self._shared.scheduler.add(name, first)
        elif name == OUTBOX:
            self.copier.wake()
        else:
            self._shared.releases.add(self.number, name)

    def schedule_inherited(self, name: bytes) -> int:
        """Does the same for a queue that this leader has found when it took over. Returns about how many further rows it has read."""
        reads = self._shared.releases.inherit(self.number, name) if is_holding(name) else 0
        self.schedule(name)
        return reads

    def foresee(self) -> None:
        """Tells the scheduler now of the queues that the staged messages will create, so that their entry can lease them."""
        if not self.chores.urgent and not self.erasing.waiting:  # they may change the same queues
            self.arrivals = foresee(self.state, self.staged)
            if self.state.erasures.marked:  # a grant would write a suppressed key into the log
                self.arrivals = {name: one for name, one in self.arrivals.items() if not self.erasing.blocks(name)}
            scheduler = self._shared.scheduler
            for name in self.arrivals:
                scheduler.add(name)

    def foresee_successors(self) -> None:
        """Tells the scheduler now of the queues whose lease the next entry ends. Otherwise they would wait for another round."""
        if not self._in_flight and not self.chores.urgent and not self.erasing.waiting:
            settles, _ = self.settling.waiting()
            for name, arrival in successors(self.state, settles, self._context.policy).items():
                if name not in self.arrivals:
                    self.arrivals[name] = arrival
                    self._shared.scheduler.add(name)

    def open_stored(self, name: bytes) -> Queue | None:
        """Returns a picked queue if its messages are stored. One that was only foreseen comes back to the scheduler once they are."""
        arrival = self.arrivals.get(name)
        if arrival is None:
            return self.state.open(name)
        if not arrival.granting:
            del self.arrivals[name]
        return None

    def grant(self, pick: Pick, messages: int, deadline: int) -> None:
        """Takes a lease that the scheduler chose."""
        self._grants.append(Granted(pick, messages, deadline))

    def open_gate(self, subject: bytes) -> None:
        """Proposes to open a gate that failures closed."""
        self._gate_changes.append(e.GateChange(subject, 0, 0))

    async def barrier(self, sequence: int = 0, time_ms: int = 0) -> None:
        """Returns when an entry that is proposed after the call is applied here: everything that any leader acknowledged before the
        call is in the state then. Later entries come after `sequence` and `time_ms`. Raises Unavailable if this node does not lead, or
        not for long enough."""
        if not self.leading:
            raise Unavailable(f"this node does not lead shard {self.number}")
        passed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._barriers.append(passed)
        self._floor = max(self._floor[0], sequence), max(self._floor[1], time_ms)
        self._context.wake(self.number)
        await passed

    @property
    def filling(self) -> bool:
        """Whether messages wait, and the next entry can take them now."""
        if self._colocation.closed:
            self.inbox.stop(self.fanning.waits)
        return self._informed and bool(self.inbox) and not self.staged and not self._in_flight and not self.lingers

    @property
    def lingers(self) -> bool:
        """Whether the process rests, and only the work of routes and dispatchers waits here."""
        return self._rounds.resting and not (self.due or self.staged or self.settling.urgent or self._grants or self.leases.expired
                                             or self._gate_changes or self._barriers or self.chores.urgent or self.side_rows.urgent
                                             or self.erasing.waiting)

    @property
    def waiting(self) -> bool:
        """Whether anything is ready for the next entry."""
        return bool(self.staged or self.settling.due or self._grants or self.leases.expired or self._gate_changes or self._barriers
                    or self.chores.waiting or self.side_rows.waiting or self.erasing.waiting or self.holding.waiting)

    # GroupMachine

    def durable_index(self) -> int:
        """See GroupMachine."""
        return self.rows.durable_index

    def collect(self) -> bytes | None:
        """See GroupMachine. One entry in flight: a second one would only make both smaller."""
        if self._in_flight or not self.waiting or self.lingers or not self._informed:
            return None

        self.due = self.due and bool(self.inbox)
        batches, self.staged = self.staged, []
        now = self._context.now_ms()
        settles, settlers = self.settling.take(now)
        grants, picks, consumers = self._take_grants()
        enqueues = [Enqueue(b.producer, b.first, b.names, b.bodies, None, b.options, b.copies, b.epoch) for b in batches]
        expired = self.leases.expired
        version = self._counting_version()
        notes = self.fanning.add_to(self._notes(settles), enqueues, batches, version)
        if enqueues and not self.state.uid_tags.all:
            notes = self._with_first_tag(notes, now)

        if not version:
            version = e.VERSION_OF_HEADS if self.chores.heads_wait or notes is not None else e.VERSION
        kind = HeadsEntry if version >= e.VERSION_OF_HEADS else Entry
        made = kind(version, now, enqueues, settles, expired[:EXPIRES_PER_ENTRY_MAX], self._gate_changes, grants, consumers)
        if isinstance(made, HeadsEntry):
            made.notes = notes
        del expired[:EXPIRES_PER_ENTRY_MAX]
        self._gate_changes = []
        self._barriers, self._barriers_in_flight = [], self._barriers
        self._in_flight.append(InFlight(made, batches, settlers, picks, self.chores.fill(made)))
        if self.state.erasures.marked:
            self.erasing.screen(made, batches)
        if isinstance(made, HeadsEntry) and version >= e.VERSION_OF_ACCOUNTS:
            self._labelling.add_to(made, settlers)
        self._proposed_at = self._context.clock.monotonic()
        stored = self.settling.for_log(made)
        command = encode_entry(stored)
        if len(command) > ENTRY_BYTES_MAX and isinstance(made, HeadsEntry) and made.notes is not None:
            # Only if the largest payload meets all other limits at once, with the longest ids. Then the log of deliveries has a gap.
            made.notes.labels, made.notes.logs = {}, []
            command = encode_entry(stored)
        return command

    def _counting_version(self) -> int:
        """Returns the version that every entry must have so that it is counted, or 0 if the cluster's level has no counts.

        A node that has lost its disk may lead a shard before it knows the cluster's level, so the shard's own state is asked, too."""
        if self.state.version >= e.VERSION_OF_DROPS or self._context.feature(features.DROPS):
            return e.VERSION_OF_DROPS
        if self.state.accounts.since or self._context.feature(features.ACCOUNTS):
            return e.VERSION_OF_ACCOUNTS
        return e.VERSION_OF_SHARES if self._context.feature(features.COUNTS) else 0

    def _notes(self, settles: list[e.Settle]) -> e.Notes | None:
        notes = self.side_rows.take(settles, self._barriers)
        if notes is not None or self.erasing.waiting:
            notes = self.erasing.add_to(notes, self._barriers)
        if self.holding.waiting:
            notes = self.holding.add_to(notes, self._barriers)
        if self._colocation.revision > self.state.placed or self._floor[0]:
            notes = notes or e.Notes([], [], [])
            notes.placed, self._floor = e.Placed(self._colocation.revision, self._floor[0], self._floor[1]), (0, 0)
        return notes

    def _with_first_tag(self, notes: e.Notes | None, now: int) -> e.Notes | None:
        """Begins to tag uids, unless a dispatcher would send a message without the tag that its successor sends it with."""
        context = self._context
        if context.feature(features.UID_TAGS) and not self._shared.old_dispatchers():
            notes = notes or e.Notes([], [], [])
            # Not the cluster's identity: a new cluster takes messages before it has one.
            notes.uid_tag = tag_from(f"{context.config.cluster} {context.config.node_id} {now} {context.clock.monotonic()}")
        return notes

    def _take_grants(self) -> tuple[list[e.Grant], list[Pick], list[str]]:
        grants: list[e.Grant] = []
        consumers: dict[str, int] = {}
        picks: list[Pick] = []
        room = GRANTS_BYTES_MAX
        for granted in self._grants:
            pick = granted.pick
            room -= GRANT_BYTES + len(pick.queue)
            if room < 0:
                break
            session = pick.consumer.session
            grants.append(e.Grant(pick.queue, granted.messages, granted.deadline_ms, consumers.setdefault(session, len(consumers))))
            picks.append(pick)
        del self._grants[:len(picks)]
        return grants, picks, list(consumers)

    def apply(self, index: int, term: int, command: bytes) -> None:
        """See GroupMachine."""
        self.applied = index
        self.applied_term = term
        self.log_bytes += len(command)
        self._has_large |= len(command) > LARGE_BYTES
        if self.leading and term == self.term and self._in_flight:
            self._apply_own(index, self._in_flight.popleft())
        elif term == self._led_term:  # it was in flight when the leadership ended
            self.state.apply(index, decode_entry(command), self._counted())
        else:
            self.state.apply(index, decode_entry(command))
        # A few large messages are mostly delivered in a moment, and then need not be written a second time.
        unsaved_max = UNSAVED_BYTES_MAX * (LARGE_TIMES if self._has_large else 1)
        if self.state.unsaved_bytes > unsaved_max or self.log_bytes > LOG_BYTES_MAX or self.state.unsaved > UNSAVED_QUEUES_MAX:
            self._shared.checkpoints.add(self)

    def _counted(self) -> Effects:
        """Returns the effects for an entry that this process has proposed, and therefore counts."""
        history = self._shared.history
        history.begin(self._context.now_ms(), self.state.erasures.forgotten)
        return Effects(history)

    def _apply_own(self, index: int, proposed: InFlight) -> None:
        """Applies an entry of this leader, and tells those who wait for it."""
        made, batches, flight = proposed.entry, proposed.batches, proposed.flight
        effects = self._counted()
        self.state.apply(index, made, effects)
        self.proved_at = self._proposed_at
        if isinstance(made, HeadsEntry) and made.notes is not None:
            self.side_rows.applied(made.notes)
        meters, tracing = self._instruments.meters, self._instruments.tracing
        self._context.admission.controller.committed(took := self._context.clock.monotonic() - self._proposed_at)
        if meters is not None:
            meters.commits.add(int(took * 1e6))
            if effects.dropped:
                meters.dropped(effects.dropped)

        self._answer_producers(effects, batches)
        self.settling.answer(effects, proposed.settlers)
        if tracing is not None:
            for batch, skipped in zip(batches, effects.enqueued, strict=True):
                if skipped >= 0:
                    tracing.stored(self.number, batch, skipped, made.now_ms)
            if self.traced:
                tracing.applied(self.number, self.traced, made, effects)
        if (made.trims or flight) and self.chores.applied(made, flight, effects):
            self.copier.trimmed()
        self._schedule(effects, proposed.picks)
        if effects.acked:
            self._shared.deliveries.note(effects.acked, effects.wall_ms)
        if made.trims or flight or (isinstance(made, HeadsEntry) and made.notes is not None and made.notes.erasures):
            self._follow_chores(made, effects)
        for passed in self._barriers_in_flight:
            if not passed.done():
                passed.set_result(None)

    def configured(self, index: int, term: int, configuration: bytes) -> None:
        """See GroupMachine."""
        self.applied, self.applied_term = index, term
        self.rows.configure(index, configuration)
        self._shared.checkpoints.add(self)

    def role_changed(self, role: Role, term: int, leader: str | None) -> None:
        """See GroupMachine."""
        was = self.leading
        self.leading = role is Role.LEADER
        if was and (not self.leading or term != self.term):
            self._resign()
        self.term = term
        if self.leading and (not was or self.rebuild is None):
            self._take_over()
        self._shared.topology.changed()

    def ended(self) -> None:
        """Ends everything, as this node no longer has a replica."""
        self.leading = False
        self._resign()

    def reload(self) -> None:
        """See GroupMachine."""
        self._resign()
        self.state.reload()
        self.applied, self.applied_term = self.rows.applied_index, self.rows.applied_term
        self.state.erasures.changes.begin((self.state.now_ms, self.applied))
        self.log_bytes = 0

    # Leader

    def _take_over(self) -> None:
        """Starts to lead: with gates and leases now, with waiting queues in slices (see granting)."""
        context = self._context
        self._led_term = self.term
        self.leases.take_over()
        for queue in self.state.queues.values():
            queue.granting = False
        for subject, (until, step) in self.state.gates.items():
            self._shared.gates.close(subject, until, step)
        self.rebuild = self.state.ready_queues(self.stuck.failed)
        self.ids.open()

        self.led_since_ms, self.led_since = context.now_ms(), context.clock.monotonic()
        self._samples.clear()
        self.sample(self.led_since_ms)
        self.follow_moves()
        if self._instruments.meters is not None:
            self._instruments.meters.took_over(self.number, self.state)

    def _resign(self) -> None:
        """Stops leading. What was proposed may still commit. The rest never will: callers repeat it, or the new leader gets it."""
        shared, context = self._shared, self._context
        if self._instruments.meters is not None:
            self._instruments.meters.resigned(self.number, self.state)
        self.traced.clear()  # another node will see how they end
        self.rebuild, self._informed = None, False
        self.proved_at = NEVER

        unknown: set[Call] = set()
        for proposed in self._in_flight:
            self.chores.lost(proposed.flight)
            for batch in proposed.batches:
                if batch.producer:  # a repetition is recognised
                    shared.reroute.pass_on(self.number, batch)
                else:
                    unknown.add(batch.call)
                    batch.fail(f"shard {self.number}: the leader changed; the outcome is unknown")
            settling.pass_on(self.number, proposed.entry.settles, proposed.settlers, shared.reroute, context.now_ms())
            for pick in proposed.picks:
                self._return_credit(pick)
        self._in_flight.clear()
        for passed in (*self._barriers_in_flight, *self._barriers, *self.side_rows.clear(), *self.erasing.clear(), *self.holding.clear()):
            if not passed.done():
                passed.set_exception(Unavailable(f"shard {self.number}: the leader changed"))
        self._barriers, self._barriers_in_flight = [], []

        pieces = self.staged + self.inbox.batches()
        whole = joined(pieces)
        for batch in pieces:  # a call waits once for each batch, and there are fewer now
            batch.call.waiting -= 1
        for batch in whole:
            batch.call.waiting += 1
        for batch in whole:
            if batch.call in unknown or batch.originals is not None:  # a replay reads again, as its messages may be erased by then
                batch.fail(f"shard {self.number}: the leader changed; resend this record after the earlier ones, to keep their order")
            else:
                shared.reroute.pass_on(self.number, batch)
        settling.pass_on(self.number, *self.settling.waiting(), shared.reroute, context.now_ms())
        for granted in self._grants:
            self._return_credit(granted.pick)
        for pick in self.picks.values():
            shared.scheduler.settled(pick, context.now_ms(), None)
        self.picks.clear()
        self._clear_pending()

        self.chores.clear()
        self.stuck.clear()
        self.ages.clear()
        self.ids.close()
        self.copier.stop()
        shared.releases.remove_shard(self.number)
        for queue in self.state.queues.values():
            queue.granting = False
        shared.scheduler.remove_shard({self.number}, context.shard_of)
        if not self.leading:
            shared.gates.hand_over(self.state.gates)
        shared.timers.remove_shard(self.number)

    def _return_credit(self, pick: Pick) -> None:
        """Undoes the charge of a pick that came to nothing."""
        self._shared.scheduler.settled(pick, self._context.now_ms(), None)
        self._shared.scheduler.credit(pick.consumer, pick.credit, pick.bytes)
        if isinstance(pick.bundle, Bundle):
            pick.bundle.count_one()

    # What comes of an entry

    def _answer_producers(self, effects: Effects, batches: list[RecordBatch]) -> None:
        sequence = effects.base
        for number, batch in enumerate(batches):
            call, skipped = batch.call, effects.enqueued[number]
            sequences = effects.sequences.get(number) or list(range(sequence, sequence + len(batch.positions) + 1))
            if skipped < 0:
                for position in batch.positions:
                    call.fail(position, ERROR_CODE_OUT_OF_SEQUENCE, f"records[{position}].producer_sequence",
                              f"shard {self.number}: an earlier record of producer {id_of(batch.producer)!r} is missing, or several "
                              "producers have this id")
            else:
                self._tell_sequences(effects, batch, skipped, sequences)
            sequence = sequences[-1]
            # The first of a repetition may have had other targets.
            if batch.fans and skipped >= 0 and (self._follow_fans(batch, batch.fans) or (
                    batch.promised and (skipped or effects.duplicates) and self.state.open(OUTBOX) is not None)):
                self.copier.wait(sequence, batch)
            else:
                call.release()

    def _follow_fans(self, batch: RecordBatch, fans: list[e.Fan | None]) -> bool:
        """Returns whether some of a stored batch went into the outbox."""
        away = not self._context.feature(features.COLOCATION)
        for i, fan in enumerate(fans):
            if fan is None:
                continue
            away = away or bool(fan.away)
            option = batch.options.get(i) if batch.options else None
            expires = option is not None and option.expire_ms > 0
            if fan.holding:
                throttled = batch.throttled and batch.held is not None and i in batch.held
                self._shared.releases.expect(holding_of(fan.holding, batch.names[i]), fan.here, expires, throttled)
            elif expires:
                for name in names_of_copies(fan.here, rest_of(batch.names[i])):
                    self.chores.note(name)
        return away

    def _tell_sequences(self, effects: Effects, batch: RecordBatch, skipped: int, sequences: list[int]) -> None:
        """Notes the sequences of stored records. The first `skipped` were stored before."""
        call = batch.call
        results = call.results
        for i, position in enumerate(batch.positions):
            results[position] = sequences[i]
        if skipped:
            if self._instruments.meters is not None:
                self._instruments.meters.duplicates += skipped
            for position in batch.positions[:skipped]:
                results[position] = REPETITION
        if batch.promised and (meters := self._instruments.meters) is not None:
            for i, targets in batch.promised.items():
                if targets[1] and i >= skipped and sequences[i] not in effects.duplicates:
                    meters.opted_out(refused_by_event(targets[1]))
        if batch.options:
            for i, option in batch.options.items():
                if option.digest and (first := effects.duplicates.get(sequences[i])):
                    results[batch.positions[i]] = first
                    call.duplicates.append(batch.positions[i])
                elif option.expire_ms:
                    self.chores.note(batch.names[i])

    def _schedule(self, effects: Effects, picks: list[Pick]) -> None:
        """Delivers what was granted, and tells the scheduler what became of leases and queues."""
        shared = self._shared
        scheduler, gates = shared.scheduler, shared.gates
        now = self._context.now_ms()

        for i, queue in enumerate(effects.granted):
            pick = picks[i]
            if queue is None:
                self._return_credit(pick)
                if (left := self.state.queues.get(pick.queue)) is not None and not left.token:  # fewer messages came than were foreseen
                    scheduler.add(pick.queue)
                continue
            self.leases.granted(queue, pick)
            if not self.deliver(pick, queue):
                self.release_lease(queue.token)
        self.leases.tidy()

        for token, count in effects.skipped:
            if (skipping := self.picks.get(token)) is not None:
                scheduler.refund(skipping, count)  # rate limits protect the receiver, which got nothing

        stuck = self.stuck
        some_stuck = bool(stuck)
        parked: set[bytes] = set()
        for token, name, outcome in effects.released:
            rules = OUTCOMES[outcome]
            if some_stuck or rules.is_attempt:
                some_stuck = True
                left = self.state.queues.get(name)
                (stuck.failed if left is not None and left.attempts else stuck.well)(name)
            unsent = outcome == e.SKIP
            if rules.is_failure and outcome != e.EXPIRED:  # that may be the consumer's fault
                failure = self.state.failures.of(name)
                reach = reach_of("" if failure is None else failure.reason)
                shared.deliveries.note_failure(tenant_subject_of(name), now, reach)
                unsent = reach == UNTRIED
            ended = self.picks.pop(token, None)
            if rules.closes is not None:
                parked.add(name)
                gates.count_failure(rules.closes(name), self.led_since_ms if ended is None else ended.since_ms)
            if ended is not None:
                if outcome == e.RELEASE and ended.subscription.on_demand and (left := self.state.queues.get(name)) is not None:
                    scheduler.refund(ended, 0 if left.token else left.lease_size - left.lease_acked)  # dispatchers lease ahead
                if unsent:  # only what the lease delivered before says something about the receiver
                    (ended.whole or ended).unsent = True
                scheduler.settled(ended, now, ended.failed if unsent else rules.destination_failed)
                if outcome == e.EXPIRED:
                    scheduler.expired(ended, now)
                if ended.probe and outcome == e.ACK:
                    gates.probe_succeeded(ended)

        for subject, until, step in effects.gates:
            if until:
                gates.close(subject, until, step)
        self._schedule_ready(effects.ready, parked)
        for due, name in effects.delayed:
            shared.timers.add(due, self.number, name)

    def _follow_chores(self, made: Entry, effects: Effects) -> None:
        """Stops counting queues as stuck, delayed or parked whose head was removed or replaced without a lease."""
        names = made.purges + [trim.queue for trim in made.trims]
        if isinstance(made, HeadsEntry):
            names += [head.queue for head in made.heads]
            if made.notes is not None:
                names += [name for step in made.notes.erasures if isinstance(step, Remove) for name in step.queues]
        if made.redrives:
            names += effects.ready + [name for _, name in effects.delayed]
        for name in names:
            if name == OUTBOX:
                continue
            queue = self.state.queues.get(name)
            if queue is None:
                self._shared.gates.queue_removed(name)
            if queue is None or not queue.attempts:
                self.stuck.well(name)
            if queue is None or max(queue.not_before, queue.front[0].deliver_ms if queue.front else 0) <= effects.now_ms:
                self._shared.timers.forget(name)

    def _schedule_ready(self, ready: list[bytes], parked: set[bytes]) -> None:
        """Tells the scheduler of queues that have become ready, unless they were foreseen. Those that have `parked` their tenant or
        destination keep their turn: probes try others, and these come first when the gate opens."""
        arrivals, self.arrivals = self.arrivals, {}
        for name in ready:
            if name not in arrivals:
                self.schedule(name, name in parked)
        for granted in self._grants:  # some were picked while their messages were in flight
            if granted.pick.queue in arrivals and (queue := self.state.queues.get(granted.pick.queue)) is not None:
                queue.granting = True

    def deliver(self, pick: Pick, queue: Queue) -> bool:
        """Sends a granted run to its consumer. Returns False if the consumer is gone, or its credit no longer covers the run."""
        sink = pick.consumer.sink
        if not isinstance(sink, LeaseBuffer) or sink.closed or (sink.admit is not None and not sink.admit(pick.credit, pick.bytes)):
            if isinstance(pick.bundle, Bundle):
                pick.bundle.count_one()
            return False
        if len(queue.front) < queue.lease_size:
            self.state.ensure(queue, queue.lease_size)
        messages = queue.front[:queue.lease_size]
        if sink.taker is not None:
            sink.taker.take_local(self.number, queue, messages)
        else:
            revision = self._context.revision_of(queue.counters.name) if sink.endpoints else 0
            parts, size = run_parts(self.number, queue, messages, self.state.now_ms, self.state.uid_tags, revision)
            if isinstance(pick.bundle, Bundle):
                pick.bundle.add(self.number, queue.token, parts, size)
            elif pick.endpoint and sink.endpoints:
                sink.push(parts, size + extend_run(parts, size, pick.endpoint, 0))
            else:
                sink.push(parts, size)

        instruments = self._instruments
        if instruments.meters is not None:
            instruments.meters.delivered(queue.counters, messages, queue.attempts, self.state.now_ms)
        if instruments.tracing is not None:
            instruments.tracing.delivered(self.number, self.traced, queue, messages)
        return True

    # Upkeep

    @property
    def unsaved_bytes(self) -> int:
        """See checkpoints.Saved."""
        return self.state.unsaved_bytes

    def needs_checkpoint(self) -> bool:
        """See checkpoints.Saved."""
        return self.applied > self.rows.applied_index

    def checkpoint(self) -> None:
        """Commits the state as of the applied index to the store; durable once the store is synced. Raises StorageFailed; the node ends
        then, and no turn comes before that: memory has let go of what the store was to hold."""
        made = self.state.checkpoint()
        self.ids.note(made)
        try:
            self.rows.commit(self.applied, self.applied_term, made.puts, made.deletes, made.ranges)
        except StorageFailed as error:
            self._context.fatal(error)
            raise
        self.log_bytes, self._has_large = 0, False

    def sample(self, now: int) -> None:
        """Remembers how many messages were acknowledged so far, for `acked_per_second`."""
        self._samples.append((now, {name: c.acked for name, c in self.state.counters.items()}))

    def acked_per_second(self, destination: bytes) -> float:
        """Returns how many messages of a destination were acknowledged per second, over the last half minute or as long as this node
        leads."""
        counters = self.state.counters.get(destination)
        if counters is None or not self._samples:
            return 0.0
        since, acked = self._samples[0]
        return max(0, counters.acked - acked.get(destination, 0)) * 1000 / max(1000, self._context.now_ms() - since)

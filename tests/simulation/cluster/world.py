"""Runs a whole cluster in one process, with a seeded clock, network and disk, and with producers,
consumers and operators.

First faults of all kinds happen while clients work. Then the faults end and a majority is healed.
Everything must come to rest: delivered, dead letters or purged, and the same on every replica. A
run depends only on its seed.
"""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from google.protobuf.duration_pb2 import Duration
from spillway.broker.core import entry as e
from spillway.broker.core.admission import prices
from spillway.broker.core.features import BASELINE
from spillway.broker.core.queue_names import OUTBOX, destination_of
from spillway.broker.core.shard.retained import REPLAYED
from spillway.broker.runtime.leasing import pacing
from spillway.broker.services.traffic import produce
from spillway.cluster.placement import place
from spillway.cluster.raft.configuration import VOTERS_MAX, Configuration
from spillway.cluster.raft.progress import Limits
from spillway.contract.hashing import PART, queue_key
from spillway.contract.processes import process_id
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.counts_pb2 import DeliveryCount
from spillway.v1.deliveries_pb2 import Delivery
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_DOWN,
    OUTCOME_REJECT,
    OUTCOME_RETRY,
    OUTCOME_THROTTLED,
    LeasedRun,
)

from tests.properties.order_history import violations
from tests.simulation.cluster import applications, budgets, held_targets, opt_outs
from tests.simulation.cluster.applications import (
    ConsumingApplication,
    DrainingApplication,
    LeavingApplication,
    OperatingApplication,
    ProducingApplication,
)
from tests.simulation.cluster.balance import Auditor
from tests.simulation.cluster.clients import (
    Client,
    Consumer,
    Drainer,
    Operator,
    Producer,
    Sent,
    Source,
)
from tests.simulation.cluster.dispatching import DispatchingApplication
from tests.simulation.cluster.erasures import Eraser
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.histories import Histories
from tests.simulation.cluster.loop import SimLoop
from tests.simulation.cluster.moves import Mover
from tests.simulation.cluster.node import SimNode, underneath
from tests.simulation.cluster.observer import Observer, check_replays
from tests.simulation.cluster.rpc import Network
from tests.simulation.cluster.searches import Searcher
from tests.simulation.cluster.simple import Receiver, Sender
from tests.simulation.cluster.switches import Switcher
from tests.simulation.cluster.tenants import TenantOperator
from tests.simulation.cluster.trials import Trier, is_trial
from tests.simulation.cluster.upgrades import Upgrade
from tests.simulation.cluster.usage import Accountant
from tests.simulation.cluster.violation import Violation
from tests.simulation.deliveries import checkers as log_checkers
from tests.simulation.deliveries.reading import LogReader
from tests.simulation.members import Operator as Members
from tests.simulation.network import RoughNetwork
from tests.simulation.raft.checkers import (
    CommittedStays,
    ElectedByMajority,
    NothingStale,
    NothingUnsynced,
    OneChangeAtATime,
    OneLeader,
    SameHistory,
)

REST_SECONDS = 240.0  # a healed cluster must have delivered everything within this time
FORM_SECONDS = 30.0
WELL_SECONDS = 60.0  # within which consumers find all nodes again
ON_DEMAND = 0.4  # share of the consumers with Spillway's own client
LEAVE_SECONDS = 120.0


def _ms(milliseconds: int) -> Duration:
    out = Duration()
    out.FromMilliseconds(milliseconds)
    return out


@dataclass
class Options:
    """Says what may happen in a run. Each seed draws its own faults and loads ("swarm testing")."""

    nodes: int = 3
    shards: int = 2
    replicas: int = 3
    seconds: float = 12.0
    delay: float = 0.001
    faults: dict[str, float] = field(default_factory=dict)
    """Kind -> how many a second."""
    producers: int = 3
    consumers: int = 3
    messages: int = 60
    """For each producer."""
    pause: float = 0.1
    """Average time between a producer's requests, in seconds."""
    delayed: float = 0.0
    hang: float = 0.02
    success: float = 0.85
    operator: bool = True
    purges: bool = False
    routes: bool = False
    checkpoint_seconds: float = 5.0
    cache_bytes: int = 1 << 20
    unsaved_bytes: int = 512 << 10
    audit_every: int = 32
    twice: float = 0.0
    """How many frames between nodes arrive twice. `ghosts` does the same for late frames of
    connections that are gone."""
    ghosts: float = 0.0
    changes: float = 0.0
    """How many times a second the members of shards' groups change."""
    drains: float = 0.0
    """How many nodes an operator drains or takes back in a second. The nodes then change the
    members themselves, and replace nodes that are away."""
    limits: Limits = field(default_factory=Limits)

    applications: bool = False
    """Whether most producers, half of the consumers and the operators use Spillway's own client."""
    piece_bytes: int = produce.BATCH_BYTES_MAX
    turn_bytes: int = pacing.TURN_BYTES
    """How many bytes of messages a piece of a request has, and the entries of a node's turn."""
    dedup: float = 0.0
    """Share of the records with a dedup id. Their producers send them again until they know that
    they are stored, and some are sent twice."""
    ttl: float = 0.0
    """Share of the records with a time to live of their own."""

    processes: int = 1
    """How many processes a node may have. Each draws its own number, and changes it now and
    then."""
    simple: bool = False
    """Whether every other producer and consumer uses Send, Receive and Settle."""
    shared_names: bool = False
    """Whether the loops of such a consumer have one worker's name, as replicas may."""
    tenants: bool = False
    """Whether tenants have settings, delivered messages are kept and replayed, and some producers
    use the bulk lane."""

    events_after_seconds: int = 0
    """The nodes' setting; 0: they do not watch what fails."""
    seal_public_key: str = ""
    """The nodes' setting."""

    busy: bool = False
    """Whether processes take themselves for busy, so that the work of routes and dispatchers
    lingers."""

    subscriptions: bool = False
    """Whether the route copies only to the targets that a tenant has switched on."""

    erasures: bool = False
    """Whether users and tenants are erased."""

    searches: bool = False
    """Whether an operator searches for messages by id."""

    trials: bool = False
    """Whether an operator sends test events."""

    scarce: float = 0.0
    """If not 0, the price of a slice and a tenant's burst, so small that a few records wait and are
    sliced."""

    budgets: bool = False
    """Whether a destination has a small budget, so that records are refused and the route's copies
    are skipped."""

    moves: bool = False
    """Whether an operator moves the route's targets, and a few waiting queues are enough for
    messages to be held."""

    opt_outs: bool = False
    """Whether records are Segment events, of which some refuse destinations."""

    logs: bool = False
    """Whether destinations keep a log of deliveries, which is read and checked in the end."""

    upgrade_at: float = 0.0
    """If not 0, nodes stay at the feature level of the last release for this part of the run."""
    tight_retention: bool = False
    """Whether retained messages expire or are evicted within the run, and a few fill a block."""

    forgets_soon: bool = False
    """Whether processes sort out the cached settings of idle tenants several times a second."""

    scattered: bool = False
    """Whether the cluster counts as large, so that bundles wait for pickups."""

    def with_scattering(self, seed: int) -> Options:
        """Adds it to half of the seeds from 30,000,000 on."""
        wanted = random.Random(f"with scattering {seed}").random() < 1 / 2
        return replace(self, scattered=seed >= 30_000_000 and wanted)

    def with_forgetting(self, seed: int) -> Options:
        """Adds it to half of the seeds from 20,000,000 on."""
        wanted = random.Random(f"with forgetting {seed}").random() < 1 / 2
        return replace(self, forgets_soon=seed >= 20_000_000 and wanted)

    def with_upgrade(self, seed: int) -> Options:
        """From 10,000,000 on, a third of the seeds upgrade on the way, and a sixth stay at the old
        level. Half of all retain messages under tight limits."""
        if seed < 10_000_000 or self.changes:
            return self
        rnd = random.Random(f"with upgrade {seed}")
        tight = rnd.random() < 1 / 2
        upgrade_at = rnd.choice((0.0, 0.0, 0.0, 0.1, 0.4, 1.0))
        options = replace(
            self, upgrade_at=upgrade_at, tight_retention=tight, tenants=self.tenants or tight
        )
        if not 0 < upgrade_at < 1:
            return options
        # The level rises seconds after the restarts, and producers must still be sending then.
        return replace(
            options,
            seconds=self.seconds + 4,
            pause=max(self.pause, 0.3),
            messages=max(self.messages, 60),
        )

    def with_logs(self, seed: int) -> Options:
        """Adds that from 1,000,000 on: in half of the seeds, and in all with erasures."""
        wanted = self.erasures or random.Random(f"with logs {seed}").random() < 1 / 2
        return replace(self, logs=seed >= 1_000_000 and not self.changes and wanted)

    def with_opt_outs(self, seed: int) -> Options:
        """Adds that in a third of the seeds from 1,000,000 on."""
        return replace(
            self,
            opt_outs=seed >= 1_000_000
            and not self.changes
            and random.Random(f"with opt-outs {seed}").random() < 1 / 3,
        )

    def with_moves(self, seed: int) -> Options:
        """Adds that in half of the seeds with a route, from 100 on. Producers then go on for long
        enough."""
        if (
            seed < 100
            or not self.routes
            or self.changes
            or random.Random(f"with moves {seed}").random() < 1 / 2
        ):
            return self
        return replace(
            self,
            moves=True,
            seconds=self.seconds + 4,
            pause=max(self.pause, 0.3),
            messages=max(self.messages, 60),
        )

    def with_budgets(self, seed: int) -> Options:
        """Adds that, with a route, in a sixth of the seeds from 1,000 on."""
        if seed < 1000 or self.changes or random.Random(f"with budgets {seed}").random() < 5 / 6:
            return self
        return replace(self, budgets=True, routes=True)

    def with_scarcity(self, seed: int) -> Options:
        """Makes requests wait for admission in a third of the seeds from 100 on."""
        rnd = random.Random(f"with scarcity {seed}")
        if seed < 100 or rnd.random() < 2 / 3:
            return self
        return replace(
            self,
            scarce=prices.of_records(rnd.choice((1, 2, 5)), 1000, 0),
            simple=self.simple or rnd.random() < 1 / 3,
        )

    def with_trials(self, seed: int) -> Options:
        """Adds test events in a quarter of the seeds from 100 on. Worlds that change their members
        stay at too low a feature level."""
        return replace(
            self,
            trials=seed >= 100
            and not self.changes
            and random.Random(f"with trials {seed}").random() < 1 / 4,
        )

    def with_searches(self, seed: int) -> Options:
        """Adds them in a quarter of the seeds from 100 on. Tests rely on what happens in the first
        ones."""
        return replace(
            self, searches=seed >= 100 and random.Random(f"with searches {seed}").random() < 1 / 4
        )

    def with_erasures(self, seed: int) -> Options:
        """Adds them in a quarter of the seeds, mostly with kept messages, and often with a
        route."""
        rnd = random.Random(f"with erasures {seed}")
        if self.changes or rnd.random() < 3 / 4:
            return self
        return replace(
            self,
            erasures=True,
            tenants=self.tenants or rnd.random() < 2 / 3,
            routes=self.routes or rnd.random() < 1 / 2,
        )

    def with_subscriptions(self, seed: int) -> Options:
        """Adds them to most runs with a route. Those last longer, as a switch takes seconds."""
        if (
            not self.routes
            or self.changes
            or random.Random(f"subscriptions {seed}").random() < 1 / 3
        ):
            return self
        return replace(
            self,
            subscriptions=True,
            seconds=self.seconds + 5,
            pause=max(self.pause, 0.3),
            messages=max(self.messages, 60),
        )

    def with_busy(self, seed: int) -> Options:
        """Makes processes busy in half of the seeds."""
        return replace(self, busy=random.Random(f"busy {seed}").random() < 1 / 2)

    def with_tenants(self, seed: int) -> Options:
        """Adds the simple calls in a quarter of the seeds, and what tenants can have in another
        quarter. Where the world changes the members itself, nothing raises the feature level, which
        the latter needs."""
        rnd = random.Random(f"simple and tenants {seed}")
        return replace(
            self,
            simple=rnd.random() < 1 / 4,
            tenants=rnd.random() < 1 / 4 and not self.changes,
            shared_names=rnd.random() < 1 / 3,
        )

    def with_processes(self, seed: int) -> Options:
        """Gives nodes several processes in a quarter of the seeds."""
        if self.changes or random.Random(f"processes {seed}").random() < 2 / 3:
            return self
        return replace(self, processes=3, shards=self.shards + 2)

    def with_nodes(self, nodes: int) -> Options:
        """Makes the cluster this large, with a shard for every other node, and more faults as there
        are more to hit."""
        faults = {kind: 3 * rate for kind, rate in self.faults.items() if kind != "kill_all"}
        return replace(
            self, nodes=nodes, shards=(nodes + 1) // 2, changes=0.0, processes=1, faults=faults
        )

    def with_ids(self, seed: int) -> Options:
        """Adds dedup ids and times to live in a third of the seeds."""
        rnd = random.Random(f"records {seed}")
        if rnd.random() < 2 / 3:
            return self
        return replace(self, dedup=rnd.choice((0.0, 0.3, 1.0)), ttl=rnd.choice((0.0, 0.1)))

    def with_applications(self, seed: int) -> Options:
        """Uses Spillway's own client in a third of the seeds. Requests are then often divided."""
        rnd = random.Random(f"client {seed}")
        if rnd.random() < 2 / 3:
            return self
        return replace(
            self,
            applications=True,
            piece_bytes=rnd.choice((100, 500, self.piece_bytes)),
            turn_bytes=rnd.choice((100, 2000, self.turn_bytes)),
        )

    def with_members(self, seed: int) -> Options:
        """Adds changes of members, and enough nodes for them, in a quarter of the seeds. In some
        others nodes are drained."""
        rnd = random.Random(f"options {seed}")
        if self.nodes > 1 and rnd.random() < 0.3:
            return replace(self, nodes=5, changes=rnd.choice((0.5, 2.0, 8.0)))
        if self.nodes > 1 and rnd.random() < 0.2:
            return replace(self, nodes=5, drains=rnd.choice((0.2, 0.5, 2.0)))
        return self

    @classmethod
    def draw(cls, rnd: random.Random) -> Options:
        """Draws the options of a seed."""
        nodes = rnd.choice((1, 3, 3, 3, 3, 5))
        append = rnd.choice((400, 4000, 1 << 20))
        kinds = [kind for kind in Faults.KINDS if rnd.random() < 0.5]
        rate = rnd.choice((0.3, 1.0, 3.0))
        weights = {kind: rnd.random() for kind in kinds}
        whole = sum(weights.values()) or 1.0
        return cls(
            nodes=nodes,
            shards=rnd.choice((1, 2, 3)),
            replicas=3,
            seconds=rnd.uniform(5, 15),
            delay=rnd.choice((0.0003, 0.001, 0.005, 0.03)),
            faults={kind: rate * w / whole for kind, w in weights.items()},
            producers=rnd.choice((1, 3, 5)),
            consumers=rnd.choice((1, 2, 4)),
            messages=rnd.choice((20, 60, 150)),
            pause=rnd.choice((0.02, 0.1, 0.3)),
            delayed=rnd.choice((0.0, 0.05)),
            hang=rnd.choice((0.0, 0.02, 0.1)),
            success=rnd.choice((1.0, 0.9, 0.6)),
            operator=rnd.random() < 0.5,
            purges=rnd.random() < 0.3,
            routes=rnd.random() < 0.3,
            checkpoint_seconds=rnd.choice((0.0, 1.5, 5.0)),
            cache_bytes=rnd.choice((0, 300, 1 << 20)),
            unsaved_bytes=rnd.choice((200, 2000, 512 << 10)),
            audit_every=rnd.choice((16, 64)),
            twice=rnd.choice((0.0, 0.02, 0.2)),
            ghosts=rnd.choice((0.0, 1.0)),
            limits=Limits(
                append=append,
                window=append * rnd.choice((1, 3)),
                tail=rnd.choice((0, 2000, 1 << 20)),
                keep=rnd.choice((0, 3000, 1 << 20)),
                hold=rnd.choice((3000, 1 << 20)),
            ),
        )


class World:
    """Runs one seed."""

    archived_destinations: tuple[str, ...] = ()  # those that archivers consume
    warehouses: tuple[str, ...] = ()  # their messages ask for syncs, and are no events

    # Whether operators may take away and add messages, by erasures, budgets and test events.
    MEDDLES = True
    LOOP, NODE = SimLoop, SimNode

    def __init__(
        self,
        seed: int,
        options: Options | None = None,
        show: Callable[[str], None] | None = None,
        nodes: int = 0,
    ) -> None:
        self.seed = seed
        self.rnd = random.Random(seed)
        self.options = options or (
            Options.draw(self.rnd)
            .with_members(seed)
            .with_applications(seed)
            .with_ids(seed)
            .with_processes(seed)
            .with_tenants(seed)
            .with_busy(seed)
            .with_subscriptions(seed)
            .with_searches(seed)
            .with_scarcity(seed)
            .with_forgetting(seed)
            .with_scattering(seed)
        )
        if options is None and self.MEDDLES:
            self.options = (
                self.options.with_erasures(seed)
                .with_trials(seed)
                .with_budgets(seed)
                .with_moves(seed)
                .with_opt_outs(seed)
            )
            self.options = self.options.with_logs(seed)
        if options is None and type(self) is World:  # other worlds need the newest level
            self.options = self.options.with_upgrade(seed)
        if nodes:
            self.options = self.options.with_nodes(nodes)
        self.counts: Counter[str] = Counter()
        self._hash = hashlib.blake2b(digest_size=16)
        self._show = show
        self._failure: BaseException | None = None
        self.calm = False
        self.upgrade = Upgrade(self)
        self.loop = self.LOOP()
        self.names = [f"n{i + 1}" for i in range(self.options.nodes)]
        self.placement = place(
            sorted(self.names), self.options.shards, min(self.options.replicas, len(self.names))
        )
        self.lags: dict[tuple[str, str], float] = {}
        self.network = RoughNetwork(
            self.later,
            lambda: self.loop.now,
            self._delay,
            self.rnd,
            self.options.twice,
            self.options.ghosts,
        )
        self.rpc = Network(self.loop, self._delay)
        self.observers = {n: Observer(n) for n in range(1, self.options.shards + 1)}
        self.meta_history, self.leaders = SameHistory(), OneLeader()
        self.committed, self.unsynced = CommittedStays(), NothingUnsynced()
        self.elected, self.stale = ElectedByMajority(), NothingStale()
        self.configurations = OneChangeAtATime()
        self.histories = Histories()
        self.nodes = {n: self.NODE(self, n) for n in self.names}  # by the id of the process
        self.retired: dict[str, SimNode] = {}  # processes that their node no longer has
        self.faults = Faults(self)
        self.members = Members(self, list(self.observers), voters_min=3)
        self.purged: set[str] = set()
        # Destinations that keep no log in spite of `options.logs`.
        self.unlogged = {applications.LeavingApplication.DESTINATION}
        self.acks: list[tuple[Source, Sent, int]] = []
        self.refused_payloads: set[bytes] = set()
        """Payloads of records that are not stored, as a producer was told."""
        self.late_payloads: set[bytes] = set()
        """Payloads of records that may be stored out of order, because another producer has taken
        the place of theirs, or because they were sent again."""
        # (shard, fencing token) -> consumer that got the lease.
        self.given: dict[tuple[int, int], str] = {}
        self._plan()
        self.trier = Trier(self, "trials")
        self.mover = Mover(self, "moves")
        for observer in self.observers.values():
            observer.mover = self.mover

    def replica(self, node_id: str, group: int) -> SimNode:
        """Returns the process in which a node has its replica of a group."""
        return self.nodes[process_id(node_id, group % self.nodes[node_id].part.of)]

    def founders_of(self, group: int) -> list[str]:
        """Returns the first voters of a group."""
        return self.placement[group]

    # The plan

    def draw_destination(self, rnd: random.Random, name: str) -> admin.Destination:
        """Returns a destination with a random policy. Whether it is ordered never changes."""
        policy = admin.DeliveryPolicy(
            lease_duration=_ms(rnd.choice((1000, 2000, 4000))),
            backoff=admin.Backoff(base=_ms(rnd.choice((1, 50, 200))), cap=_ms(800)),
            run_messages_max=rnd.choice((1, 3, 64)),
            ordering=admin.ORDERING_UNORDERED if name == "u" else admin.ORDERING_ORDERED,
            nack_policy=rnd.choice(
                (admin.NACK_POLICY_BLOCK, admin.NACK_POLICY_BLOCK, admin.NACK_POLICY_SKIP)
            ),
        )
        if rnd.random() < 0.3:
            policy.nack_policy = admin.NACK_POLICY_BLOCK_UNTIL
            policy.attempts_max = rnd.choice((1, 3))
        if rnd.random() < 0.2:
            policy.dead_letter_policy = admin.DEAD_LETTER_POLICY_DISCARD
        if rnd.random() < 0.2:
            policy.ttl.CopyFrom(_ms(rnd.choice((2000, 8000))))
        if rnd.random() < 0.2:
            policy.limit.CopyFrom(
                admin.Limit(
                    messages_per_second=rnd.choice((20.0, 200.0)), leases_max=rnd.choice((0, 2))
                )
            )
        if rnd.random() < 0.1:
            policy.tenant_limit.CopyFrom(admin.Limit(leases_max=1))
        if self.options.tenants and rnd.random() < 0.8:
            policy.keep_delivered.CopyFrom(_ms(3_600_000))
            policy.keep_delivered_bytes_max = rnd.choice((0, 1 << 20))
            if self.options.tight_retention:
                policy.keep_delivered.CopyFrom(_ms(rnd.choice((2000, 3_600_000))))
                policy.keep_delivered_bytes_max = rnd.choice((0, 2000, 10_000))
        if self.options.budgets and name == budgets.FULL:
            budgets.draw(rnd, policy)
        if self.options.opt_outs:
            opt_outs.describe(name, policy)
        if self.options.logs:
            policy.delivery_log = "on"
        return admin.Destination(name=name, policy=policy)

    def _plan(self) -> None:
        rnd, options = self.rnd, self.options
        names = ["a", "b", "u"][: rnd.choice((1, 2, 3))]
        self.destinations = [self.draw_destination(rnd, name) for name in names]
        self.routes = []
        self.targets: dict[str, list[str]] = {}
        if options.routes:
            self.targets["all"] = names
        if options.routes and not options.subscriptions:
            full = admin.OVER_BUDGET_SKIP if options.budgets and rnd.random() < 0.7 else None
            self.routes.append(
                admin.Route(
                    source="all",
                    targets=[admin.RouteTarget(destination=n, over_budget=full) for n in names],
                )
            )
        sources = names + list(self.targets) * (4 if options.subscriptions else 1)
        tenants, keys = rnd.choice((1, 3)), rnd.choice((1, 2, 5)) * max(1, options.shards // 5)
        queues = [
            (d, f"t{t}", f"k{k}") for d in sources for t in range(tenants) for k in range(keys)
        ]
        self.operator = (OperatingApplication if options.applications else Operator)(
            self, "operator"
        )
        self.drainer = (DrainingApplication if options.applications else Drainer)(self, "drainer")
        self.tenants = TenantOperator(self, "tenants")
        self.switcher = Switcher(self, "switches")
        self.eraser = Eraser(self, "erasures")
        for observer in self.observers.values() if options.erasures else ():
            observer.eraser = self.eraser
        self.leaver = LeavingApplication(self, "leaver")
        self.producers: list[Source] = []
        for i in range(options.producers):
            own = rnd.sample(queues, rnd.randint(1, len(queues)))
            known = rnd.random() < 0.8
            if options.simple and i % 2 == 0:
                self.producers.append(Sender(self, f"p{i}", own, options.messages))
            elif known and options.applications:
                self.producers.append(ProducingApplication(self, f"p{i}", own, options.messages))
            else:
                self.producers.append(
                    Producer(self, f"p{i}", own, options.messages, f"id{i}" if known else "")
                )
        self.consumers: list[Client] = []
        for i in range(options.consumers):
            patterns = ["*"] if not i or rnd.random() < 0.5 else [rnd.choice(names)]
            session = rnd.random() < 0.5
            if options.simple and (options.consumers - i) % 2:
                self.consumers.append(Receiver(self, f"c{i}", patterns[0]))
            elif session and options.applications:
                on_demand = random.Random(f"on demand {self.seed} {i}").random() < ON_DEMAND
                on_demand |= options.scattered  # only such consumers have pickups
                self.consumers.append(
                    (DispatchingApplication if on_demand else ConsumingApplication)(
                        self, f"c{i}", patterns
                    )
                )
            else:
                self.consumers.append(Consumer(self, f"c{i}", patterns, session))

    # What happens

    def later(self, seconds: float, action: Callable[[], Any]) -> Any:
        """Does something after a while, outside of all processes."""
        return self.loop.call_later(seconds, action, context=self.faults.context)

    def _delay(self, sender: str, receiver: str) -> float:
        return self.options.delay * self.rnd.choice((0.5, 1, 1, 3)) + self.lags.get(
            (sender, receiver), 0.0
        )

    def trace(self, what: str, who: str, detail: str) -> None:
        """Adds a line to the run's trace. Two runs of a seed have the same lines."""
        line = f"{self.loop.now:.6f} {what} {who} {detail}"
        self._hash.update(line.encode())
        if self._show is not None:
            self._show(line)

    @property
    def digest(self) -> str:
        """Returns the digest of the trace so far."""
        return self._hash.hexdigest()

    @property
    def changing(self) -> bool:
        """Returns whether the members of groups may change in this run. With more nodes than
        replicas, the nodes themselves replace those that are away."""
        return bool(
            self.options.changes
            or self.options.drains
            or self.options.nodes > self.options.replicas
        )

    def failed(self, error: BaseException) -> None:
        """Ends the run, as something happened that must not happen."""
        if self._failure is None:
            self._failure = error

    def _check(self) -> bool:
        if self._failure is None and self.rpc.bugs:
            self._failure = Violation("bug", self.rpc.bugs[0])
        if self._failure is None and self.loop.failures:
            self._failure = Violation("bug", self.loop.failures[0])
        return self._failure is not None

    def _run_until(self, seconds: float, done: Callable[[], bool] = lambda: False) -> bool:
        came = self.loop.run_until(self.loop.now + seconds, lambda: self._check() or done())
        if self._check():
            assert self._failure is not None
            raise self._failure
        return came

    def may_wipe(self, node: SimNode) -> bool:
        """Returns whether the others can bring a node with empty disks up to date."""
        return len(self.names) > 1 and all(
            self.remembers(n) for n in self.nodes.values() if n.node_id != node.node_id
        )

    def remembers(self, node: SimNode) -> bool:
        """Returns whether a node remembers everything that others rely on: it takes part, and so do
        its replicas in all groups in which it votes. A node that lost its disk may be an ordinary
        member again before it has all of its replicas back."""

        def votes(shard: int) -> bool:
            configuration = self.configurations.last(shard)[1]
            voters = configuration.voters if configuration is not None else self.founders_of(shard)
            return node.part.has(shard) and node.node_id in voters

        return node.whole and all(
            (group := node.host.groups.get(shard)) is not None and group.recovery is None
            for shard in self.observers
            if votes(shard)
        )

    def forgetful(self) -> bool:
        """Returns whether a node may have forgotten something."""
        may = not self.options.faults.keys().isdisjoint(("wipe", "flipped_bit"))
        return may and not all(self.remembers(n) for n in self.nodes.values())

    def voters(self) -> list[list[str]]:
        """Returns the voters of all groups, for every configuration that may count. A learner may
        be promoted after it has gone, for what it had acknowledged before."""
        meta = self.configurations.last(0)[1]
        found = [
            list(meta.voters) if meta else sorted(self.names)[:VOTERS_MAX],
            *(
                nodes
                for shard, nodes in self.placement.items()
                if self.configurations.last(shard)[1] is None
            ),
        ]
        for node in self.nodes.values():
            if hasattr(node, "host"):
                found += [
                    [*c.voters, *promoted]
                    for group in node.host.groups.values()
                    for i, c in group.journal._configurations
                    if c.voters and i >= self.configurations.last(group.number)[0]
                    for promoted in [(), *([one] for one in c.learners)]
                ]
        return found

    # What clients are told

    def acknowledged(self, producer: Source, sent: Sent, sequence: int) -> None:
        """Checks that a record is stored, as its producer was told. Sequence 1 means that it had
        been stored before."""
        observer = self.observers[sent.shard]
        self.counts["acknowledged"] += 1
        self.trace("acknowledged", producer.process.name, f"{sent.shard} {sequence}")
        sent.acknowledged_at = sent.acknowledged_at or self.loop.now
        self.acks.append((producer, sent, sequence))
        if sequence == 1:
            if (
                isinstance(producer, Producer)
                and producer.producer_id
                and not observer.stored[producer.producer_id, sent.number]
            ):
                raise Violation(
                    "I1",
                    f"number {sent.number} of producer {producer.producer_id!r} is acknowledged, "
                    f"and not in the log of shard {sent.shard}",
                )
            return
        if sequence in observer.dropped and self.eraser.may_lose(sent, self.loop.now):
            return
        stored = observer.routed.get(sequence) or observer.bodies.get(sequence)
        if stored is None:
            raise Violation(
                "I1",
                f"sequence {sequence} of shard {sent.shard} is acknowledged, and not in its log",
            )
        if stored[0] != OUTBOX and (
            stored[0].partition(PART)[0] != sent.queue or not sent.is_stored_as(stored[1])
        ):
            raise Violation(
                "I1",
                f"sequence {sequence} of shard {sent.shard} is acknowledged for {sent.queue!r}, "
                f"and is {stored}",
            )

    def delivered(self, consumer: Client, run: LeasedRun) -> None:
        """Checks a lease that a consumer got."""
        observer = self.observers[run.shard]
        lease = observer.naive.leases.get(run.fencing_token)
        name = queue_key(run.destination, run.tenant, run.key)
        sequences = [m.sequence for m in run.messages]
        self.counts["messages delivered"] += len(sequences)
        self.trace(
            "delivered", consumer.process.name, f"{run.shard} {run.fencing_token} {len(sequences)}"
        )
        where = f"lease {run.fencing_token} of {name!r} in shard {run.shard}"
        if lease is None or lease.queue.partition(PART)[0] != name:
            raise Violation("I3", f"{where} is delivered, and not in the log")
        self.tenants.check(run)
        if (run.shard, run.fencing_token) in self.given:
            raise Violation("I3", f"{where} is delivered twice")
        self.given[run.shard, run.fencing_token] = consumer.process.name
        for sequence in sequences:
            if observer.acked_by.get(sequence, run.fencing_token) < run.fencing_token:
                raise Violation(
                    "I4",
                    f"{where} has message {sequence}, which was acknowledged under "
                    f"{observer.acked_by[sequence]}",
                )
        if sequences != lease.run:
            raise Violation("I2", f"{where} is delivered with {sequences}, the log has {lease.run}")
        for message in run.messages:
            if Message.FromString(observer.bodies[message.sequence][1]) != message.message:
                raise Violation(
                    "I1", f"message {message.sequence} of {where} is not what was produced"
                )

    def settled(
        self, consumer: Client, shard: int, token: int, outcome: int, sequence: int
    ) -> None:
        """Checks a settlement that took effect, as a consumer was told."""
        self.trace("settled", consumer.process.name, f"{shard} {token} {outcome}")
        if outcome == OUTCOME_ACK:
            observer = self.observers[shard]
            lease = observer.naive.leases[token]
            open_ = [s for s in lease.run if s <= sequence and observer.gone.get(s) != "acked"]
            if open_:
                raise Violation(
                    "I4",
                    f"messages {open_} of shard {shard} are acknowledged, says the broker, and "
                    "are not",
                )
        elif outcome in (OUTCOME_REJECT, OUTCOME_RETRY, OUTCOME_THROTTLED, OUTCOME_DOWN):
            ended = self.observers[shard].ended_by.get(token)
            dropped = ended in ((e.REJECT, sequence), (e.DISCARD, sequence))
            if ended == (e.RELEASE, sequence) or (outcome == OUTCOME_REJECT and not dropped):
                raise Violation(
                    "I4",
                    f"message {sequence} of shard {shard} has had the outcome {outcome}, says the "
                    f"broker, and its lease ended with {ended}",
                )

    def over(self, shard: int, token: int) -> None:
        """Checks that a lease is over, as a consumer was told. Once a lease is over, it stays
        so."""
        self.counts["settlements of ended leases"] += 1
        lease = self.observers[shard].live.get(token)
        if lease is not None:
            raise Violation(
                "I3",
                f"lease {lease.token} of {lease.queue!r} in shard {shard} is over, the broker "
                "says, and it is not",
            )

    # The run

    def run(self) -> Counter[str]:
        """Runs the seed. Returns how often each thing happened. Raises Violation, or whatever a
        node raised."""
        with applications.logged(self):
            try:
                with underneath(self), applications.underneath(self):
                    self._run()
            finally:
                self.counts["simulated ms"] = int((self.loop.now - 1000.0) * 1000)
                self.loop.dispose()
        return self.counts

    def _run(self) -> None:
        for node in self.nodes.values():
            node.start()
        ready = [False]

        async def prepare() -> None:
            await self.operator.create(self.destinations, self.routes)
            if self.options.tenants:
                await self.tenants.prepare()
            if self.options.subscriptions:
                await self.switcher.prepare()
            ready[0] = True

        self.operator.start(prepare())
        if not self._run_until(
            FORM_SECONDS,
            lambda: ready[0] and (len(self.names) <= VOTERS_MAX or self._all_admitted()),
        ):
            raise Violation("progress", f"no cluster after {FORM_SECONDS:.0f} s")
        if self.options.processes > 1:
            self._run_until(
                FORM_SECONDS, lambda: all(node.level >= BASELINE for node in self.nodes.values())
            )
            for name in self.names:
                self.later(
                    0,
                    partial(self.nodes[name].regroup, self.rnd.randint(1, self.options.processes)),
                )
        for client in (*self.producers, *self.consumers):
            client.start(client.run())
        if self.options.operator:
            self.operator.start(self.operator.run())
        if self.options.tenants:
            self.tenants.start(self.tenants.run())
        if self.options.subscriptions:
            self.switcher.start(self.switcher.run())
        if self.options.erasures:
            self.eraser.start(self.eraser.run())
        if self.options.searches:
            searcher = Searcher(self, "searches")
            searcher.start(searcher.run())
        if self.options.moves:
            self.mover.start(self.mover.run())
        if self.options.trials:
            self.trier.start(self.trier.run())
        if self.options.drains:
            self.drainer.start(self.drainer.run())
        if self.options.routes:
            held_targets.watch(self)
        self.upgrade.plan()
        if not self.calm:
            self.faults.begin()
        if self.options.changes:
            self.members.start()
        self._run_until(self.options.seconds)
        self._heal()
        self._final()

    def _all_admitted(self) -> bool:
        """Returns whether every node is in the meta group, which only seven have founded."""
        return all(
            node.started and node.node.meta.directory.members for node in self.nodes.values()
        )

    def _at_rest(self) -> bool:
        self._reconcile()
        operators = (
            self.operator,
            self.drainer,
            self.switcher,
            self.tenants,
            self.eraser,
            self.trier,
            self.mover,
        )
        return (
            all(one.finished for one in operators)
            and all(p.done for p in self.producers)
            and self._empty()
        )

    def _empty(self) -> bool:
        return not any(
            o.naive.held or any(queue.left for queue in o.naive.queues.values())
            for o in self.observers.values()
        )

    @property
    def skew_seconds(self) -> float:
        """How far the nodes' clocks are apart."""
        skews = [node.skew_ms for node in self.nodes.values()]
        return (max(skews) - min(skews)) / 1000

    def _heal(self) -> None:
        """Ends the faults; a minority of nodes may stay away. Everything must be delivered, and
        then be the same on all nodes."""
        self.calm = True
        left = self.faults.end()
        self.operator.start(self.operator.finish())
        # What one clock has timed waits until another has come as far.
        seconds = REST_SECONDS + self.skew_seconds
        if not self._run_until(seconds, self._at_rest):
            raise Violation(
                "progress", f"not at rest {seconds:.0f} s after the faults: {self._restless()}"
            )
        for node in left:
            node.recover()
        if not self._run_until(REST_SECONDS, self._same):
            raise Violation(
                "progress",
                f"replicas do not meet {REST_SECONDS:.0f} s after all nodes are up: "
                + ", ".join(
                    f"{n.name}: "
                    f"{[(s, r.applied, self.observers[s].last) for s, r in n.node.shards.items()] if n.started else 'down'}"  # noqa: E501
                    for n in self.nodes.values()
                ),
            )
        # Nodes that had hung may have stored something late, or still let it in slice by slice.
        if not self._run_until(
            WELL_SECONDS, lambda: self._empty() and not self._unwell() and not self._admitting()
        ):
            raise Violation(
                "progress",
                f"all is delivered, and not well {WELL_SECONDS:.0f} s later: {self._unwell()}",
            )
        if self.options.applications:
            for consumer in self.consumers:
                self.loop.kill(consumer.process)
                self.rpc.died(consumer.process)
            self.leaver.start(self.leaver.run())
            if not self._run_until(LEAVE_SECONDS, lambda: self.leaver.finished and self._same()):
                raise Violation(
                    "progress",
                    f"not at rest {LEAVE_SECONDS:.0f} s after the last consumers came: "
                    f"{self._restless()}",
                )

    def _admitting(self) -> bool:
        return any(
            one.node.context.admission._lines.waiting or one.node.load.ingress_bytes
            for one in self.nodes.values()
            if one.started
        )

    def leased(self, destination: bytes, seconds: float) -> list[tuple[str, int, int]]:
        """Returns the leases of a destination that last for more than some further seconds:
        (leader, shard, fencing token)."""
        return [
            (node.name, shard, token)
            for node in self.nodes.values()
            if node.started
            for shard, runtime in node.node.shards.items()
            if runtime.leading
            for token, queue in runtime.state.leases.items()
            if destination_of(queue.key) == destination
            and queue.deadline > runtime.state.now_ms + seconds * 1000
        ]

    def _unwell(self) -> list[str]:
        """Returns what is wrong with consumers that use Spillway's own client."""
        return [
            what
            for c in self.consumers
            if isinstance(c, ConsumingApplication) and (what := c.unwell)
        ]

    def _restless(self) -> str:
        queues = [
            (o.shard, name, len(q.left), q.not_before, q.lease)
            for o in self.observers.values()
            for name, q in o.naive.queues.items()
            if q.left
        ]
        return (
            f"{[(p.process.name, p.left, len(p.pending)) for p in self.producers if not p.done]} "
            f"not sent, operator {'finished' if self.operator.finished else 'busy'}, "
            f"{len(queues)} queues wait, such as {queues[:3]}, nodes "
            f"{[(n.name, n.started, n.started and repr(n.host)) for n in self.nodes.values()]}"
        )

    def _same(self) -> bool:
        self.faults.replace_damaged()
        self._reconcile()
        # Queues may have messages again, if a record was stored late that its producer had given
        # up.
        return (
            self._empty()
            and self._settled()
            and all(
                n.whole
                and all(r.applied >= self.observers[s].last for s, r in n.node.shards.items())
                for n in self.nodes.values()
            )
        )

    def _reconcile(self) -> None:
        """Creates the replicas of members that lost their disk. The nodes do that themselves,
        unless the world changes the members."""
        if self.options.changes:
            for shard in self.observers:
                self.members.reconcile(shard)

    def _settled(self) -> bool:
        """Returns whether every shard is exactly where it belongs, if nodes were drained."""
        if not self.options.drains:
            return True
        if not all(n.whole for n in self.nodes.values()):
            return False
        assignments = max(
            (n.node.meta for n in self.nodes.values()), key=lambda meta: meta.rows.applied_index
        ).directory.assignments
        for shard, home in assignments.items():
            configuration = self.configurations.last(shard)[1] or Configuration.of(
                self.founders_of(shard)
            )
            if {*configuration.voters} != {*home.nodes} or configuration.learners:
                return False
            if any(
                (shard in n.node.shards) != (n.node_id in home.nodes and n.part.has(shard))
                for n in self.nodes.values()
            ):
                return False
        return True

    def _final(self) -> None:
        for number, observer in self.observers.items():
            for node in self.nodes.values():
                runtime = node.node.shards.get(number)
                if runtime is not None and runtime.applied >= observer.last:
                    observer.compare(node.name, observer.last, runtime.state)
                    self.eraser.check_final(runtime.state)
                    self.mover.check_final(runtime)
                    self.upgrade.check(runtime.state)
            wrong = violations(observer.ordered(), drained=True)
            if wrong:
                raise Violation("I2", f"shard {number}: {wrong[0]}")
        self._fates()
        self.tenants.check_kept()
        self._orders()
        self.trier.check()
        self.histories.check(self)
        self.configurations.final()
        if self.options.logs:
            self._check_log()
        self._check_balance()
        self._check_usage()
        self.counts["runs"] += 1
        self.trace("end", "", f"{sorted(self.counts.items())}")

    def balance_warehouse(self, tenant: str, counts: DeliveryCount) -> None:
        """Checks what an operator is told about a tenant's events at one of `warehouses`."""
        raise NotImplementedError

    def loaded_events(self) -> Counter[str]:
        """Returns how many events of each tenant its warehouse counts as delivered."""
        return Counter()

    def received(self) -> set[tuple[int, int]]:
        """Returns (shard, sequence) of the messages that have reached whoever they are for."""
        return {
            (shard, sequence)
            for shard, token in self.given
            for sequence in self.observers[shard].naive.leases[token].run
        }

    def _check_balance(self) -> None:
        auditor = Auditor(self)
        auditor.start(auditor.run())
        if not self._run_until(REST_SECONDS, lambda: auditor.finished):
            raise Violation(
                "progress", f"the counts of deliveries are not read after {REST_SECONDS:.0f} s"
            )

    def _check_usage(self) -> None:
        # Without any record, the cluster may still be below the feature level of usage.
        if not any(observer.accepted for observer in self.observers.values()):
            return
        accountant = Accountant(self)
        accountant.start(accountant.run())
        if not self._run_until(REST_SECONDS, lambda: accountant.finished):
            raise Violation("progress", f"the usage is not read after {REST_SECONDS:.0f} s")

    def _check_log(self) -> list[Delivery]:
        """Reads the log of deliveries, and holds it against what was committed. Returns its
        records."""
        reader, before = LogReader(self), log_checkers.stories(self)
        reader.start(
            reader.read(
                Counter(copy.tenant for copy, story in before.items() for _ in story.outcomes)
            )
        )
        if not self._run_until(REST_SECONDS, lambda: reader.finished):
            raise Violation(
                "progress", f"the log of deliveries is not read after {REST_SECONDS:.0f} s"
            )
        log_checkers.agree(self, reader.records, before, log_checkers.stories(self))
        return reader.records

    def _fates(self) -> None:
        """Checks I1: what became of every acknowledged record."""
        for producer, sent, sequence in self.acks:
            observer = self.observers[sent.shard]
            if (
                sequence == 1
                or sent.record.destination in self.targets
                or sequence in observer.dropped
            ):
                continue
            if opt_outs.refuses(sent.record.message.payload, sent.record.destination):
                continue
            if sequence in observer.routed and observer.routed[sequence][2].away:
                place = next(
                    (
                        (one, number)
                        for one in self.observers.values()
                        for number, (name, body) in one.bodies.items()
                        if sent.is_stored_as(body) and name.partition(PART)[0] == sent.queue
                    ),
                    None,
                )
                if place is None:  # `_orders` knows whether an erasure may have dropped it
                    continue
                observer, sequence = place
            fate = observer.gone.get(sequence)
            if fate is None or (
                fate == "purged"
                and sent.record.destination not in self.purged
                and not self.eraser.may_remove(sent)
            ):
                raise Violation(
                    "I1",
                    f"message {sequence} of shard {sent.shard}, acknowledged to "
                    f"{producer.process.name}, is {fate or 'lost'}",
                )
            if fate == "acked" and (observer.shard, observer.acked_by[sequence]) not in self.given:
                raise Violation(
                    "I1",
                    f"message {sequence} of shard {sent.shard} is acknowledged under a lease that "
                    "nobody got",
                )

    def _orders(self) -> None:
        """Checks I5 and the order of producers over all shards. Payloads are unique, so each must
        be once in each destination. Records of a producer with an id must be in its order in every
        queue."""
        stored: Counter[tuple[bytes, bytes]] = Counter()
        wrong = []
        # What an erasure drops leaves no dedup id. So a retry after the erasure stores it, behind
        # the later records of its call.
        self.late_payloads |= {
            sent.record.message.payload
            for _, sent, _ in self.acks
            if sent.record.dedup_id and self.eraser.may_lose(sent)
        }
        last: dict[tuple[bytes, str, str], int] = {}
        self.counts["messages replayed"] += check_replays(self.observers)
        for _, (name, body) in sorted(
            one for observer in self.observers.values() for one in observer.bodies.items()
        ):
            if name == OUTBOX or body.endswith(REPLAYED) or is_trial(name):
                continue
            queue = name.partition(PART)[0]
            payload = Message.FromString(body).payload
            stored[queue.split(b"\0")[0], payload] += 1
            source, who, serial = opt_outs.name_in(payload).split("/")
            if self.producers[int(who[1:])].ordered and payload not in self.late_payloads:
                if int(serial) <= last.get((queue, source, who), 0):
                    wrong.append(
                        f"record {serial} of {who} to {source!r} is stored in {queue!r} behind "
                        f"{last[queue, source, who]}"
                    )
                last[queue, source, who] = int(serial)
        twice = [found for found, times in stored.items() if times > 1]
        if twice:
            raise Violation("I5", f"{len(twice)} records are stored twice, such as {twice[0]}")
        if wrong:
            raise Violation("I2", wrong[0])
        refused = [found for found in stored if found[1] in self.refused_payloads]
        if refused:
            raise Violation(
                "bug",
                f"{len(refused)} records are stored, and a producer was told that they are not, "
                f"such as {refused[0]}",
            )
        if self.options.opt_outs:
            opt_outs.check(self, stored)
        stored.update(budgets.skipped(self, stored))
        left_out = {
            (one.target, Message.FromString(body).payload): one.reason
            for observer in self.observers.values()
            for _, body, copy_plan in observer.routed.values()
            for one in copy_plan.left_out
        }
        for producer, sent, _ in self.acks:
            if self.eraser.may_lose(sent):
                continue
            if self.options.subscriptions and sent.record.destination in self.targets:
                self.switcher.check(sent, stored, left_out)
                continue
            for target in self.targets.get(sent.record.destination, (sent.record.destination,)):
                if not stored[
                    target.encode(), sent.record.message.payload
                ] and not opt_outs.refuses(sent.record.message.payload, target):
                    raise Violation(
                        "I1",
                        f"a record of {producer.process.name} to {sent.record.destination!r} is "
                        f"acknowledged, and {target!r} does not have it",
                    )

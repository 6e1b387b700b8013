"""Gives a cluster under light load one lasting gray failure, or something that only looks like one.

A sick node must give up its leaderships, requests must be fast again while it is still sick, and it
must lead again once it is well. No other node may ever be demoted, and none twice. There are no
other faults, so that these checks hold for every seed.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import NamedTuple
from unittest.mock import patch

import grpc
from spillway.broker.core.sickness import verdicts
from spillway.cluster.transport.grpc import SILENCE_SECONDS
from spillway.contract.hashing import queue_key, shard_of
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.simple_service_pb2 import SendRequest
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub

from tests.simulation.cluster.clients import Source
from tests.simulation.cluster.node import SimNode
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import Options, World

FIRST, EVERY = 1008, 30  # no other special world has these seeds
SLOW = "slow disk", "slow link", "little CPU"
CUTS = "cut", "one-way cut"
HARMLESS = "all disks slow", "hard work", "long absence"
# As between nodes that pulse so rarely that their connection stays open.
UNNOTICED_CUT = "unnoticed cut"
# A process loses a connection, complains of that, and stalls before it can connect again. This is
# harmless, too.
STALLED_RECONNECT = "stalled reconnect"
REQUEST_SECONDS, TIMEOUT_SECONDS = 0.7, 3.0  # between two requests, and for each
# Time limits: to hand over after each kind of fault, and for all else.
SLOW_SECONDS, CUT_SECONDS, SETTLE_SECONDS = 30.0, 12.0, 60.0
HARMLESS_SECONDS = 16.0  # longer than a demotion takes
WELL_SECONDS = 5.0  # in place of a minute. That saves time, and makes flapping more likely


def has_gray_failure(seed: int) -> bool:
    """Returns whether a seed runs this world."""
    return seed >= FIRST and (seed - FIRST) % EVERY == 0


class Plot(NamedTuple):
    """Says what happens in a run."""

    fault: str
    nodes: int = 3
    processes: int = 1
    hits_meta_leader: bool = False
    another_dies: bool = False

    @classmethod
    def draw(cls, seed: int) -> Plot:
        """Draws the plot of a seed."""
        rnd = random.Random(f"gray {seed}")
        fault, nodes = rnd.choice((*SLOW, *CUTS) * 2 + HARMLESS), rnd.choice((3, 3, 5))
        if fault in HARMLESS and random.Random(f"stall {seed}").random() < 1 / 4:
            fault = STALLED_RECONNECT
        return cls(
            fault,
            nodes,
            rnd.choice((1, 1, 2)),
            rnd.random() < 0.4,
            fault in SLOW and nodes == 3 and rnd.random() < 0.4,
        )


class TimedSender(Source):
    """Sends requests with a record for every shard to the ready nodes in turn, as through a load
    balancer, and times them."""

    def __init__(self, world: World) -> None:
        shards = world.options.shards
        self._queue_in = {
            shard_of(queue_key("a", "t0", f"k{n}"), shards): ("a", "t0", f"k{n}")
            for n in range(20 * shards)
        }
        super().__init__(world, "p0", list(self._queue_in.values()), count=0, ordered=False)
        self.stopped = False
        self.took: list[float | None] = []  # seconds for each request; None while it is under way

    @property
    def done(self) -> bool:
        """See Source."""
        return self.stopped and None not in self.took

    async def run(self) -> None:
        """Sends until it is stopped."""
        while not self.stopped:
            if ready := [
                name
                for name in self.world.names
                if all(map(_is_ready, self.world.nodes[name].family))
            ]:
                self.took.append(None)
                self.start(self._send(len(self.took) - 1, ready[len(self.took) % len(ready)]))
            await asyncio.sleep(REQUEST_SECONDS)

    async def _send(self, number: int, node_id: str) -> None:
        batch, began = [], self.world.loop.now
        for queue in self._queue_in.values():
            self.queues = [queue]
            batch.append(self.draw())
        try:
            response = await SimpleServiceStub(self.channels[node_id]).Send(
                SendRequest(records=[sent.record for sent in batch], list_errors=True),
                timeout=TIMEOUT_SECONDS,
            )
        except grpc.aio.AioRpcError:
            self.took[number] = TIMEOUT_SECONDS
            return
        self.took[number] = TIMEOUT_SECONDS if response.errors else self.world.loop.now - began
        if not response.errors:
            for sent, receipt in zip(batch, response.receipts, strict=True):
                # A record that a node had to repeat has none.
                self.world.acknowledged(self, sent, receipt.sequence or 1)


def _is_ready(one: SimNode) -> bool:
    return (
        one.started
        and not one.node.freshness.doubt.why
        and not one.node.demotions.fails_readiness()
    )


class GrayWorld(World):
    """See the module."""

    def __init__(
        self, seed: int, plot: Plot | None = None, show: Callable[[str], None] | None = None
    ) -> None:
        self.plot = plot = plot or Plot.draw(seed)
        super().__init__(
            seed,
            Options(
                nodes=plot.nodes,
                shards=min(plot.nodes, 5),
                processes=plot.processes,
                seconds=1.0,
                producers=0,
                consumers=1,
                operator=False,
                success=1.0,
                hang=0.0,
                busy=plot.fault == "hard work",
                audit_every=256,
            ),
            show,
        )
        self.calm = True
        self._sick: list[str] = []  # the nodes of which one may be demoted
        self._demotions: set[tuple[str, int]] = set()  # (node, time)
        self._pausing: list[SimNode] = []

    def draw_destination(self, rnd: random.Random, name: str) -> admin.Destination:
        """See World. No limit may slow the consumer down."""
        return admin.Destination(name=name)

    def _plan(self) -> None:
        super()._plan()
        self.sender = TimedSender(self)
        self.producers = [self.sender]

    def run(self) -> Counter[str]:
        """See World."""
        with patch.object(verdicts, "WELL_SECONDS", WELL_SECONDS):
            return super().run()

    def _heal(self) -> None:
        self._play()
        self.sender.stopped = True
        super()._heal()

    def _play(self) -> None:
        plot = self.plot
        self._expect(SETTLE_SECONDS, self._balanced, "the leaders are not balanced")
        before = median(self._time_requests())
        victim, other = self._choose()
        harmless = plot.fault in (*HARMLESS, STALLED_RECONNECT)
        self._sick = [] if harmless else [victim] if plot.fault in SLOW else [victim, other]
        self.counts[f"fault: gray, {plot.fault}"] += 1
        self.trace("fault", victim, f"{plot} {other}")
        self._strike(victim, other)

        if harmless:
            self._watch(HARMLESS_SECONDS)
        else:
            self._expect(
                SLOW_SECONDS if plot.fault in SLOW else CUT_SECONDS,
                lambda: any(map(self._has_given_up, self._sick)),
                f"none of {self._sick} has given up its leaderships and its readiness",
            )
            self._watch(WELL_SECONDS - 2)
            after = self._time_requests()
            if median(after) > 2 * before + 0.01 or max(after) >= TIMEOUT_SECONDS:
                raise Violation(
                    "latency", f"{plot}: requests take {after} s, and took {before:.3f} s before"
                )
            if not any(map(self._has_given_up, self._sick)):
                raise Violation("demotion", f"{plot}: a node is back although it is still sick")
        if plot.another_dies:
            self._stop(other)
            first = len(self.sender.took)
            self._expect(
                SETTLE_SECONDS,
                lambda: any(took and took < TIMEOUT_SECONDS for took in self.sender.took[first:]),
                f"no request succeeds without {other}",
            )

        self._cure()
        self._expect(
            SETTLE_SECONDS, self._balanced, "not every node is ready and leads its shards again"
        )

    def _choose(self) -> tuple[str, str]:
        """Returns the node that the fault hits, and another one. Those that lead shards are
        preferred."""
        meta_leader = next(name for name in self.names if self.nodes[name].node.meta.leading)
        leaders = {
            assignments[0]
            for assignments in self.nodes[meta_leader].node.placement.assignments().values()
        }
        others = [
            name for name in self.rnd.sample(self.names, len(self.names)) if name != meta_leader
        ]
        others.sort(key=lambda name: name not in leaders)
        return (
            (meta_leader, others[0])
            if self.plot.hits_meta_leader and meta_leader in leaders
            else (others[0], others[1])
        )

    # Faults

    def _strike(self, victim: str, other: str) -> None:
        fault, family = self.plot.fault, self.nodes[victim].family
        if fault in ("slow disk", "all disks slow"):
            seconds = self.rnd.choice((0.03, 0.1, 0.25))
            for one in family if fault == "slow disk" else self.nodes.values():
                one.extra_io_seconds = seconds
        elif fault == "slow link":
            seconds = self.rnd.choice((0.025, 0.05, 0.2))
            for one, far in itertools.product(family, self.nodes.values()):
                if far not in family:
                    self.lags[one.name, far.name] = self.lags[far.name, one.name] = seconds
        elif fault in ("little CPU", "hard work"):
            # The same stalls, but a busy world's clocks say that work causes them.
            self._pausing = family
            self._pause(self.rnd.choice((0.15, 0.3, 0.45)))
        elif fault == "long absence":
            self._stop(victim)
        elif fault == STALLED_RECONNECT:
            self._stall_reconnect(family[-1], other)
        else:
            for one, far in itertools.product(family, self.nodes[other].family):
                self._cut(one.name, far.name)

    def _stop(self, node_id: str) -> None:
        for one in self.nodes[node_id].family:
            one.stop()

    def _pause(self, seconds: float) -> None:
        for one in self._pausing:
            self.loop.pause(one.process, seconds)
        if self._pausing:
            self.later(seconds * 4 / 3, lambda: self._pause(seconds))

    def _stall_reconnect(self, one: SimNode, other: str) -> None:
        running, stalled = self.rnd.uniform(1.0, 1.8), self.rnd.uniform(2.0, 4.0)
        self.later(running, partial(self.loop.pause, one.process, stalled))
        for far in self.nodes[other].family:
            self.network.block(one.name, far.name)
            self.later(running + stalled + 0.3, partial(self.network.unblock, one.name, far.name))

    def _cut(self, a: str, b: str) -> None:
        """Drops packets silently. Raft's connection then times out, and no handshake succeeds.
        Calls stay open."""
        self.rpc.blocked |= {(a, b), (b, a)}
        for sender, receiver in [(a, b)] if self.plot.fault == "one-way cut" else [(a, b), (b, a)]:
            self.network.cut(sender, receiver)
            for link in self.rpc.between(a, b):
                link.lost.add(sender)
        if self.plot.fault != UNNOTICED_CUT:
            self.later(SILENCE_SECONDS, lambda: self.network.block(a, b))

    def _cure(self) -> None:
        self.trace("cure", "", "")
        self._pausing = []
        self.lags.clear()
        for a, b in sorted(self.rpc.blocked):
            self.faults._block(a, b)  # ends the connections that have lost packets
            self.faults._unblock(a, b)
        for one in self.nodes.values():
            one.extra_io_seconds = 0.0
            one.recover()

    # Checks

    def _watch(self, seconds: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Lets time pass, and checks every demotion."""

        def look() -> bool:
            for known in (
                known
                for one in self.nodes.values()
                if one.started
                for known in one.node.meta.directory.demoted.values()
            ):
                self._demotions.add((known.node_id, known.changed_ms))
                if known.node_id not in self._sick or len(self._demotions) > 1:
                    self.failed(
                        Violation(
                            "demotion",
                            f"{self.plot}: only one of {self._sick} may be demoted, and only "
                            f"once: {known}",
                        )
                    )
            self.counts["demotions"] = len(self._demotions)
            return done()

        return self._run_until(seconds, look)

    def _expect(self, seconds: float, done: Callable[[], bool], otherwise: str) -> None:
        if not self._watch(seconds, done):
            raise Violation("progress", f"{self.plot}: after {seconds:.0f} s, {otherwise}")

    def _time_requests(self, count: int = 5) -> list[float]:
        took, first = self.sender.took, len(self.sender.took)
        self._expect(
            SETTLE_SECONDS,
            lambda: len(took) >= first + count and None not in took[first : first + count],
            "no node is ready",
        )
        return took[first : first + count]

    def _has_given_up(self, node_id: str) -> bool:
        family = self.nodes[node_id].family
        return not any(map(_is_ready, family)) and not any(
            group.serving for one in family for group in one.host.groups.values()
        )

    def _balanced(self) -> bool:
        processes = self.nodes.values()
        if not all(_is_ready(one) and not one.node.meta.directory.demoted for one in processes):
            return False
        assignments = next(
            (one.node.placement.assignments() for one in processes if one.node.meta.leading), {}
        )
        groups = {
            shard: self.replica(nodes[0], shard).host.groups.get(shard)
            for shard, nodes in assignments.items()
        }
        return bool(assignments) and all(
            group is not None
            and group.serving
            and set(group.configuration.voters) == set(assignments[shard])
            for shard, group in groups.items()
        )

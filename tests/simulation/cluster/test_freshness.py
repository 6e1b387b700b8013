"""Tests what a process does whose directory may be out of date, in simulated clusters of three
nodes with two processes each."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc
import pytest
from spillway.broker.core.features import BASELINE, LEVEL_MAX
from spillway.broker.runtime.membership.freshness import (
    GONE_SECONDS,
    LEADERLESS,
    LEADERLESS_SECONDS,
    SILENT,
    SILENT_SECONDS,
    STARTING,
)
from spillway.cluster.raft.host import RaftHost
from spillway.contract.processes import address_of
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.cluster_service_pb2 import GetTopologyRequest
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub
from spillway.v1.simple_service_pb2 import ReceiveRequest, SendRequest
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub

from tests.simulation.cluster.node import SimNode
from tests.simulation.cluster.rpc import Channel
from tests.simulation.cluster.world import Options, World

STORED = (("authorization", "Bearer spw_id_secret"),)
RECORDS = [{"destination": "a", "key": f"k{i}", "message": {"payload": b"{}"}} for i in range(30)]


class Scene(World):
    """Runs a script in a cluster without faults and clients of its own."""

    def __init__(self, script: Callable[[Scene], Awaitable[None]], nodes: int) -> None:
        super().__init__(1, Options(nodes=nodes, shards=6, producers=0, consumers=0, processes=2))
        self._script = script

    def _run(self) -> None:
        for node in self.nodes.values():
            node.start()
        assert self._run_until(
            30, lambda: all(node.level >= BASELINE for node in self.nodes.values())
        )
        for name in self.names:
            self.later(0, partial(self.nodes[name].regroup, 2))
        self._run_until(15)
        over = []

        async def play() -> None:
            await self.admin("n1").CreateDestination(
                pb.CreateDestinationRequest(destination=pb.Destination(name="a"))
            )
            await self._script(self)
            over.append(True)

        self.operator.start(play())
        assert self._run_until(120, lambda: bool(over))

    def channel(self, process: str) -> Any:
        """Returns a channel to one process."""
        node = self.nodes[process]
        return Channel(
            self.rpc, self.operator.process, address_of(f"{node.node_id}:1", node.part.number)
        )

    def admin(self, process: str) -> Any:
        """Returns the AdminService of one process."""
        return AdminServiceStub(self.channel(process))

    def receive(self, process: str, seconds: int = 0, metadata: Any = ()) -> Any:
        """Begins to receive at one process."""
        request = ReceiveRequest(destination="a", wait={"seconds": seconds})
        return SimpleServiceStub(self.channel(process)).Receive(request, metadata=metadata)

    def names_at(self, process: str, metadata: Any = ()) -> Any:
        """Begins to list the destinations at one process."""
        return self.admin(process).ListDestinations(pb.ListDestinationsRequest(), metadata=metadata)

    def follower(self) -> SimNode:
        """Returns a first process that does not lead the meta group, and whose sibling leads a
        shard."""
        return next(
            node
            for node in map(self.nodes.__getitem__, self.names)
            if not node.node.meta.leading and node.family[1].node.shards.led()
        )

    def meta_leader(self) -> str:
        """Returns the node that leads the meta group."""
        return next(name for name in self.names if self.nodes[name].node.meta.leading)


async def refusal(call: Any) -> str:
    """Returns why a call was refused, which must be retryable; "" if it was answered."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        assert error.code() is grpc.StatusCode.UNAVAILABLE
        return str(error.details())
    return ""


@pytest.mark.parametrize("fault", [SimNode.hang, SimNode.stop])
def test_a_process_without_its_first_steps_aside(fault: Callable[[SimNode], None]) -> None:
    """It holds new calls of stored tokens, then ends all calls and hands over its shards: so a
    pause that it never heard of holds. When the first is back, it serves and leads again."""

    async def script(scene: Scene) -> None:
        await asyncio.sleep(15)  # all groups sleep
        first, second = scene.follower().family
        other = scene.meta_leader()
        without = asyncio.ensure_future(refusal(scene.receive(second.name, 20)))
        scene.later(0, partial(fault, first))
        await asyncio.sleep(SILENT_SECONDS + 0.5)
        with_token = asyncio.ensure_future(refusal(scene.receive(second.name, 0, STORED)))
        assert not without.done() and second.node.shards.outdated
        await asyncio.sleep(GONE_SECONDS - SILENT_SECONDS + 0.5)
        assert (
            with_token.result()
            == without.result()
            == SILENT
            == await refusal(scene.names_at(second.name))
        )
        assert not second.node.shards.led()

        await asyncio.sleep(10)
        await scene.admin(other).PauseDelivery(pb.PauseDeliveryRequest(destination="a"))
        await asyncio.sleep(1)
        await SimpleServiceStub(scene.channel(other)).Send(SendRequest(records=RECORDS))
        assert not (await scene.receive(other, 2)).messages and not second.node.shards.led()
        await scene.admin(other).ResumeDelivery(pb.ResumeDeliveryRequest(destination="a"))

        scene.later(0, first.recover)
        await asyncio.sleep(15)
        assert (await scene.receive(second.name, 2, STORED)).messages and second.node.shards.led()

    Scene(script, 3).run()


@pytest.mark.parametrize(
    ("stalled", "seconds"), [((0,), 0.9), ((0,), 2.8), ((1,), 10.0), ((0, 1), 10.0)]
)
def test_a_process_that_is_busy_disturbs_nobody(stalled: tuple[int, ...], seconds: float) -> None:
    """Nobody is refused because the first process is late again and again, or because the second
    one, or the whole machine, stood still."""

    async def script(scene: Scene) -> None:
        family = scene.follower().family
        waiting = scene.receive(family[1].name, 20, STORED)
        for _ in range(int(12 / seconds)):
            for number in stalled:
                scene.loop.pause(family[number].process, seconds)
            await asyncio.sleep(seconds + 0.05)
        assert await refusal(waiting) == ""

    Scene(script, 3).run()


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("seconds", "expected"), [(LEADERLESS_SECONDS - 1, ""), (3 * LEADERLESS_SECONDS, LEADERLESS)]
)
def test_a_slow_election_of_the_meta_group_moves_no_shard(seconds: float, expected: str) -> None:
    """All nodes lack the leader, so none is a better place for a shard. Calls fail only if it
    lasts, and the nodes count as connected."""

    async def script(scene: Scene) -> None:
        others = [scene.nodes[name].family[1] for name in scene.names]
        waiting = [scene.receive(one.name, 20, STORED) for one in others]
        await asyncio.sleep(1)
        before = [
            {number: status.term for number, status in one.host.status().items()} for one in others
        ]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RaftHost, "is_led", lambda host, group: False)
            await asyncio.sleep(seconds - 0.5)
            held = [scene.receive(one.name, 0, STORED) for one in others]
            await asyncio.sleep(0.5)
            assert all(len(one.host.connected) == 2 for one in others)
        assert {await refusal(call) for call in waiting + held} == {expected}
        assert before == [
            {number: status.term for number, status in one.host.status().items()} for one in others
        ]

    Scene(script, 3).run()


def test_a_node_alone_goes_on_without_its_first_process() -> None:
    """Nothing can be revoked or paused meanwhile."""

    async def script(scene: Scene) -> None:
        scene.later(0, scene.nodes["n1"].hang)
        await asyncio.sleep(2 * GONE_SECONDS)
        assert await refusal(scene.receive("n1/1", 1, STORED)) == ""

    Scene(script, 1).run()


def test_a_node_without_the_meta_groups_leader_trusts_no_stored_token() -> None:
    """Its shards may still have their majorities. It hands them over, and answers only reads and
    other callers until it has caught up."""

    async def script(scene: Scene) -> None:
        first, second = scene.follower().family
        leader = scene.meta_leader()
        waiting = [scene.receive(one.name, 20, STORED) for one in (first, second)]
        scene.later(0, partial(scene.network.block, first.name, leader))
        await asyncio.sleep(LEADERLESS_SECONDS + 2)
        for one, call in zip((first, second), waiting, strict=True):
            assert await refusal(call) == LEADERLESS and not one.node.shards.led()
            assert (
                await refusal(scene.names_at(one.name, STORED))
                == await refusal(scene.receive(one.name))
                == ""
            )

        scene.later(0, partial(scene.network.unblock, first.name, leader))
        await asyncio.sleep(1)
        assert await refusal(scene.receive(second.name, 0, STORED)) == ""

    Scene(script, 3).run()


def test_a_node_that_starts_shows_no_old_directory() -> None:
    """A saved directory lacks the last changes, until the meta group has a leader again. Calls wait
    for that, and are refused if it takes long. Who the nodes are can be asked meanwhile."""

    async def script(scene: Scene) -> None:
        scene.later(0, scene.nodes["n1"].stop)
        await asyncio.sleep(3)
        await scene.admin("n2").CreateDestination(
            pb.CreateDestinationRequest(destination=pb.Destination(name="b"))
        )
        for node in scene.nodes.values():
            scene.later(0, node.stop)
        for node in scene.nodes["n1"].family:
            scene.later(0.01, node.start)
        await asyncio.sleep(0.5)
        assert scene.nodes["n1"].node.shards.outdated
        assert (
            await refusal(scene.names_at("n1")) == await refusal(scene.names_at("n1/1")) == STARTING
        )
        assert (
            await refusal(ClusterServiceStub(scene.channel("n1")).GetTopology(GetTopologyRequest()))
            == ""
        )

        calls = [scene.names_at("n1"), scene.names_at("n1/1")]
        scene.later(0.1, scene.nodes["n2"].start)
        assert [[one.name for one in (await call).destinations] for call in calls] == [
            ["a", "b"],
            ["a", "b"],
        ]

    Scene(script, 3).run()


@pytest.mark.parametrize("nodes", [1, 3, 5])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_new_cluster_serves_only_at_its_own_feature_level(nodes: int, seed: int) -> None:
    """Below it, two producers of one name would be taken for one."""

    class Founding(World):
        def _run(self) -> None:
            def all_serve() -> bool:
                serving = [
                    node for node in self.nodes.values() if not node.node.freshness.doubt.why
                ]
                assert all(node.level == LEVEL_MAX for node in serving)
                return len(serving) == nodes

            for node in self.nodes.values():
                node.start()
            assert self._run_until(30, all_serve)

    Founding(seed, Options(nodes=nodes, shards=2, producers=0, consumers=0)).run()

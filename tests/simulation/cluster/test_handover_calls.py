"""Tests that an operator's call succeeds during the change of leader that their last call caused.

The console and other HTTP clients do not retry by themselves."""

import asyncio

import pytest
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub

from tests.simulation.cluster.test_freshness import Scene


@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.parametrize("method", ["PromoteNode", "UndrainNode"])
def test_a_call_outlasts_the_handover_of_a_demoted_meta_leader(method, at_leader):
    async def script(scene):
        await asyncio.sleep(1)  # The cluster has then formed.
        leader, follower = scene.meta_leader(), scene.follower().name
        cluster = ClusterServiceStub(scene.channel(leader if at_leader else follower))
        request = getattr(pb, f"{method}Request")(node_id=follower)

        async def keep_calling():
            while scene.nodes[leader].node.meta.leading:
                await getattr(cluster, method)(request)

        await cluster.DemoteNode(pb.DemoteNodeRequest(node_id=leader))
        async with asyncio.timeout(10):
            # With several callers, one is sure to meet the moment of the handover.
            await asyncio.gather(*(keep_calling() for _ in range(4)))
        assert leader in scene.nodes[follower].node.meta.directory.demoted

    Scene(script, 3).run()

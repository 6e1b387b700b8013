"""Which process gets an administrative call."""

from __future__ import annotations

import random
from types import SimpleNamespace

import grpc
import pytest
from spillway.client import Topology
from spillway.client.admin.tenants import TenantCalls
from spillway.client.net import topology
from spillway.client.net.connection import Health
from spillway.contract.version import VERSION
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1.history_pb2 import ListAttemptsResponse, RecordAttemptsRequest


class Caller:
    """Is a client of processes that each lead one shard, and notes whom it calls."""

    def __init__(self, processes: int) -> None:
        self.called: list[str] = []
        self.down = ""
        channels, health = SimpleNamespace(get=lambda address, kind: address), Health(lambda: 0.0)
        watch = topology.TopologyWatch(["n0:1"], channels, health)
        watch.versions.heard(pb.Topology(version=VERSION))
        nodes = {f"n{i}": f"n{i}:1" for i in range(processes)}
        self.topology = watch.current = Topology("x", processes, nodes, tuple(nodes))
        self.admin = TenantCalls(topology.Router(watch, health), channels, self._stub)

    def _stub(self, address: str) -> SimpleNamespace:
        async def call(request, timeout):
            self.called.append(address)
            if address == self.down:
                raise grpc.aio.AioRpcError(
                    grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
                )
            return ListAttemptsResponse()

        return SimpleNamespace(ListAttempts=call, RecordAttempts=call)


@pytest.mark.parametrize(("processes", "used"), [(3, 1), (12, 12)])
async def test_clients_spread_over_a_large_cluster_and_each_stays_with_its_process(
    processes: int, used: int, monkeypatch
) -> None:
    monkeypatch.setattr(topology, "random", random.Random(1))
    callers = [Caller(processes) for _ in range(100)]
    for caller in callers * 3:
        await caller.admin.attempts("d", "t")
    assert all(len(set(caller.called)) == 1 for caller in callers)
    assert len({caller.called[0] for caller in callers}) == used


async def test_attempts_go_to_their_leader_or_else_through_the_usual_process() -> None:
    caller = Caller(3)
    tenant = next(
        name for name in "abcdefghij" if caller.topology.leader_of_tenant("d", name) == "n2:1"
    )
    report = RecordAttemptsRequest(tenants=[{"destination": "d", "tenant": tenant}])
    await caller.admin.record(report, 60)
    await caller.admin.attempts("d", tenant)
    caller.down = "n2:1"
    await caller.admin.record(report, 60)
    assert caller.called == ["n2:1", "n0:1", "n2:1", "n0:1"]


async def test_each_report_of_violations_has_its_own_id_and_keeps_it() -> None:
    caller, ids = Caller(3), []
    part = {"destination": "d", "violations": [{"count": 1}]}
    first, second = (RecordAttemptsRequest(tenants=[part]) for _ in range(2))
    for request in (first, first, second):
        await caller.admin.record(request, 60)
        ids.append(request.tenants[0].violations_id)
    assert ids[0] == ids[1] != ids[2]

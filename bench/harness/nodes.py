"""Runs brokers on loopback, each in a process of its own."""
from __future__ import annotations

import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import grpc
from spillway.v1 import admin_service_pb2 as admin_pb
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub

from bench.harness.checkout import TODAY, Checkout
from bench.harness.children import Child, Children, poll
from demo.ports import free_ports

READY_SECONDS = 240.0
CALL_SECONDS = 2.0


class Nodes:
    """Runs a cluster of one or more nodes with their data in one directory. The nodes end with `children`."""

    def __init__(self, directory: Path, count: int, children: Children, flags: Sequence[str] = (), processes: int = 1,
                 metrics: bool = False, checkout: Checkout = TODAY, token: str = "") -> None:
        self._metadata = (("authorization", f"Bearer {token}"),) if token else ()
        self._processes, self._python = processes, checkout.python
        self._directory, self._started, self._flags = directory, children, list(flags)
        directory.mkdir(parents=True, exist_ok=True)
        ports = free_ports(2 * count, processes)
        ids = [f"n{i + 1}" for i in range(count)]
        self.listen = {n: f"127.0.0.1:{ports[2 * i]}" for i, n in enumerate(ids)}
        self._peers = peers = {n: f"127.0.0.1:{ports[2 * i + 1]}" for i, n in enumerate(ids)}
        everyone = ",".join(f"{n}={peers[n]}/{self.listen[n]}" for n in ids) if count > 1 else ""
        self._metrics = {n: f"127.0.0.1:{port}" for n, port in zip(ids, free_ports(count), strict=True)} if metrics else {}
        self.children: dict[str, Child] = {}
        for n in ids:
            self._start(n, ["--peers", everyone] if everyone else [])
        poll(self._ready, READY_SECONDS, "a leader for every shard", step=0.02 * count)

    def _start(self, node: str, flags: Sequence[str]) -> None:
        command = [self._python, "-m", "spillway.broker", "--node-id", node, "--listen", self.listen[node],
                   "--peer-listen", self._peers[node], "--data-dir", str(self._directory / node)]
        command += ["--processes", str(self._processes)] if self._processes > 1 else []
        command += ["--metrics-listen", self._metrics[node]] if node in self._metrics else []
        self.children[node] = Child(node, [*command, *self._flags, *flags], self._directory)
        self._started.start(self.children[node])

    def join(self, node: str) -> None:
        """Starts another node, which joins the cluster. Does not wait for that."""
        listen, peer = (f"127.0.0.1:{port}" for port in free_ports(2, self._processes))
        seeds = ",".join(self._peers[n] for n, child in self.children.items() if child.running)
        self.listen[node], self._peers[node] = listen, peer
        self._start(node, ["--join", seeds])

    def restart(self, node: str) -> float:
        """Kills a node and starts it again. Returns the seconds until every shard has a leader."""
        self.children[node].kill()
        start = time.monotonic()
        self._started.start(self.children[node])
        poll(self._ready, READY_SECONDS, "a leader for every shard", step=0.02)
        return time.monotonic() - start

    def cluster(self) -> pb.GetClusterStatusResponse | None:
        """Returns the cluster's status from the first node that answers, or None if none does."""
        for node, child in self.children.items():
            if child.running:
                try:
                    with self._channel(node) as channel:
                        return ClusterServiceStub(channel).GetClusterStatus(pb.GetClusterStatusRequest(), timeout=5,
                                                                            metadata=self._metadata)
                except grpc.RpcError:
                    continue
        return None

    def settle(self) -> pb.GetClusterStatusResponse:
        """Waits until nothing is wrong, and every shard is where it belongs and has its preferred leader. Returns the status."""
        found = pb.GetClusterStatusResponse()

        def settled() -> bool:
            found.CopyFrom(self.cluster() or pb.GetClusterStatusResponse())
            return (bool(found.groups) and not found.problems and len(found.groups[0].replicas) == len(found.nodes)
                    and all(not g.moving and g.leader == g.wanted[0] for g in found.groups[1:]))

        poll(settled, READY_SECONDS, "every shard where it belongs", step=min(1.0, 0.05 * len(self.children) * self._processes))
        return found

    def metrics(self) -> str:
        """Returns the metrics of all nodes, one after the other."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return "".join(direct.open(f"http://{address}/metrics", timeout=30).read().decode() for address in self._metrics.values())

    def drain(self, node: str) -> None:
        """Starts to move a node's replicas to other nodes. Does not wait for that."""
        with self._channel(next(n for n, child in self.children.items() if child.running and n != node)) as channel:
            ClusterServiceStub(channel).DrainNode(pb.DrainNodeRequest(node_id=node), timeout=10)

    @property
    def addresses(self) -> list[str]:
        """Returns the nodes' addresses for clients."""
        return list(self.listen.values())

    @property
    def pids(self) -> dict[str, int]:
        """Returns the pid of each broker process, by its id."""
        if self._processes > 1:
            return {process.id: process.pid for node in self.settle().nodes for process in node.processes}
        return {n: child.pid for n, child in self.children.items()}

    def _ready(self) -> bool:
        for n, child in self.children.items():
            child.check()
            topology = self.topology(n)
            if topology is None or not topology.shards or not all(s.leader for s in topology.shards):
                return False
        return True

    def topology(self, node: str) -> pb.Topology | None:
        """Returns the topology as one node sees it, or None if it does not answer."""
        try:
            with self._channel(node) as channel:
                return ClusterServiceStub(channel).GetTopology(pb.GetTopologyRequest(), timeout=CALL_SECONDS,
                                                               metadata=self._metadata).topology
        except grpc.RpcError:
            return None

    def status(self, node: str) -> dict[int, pb.GroupStatus] | None:
        """Returns the replicas of a node by group, or None if it does not answer."""
        try:
            with self._channel(node) as channel:
                answer = ClusterServiceStub(channel).GetNodeStatus(pb.GetNodeStatusRequest(), timeout=CALL_SECONDS)
        except grpc.RpcError:
            return None
        return {group.group: group for group in answer.groups}

    def run_messages_max(self, destination: str, count: int) -> None:
        """Creates a destination whose leases may have up to `count` messages."""
        policy = admin_pb.DeliveryPolicy(run_messages_max=count)
        request = admin_pb.UpdateDestinationRequest(
            destination=admin_pb.Destination(name=destination, policy=policy), allow_missing=True)
        with self._channel(next(iter(self.listen))) as channel:
            AdminServiceStub(channel).UpdateDestination(request, timeout=10)

    def _channel(self, node: str) -> grpc.Channel:
        return grpc.insecure_channel(self.listen[node], options=[("grpc.use_local_subchannel_pool", 1)])

"""Runs real nodes for tests: processes on loopback, each with its own directory. They are ended
however the test ends."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import grpc
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub

from testkit import signals
from testkit.ports import free_ports
from tests.integration import forked
from tests.integration.plain_client import answered
from tests.waiting import block_until

START_SECONDS = 30.0
# For clusters that give no number: each of three nodes leads two, and starts in half the time that
# sixteen shards take.
SHARDS = 6


class NodeProcess:
    """Runs one `spillway serve`."""

    def __init__(
        self, directory: Path, node_id: str, listen: str, peer_listen: str, flags: list[str]
    ) -> None:
        self.directory = directory
        self.node_id = node_id
        self.address = listen
        self.peer_address = peer_listen
        self.log = directory / f"{node_id}.log"
        self.data_dir = directory / node_id
        self.argv = [
            sys.executable,
            "-m",
            "spillway.broker",
            "--node-id",
            node_id,
            "--listen",
            listen,
            "--peer-listen",
            peer_listen,
            "--data-dir",
            str(self.data_dir),
            *flags,
        ]
        self.env: dict[str, str] = {}  # added to the environment of the tests
        self.process: forked.Forked | subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts the process, and does not wait for it."""
        self.process = forked.start(self.argv, self.env, self.log)

    def kill(self, sig: int = signal.SIGKILL) -> int:
        """Sends a signal and waits for all processes of the node to end. Returns the exit code."""
        assert self.process is not None
        children = signals.children_of(self.process.pid) if self.running else []
        self.process.send_signal(sig)
        code = self.process.wait(START_SECONDS)
        signals.wait_ended(children)
        return code

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stops a node of one process with SIGSTOP, for the whole `with` block."""
        assert self.process is not None
        signals.freeze(self.process.pid)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def stop(self) -> int:
        """Stops the node as planned, with SIGTERM."""
        return self.kill(signal.SIGTERM)

    def wait(self) -> int:
        """Waits until the process ends by itself. Returns the exit code."""
        assert self.process is not None
        return self.process.wait(START_SECONDS)

    @property
    def running(self) -> bool:
        """Returns whether the process is running."""
        return self.process is not None and self.process.poll() is None

    def text(self) -> str:
        """Returns the node's log so far. On a busy machine a process that was just started has none
        yet."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""


class ClusterProcesses:
    """Runs one or more nodes of a cluster."""

    def __init__(
        self,
        directory: Path,
        nodes: int,
        flags: list[str] | None = None,
        admin_token: str = "",
        addresses: list[str] | None = None,
    ) -> None:
        """With `admin_token`, the nodes ask clients for tokens. `addresses` has two for each
        node: one for clients, and one for peers. By default, they are free ports."""
        self._processes = (
            int(flags[flags.index("--processes") + 1]) if flags and "--processes" in flags else 1
        )
        addresses = addresses or [
            f"127.0.0.1:{port}" for port in free_ports(2 * nodes, self._processes)
        ]
        ids = [f"n{i + 1}" for i in range(nodes)]
        listen = dict(zip(ids, addresses[::2], strict=True))
        peer = dict(zip(ids, addresses[1::2], strict=True))
        self.flags = list(flags or [])
        self._token = admin_token
        if admin_token:
            (directory / "admin.token").write_text(admin_token)
            self.flags += ["--auth", "tokens", "--admin-token-file", str(directory / "admin.token")]
        if nodes > 1 and "--shards" not in self.flags:
            self.flags += ["--shards", str(SHARDS)]
        common = list(self.flags)
        if nodes > 1:
            common += ["--peers", ",".join(f"{n}={peer[n]}/{listen[n]}" for n in ids)]
        self.directory = directory
        self.nodes = {n: NodeProcess(directory, n, listen[n], peer[n], common) for n in ids}

    def join(self, node_id: str, *flags: str) -> NodeProcess:
        """Starts one more node, which joins the cluster, and does not wait for it."""
        listen, peer = (f"127.0.0.1:{port}" for port in free_ports(2, self._processes))
        seeds = ",".join(n.peer_address for n in self.nodes.values() if n.running)
        node = self.nodes[node_id] = NodeProcess(
            self.directory, node_id, listen, peer, [*self.flags, "--join", seeds, *flags]
        )
        node.start()
        return node

    @property
    def addresses(self) -> list[str]:
        """Returns the addresses where clients reach the nodes."""
        return [n.address for n in self.nodes.values()]

    def start(self) -> None:
        """Starts all nodes. Waits until every shard has the leader that it should keep, and every
        node knows it. Any other leader would soon hand over, and plain clients would notice."""
        for node in self.nodes.values():
            node.start()
        self.wait_ready(preferred=True)

    def wait_ready(self, preferred: bool = False) -> None:
        """Waits until every running node knows a leader for every shard. With `preferred`, that
        leader must be the first of the shard's replicas."""

        def ready(node):
            assert node.running, f"{node.node_id} ended:\n{node.text()}"
            shards = topology.shards if (topology := answered(self.topology, node)) else ()
            return shards and all(
                s.leader in (s.replicas[:1] if preferred else s.replicas) for s in shards
            )

        for node in self.nodes.values():
            if node.running:
                block_until(
                    partial(ready, node),
                    lambda node=node: f"{node.node_id} is ready:\n{node.text()}",
                )

    def topology(self, node: NodeProcess | None = None) -> pb.Topology:
        """Returns the topology as a node sees it. Raises grpc.RpcError."""
        node = node or next(n for n in self.nodes.values() if n.running)
        metadata = [("authorization", f"Bearer {self._token}")] if self._token else []
        with grpc.insecure_channel(
            node.address, options=[("grpc.use_local_subchannel_pool", 1)]
        ) as channel:
            return (
                ClusterServiceStub(channel)
                .GetTopology(pb.GetTopologyRequest(), timeout=5, metadata=metadata)
                .topology
            )

    def leader(self, shard: int) -> NodeProcess:
        """Returns the node that leads a shard."""
        return self.nodes[self.topology().shards[shard - 1].leader]

    def end(self) -> None:
        """Ends every process that still runs."""
        for node in self.nodes.values():
            if node.running:
                node.kill()

"""Runs nodes over real Raft groups and stores in one process. The test decides about time and
turns."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from spillway.broker.config import NodeConfig
from spillway.broker.core.features import LEVEL_MAX
from spillway.broker.runtime.node import Node
from spillway.broker.serving import queue_service
from spillway.cluster.raft.host import RaftHost
from spillway.cluster.raft.journal import JournalStore
from spillway.cluster.raft.progress import Limits
from spillway.cluster.state_store import StateStore
from spillway.cluster.transport.memory import MemoryNetwork, MemoryTransport

from tests.simulation.raft.disk import SimDisk
from tests.unit.broker.node_world import World

SHARD = 1  # the only shard
KEEP_BYTES = 1 << 20
# small, so a follower needs many turns to catch up.
LIMITS = Limits(append=64 << 10, window=128 << 10, keep=KEEP_BYTES)
TURN_SECONDS, SYNC_TURNS = 0.02, 5


class Replica(World):
    """A node over real Raft groups. Its `host` gives the node its turns."""

    def __init__(self, path: Path, name: str, cluster: Cluster) -> None:
        peers = [f"{n}=p{n}:1/{n}:1" for n in cluster.names] if len(cluster.names) > 1 else []
        config = NodeConfig(
            node_id=name, data_dir=str(path), shards=SHARD, replicas=3, peers=peers, admission=False
        )
        self.store = StateStore(path / "state")
        self.disk = SimDisk()
        self.journals = JournalStore(self.disk, config.cluster, name)
        self.transport = MemoryTransport(
            cluster.network,
            name,
            lambda: self.raft.hello(),
            lambda group, peer, position: self.raft.export(group, peer, position),
        )
        self.raft = RaftHost(
            name,
            cluster.names,
            self.journals,
            self.transport,
            self.store,
            limits=LIMITS,
            fatal=cluster.fatal,
            clock=cluster,
        )
        self.host = cluster  # type: ignore[assignment]
        self.node = Node(
            config, self.store, self.raft, {SHARD: cluster.names}, cluster, lambda: 0.5
        )
        self.node.meta.level_min = LEVEL_MAX
        self.service = queue_service(self.node)
        queue_service(self.node, peer=True)

    def start(self) -> None:
        """Starts taking part."""
        self.transport.start(self.raft.handlers())
        self.raft.start(self.host.monotonic())  # type: ignore[attr-defined]

    @property
    def applied(self) -> int:
        """Returns the shard's applied index."""
        return self.node.shards[SHARD].applied if SHARD in self.raft.groups else 0

    def upkeep(self, syncs: bool) -> None:
        """Does what the node's loops do: a checkpoint if one is due, and a sync from time to
        time."""
        if self.node.checkpoints:
            self.node.checkpoints.step()
        if syncs:
            self.store.sync_now()

    @property
    def entries_on_disk(self) -> int:
        """Returns how many entries of the shard are on disk."""
        return sum(
            1
            for _ in self.disk.scan(
                SHARD.to_bytes(4, "big") + b"E", SHARD.to_bytes(4, "big") + b"F"
            )
        )


class Cluster:
    """Runs nodes in one process, and is their Clock."""

    def __init__(self, path: Path, nodes: int) -> None:
        self.names = [f"n{i + 1}" for i in range(nodes)]
        self.now = 1_000.0
        self.turns = 0
        self.log_bytes_max = 0  # the most that any replica had at any time
        self._due: list[Callable[[], None]] = []
        self.network = MemoryNetwork(
            lambda seconds, action: self._due.append(action), self.monotonic
        )
        self.nodes = {name: Replica(path / name, name, self) for name in self.names}
        for node in self.nodes.values():
            node.start()

    def monotonic(self) -> float:
        """See Clock."""
        return self.now

    def unix_ms(self) -> int:
        """See Clock."""
        return int(self.now * 1000)

    def cpu(self) -> float:
        """See Clock."""
        return 0.0

    def busy(self) -> float:
        """See Clock."""
        return 0.0

    def fatal(self, error: BaseException) -> None:
        """Stands in for the end of the process."""
        raise error

    def turn(self) -> None:
        """Lets time pass, delivers what was sent, and gives every node a turn."""
        self.now += TURN_SECONDS
        self.turns += 1
        due, self._due[:] = self._due[:], []
        for action in due:
            action()
        for node in self.nodes.values():
            node.raft.turn(self.now)
            while node.raft.fetches:
                node.raft._start_fetch(*node.raft.fetches.popitem())
            node.upkeep(self.turns % SYNC_TURNS == 0)
            if SHARD in node.raft.groups:
                self.log_bytes_max = max(self.log_bytes_max, node.raft.groups[SHARD].journal.bytes)

    def leader(self) -> Replica:
        """Returns the shard's leader, once there is one."""
        for _ in range(2_000):
            for node in self.nodes.values():
                if SHARD in node.node.shards and node.node.shards[SHARD].leading:
                    return node
            self.turn()
        raise TimeoutError("no leader")

    async def kill(self, name: str) -> None:
        """Ends a node."""
        node = self.nodes.pop(name)
        await node.transport.close()
        await node.node.links.close()
        node.store.close()

    async def close(self) -> None:
        for name in list(self.nodes):
            await self.kill(name)

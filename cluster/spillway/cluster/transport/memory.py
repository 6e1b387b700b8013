"""Connects nodes inside one process, for tests and simulations. It can delay frames, disconnect
nodes, and cut one direction.

It keeps the guarantees of `base` and gives no others: frames of a connection arrive in order and at
most once, and after a lost frame all later ones of that direction are lost, too. The scheduler is
an argument: an event loop's `call_later`, or a simulator's.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from typing import Any

from spillway.cluster.errors import SnapshotBroken, WireInvalid
from spillway.cluster.snapshots import Position
from spillway.cluster.transport.base import Handlers, PeerHello
from spillway.contract.processes import ONLY, Process, node_of, process_id

Later = Callable[[float, Callable[[], None]], Any]  # (seconds, what to do after them)


class _Connection:
    """Holds the state of one connection of a pair of nodes."""

    def __init__(self, a: MemoryTransport, b: MemoryTransport) -> None:
        self.ends = {a.node_id: (a, a.next_epoch()), b.node_id: (b, b.next_epoch())}
        self.up = True
        self.lost: set[str] = set()  # senders whose frames no longer arrive
        # Sender -> when its last frame arrives; later ones must not overtake it.
        self.arrives = {a.node_id: 0.0, b.node_id: 0.0}


class MemoryNetwork:
    """Connects the transports that join it."""

    def __init__(
        self,
        later: Later,
        now: Callable[[], float],
        delay: Callable[[str, str], float] = lambda a, b: 0.0,
    ) -> None:
        """`delay(sender, receiver)` returns seconds. Frames of a connection never overtake each
        other."""
        self._later = later
        self._now = now
        self.delay = delay
        self._transports: dict[str, MemoryTransport] = {}
        self._connections: dict[frozenset[str], _Connection] = {}
        self._blocked: set[frozenset[str]] = set()

    def join(self, transport: MemoryTransport) -> None:
        """Adds a transport that starts, and connects it to all others that it can reach."""
        self._transports[transport.node_id] = transport
        for other in list(self._transports):
            self.connect(transport.node_id, other)

    def leave(self, transport: MemoryTransport) -> None:
        """Removes a transport that closes, or whose process dies, and breaks its connections."""
        if self._transports.get(transport.node_id) is transport:
            del self._transports[transport.node_id]
            for pair in [p for p in self._connections if transport.node_id in p]:
                self._break(pair)

    def connect(self, a: str, b: str) -> None:
        """Connects two nodes if both have joined, are not connected, and are not blocked."""
        pair = frozenset((a, b))
        if (
            len(pair) == 2
            and a in self._transports
            and b in self._transports
            and (pair not in self._connections and pair not in self._blocked)
            and self._are_partners(a, b)
        ):
            ends = self._transports[a], self._transports[b]
            connection = self._connections[pair] = _Connection(*ends)
            hellos = {end.node_id: end.hello() for end in ends}
            for end, other in (ends, ends[::-1]):
                _, epoch = connection.ends[end.node_id]
                end.handlers.connected(other.node_id, epoch, hellos[other.node_id])

    def _are_partners(self, a: str, b: str) -> bool:
        process, other = self._transports[a].process, self._transports[b].process
        return node_of(a) != node_of(b) and other.number in process.partners(other.of)

    def disconnect(self, a: str, b: str) -> None:
        """Breaks the connection of two nodes. Frames that are under way are lost."""
        self._break(frozenset((a, b)))

    def block(self, a: str, b: str) -> None:
        """Disconnects two nodes and keeps them apart until `unblock`."""
        self._blocked.add(frozenset((a, b)))
        self.disconnect(a, b)

    def unblock(self, a: str, b: str) -> None:
        """Lets two nodes connect again."""
        self._blocked.discard(frozenset((a, b)))
        self.connect(a, b)

    def cut(self, sender: str, receiver: str) -> None:
        """Loses everything that `sender` sends from now on over the present connection. Neither
        side notices."""
        connection = self._connections.get(frozenset((sender, receiver)))
        if connection is not None:
            connection.lost.add(sender)

    def connected(self, a: str, b: str) -> bool:
        """Tells whether two nodes are connected."""
        return frozenset((a, b)) in self._connections

    def peers(self) -> list[str]:
        """Returns the nodes that have joined."""
        return list(self._transports)

    def _break(self, pair: frozenset[str]) -> None:
        connection = self._connections.pop(pair, None)
        if connection is not None:
            connection.up = False
            a, b = sorted(pair)
            for node, other in ((a, b), (b, a)):
                transport, epoch = connection.ends[node]
                if self._transports.get(node) is transport:
                    transport.handlers.disconnected(other, epoch)

    def send(self, sender: MemoryTransport, peer: str, epoch: int, frame: bytes) -> None:
        """Carries a frame from a transport to a peer."""
        connection = self._connections.get(frozenset((sender.node_id, peer)))
        if (
            connection is None
            or connection.ends[sender.node_id] != (sender, epoch)
            or sender.node_id in connection.lost
        ):
            return

        now = self._now()
        arrives = max(connection.arrives[sender.node_id], now + self.delay(sender.node_id, peer))
        connection.arrives[sender.node_id] = arrives
        self._later(arrives - now, lambda: self._arrive(connection, sender.node_id, peer, frame))

    def _arrive(self, connection: _Connection, sender: str, peer: str, frame: bytes) -> None:
        if connection.up and sender not in connection.lost:
            transport, epoch = connection.ends[peer]
            try:
                transport.handlers.frame(sender, epoch, frame)
            except WireInvalid:
                self._break(frozenset((sender, peer)))

    def transport(self, node_id: str, group: int = 0) -> MemoryTransport | None:
        """Returns the transport of a node's process for a group, or None if it has not joined."""
        return next(
            (
                transport
                for name, transport in self._transports.items()
                if node_of(name) == node_id and transport.process.has(group)
            ),
            None,
        )


class MemoryTransport:
    """Implements `PeerTransport` over a `MemoryNetwork`."""

    def __init__(
        self,
        network: MemoryNetwork,
        node_id: str,
        hello: Callable[[], PeerHello],
        export: Callable[[int, str, Position | None], AsyncGenerator[bytes]] | None = None,
        process: Process = ONLY,
    ) -> None:
        """`hello()` returns what peers are told. `export(group, peer, position)` yields the chunks
        of a snapshot."""
        self.node_id = process_id(node_id, process.number)
        self.process = process
        self.hello = hello
        self.handlers: Handlers
        self._network = network
        self._export = export
        self._epoch = 0

    def next_epoch(self) -> int:
        """Returns the number of the next connection."""
        self._epoch += 1
        return self._epoch

    def start(self, handlers: Handlers) -> None:
        """See PeerTransport."""
        self.handlers = handlers
        self._network.join(self)

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        """See PeerTransport."""
        self._network.send(self, peer, epoch, frame)

    async def fetch_snapshot(
        self, peer: str, group: int, position: Position | None
    ) -> AsyncIterator[bytes]:
        """See PeerTransport."""
        other = self._network.transport(peer, group)
        if (
            other is None
            or other._export is None
            or not self._network.connected(self.node_id, other.node_id)
        ):
            raise SnapshotBroken(f"node {peer} is not reachable")
        async with aclosing(other._export(group, node_of(self.node_id), position)) as chunks:
            async for chunk in chunks:
                if not self._network.connected(self.node_id, other.node_id):
                    raise SnapshotBroken(f"the connection to node {peer} broke")
                if chunk:  # an empty one only shows that the sender is alive
                    yield chunk

    async def close(self) -> None:
        """See PeerTransport."""
        self._network.leave(self)

"""Defines what carries frames and snapshots between the nodes of a cluster, and what it guarantees.

A transport knows nothing about Raft. It moves opaque frames over *connections*. Two peers have at
most one connection at a time and use it in both directions, as in CockroachDB's and TiKV's
multi-Raft. Each side numbers its connections by an `epoch` that only grows (R8, no frame
outlives its connection, in `raft/rules.py`). A *peer* is one process of another node.

Every implementation keeps these rules:

- The frames of a connection arrive complete, in the order of `send`, and at most once. A connection
  may lose all frames from some moment on, but it never repeats, reorders or invents any.
- `connected` comes before the first `frame` of an epoch, and `disconnected` after the last. A
  peer's next epoch begins only after `disconnected` of the one before it.
- `send` never blocks and never calls a handler. It drops frames for any epoch but the present one.
  If too much waits for a slow peer, the connection is reset.
- Handlers are called on the node's event loop, one at a time.
- `peer` is the id of the process in the connection's hello, after its node was checked against the
  cluster and its members. All connections to one node agree on how many processes it has.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from spillway.cluster.snapshots import Position
from spillway.contract.processes import Process


class PeerHello(Protocol):
    """Tells about a peer and its store when a connection begins."""

    @property
    def incarnation(self) -> str:
        """Identity of the peer's store. A node that lost its disk has a new one."""

    @property
    def formed(self) -> bool:
        """Whether the peer has taken part in the cluster with this store. A node with an empty
        store uses this and `founders` to tell a new cluster from the loss of its own disk."""

    @property
    def founders(self) -> Mapping[str, str]:
        """Incarnation of each member, by node id, as the peer knew them when it first took part."""

    @property
    def feature_min(self) -> int:
        """Lowest feature level of the cluster at which the peer can work; 0 if it did not say. The
        feature level determines which storage formats the cluster may write."""

    @property
    def feature_max(self) -> int:
        """Highest feature level of the cluster at which the peer can work; 0 if it did not say."""

    @property
    def process(self) -> int:
        """Which process of its node the peer is."""

    @property
    def processes(self) -> int:
        """How many processes its node has."""


def process_in(hello: PeerHello) -> Process:
    """Returns which process of its node a peer is."""
    return Process(hello.process, hello.processes or 1)


@dataclass(frozen=True, slots=True)
class Handlers:
    """Takes what happens on connections. Each call only notes it and returns at once."""

    connected: Callable[[str, int, PeerHello], None]
    """Takes (peer, epoch, hello) once a connection works in both directions."""
    frame: Callable[[str, int, bytes], int | None]
    """Takes (peer, epoch, frame). Returns how many seconds longer than usual the peer may be silent
    from now on, or None to leave that limit as it is. Raises WireInvalid if the frame has an
    unknown shape; the transport then closes the connection."""
    disconnected: Callable[[str, int], None]
    """Takes (peer, epoch) when a connection is gone. Frames that were under way are lost."""


class PeerTransport(Protocol):
    """Connects a process with all its peers. The module says what is guaranteed."""

    def start(self, handlers: Handlers) -> None:
        """Begins to open and accept connections. Reconnects by itself until `close`."""

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        """Queues a frame for a peer. Drops it if `epoch` is not the present connection."""

    def fetch_snapshot(
        self, peer: str, group: int, position: Position | None
    ) -> AsyncIterator[bytes]:
        """Yields the chunks of a consistent snapshot of a group's state at a peer. Resumes from
        `position` if the peer still has that snapshot, and begins a new one otherwise. Raises
        SnapshotBroken if the transfer breaks; try again then."""

    async def close(self) -> None:
        """Closes all connections, and waits for everything that runs."""

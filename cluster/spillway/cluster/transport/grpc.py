"""Carries Raft's frames and snapshots between the nodes of a cluster over gRPC.

Each pair of peers has one bidirectional `Exchange` stream. It begins with a hello from each side,
which is checked against the cluster's name, members and certificates. A stream that falls silent,
or whose send buffer overflows, is closed and dialled again. A snapshot has a stream of its own.

The node with the lower id dials. If it has not done so for some seconds, the other node dials, too.
The first may have an outdated address of it, or may have founded another cluster instead of
rejoining this one. Two calls at a time do no harm, because the later connection closes the earlier
one.

Where nodes have several processes, each process connects to those that it may share a group with
(`Process.partners`).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import aclosing
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from spillway.cluster.errors import ClusterError, PeerRefused, SnapshotBroken
from spillway.cluster.snapshots import Position
from spillway.cluster.transport.base import Handlers, process_in
from spillway.cluster.transport.peer_timeouts import PeerTimeouts
from spillway.cluster.transport.tls import TlsFiles, TlsInvalid, certified_names, speaks_tls
from spillway.contract.processes import (
    ONLY,
    PROCESSES_MAX,
    Process,
    address_of,
    node_of,
    process_id,
)
from spillway.peer.v1 import peer_service_pb2_grpc
from spillway.peer.v1.peer_service_pb2 import (
    ExchangeRequest,
    ExchangeResponse,
    FetchSnapshotRequest,
    FetchSnapshotResponse,
    Hello,
    SnapshotPosition,
)
from spillway.primitives.backoff import Backoff
from spillway.primitives.cancelling import cancel_all

log = logging.getLogger(__name__)

PROTOCOL = 1
# If more than this waits for one peer, it is not reading, and its connection is reset.
SEND_BUFFER_BYTES_MAX = 64 << 20
# Frames are joined into one gRPC message up to this size.
MESSAGE_BYTES_SOFT = 4 << 20
RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX = 0.02, 0.5
REFUSED_LOG_SECONDS, REFUSED_LOG_MAX = 60.0, 100
# A sender that is alive sends something every second, be it an empty chunk.
SNAPSHOT_SILENCE_SECONDS = 15.0
HELLO = "spillway-hello-bin"  # trailing metadata of a refused call; says who refuses it
TLS_CHECK_SECONDS = 5.0  # interval between checks why a peer cannot be talked to
# After this long without a connection, the node with the higher id dials, too.
REVERSE_DIAL_SECONDS = 5.0
# How long an attempt may take (gRPC's "minimum backoff"): three round trips of TLS between
# continents take a second.
CONNECT_MS_MAX = 2_000
# A peer that says nothing for this long is gone, unless it has announced a pause (`raft.pulse`).
SILENCE_SECONDS = 1.5
OPTIONS = [
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
    ("grpc.so_reuseport", 0),
    ("grpc.use_local_subchannel_pool", 1),
    # Nodes reach each other directly, even if the environment names a proxy.
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS_MAX),
    ("grpc.max_reconnect_backoff_ms", int(RECONNECT_SECONDS_MAX * 1000)),
    # A pod that restarts has a new address; by default 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 500),
    ("grpc.http2.lookahead_bytes", 4 << 20),
]


class _Connection:
    """Holds one connection to a peer, and the frames that wait for it."""

    def __init__(self, peer: str, epoch: int, incarnation: str) -> None:
        self.peer = peer
        self.epoch = epoch
        self.incarnation = incarnation
        self.frames: list[bytes] = []
        self.size = 0
        self.has_frames = asyncio.Event()
        self.closed = False
        self.ended = asyncio.Event()  # set once it is no longer in use

    def send(self, frame: bytes) -> None:
        self.frames.append(frame)
        self.size += len(frame)
        if self.size > SEND_BUFFER_BYTES_MAX:
            self.close()
        self.has_frames.set()

    def close(self) -> None:
        self.closed = True
        self.frames = []
        self.has_frames.set()

    async def take(self) -> list[bytes]:
        """Waits for frames and returns those that go into the next message. Returns none once the
        connection is closed."""
        while not self.frames and not self.closed:
            self.has_frames.clear()
            await self.has_frames.wait()

        taken, size = 0, 0
        for frame in self.frames:
            if taken and size + len(frame) > MESSAGE_BYTES_SOFT:
                break
            taken += 1
            size += len(frame)
        out, self.frames = self.frames[:taken], self.frames[taken:]
        self.size -= size
        return out


class GrpcTransport(peer_service_pb2_grpc.PeerServiceServicer):
    """Implements `PeerTransport` over gRPC, as both client and server. Add it to the peers' server
    with `add_to_server`."""

    def __init__(
        self,
        hello: Any,
        cluster: str,
        node_id: str,
        peers: dict[str, str],
        export: Any,
        unfit: Callable[[Hello], str] = lambda hello: "",
        foreign: Callable[[Hello], str] = lambda hello: "",
        tls: TlsFiles | None = None,
        process: Process = ONLY,
    ) -> None:
        """`hello()` returns the Hello to send. `peers` maps node ids to host:port. `export(group,
        peer, position)` yields snapshot chunks.

        `unfit(hello)` returns why this node cannot work with a member, or "". `foreign(hello)`
        returns why a node belongs to another cluster, although that has the same name, or "". With
        `tls`, connections are encrypted, and a peer's certificate must name it."""
        self._hello = hello
        self._cluster = cluster
        self._node_id = node_id
        self._process = process
        self._nodes = peers
        self._processes: dict[str, int] = {}  # how many each node has, as far as known
        self._process_hints: Mapping[str, int] = {}
        self._peers = self._partners()
        self._export = export
        self._unfit = unfit
        self._foreign = foreign
        self._tls = tls
        self._tls_checked_at: dict[str, float] = {}  # peer -> when `_diagnose_tls` last checked it
        self._timeouts = PeerTimeouts()
        self._handlers: Handlers | None = None
        self._connections: dict[str, _Connection] = {}
        self._epoch = 0
        # The task that dials each peer.
        self._dials: dict[str, asyncio.Task[None]] = {}
        # All dialling tasks, including replaced ones whose connection is still in use.
        self._dialing: set[asyncio.Task[None]] = set()
        self._channels: dict[str, grpc.aio.Channel] = {}
        # Background tasks that close channels, or check why a peer does not respond.
        self._tasks: set[asyncio.Task[None]] = set()
        self._refused: dict[str, float] = {}  # message about a refused peer -> when it was logged
        self._closing = False

    def add_to_server(self, server: grpc.aio.Server) -> None:
        """Lets a server take calls of the other nodes."""
        peer_service_pb2_grpc.add_PeerServiceServicer_to_server(self, server)

    def start(self, handlers: Handlers) -> None:
        """See PeerTransport."""
        self._handlers = handlers
        for peer in self._peers:
            self._start_dial(peer)

    def set_peers(self, peers: dict[str, str]) -> None:
        """Sets who the other nodes are, and their addresses. Closes connections to nodes that left
        the cluster or changed address."""
        self._nodes = dict(peers)
        self._update_peers()

    def suggest(self, processes: Mapping[str, int]) -> None:
        """Sets how many processes each node is expected to have. For a connected node, the number
        in its own hello counts instead."""
        self._process_hints = processes
        connected = set(map(node_of, self._connections))
        self._processes.update(
            {node: count for node, count in processes.items() if node not in connected}
        )
        self._update_peers()

    def _partners(self) -> dict[str, str]:
        """Returns the addresses of the processes to connect to, by their ids. The first processes
        of two nodes always connect, even before they know each other's number of processes."""
        return {
            process_id(node, number): address_of(address, number)
            for node, address in self._nodes.items()
            if self._process.first or node in self._processes
            for number in self._process.partners(self._processes.get(node, 1))
        }

    def _update_peers(self) -> None:
        """Closes the connections to former peers, and dials the new ones."""
        before, peers = self._peers, self._partners()
        self._peers = peers
        if self._handlers is None:
            return

        for peer, address in before.items():
            if peers.get(peer) != address:
                if (dial := self._dials.pop(peer, None)) is not None:
                    dial.cancel()
                if (channel := self._channels.pop(peer, None)) is not None:
                    self._run_in_background(channel.close())
                if (connection := self._connections.get(peer)) is not None:
                    self._close(connection)

        for peer in peers:
            if peer not in self._dials:
                self._start_dial(peer)

    def rotate(self) -> None:
        """Calls all peers again, because there are new certificates. An open connection is closed
        only once the new one works, so nothing is lost if that fails."""
        for peer in list(self._dials):
            del self._dials[peer]  # the task goes on until its connection ends
            self._channels.pop(peer, None)
            self._start_dial(peer)

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs something in the background."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _start_dial(self, peer: str) -> None:
        if self._node_id != node_of(peer) and not self._closing:
            dial = self._dials[peer] = asyncio.get_running_loop().create_task(self._dial(peer))
            self._dialing.add(dial)
            dial.add_done_callback(self._dialing.discard)

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        """See PeerTransport."""
        connection = self._connections.get(peer)
        if connection is not None and connection.epoch == epoch:
            connection.send(frame)

    async def close(self) -> None:
        """See PeerTransport."""
        self._closing = True
        for task in [*self._dialing, *self._tasks]:
            task.cancel()
        for connection in list(self._connections.values()):
            connection.close()
        for channel in list(self._channels.values()):
            await channel.close()
        await cancel_all([*self._dialing, *self._tasks])

    def channel(self, peer: str) -> grpc.aio.Channel:
        """Returns a channel to a peer; a new one if the last has broken. Raises KeyError if the
        peer has left the cluster."""
        channel = self._channels.get(peer)
        if channel is None:
            channel = self._channels[peer] = self._new_channel(peer, self._peers[peer])
        return channel

    def _new_channel(self, peer: str, address: str) -> grpc.aio.Channel:
        if self._tls is None:
            return grpc.aio.insecure_channel(address, options=OPTIONS)
        return self._tls.channel(address, node_of(peer), OPTIONS)

    def _check_name(self, context: Any, node_id: str) -> None:
        """Raises PeerRefused if the caller's certificate does not name the node that it says it
        is."""
        if self._tls is not None and node_id not in (names := certified_names(context)):
            raise PeerRefused(
                f"{context.peer().rpartition(':')[0]} says that it is node {node_id[:80]!r}, but "
                f"its certificate names {', '.join(map(repr, names)) or 'nobody'}"
            )

    async def _diagnose_tls(self, peer: str, address: str) -> None:
        """Checks a peer that does not answer. Logs the reason if somebody is at its address and TLS
        is the problem."""
        now = asyncio.get_running_loop().time()
        if now - self._tls_checked_at.get(peer, -TLS_CHECK_SECONDS) < TLS_CHECK_SECONDS:
            return
        self._tls_checked_at[peer] = now

        if self._tls is None:
            if await speaks_tls(address):
                self._log_refused(
                    PeerRefused(
                        f"node {peer!r} at {address} speaks TLS, but this node does not: set "
                        "peer_tls_cert, peer_tls_key and peer_tls_ca here"
                    )
                )
            return

        try:
            names = await self._tls.names_at(address)
            if names is not None and node_of(peer) not in names:
                self._log_refused(
                    PeerRefused(
                        f"{address} should be node {peer!r}, but its certificate names "
                        f"{', '.join(map(repr, names)) or 'nobody'}"
                    )
                )
        except TlsInvalid as error:
            self._log_refused(PeerRefused(f"node {peer!r}: {error}"))

    # Connections

    def _open(self, peer: str, hello: Hello) -> _Connection:
        """Takes a connection into use, after checking the hello of the other side. `peer` is the
        node that was called, or "". Raises PeerRefused."""
        if hello.protocol != PROTOCOL:
            raise PeerRefused(
                f"node {hello.node_id!r} speaks peer protocol {hello.protocol}, but this node "
                f"speaks {PROTOCOL}"
            )
        if hello.cluster != self._cluster:
            raise PeerRefused(
                f"node {hello.node_id!r} belongs to cluster {hello.cluster!r}, not "
                f"{self._cluster!r}"
            )
        if why := self._foreign(hello):
            raise PeerRefused(why)
        other = process_id(hello.node_id, hello.process)
        if hello.node_id not in self._nodes or (peer and other != peer):
            raise PeerRefused(f"node {other!r} is not {peer or 'a member of this cluster'!r}")
        if why := self._unfit(hello):
            raise PeerRefused(why)

        process = process_in(hello)
        if process.of > PROCESSES_MAX or process.number not in self._process.partners(process.of):
            raise PeerRefused(
                f"process {other!r} of {process.of} shares no group with process "
                f"{self._process.number} of {self._process.of} here"
            )

        # A node that lost its disk can connect once its old connections have fallen silent.
        earlier_connections = [
            old for old in self._connections.values() if node_of(old.peer) == hello.node_id
        ]
        if any(old.incarnation != hello.incarnation for old in earlier_connections):
            raise PeerRefused(
                f"node {hello.node_id!r} is connected with another store; check whether it is "
                "running twice"
            )
        count_changed = self._processes.get(hello.node_id) != process.of
        for old in earlier_connections:
            if count_changed or old.peer == other:
                self._close(old)
        if count_changed:
            self._processes[hello.node_id] = process.of
            self._update_peers()

        self._epoch += 1
        connection = self._connections[other] = _Connection(other, self._epoch, hello.incarnation)
        assert self._handlers is not None
        log.info("connected to node %s", other)
        self._handlers.connected(other, connection.epoch, hello)
        return connection

    def _log_refused(self, error: PeerRefused) -> None:
        """Logs why a peer is refused. Says the same only once a minute, because refused peers try
        again and again."""
        now, why = asyncio.get_running_loop().time(), str(error)
        if now - self._refused.get(why, -REFUSED_LOG_SECONDS) >= REFUSED_LOG_SECONDS:
            self._refused = {
                text: at for text, at in self._refused.items() if now - at < REFUSED_LOG_SECONDS
            }
            if len(self._refused) < REFUSED_LOG_MAX:
                self._refused[why] = now
                log.error("refused: %s", why)

    def _close(self, connection: _Connection) -> None:
        connection.close()
        if self._connections.get(connection.peer) is connection:
            del self._connections[connection.peer]
            assert self._handlers is not None
            if not self._closing:
                log.info("lost the connection to node %s", connection.peer)
            self._handlers.disconnected(connection.peer, connection.epoch)
            connection.ended.set()
            if self._process_hints:
                asyncio.get_running_loop().call_soon(lambda: self.suggest(self._process_hints))

    async def _read(self, connection: _Connection, read: Any) -> None:
        """Delivers frames until the stream ends, falls silent, or brings one of unknown shape."""
        assert self._handlers is not None
        frame, clock = self._handlers.frame, asyncio.get_running_loop().time
        pause, timeout = 0, self._silence_seconds(connection.peer)

        try:
            async with asyncio.timeout(timeout) as silence:
                renew_at = 0.0  # a new timer for each message would cost as much as reading it
                while not connection.closed and (message := await read()) is not grpc.aio.EOF:
                    if (now := clock()) >= renew_at:
                        renew_at = now + SILENCE_SECONDS / 30
                        timeout = self._silence_seconds(connection.peer) + pause
                        silence.reschedule(renew_at + timeout)

                    for data in message.frames:
                        if (
                            not connection.closed
                            and (announced := frame(connection.peer, connection.epoch, data))
                            is not None
                        ):
                            pause, timeout = announced, timeout - pause + announced
                            silence.reschedule(renew_at + timeout)
        except TimeoutError:
            log.warning("node %s has been silent for %.1f s", connection.peer, timeout)
            self._timeouts.timed_out(connection.peer, clock())
        except ClusterError as error:
            log.warning("node %s: %s", connection.peer, error)
        except grpc.aio.AioRpcError as error:
            # A message that was refused for its size would break every new connection, too. Other
            # errors are not logged, because they come whenever a peer stops.
            if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                log.warning("node %s: %s", connection.peer, error.details())
        finally:
            self._close(connection)

    def _silence_seconds(self, peer: str) -> float:
        return SILENCE_SECONDS * self._timeouts.factor(peer, asyncio.get_running_loop().time())

    async def _wait_before_reverse_dial(self, peer: str) -> None:
        """Waits until a peer that should call this node has not been connected for a while."""
        await asyncio.sleep(REVERSE_DIAL_SECONDS)
        while (connection := self._connections.get(peer)) is not None:
            await connection.ended.wait()
            await asyncio.sleep(REVERSE_DIAL_SECONDS)

    async def _dial(self, peer: str) -> None:
        """Keeps calling a peer, and serves the connection while there is one."""
        backoff = Backoff(RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX)
        while True:
            if self._node_id > node_of(peer):
                await self._wait_before_reverse_dial(peer)

            call: Any = None
            connected = False
            channel = self.channel(peer)
            try:
                call = peer_service_pb2_grpc.PeerServiceStub(channel).Exchange()
                hello = self._hello()
                hello.called = node_of(peer)
                await call.write(ExchangeRequest(hello=hello))
                async with asyncio.timeout(self._silence_seconds(peer)):
                    first = await call.read()
                if first is not grpc.aio.EOF:
                    connection = self._open(peer, first.hello)
                    connected = True
                    backoff.reset()

                    reader = asyncio.get_running_loop().create_task(
                        self._read(connection, call.read)
                    )
                    try:
                        while frames := await connection.take():
                            await call.write(ExchangeRequest(frames=frames))
                    finally:
                        reader.cancel()
                        self._close(connection)

            except PeerRefused as error:
                self._log_refused(error)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.FAILED_PRECONDITION:
                    self._refused_by(peer, error)
            except TimeoutError:
                self._timeouts.timed_out(peer, asyncio.get_running_loop().time())
            except grpc.aio.UsageError, asyncio.InvalidStateError:
                pass
            except asyncio.CancelledError:
                # Also comes if the reader has timed out: it cancels the call, and a write that is
                # stuck in the call then raises this.
                task = asyncio.current_task()
                if task is None or task.cancelling():
                    raise
            finally:
                if call is not None:
                    call.cancel()

            # Uses a new channel next time, which looks the address up again.
            if self._channels.get(peer) is channel:
                del self._channels[peer]
            await channel.close()
            if self._dials.get(peer) is not asyncio.current_task():
                return  # another task has taken over, with new certificates
            if not connected and peer in self._peers:
                self._run_in_background(self._diagnose_tls(peer, self._peers[peer]))
            await asyncio.sleep(backoff.next() * (0.5 + random.random()))  # noqa: S311

    def _refused_by(self, peer: str, error: grpc.aio.AioRpcError) -> None:
        """Logs why a peer refuses this node. The refusal has the peer's hello, so this also logs
        why this node could not work with the peer."""
        self._log_refused(PeerRefused(f"by node {peer!r}: {error.details()}"))
        for key, value in error.trailing_metadata() or ():
            if key == HELLO and isinstance(value, bytes):
                try:
                    hello = Hello.FromString(value)
                except DecodeError:
                    return
                if (
                    hello.cluster == self._cluster
                    and hello.node_id == node_of(peer)
                    and (why := self._unfit(hello))
                ):
                    self._log_refused(PeerRefused(why))

    async def Exchange(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """See peer_service.proto."""
        if self._handlers is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "starting")
        first = await context.read()
        if first is grpc.aio.EOF:
            return
        try:
            hello = self._hello()
            self._check_name(context, first.hello.node_id)
            connection = self._open("", first.hello)
        except PeerRefused as error:
            self._log_refused(error)
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION,
                str(error),
                ((HELLO, hello.SerializeToString()),),
            )
            return

        reader = asyncio.get_running_loop().create_task(self._read(connection, context.read))
        try:
            await context.write(ExchangeResponse(hello=hello))
            while frames := await connection.take():
                await context.write(ExchangeResponse(frames=frames))
        finally:
            reader.cancel()
            self._close(connection)

    # Snapshots

    async def FetchSnapshot(
        self, request: FetchSnapshotRequest, context: Any
    ) -> AsyncIterator[FetchSnapshotResponse]:
        """See peer_service.proto."""
        if request.cluster != self._cluster:
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION, f"this is cluster {self._cluster!r}"
            )
        peer = dict(context.invocation_metadata() or ()).get("spillway-node", "")
        try:
            self._check_name(context, peer)
        except PeerRefused as error:
            self._log_refused(error)
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))

        at = request.position
        position = (
            Position(at.index, at.number, at.checksum, at.rows, at.last_key)
            if request.HasField("position")
            else None
        )
        async with aclosing(self._export(request.group, peer, position)) as chunks:
            async for chunk in chunks:
                yield FetchSnapshotResponse(chunk=chunk)

    async def fetch_snapshot(
        self, peer: str, group: int, position: Position | None
    ) -> AsyncIterator[bytes]:
        """See PeerTransport."""
        address = self._peers.get(process_id(peer, group % self._processes.get(peer, 1)))
        if address is None:
            raise SnapshotBroken(f"node {peer} has left the cluster")

        request = FetchSnapshotRequest(
            group=group,
            cluster=self._cluster,
            position=None
            if position is None
            else SnapshotPosition(
                index=position.index,
                number=position.number,
                checksum=position.checksum,
                rows=position.rows,
                last_key=position.last_key,
            ),
        )
        channel = self._new_channel(peer, address)
        try:
            call: Any = peer_service_pb2_grpc.PeerServiceStub(channel).FetchSnapshot(
                request, metadata=(("spillway-node", self._node_id),)
            )

            while True:
                async with asyncio.timeout(SNAPSHOT_SILENCE_SECONDS):
                    response = await call.read()
                if response is grpc.aio.EOF:
                    break
                if response.chunk:  # an empty one only shows that the sender is alive
                    yield response.chunk
        except TimeoutError:
            raise SnapshotBroken(
                f"node {peer} has been silent for {SNAPSHOT_SILENCE_SECONDS} s"
            ) from None
        except grpc.aio.AioRpcError as error:
            raise SnapshotBroken(f"the stream broke: {error.details()}") from None
        finally:
            await channel.close()

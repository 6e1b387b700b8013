"""Connections to the other processes of the cluster, and streams over them that keep requests in
order.

All calls to peers, apart from Raft's own, get their gRPC channel from `Links`. `reroute` forwards
records and settlements over an `OrderedStream`, because separate calls could overtake each other.
Many requests travel in one gRPC message, a parcel. A `node_id` here may
name any process of a node.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping
from itertools import chain, repeat
from typing import Any, Protocol

import grpc
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.peers.responses import parsed
from spillway.cluster.errors import WireInvalid
from spillway.cluster.transport.grpc import CONNECT_MS_MAX
from spillway.cluster.transport.tls import TlsFiles, TlsInvalid
from spillway.contract.in_flight import WATCH_SECONDS, InFlight
from spillway.contract.limits import FRAME_BYTES_SOFT_MAX
from spillway.contract.processes import node_of
from spillway.peer.v1.erasure_service_pb2_grpc import ErasureServiceStub
from spillway.peer.v1.forward_service_pb2 import Parcel
from spillway.peer.v1.incident_service_pb2_grpc import IncidentServiceStub
from spillway.peer.v1.member_service_pb2 import JoinRequest, JoinResponse
from spillway.peer.v1.member_service_pb2_grpc import MemberServiceStub
from spillway.peer.v1.move_service_pb2_grpc import MoveServiceStub
from spillway.peer.v1.process_service_pb2_grpc import ProcessServiceStub
from spillway.peer.v1.settings_service_pb2_grpc import SettingsServiceStub
from spillway.peer.v1.share_service_pb2_grpc import ShareServiceStub
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub

log = logging.getLogger(__name__)

# How long calls over an abandoned link may take to end by themselves: closing it cancels them.
LINK_GRACE_SECONDS = 5.0
# How long consumers' streams may stay on a channel with former certificates before they are
# reopened.
ROTATED_GRACE_SECONDS = 600.0
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", 16 << 20),
    ("grpc.max_send_message_length", 16 << 20),
    # A node that lost its power ends no connection.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    # Without it, newer gRPC waits a minute for the response to a ping.
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS_MAX),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A node that starts again may have another address.
    ("grpc.dns_min_time_between_resolutions_ms", 500),
    # Nodes reach each other directly, even if the environment names a proxy.
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
]


class Work(Protocol):
    """Something for a shard on its way to another node. Exactly one of the methods is called,
    once."""

    @property
    def shard(self) -> int:
        """The shard that it is for."""

    def responded(self, data: bytes) -> None:
        """Takes the response. If that is not valid, raises WireInvalid before doing anything."""

    def lost(self, why: str) -> None:
        """Is called if the request was sent but got no response, so that it may have taken
        effect."""

    def unsent(self) -> None:
        """Is called if the request never left, so that it is safe to send again."""


class OrderedStream:
    """Sends requests to one process in order, and matches the responses to them.

    It has one streaming call at a time. A node that hangs leaves its connections open. So a call is
    also given up when the node stays silent, and sooner if another node leads the shard now, or
    Raft does not hear from the node either.
    """

    def __init__(self, link: PeerLink, method: str, links: Links) -> None:
        self._link = link
        self._method = method
        self._links = links
        self._out: deque[tuple[bytes, Work]] = deque()
        self._in_flight: InFlight[Work] = InFlight()
        self._wake_writer = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._watch: asyncio.TimerHandle | None = None
        # Completing this future, with the reason, gives up the present call.
        self._hangs: asyncio.Future[str] | None = None

    def send(self, request: bytes, work: Work) -> None:
        """Sends a request; `work` learns what becomes of it."""
        self._out.append((request, work))
        self._wake_writer.set()
        loop = asyncio.get_running_loop()
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._run())
        if self._watch is None:
            self._watch = loop.call_later(WATCH_SECONDS, self._check_silence)

    def silence(self) -> float:
        """Returns for how many seconds no response has come although a request waits."""
        return (
            self._in_flight.silence(asyncio.get_running_loop().time()) if self._in_flight else 0.0
        )

    def _check_silence(self) -> None:
        """Gives up the call if no response is to be expected. It repeats while any request
        waits."""
        loop = asyncio.get_running_loop()
        self._watch = (
            loop.call_later(WATCH_SECONDS, self._check_silence)
            if self._in_flight or self._out
            else None
        )
        if self._hangs is not None and not self._hangs.done():
            alive = self._links.in_touch(self._link.node_id)
            if why := self._in_flight.given_up(loop.time(), self._moved, alive=alive):
                self._hangs.set_result(f"it {why}")

    def _moved(self, work: Work) -> str:
        """Returns a sentence that names the new leader of some work's shard; "" if no other is
        known."""
        leader = self._links.leader_of(work.shard)
        return (
            ""
            if leader in (None, self._link.node_id)
            else f"node {leader} leads shard {work.shard} now"
        )

    async def _run(self) -> None:
        while await self._serve():
            pass

    async def _serve(self) -> bool:
        """Makes one call and waits for its end. Returns True if everything got a response and there
        is a new channel by now."""
        channel = self._link.channel
        why = "the stream ended"
        channel_changed = False
        tasks: list[asyncio.Task[None]] = []
        call: Any = None

        try:
            call = channel.stream_stream(f"/spillway.peer.v1.ForwardService/{self._method}")()
            hangs = self._hangs = asyncio.get_running_loop().create_future()
            reader, writer = tasks = [
                asyncio.create_task(self._read(call, channel)),
                asyncio.create_task(self._write(call, channel)),
            ]
            await asyncio.wait((reader, writer, hangs), return_when=asyncio.FIRST_COMPLETED)
            # The writer returns without an error only when the channel has changed and nothing is
            # in flight.
            channel_changed = (
                not reader.done()
                and not hangs.done()
                and not writer.cancelled()
                and writer.exception() is None
            )
            if hangs.done():
                why = hangs.result()
        except grpc.aio.UsageError as error:  # the channel is closed
            why = str(error)
        finally:
            self._hangs = None
            if call is not None:
                call.cancel()
            for task in tasks:
                task.cancel()

            # The reader's error says more than the writer's, so it comes last and wins.
            for ended in reversed(await asyncio.gather(*tasks, return_exceptions=True)):
                if isinstance(ended, grpc.aio.AioRpcError):
                    why = ended.details() or "broken"
                elif isinstance(ended, Exception):
                    why = str(ended)
                    if not isinstance(
                        ended, (asyncio.InvalidStateError, grpc.aio.UsageError, WireInvalid)
                    ):
                        log.error(
                            "bug in the stream to node %s", self._link.node_id, exc_info=ended
                        )
            if not channel_changed:
                self._give_back(why)
        return channel_changed

    def _give_back(self, why: str) -> None:
        """Returns all work to its senders. What was sent goes first, so that retries keep their
        order."""
        waiting = self._in_flight.take_all()
        out = [work for _, work in self._out]
        self._out.clear()
        for work in waiting:
            # The clients' calls in `reroute` wait until one of these is called. After `lost`,
            # records without a producer id fail, as they may be stored. All else is sent again.
            work.lost(f"node {self._link.node_id}: {why}; the outcome is unknown")
        for work in out:
            work.unsent()

    async def _write(self, call: Any, channel: grpc.aio.Channel) -> None:
        """Sends requests until there is a new channel and everything sent has a response, so
        that no request overtakes another one on the new channel."""
        while True:
            while self._out and self._link.channel is channel:
                await call.write(Parcel(items=self._take()).SerializeToString())
            if self._link.channel is not channel and not self._in_flight:
                return
            self._wake_writer.clear()
            await self._wake_writer.wait()
            if pause := self._links.forwarding_pause():
                await asyncio.sleep(pause)

    def _take(self) -> list[bytes]:
        """Returns the next requests, up to the one that fills a parcel. They count as sent."""
        room = FRAME_BYTES_SOFT_MAX
        requests: list[bytes] = []
        now = asyncio.get_running_loop().time()
        while self._out and room > 0:
            request, work = self._out.popleft()
            self._in_flight.sent(work, now)
            requests.append(request)
            room -= len(request)
        return requests

    async def _read(self, call: Any, channel: grpc.aio.Channel) -> None:
        """Hands each response to its work. In a parcel, a response may overtake others, and
        `skipped` says how many older requests still wait."""
        while (data := await call.read()) is not grpc.aio.EOF:
            # `InFlight` measures silence from here. Without it, a busy stream could be given up, or
            # be reported to `membership.peer_health` as stalled.
            self._in_flight.heard(asyncio.get_running_loop().time())
            for response, skipped in self._responses_in(data):
                if skipped >= len(self._in_flight):
                    raise WireInvalid("it sent a response without a request")
                # The work is removed only afterwards. If its response is invalid, it is then
                # reported as lost with all others.
                self._in_flight.at(skipped).responded(response)
                self._in_flight.remove(skipped)
            # The writer waits for this moment to change to the new channel.
            if not self._in_flight and self._link.channel is not channel:
                self._wake_writer.set()

    def _responses_in(self, data: bytes) -> Iterable[tuple[bytes, int]]:
        """Returns the responses of a parcel, each with the number of requests that it skips, and
        passes on what it says about settings. Raises WireInvalid."""
        parcel = parsed(Parcel, data)
        if parcel.settings_revisions:
            self._links.on_settings_revisions(self._link.node_id, parcel.settings_revisions)
        return zip(parcel.items, chain(parcel.skipped, repeat(0)), strict=False)

    def move(self) -> None:
        """Goes on over the link's new channel."""
        self._wake_writer.set()

    def stop(self) -> None:
        """Ends the stream; what waits is lost."""
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        if self._task is not None:
            self._task.cancel()
            # A task that has not begun, or is ending already, would not give the work back itself.
            self._task.add_done_callback(lambda _: self._give_back("the link has closed"))


class PeerLink:
    """Carries all calls to one other node."""

    def __init__(
        self, node_id: str, address: str, links: Links, tls: TlsFiles | None = None
    ) -> None:
        self.node_id = node_id
        self.address = address
        self._tls = tls
        self._connect()
        self.produce = OrderedStream(self, "Produce", links)
        # Copies of routes have a stream of their own: what is forwarded on the other may wait for
        # copies that come back here.
        self.copies = OrderedStream(self, "Produce", links)
        self.ack = OrderedStream(self, "Ack", links)

    def _connect(self) -> None:
        self.channel = _channel(node_of(self.node_id), self.address, self._tls)
        self.admin = AdminServiceStub(self.channel)
        self.settings = SettingsServiceStub(self.channel)
        self.moves = MoveServiceStub(self.channel)
        self.erasure = ErasureServiceStub(self.channel)
        self.share = ShareServiceStub(self.channel)
        self.cluster = ClusterServiceStub(self.channel)
        self.member = MemberServiceStub(self.channel)
        self.process = ProcessServiceStub(self.channel)
        self.incidents = IncidentServiceStub(self.channel)

    def rotate(self) -> grpc.aio.Channel:
        """Makes a channel with new certificates for all calls that begin from now on. Returns the
        former one, to be closed when its calls have ended."""
        former = self.channel
        self._connect()
        for stream in (self.produce, self.copies, self.ack):
            stream.move()
        return former

    async def close(self, grace: float | None = None) -> None:
        """Ends all calls; those that get a response within `grace` seconds are not cancelled."""
        self.produce.stop()
        self.copies.stop()
        self.ack.stop()
        await self.channel.close(grace)


def _channel(node_id: str, address: str, tls: TlsFiles | None) -> grpc.aio.Channel:
    if tls is None:
        return grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
    return tls.channel(address, node_id, CHANNEL_OPTIONS)


async def channel_at(address: str, tls: TlsFiles | None) -> grpc.aio.Channel:
    """Returns a channel to whichever node is at an address: any with a certificate from the
    cluster's authority will do. Raises Unavailable."""
    if tls is None:
        return _channel("", address, None)
    try:
        names = await tls.names_at(address)
    except TlsInvalid as error:
        raise Unavailable(str(error)) from None
    if not names:
        raise Unavailable(
            f"no response from {address}"
            if names is None
            else f"the certificate at {address} has no DNS name"
        )
    return _channel(names[0], address, tls)


class Links:
    """Opens a link to a node when it is needed, and closes it when the node leaves or moves."""

    def __init__(
        self,
        members: Members,
        in_touch: Callable[[str], bool],
        leader_of: Callable[[int], str | None],
        tls: TlsFiles | None = None,
    ) -> None:
        """`in_touch` returns whether Raft hears from a node, and `leader_of` the id of a shard's
        leader, as far as known: they show whether it is worth waiting for a node."""
        self._members = members
        self.in_touch = in_touch
        self.leader_of = leader_of
        self.forwarding_pause: Callable[[], float] = lambda: 0.0
        """Returns for how many seconds a request waits for others that could share its parcel."""
        self.on_settings_revisions: Callable[[str, Mapping[int, int]], None] = lambda *_: None
        """Is called when a process has told the revisions of the settings in its shards."""
        self._tls = tls
        self._links: dict[str, PeerLink] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self.closed = False
        members.on_change.append(self._follow_members)

    def to(self, node_id: str) -> PeerLink:
        """Returns the link to another process. Raises Unavailable if that has left the cluster, or
        this one stops."""
        if self.closed:
            raise Unavailable("this node is stopping")
        link = self._links.get(node_id)
        if link is None:
            member = self._members.processes.get(node_id)
            if member is None:
                raise Unavailable(f"node {node_id} has left the cluster")
            link = self._links[node_id] = PeerLink(node_id, member.peer_address, self, self._tls)
        return link

    def others_alive(self, shards: int) -> list[str]:
        """Returns the other processes that probably respond. `in_touch` knows a node only by those
        of its processes that share groups with this one. While they are down, another may still
        lead one of the `shards`."""
        leaders = {self.leader_of(shard) for shard in range(1, shards + 1)}
        return [
            name
            for name in self._members.processes
            if name != self._members.process_id and (name in leaders or self.in_touch(name))
        ]

    def stalled(self, seconds: float) -> list[str]:
        """Returns the processes that have left forwarded requests without any response for this
        long."""
        # `membership.peer_health` then tests the path to each, and complains if it is dead.
        return [
            name
            for name, link in self._links.items()
            if max(link.produce.silence(), link.copies.silence(), link.ack.silence()) > seconds
        ]

    def _follow_members(self) -> None:
        """Closes links to nodes that left the cluster or changed address; what waits there is
        passed on or fails."""
        for node_id, link in list(self._links.items()):
            known = self._members.processes.get(node_id)
            if known is None or known.peer_address != link.address:
                del self._links[node_id]
                self.start(link.close(LINK_GRACE_SECONDS))

    def rotate(self) -> None:
        """Takes new certificates into use; what is under way is not lost."""
        for link in self._links.values():
            self.start(link.rotate().close(ROTATED_GRACE_SECONDS))

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs work in the background, until the node stops at the latest."""
        task = asyncio.get_running_loop().create_task(work)
        # asyncio keeps only weak references to tasks, and `close` must find them.
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))
        return task

    async def close(self) -> None:
        """Ends all links."""
        # `reroute` then fails requests instead of retrying, and `to` opens no new link.
        self.closed = True
        for task in list(self._tasks):
            task.cancel()
        for link in list(self._links.values()):
            await link.close()

    async def join_at(
        self, address: str, request: JoinRequest, timeout: float
    ) -> JoinResponse | grpc.aio.AioRpcError:
        """Returns the response of the node at an address, which need not be in the cluster. Raises
        Unavailable if it cannot be trusted."""
        channel = await channel_at(address, self._tls)
        try:
            response: JoinResponse = await MemberServiceStub(channel).Join(request, timeout=timeout)
            return response
        except grpc.aio.AioRpcError as error:
            return error
        finally:
            await channel.close()

"""Tests the streams over which a node passes on requests for shards that other nodes lead."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from spillway.broker.config import Peer
from spillway.broker.core.scheduler import Consumer
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.peers import links
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.lease_proxy import LeaseProxy, Network
from spillway.broker.runtime.peers.links import Links, OrderedStream, PeerLink
from spillway.broker.runtime.peers.node_status import NodeStatus
from spillway.broker.runtime.peers.reroute import Reroute, _Records
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.runtime.requests.calls import Call, RecordBatch
from spillway.broker.runtime.requests.lease_buffers import LeaseBuffer
from spillway.broker.serving import queue_service
from spillway.contract import in_flight as answers
from spillway.peer.v1.forward_service_pb2 import Parcel
from spillway.peer.v1.forward_service_pb2_grpc import (
    ForwardServiceServicer,
    add_ForwardServiceServicer_to_server,
)
from spillway.v1.cluster_service_pb2 import GetNodeStatusRequest, GetNodeStatusResponse
from spillway.v1.cluster_service_pb2_grpc import (
    ClusterServiceServicer,
    add_ClusterServiceServicer_to_server,
)
from spillway.v1.message_pb2 import ItemError
from spillway.v1.queue_service_pb2 import (
    Credit,
    LeaseRequest,
    ProduceRequest,
    ProduceResponse,
    Subscribe,
)
from spillway.v1.queue_service_pb2_grpc import (
    QueueServiceServicer,
    add_QueueServiceServicer_to_server,
)

from testkit.ports import free_ports
from tests.golden import golden
from tests.unit.broker.demand_stream import turns
from tests.unit.broker.node_world import World
from tests.waiting import until


async def test_what_is_sent_over_a_closed_link_fails() -> None:
    """A node that stops closes its links. Whatever is still passed on fails as not sent, and no
    task ends with an error of its own."""
    errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    link = PeerLink("n2", "127.0.0.1:1", Node())
    await link.close()
    unsent: list[str] = []
    link.ack.send(b"", SimpleNamespace(unsent=lambda: unsent.append("item")))  # type: ignore[arg-type]
    task = link.ack._task
    assert task is not None
    await asyncio.wait((task,))
    link.ack._task = None
    del task
    assert unsent == ["item"] and not errors


class Answers:
    """A stream to another node that answers each parcel with a parcel, and then ends."""

    def __init__(self, *answers: list[bytes]) -> None:
        self._answers = [Parcel(items=items).SerializeToString() for items in answers]
        self._asked = asyncio.Semaphore(0)
        self.written: list[list[bytes]] = []

    def __call__(self) -> Answers:
        return self

    async def write(self, request: bytes) -> None:
        """See grpc.aio."""
        self.written.append(list(Parcel.FromString(request).items))
        self._asked.release()

    async def read(self) -> Any:
        """See grpc.aio."""
        await self._asked.acquire()
        return self._answers.pop(0) if self._answers else grpc.aio.EOF

    def cancel(self) -> None:
        """See grpc.aio."""


def stream(answers: Any) -> OrderedStream:
    """Returns a stream of records over a connection."""
    link: Any = SimpleNamespace(
        node_id="n2", channel=SimpleNamespace(stream_stream=lambda method: answers)
    )
    return OrderedStream(link, "Produce", Node())


def batch(records: int) -> RecordBatch:
    """Returns records without a producer id, which must not be sent twice."""
    made = RecordBatch(Call(records, 0, asyncio.get_running_loop(), lambda call: None), "", 0)
    made.names, made.bodies, made.positions = (
        [b"d\0t\0k"] * records,
        [b""] * records,
        list(range(records)),
    )
    return made


NOWHERE: Any = None  # these records may not be sent again
GOOD = ProduceResponse(sequences=[7, 8]).SerializeToString()


@pytest.mark.parametrize(
    "spoilt",
    [
        b"\xff",
        b"",
        ProduceResponse(sequences=[7]).SerializeToString(),
        ProduceResponse(sequences=[7, 0], errors=[ItemError(index=2)]).SerializeToString(),
    ],
)
async def test_work_that_was_answered_with_something_else_is_failed(spoilt: bytes) -> None:
    """If an answer does not fit its request, the outcome of that request is unknown, and so is that
    of all later ones. All of them fail, and none waits for ever."""
    sending = stream(Answers([GOOD, spoilt, GOOD]))
    batches = [batch(2) for _ in range(3)]
    for one in batches:
        sending.send(b"", _Records(NOWHERE, 1, one))
    await asyncio.wait_for(asyncio.gather(*(one.call.done for one in batches)), 5)
    assert batches[0].call.results == [7, 8] and not batches[0].call.errors
    for one in batches[1:]:
        assert [error[0] for error in one.call.errors] == [0, 1]
        assert "the outcome is unknown" in one.call.errors[0][3]


async def test_an_answer_that_nobody_asked_for_ends_the_stream() -> None:
    """An answer without a request ends the stream, as it cannot be assigned to anything."""
    answers = Answers([GOOD], [GOOD])
    sending = stream(answers)
    one, other = batch(2), batch(2)
    sending.send(b"", _Records(NOWHERE, 1, one))
    await asyncio.wait_for(one.call.done, 5)
    answers._asked.release()
    assert sending._task is not None
    await asyncio.wait_for(sending._task, 5)
    sending.send(b"", _Records(NOWHERE, 1, other))  # goes over a new stream, which ends
    await asyncio.wait_for(other.call.done, 5)
    assert other.call.errors


async def test_a_new_channel_is_used_once_the_old_one_has_all_its_responses() -> None:
    """So nothing is overtaken. What waits meanwhile goes in one parcel."""
    other = ProduceResponse(sequences=[9, 10]).SerializeToString()
    old, new = Answers([GOOD]), Answers([other, GOOD])
    sending, batches = stream(old), [batch(2) for _ in range(3)]

    async def write(request: bytes) -> None:
        sending._link.channel = SimpleNamespace(stream_stream=lambda method: new)
        sending.send(b"second", _Records(NOWHERE, 1, batches[1]))
        sending.send(b"third", _Records(NOWHERE, 1, batches[2]))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not new.written
        await Answers.write(old, request)

    old.write = write
    sending.send(b"first", _Records(NOWHERE, 1, batches[0]))
    await asyncio.wait_for(asyncio.gather(*(one.call.done for one in batches)), 5)
    sending.stop()
    assert old.written == [[b"first"]] and new.written == [[b"second", b"third"]]
    assert [one.call.results for one in batches] == [[7, 8], [9, 10], [7, 8]]


async def test_a_response_does_not_wait_for_those_of_other_clients(tmp_path) -> None:
    """A route's message is confirmed only with its copies. Requests that were forwarded behind it
    are answered before it."""
    world = World(tmp_path)
    world.know("d")
    world.route("s", "d")
    world.host.lead()
    requests, responses = asyncio.Queue(), asyncio.Queue()

    async def incoming():
        while True:
            yield await requests.get()

    serving = asyncio.create_task(
        queue_service(world.node, peer=True).produce(
            incoming(), SimpleNamespace(write=responses.put), True
        )
    )
    call = SimpleNamespace(write=requests.put, read=responses.get, cancel=lambda: None)
    node, answered = Node(), []
    sending = OrderedStream(
        SimpleNamespace(
            node_id="n2", channel=SimpleNamespace(stream_stream=lambda _: lambda: call)
        ),
        "Produce",
        node,
    )
    for count, name in enumerate("sdsd", 1):
        sending.send(
            ProduceRequest(records=[{"destination": name}] * count).SerializeToString(),
            SimpleNamespace(
                responded=lambda data, name=name: answered.append(
                    (name, len(ProduceResponse.FromString(data).sequences))
                )
            ),
        )
    for _ in range(3):
        await turns(world)
    assert answered == [("d", 2), ("d", 4), ("s", 1), ("s", 3)]
    assert node.settings_revisions == {"n2": {1: 0, 2: 0}}
    sending.stop()
    serving.cancel()
    world.store.close()


async def test_a_large_forwarded_record_does_not_hold_up_those_behind_it(tmp_path) -> None:
    world = World(tmp_path)
    world.know("d")
    world.host.lead()
    requests = [
        ProduceRequest(
            records=[{"destination": "d", "message": {"payload": bytes(size)}}]
        ).SerializeToString()
        for size in (1 << 20, 10)
    ]

    async def incoming():
        yield Parcel(items=requests).SerializeToString()

    serving = asyncio.create_task(
        queue_service(world.node, peer=True).produce(incoming(), SimpleNamespace(), True)
    )
    await until(lambda: world.node.load.ingress_bytes)
    assert world.node.load.ingress_bytes == sum(map(len, requests)), (
        "both are taken in before anything is committed"
    )
    serving.cancel()
    world.store.close()


class Leader(QueueServiceServicer, ForwardServiceServicer, ClusterServiceServicer):
    """Another node, over a real connection."""

    def __init__(self, port: int = 0) -> None:
        self.leases = 0
        self.leased = asyncio.Event()
        self.answer = asyncio.Event()
        self.asked = asyncio.Event()
        self.server = grpc.aio.server()
        add_QueueServiceServicer_to_server(self, self.server)
        add_ForwardServiceServicer_to_server(self, self.server)
        add_ClusterServiceServicer_to_server(self, self.server)
        self.address = f"127.0.0.1:{self.server.add_insecure_port(f'127.0.0.1:{port}')}"

    async def Lease(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """Opens a stream that never ends."""
        await context.read()
        self.leases += 1
        self.leased.set()
        await asyncio.Event().wait()

    async def Produce(self, request_iterator: Any, context: Any) -> AsyncIterator[Parcel]:  # type: ignore[override]
        """Stores everything once the test says so."""
        async for parcel in request_iterator:
            self.asked.set()
            await self.answer.wait()
            for request in map(ProduceRequest.FromString, parcel.items):
                response = ProduceResponse(sequences=[7] * len(request.records))
                yield Parcel(items=[response.SerializeToString()])

    async def GetNodeStatus(self, request: Any, context: Any) -> GetNodeStatusResponse:  # type: ignore[override]
        """Answers once the test says so."""
        self.asked.set()
        await self.answer.wait()
        return GetNodeStatusResponse(node="n2")


class Members(dict[str, Peer]):
    """The members as node n1 knows them."""

    own = Peer("n1", "", "")
    process_id = "n1"

    def __init__(self) -> None:
        super().__init__(n1=self.own)
        self.processes = self
        self.on_change: list[Any] = []

    def know(self, **addresses: str) -> None:
        """Learns where other nodes are."""
        self.update({name: Peer(name, address, "") for name, address in addresses.items()})
        for follow in self.on_change:
            follow()


class Node:
    """Node n1, which leads nothing. It passes everything on to the leaders that a test names. It is
    also their Standing."""

    def __init__(self, **addresses: str) -> None:
        self.members: Any = Members()
        self.members.know(**addresses)
        self.leader: dict[int, str] = {}
        self.touch = True
        self.looks = 0  # at `touch`
        self.settings_revisions: dict[str, dict[int, int]] = {}
        self.forwarding_pause = lambda: 0.0
        self.on_settings_revisions = self.settings_revisions.__setitem__
        self.links = Links(self.members, self.in_touch, self.leader_of)
        shards = Shards(lambda number: None)
        leaders = Leaders(self.members, self, shards, None)  # type: ignore[arg-type]
        leaders.of = self.leader_of  # type: ignore[method-assign]
        context: Any = SimpleNamespace(config=SimpleNamespace(shards=2))
        self.reroute = Reroute(context, shards, leaders, self.links, self.members)
        self.network = Network(
            self.members,
            self.links,
            self.reroute,
            SimpleNamespace(subscribe=lambda consumer, patterns: None),
        )  # type: ignore[arg-type]

    def in_touch(self, node_id: str) -> bool:
        """See RaftHost."""
        self.looks += 1
        return self.touch

    def leader_of(self, shard: int) -> str | None:
        """See Leaders."""
        return self.leader.get(shard, "n2")

    async def status(self, node_id: str) -> GetNodeStatusResponse | None:
        """Returns what another node says about itself."""
        unused: Any = None
        return await NodeStatus(
            SimpleNamespace(node_id="n1"),
            unused,
            unused,
            self,
            unused,
            unused,
            self.links,
            self.members,
        ).of(node_id)  # type: ignore[arg-type]


@pytest.fixture
async def leaders() -> AsyncIterator[tuple[Leader, Leader]]:
    both = Leader(), Leader()
    for leader in both:
        await leader.server.start()
    yield both
    for leader in both:
        await leader.server.stop(None)


async def test_who_waits_for_an_answer_of_a_node_that_moves_gets_it(
    leaders: tuple[Leader, Leader],
) -> None:
    """When a node changes its address, the link to it is replaced. Whoever waits for an answer over
    the old link still gets it. If the link were closed at once, the waiting tasks would be
    cancelled, and the balance, for one, would end for good."""
    here, there = leaders
    node = Node(n2=here.address)
    asking = asyncio.ensure_future(
        node.links.to("n2").cluster.GetNodeStatus(GetNodeStatusRequest(), timeout=30)
    )
    await asyncio.wait_for(here.asked.wait(), 30)
    node.members.know(n2=there.address)
    there.answer.set()
    await node.links.to("n2").cluster.GetNodeStatus(GetNodeStatusRequest(), timeout=30)
    assert there.asked.is_set()
    here.answer.set()
    assert (await asking).node == "n2"
    await node.links.close()


async def test_a_node_that_is_back_is_asked_though_its_link_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """gRPC waits before it connects again. As soon as Raft hears from a node, the link connects at
    once, and the node is asked."""
    monkeypatch.setattr(
        links,
        "CHANNEL_OPTIONS",
        [("grpc.initial_reconnect_backoff_ms", 1500), ("grpc.min_reconnect_backoff_ms", 1500)],
    )
    port = free_ports(1)[0]
    node = Node(n2=f"127.0.0.1:{port}")
    node.touch = False
    assert await node.status("n2") is None
    leader = Leader(port)
    leader.answer.set()
    await leader.server.start()
    node.touch = True
    found = await node.status("n2")
    assert found is not None and found.node == "n2"
    await node.links.close()
    await leader.server.stop(None)


async def test_leases_of_a_node_that_moves_are_asked_for_where_it_is(
    leaders: tuple[Leader, Leader], monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a node changes its address, leases are asked for at the new one. Only the stream over
    the old link is cancelled, not the task that reads it, which ends when it is told to."""
    monkeypatch.setattr(links, "LINK_GRACE_SECONDS", 0.1)
    here, there = leaders
    node = Node(n2=here.address)
    consumer = Consumer("c")
    proxy = LeaseProxy(
        node.network,
        Subscribe(destinations=["d"]),
        False,
        consumer,
        LeaseBuffer(consumer),
        lambda consumer, messages, size: None,
    )
    proxy.start()
    await asyncio.wait_for(here.leased.wait(), 30)
    node.members.know(n2=there.address)
    await asyncio.wait_for(there.leased.wait(), 30)
    task = proxy._leases["n2"]
    proxy.stop()
    await asyncio.wait((task,), timeout=30)
    assert task.done()
    await node.links.close()


class Full(Answers):
    """A stream to a node that hangs: it takes the first request only."""

    def __init__(self) -> None:
        super().__init__()
        self.requests = 0
        self.room = asyncio.Event()
        self.written: list[LeaseRequest] = []

    async def write(self, request: bytes) -> None:
        """See grpc.aio."""
        self.requests += 1
        if self.requests > 1:
            await self.room.wait()
        self.written.append(LeaseRequest.FromString(request))


async def test_a_node_that_hangs_keeps_no_credit_from_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A consumer's credit is not lost to a node that hangs. What that node should be told adds up
    until it can be sent."""
    full = Full()
    node = Node(n2="127.0.0.1:1")
    monkeypatch.setattr(
        node.links,
        "to",
        lambda node_id: SimpleNamespace(channel=SimpleNamespace(stream_stream=lambda method: full)),
    )
    consumer = Consumer("c")
    given = [0]

    def give_local(consumer: Consumer, messages: int, size: int) -> None:
        given[0] += messages

    proxy = LeaseProxy(
        node.network,
        Subscribe(destinations=["d"], credit=Credit(messages=8, bytes=1 << 20)),
        False,
        consumer,
        LeaseBuffer(consumer),
        give_local,
    )
    proxy.start()
    for _ in range(20):  # the client takes all that this node has, and gives new credit for it
        await until(lambda: given[0] >= 2)
        taken, given[0] = given[0], 0
        assert proxy._admit("n1", taken, taken)
        proxy.credit(taken, taken)
    full.room.set()
    await until(lambda: len(full.written) >= 2)
    assert (
        full.written[0].HasField("subscribe")
        and 0 < sum(w.credit.messages for w in full.written[1:]) <= 8
    )
    proxy.stop()
    await node.links.close()


@pytest.mark.parametrize("producer", ["p", ""])
async def test_nobody_waits_for_a_node_that_hangs_and_leads_no_more(
    leaders: tuple[Leader, Leader], producer: str
) -> None:
    """When a node hangs and another one leads its shard, requests that may be repeated go to the
    new leader. For the others the outcome is unknown, and the caller is told so at once."""
    hangs, leads = leaders
    leads.answer.set()
    node = Node(n2=hangs.address, n3=leads.address)
    sent = batch(2)
    sent.producer = producer
    node.reroute.produce(1, sent)
    await asyncio.wait_for(hangs.asked.wait(), 30)
    node.leader[1] = "n3"
    await asyncio.wait_for(sent.call.done, 30)
    assert leads.asked.is_set() is bool(producer)
    if producer:
        assert sent.call.results == [7, 7] and not sent.call.errors
    else:
        assert "n3 leads shard 1" in golden(sent.call.errors[0][3])
    await node.links.close()


class Stuck(Answers):
    """A stream to a node that hangs: it takes the first request only, and a blocked write does not
    notice that the stream was cancelled."""

    async def write(self, request: bytes) -> None:
        """See grpc.aio."""
        if self._asked.locked():
            self._asked.release()
        else:
            await asyncio.Event().wait()

    async def read(self) -> Any:
        """See grpc.aio."""
        await asyncio.Event().wait()


async def test_what_was_not_sent_to_a_node_that_hangs_goes_on(
    leaders: tuple[Leader, Leader],
) -> None:
    """Requests that were not yet sent to a node that hangs go to the new leaders. For those under
    way the outcome is unknown. If Raft does not hear from the node, it is enough that another node
    leads any of its shards."""
    _, leads = leaders
    leads.answer.set()
    node = Node(n2="127.0.0.1:1", n3=leads.address)
    node.touch = False
    link = node.links.to("n2")
    link.channel = SimpleNamespace(stream_stream=lambda method: Stuck(), close=link.channel.close)  # type: ignore[assignment]
    first, second, third = batch(2), batch(2), batch(2)
    for shard, sent in ((1, first), (2, second), (2, third)):
        node.reroute.produce(shard, sent)
        for _ in range(10):  # so that each has a parcel of its own
            await asyncio.sleep(0)
    node.leader[2] = "n3"
    await asyncio.wait_for(asyncio.gather(*(sent.call.done for sent in (first, second, third))), 30)
    for lost in (first, second):
        assert "n3 leads shard 2" in golden(lost.call.errors[0][3])
    assert third.call.results == [7, 7] and not third.call.errors
    await node.links.close()


async def test_nobody_waits_for_a_node_that_raft_does_not_hear_of(
    leaders: tuple[Leader, Leader], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that Raft does not hear from may have lost its power, so that its connection never
    ends. Requests to it fail soon. A node that Raft hears from is just busy, and is waited for."""
    monkeypatch.setattr(answers, "MOVED_SECONDS_MAX", 0.1)
    monkeypatch.setattr(answers, "DEAD_SECONDS_MAX", 0.2)
    hangs, _ = leaders
    node = Node(n2=hangs.address)
    sent = batch(2)
    node.reroute.produce(1, sent)
    await asyncio.wait_for(hangs.asked.wait(), 30)
    node.looks = 0
    # WATCH_SECONDS apart, which is more than both limits.
    await until(lambda: node.looks >= 3 or sent.call.errors)
    assert not sent.call.errors
    node.touch = False
    await asyncio.wait_for(sent.call.done, 30)
    assert "the outcome is unknown" in golden(sent.call.errors[0][3])
    await node.links.close()


async def test_a_node_that_stops_makes_no_links() -> None:
    """A node that stops opens no new links. What it passes on then fails as if there were no
    leader, and nobody meets a closed channel."""
    node = Node(n2="127.0.0.1:1")
    node.links.to("n2")
    await node.links.close()
    with pytest.raises(Unavailable, match="this node is stopping"):
        node.links.to("n2")
    leaders: list[str | None] = []
    node.reroute._with_leader(1, leaders.append)
    assert leaders == [None]

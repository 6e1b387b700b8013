"""Runs callers of Send, Receive and Settle. They keep no numbers, credit or sessions, so the nodes must keep the promises for them."""
from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import grpc
from spillway.v1 import simple_service_pb2 as pb
from spillway.v1.message_pb2 import ERROR_CODE_STALE_TOKEN, ERROR_CODE_UNAVAILABLE
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_EXTEND,
    OUTCOME_REJECT,
    OUTCOME_RELEASE,
    OUTCOME_RETRY,
    LeasedMessage,
    LeasedRun,
)
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub

from tests.simulation.cluster.clients import REPLY_SECONDS, Client, Sent, Source
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World


async def _call(client: Client, method: str, request: Any) -> Any:
    """Makes a call as through a load balancer, which knows the dead nodes only once the faults are over. Returns None if it fails."""
    world = client.world
    names = [name for name in world.names if world.calm and world.nodes[name].started] or world.names
    try:
        return await getattr(SimpleServiceStub(client.channels[client.rnd.choice(names)]), method)(request, timeout=REPLY_SECONDS)
    except grpc.aio.AioRpcError as error:
        if error.code() in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL, grpc.StatusCode.INVALID_ARGUMENT):
            raise Violation("bug", f"{method}: {error.code().name}: {error.details()}") from None
    await asyncio.sleep(client.rnd.uniform(0.01, 0.5))
    return None


class Sender(Source):
    """Makes one Send call at a time. Either it gives all records dedup ids and repeats those that fail, or it sends each once."""

    def __init__(self, world: World, name: str, queues: list[tuple[str, str, str]], count: int) -> None:
        super().__init__(world, name, queues, count, ordered=True)
        self.repeats = self.rnd.random() < 0.6

    @property
    def done(self) -> bool:
        """See Source."""
        return not self.left and not self.pending

    async def run(self) -> None:
        """Sends everything."""
        rnd, world = self.rnd, self.world
        while self.left:
            if not world.calm:
                await asyncio.sleep(rnd.expovariate(1 / world.options.pause))
            self.pending.extend(self.draw() for _ in range(min(self.left, rnd.choice((1, 3, 12)))))
            if self.repeats:
                for sent in self.pending:
                    sent.record.dedup_id = sent.record.message.payload.rstrip(b".").decode()
            while self.pending:
                await self._send(list(self.pending))

    async def _send(self, batch: list[Sent]) -> None:
        world = self.world
        response = await _call(self, "Send", pb.SendRequest(records=[sent.record for sent in batch], list_errors=True))
        errors = {error.index: error.code for error in response.errors} if response else dict.fromkeys(range(len(batch)))
        for i, sent in enumerate(batch):
            if i not in errors:
                world.counts["sent by single calls"] += 1
                world.acknowledged(self, sent, response.receipts[i].sequence or 1)
            elif self.repeats:
                continue
            elif errors[i] in (None, ERROR_CODE_UNAVAILABLE):
                world.late_payloads.add(sent.record.message.payload)
            else:
                world.refused_payloads.add(sent.record.message.payload)
            self.pending.remove(sent)
        if errors:
            await asyncio.sleep(self.rnd.uniform(0.02, 0.3))


class Receiver(Client):
    """Receives and settles in a loop. Once the faults are over it acknowledges everything. With a worker's name its leases outlast the run,
    so what it lost or left must come back by that name."""

    def __init__(self, world: World, name: str, pattern: str) -> None:
        super().__init__(world, name)
        self.pattern = pattern
        self.worker = self.rnd.choice(("", name))

    async def run(self) -> None:
        """Consumes for ever."""
        rnd, world = self.rnd, self.world
        while True:
            most = 200 if world.calm else rnd.choice((1, 5, 40))
            request = pb.ReceiveRequest(destination=self.pattern, messages_max=most, worker=self.worker,
                                        wait={"seconds": rnd.choice((0, 3))}, lease_duration={"seconds": 3600 if self.worker else 2})
            if (response := await _call(self, "Receive", request)) is None:
                continue
            if len(response.messages) > most:
                raise Violation("credit", f"{self.process.name} asked for {most} messages, and got {len(response.messages)}")
            for one in response.messages:
                world.counts["received by single calls"] += 1
                world.delivered(self, _run(one))
            if response.messages and (world.calm or rnd.random() >= world.options.hang):
                await self._settle(list(response.messages))

    async def _settle(self, messages: list[pb.ReceivedMessage]) -> None:
        rnd, world = self.rnd, self.world
        succeeds = world.calm or rnd.random() < world.options.success
        outcome = OUTCOME_ACK if succeeds else rnd.choice((OUTCOME_RETRY, OUTCOME_REJECT, OUTCOME_RELEASE, OUTCOME_EXTEND))
        request = pb.SettleRequest(handles=[one.handle for one in messages], outcome=outcome, list_errors=True)
        for _ in range(rnd.choice((1, 1, 1, 2))):
            if (response := await _call(self, "Settle", request)) is None:
                continue
            errors = {error.index: error.code for error in response.errors}
            for i, one in enumerate(messages):
                if i not in errors:
                    world.settled(self, _shard(one), one.fencing_token, outcome, one.sequence)
                elif errors[i] == ERROR_CODE_STALE_TOKEN:
                    world.over(_shard(one), one.fencing_token)


def _shard(one: pb.ReceivedMessage) -> int:
    return int(one.handle.partition("-")[0], 16)


def _run(one: pb.ReceivedMessage) -> LeasedRun:
    return LeasedRun(shard=_shard(one), fencing_token=one.fencing_token, destination=one.destination, tenant=one.tenant, key=one.key,
                     messages=[LeasedMessage(sequence=one.sequence, message=one.message)])

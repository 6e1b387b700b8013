"""Runs producers, consumers and operators that use Spillway's own client, as applications do. Only
the network, the clock and chance are simulated."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import grpc
from spillway.broker.services.rpc.meta_leader import BEHIND_SECONDS
from spillway.client import (
    Admin,
    AlreadyExists,
    BufferFull,
    Client,
    Closed,
    Consumer,
    ConsumerState,
    Destination,
    DestinationNotFound,
    GateCause,
    InvalidArgument,
    LeasedRun,
    OutcomeUnknown,
    OverBudget,
    PartialFailure,
    Producer,
    Receipt,
    Record,
    ResourceExhausted,
    SendTimeout,
    Settlement,
    SpillwayError,
    StaleLease,
    Unavailable,
)
from spillway.client.admin.convert import destination_from_pb, route_from_pb
from spillway.client.consumer import consumer as consumer_module
from spillway.client.consumer import lease_streams
from spillway.client.lanes import record_type
from spillway.client.net import retry, security
from spillway.contract import ids
from spillway.v1 import admin_service_pb2 as admin_pb
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_RELEASE,
    AckRequest,
    Credit,
    LeaseRequest,
    LeaseResponse,
    Subscribe,
)
from spillway.v1.queue_service_pb2 import LeasedRun as LeasedRunProto
from spillway.v1.queue_service_pb2 import Settlement as SettlementProto

from tests.protections import ALL_PROTECTIONS
from tests.simulation.cluster import clients
from tests.simulation.cluster.backups import shard_in
from tests.simulation.cluster.budgets import FULL
from tests.simulation.cluster.clients import Sent, Source
from tests.simulation.cluster.loop import PROCESS, Process
from tests.simulation.cluster.node import START_MS, Secrets
from tests.simulation.cluster.rpc import EOF, Channel
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World


UNANSWERED_MAX = 60  # records of a producer without an outcome
HELD_MAX = 8  # runs that the handlers of a consumer have at a time
PATIENT_SECONDS = 3600.0  # a producer that is closed waits for all its records
HASTY_SECONDS = 0.1  # or it gives up those that are not stored soon


class _Application(clients.Client):
    """What all applications have: a clock that may be wrong, and pauses."""

    MAY_RAISE = (
        SpillwayError,
        grpc.aio.AioRpcError,
        asyncio.InvalidStateError,
        TimeoutError,
        Violation,
    )

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.skew_seconds = self.rnd.choice((0.0, 0.0, -20.0, -1.5, 1.5, 20.0))

    def client(self) -> Client:
        """Returns a client that knows all nodes."""
        addresses = [f"{name}:1" for name in self.world.names]
        self.rnd.shuffle(addresses)
        return Client(addresses)

    def task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a task in this process. An unexpected error of the task ends the run."""
        task = asyncio.get_running_loop().create_task(coroutine)
        task.add_done_callback(self._ended)
        return task

    def stall(self) -> None:
        """Pauses the process now and then."""
        if not self.world.calm and self.rnd.random() < 0.01:
            self.world.counts["applications paused"] += 1
            self.world.loop.pause(self.process, self.rnd.choice((0.05, 0.5, 2.0, 6.0)))


class ProducingApplication(Source, _Application):
    """Sends in all the ways that a Producer offers. Checks that each record gets one of the
    documented outcomes, and that this outcome is true. Records with a dedup id are sent until they
    are stored."""

    def __init__(
        self, world: World, name: str, queues: list[tuple[str, str, str]], count: int
    ) -> None:
        super().__init__(world, name, queues, count, ordered=True)
        self._finished = False
        self._hasty = False
        self._doubtful: set[bytes] = set()
        """Payloads that the present producer may still send, although nobody waits for them."""
        self._again: deque[Sent] = deque()
        """Records with a dedup id that have to be sent again."""

    @property
    def done(self) -> bool:
        """See Source."""
        return self._finished

    @property
    def unsent(self) -> int:
        """Returns how many records still have to be sent, for the first time or again."""
        return self.left + len(self._again)

    async def run(self) -> None:
        """Sends everything, with one Producer after another."""
        rnd, world = self.rnd, self.world
        async with self.client() as client:
            while self.unsent:
                hasty = not world.calm and rnd.random() < 0.1
                async with client.producer(
                    linger=rnd.choice((0.0, 0.0, 0.02)),
                    in_flight_bytes_max=rnd.choice((2000, 64 << 20)),
                    producer_id=rnd.choice((None, self.process.name)),
                    close_timeout=HASTY_SECONDS if hasty else PATIENT_SECONDS,
                ) as producer:
                    await self._send_some(producer, rnd.choice((5, 40, self.unsent)))
                    if rnd.random() < 0.2:
                        await producer.flush()
                    elif rnd.random() < 0.8:
                        while self.pending:
                            await asyncio.sleep(0.02)
                    self._hasty = hasty
                await asyncio.sleep(0.1)  # whoever waits for an outcome gets it
                self._hasty = False
                if hasty:
                    world.late_payloads |= self._doubtful
                self._doubtful.clear()
                if self.pending:
                    raise Violation(
                        "bug",
                        f"{self.process.name} closed its producer, and {len(self.pending)} "
                        "records have no outcome",
                    )
        self._finished = True

    async def _send_some(self, producer: Producer, count: int) -> None:
        rnd, world = self.rnd, self.world
        until = max(0, self.unsent - count)
        while self.unsent > until:
            if not world.calm:
                await asyncio.sleep(rnd.expovariate(1 / world.options.pause))
                self.stall()
            while len(self.pending) >= UNANSWERED_MAX:
                await asyncio.sleep(0.02)
            timeout = None if world.calm or rnd.random() < 0.9 else rnd.choice((0.02, 0.5, 4.0))
            what = rnd.random()
            if what < 0.4:
                self._cancel_some(self.task(self._send(producer, self._next(), timeout)))
                await asyncio.sleep(0)  # makes sure that it is handed in before the next one
            elif what < 0.7:
                records = [self._next() for _ in range(min(self.unsent, rnd.choice((2, 5, 30))))]
                if records:
                    self._cancel_some(self.task(self._send_many(producer, records, timeout)))
                    await asyncio.sleep(0)
            elif what < 0.95:
                self._send_nowait(producer, self._next())
                if self._again:
                    await asyncio.sleep(0.01)  # there may have been no room
            else:
                await producer.flush()

    def _cancel_some(self, sending: asyncio.Task[None]) -> None:
        if not self.world.calm and self.rnd.random() < 0.05:
            asyncio.get_running_loop().call_later(
                self.rnd.choice((0.0, 0.002, 0.3)), sending.cancel
            )

    def _next(self) -> Sent:
        """Returns a new record, or one that has to be sent again."""
        if self._again and (not self.left or self.rnd.random() < 0.5):
            self.world.counts["sends repeated"] += 1
            sent = self._again.popleft()
        else:
            sent = self.draw()
            if sent.record.dedup_id and self.rnd.random() < 0.1:
                self._repeat(sent)
        self.pending.append(sent)
        return sent

    def _repeat(self, sent: Sent) -> None:
        """Sends a record again until it is known to be stored. Its place in the queue is then not
        checked, as nobody knows which copy counts."""
        self.world.late_payloads.add(sent.record.message.payload)
        self._again.append(sent)

    @staticmethod
    def _fields(sent: Sent) -> dict[str, Any]:
        """Returns the arguments that all ways to send have in common."""
        record = sent.record
        return {
            "destination": record.destination,
            "payload": record.message.payload,
            "tenant": record.tenant,
            "key": record.key,
            "id": record.message.id,
            "delay": record.delay.ToTimedelta().total_seconds()
            if record.HasField("delay")
            else None,
            "ttl": record.ttl.ToTimedelta().total_seconds() if record.HasField("ttl") else None,
            "dedup_id": record.dedup_id,
        }

    async def _send(self, producer: Producer, sent: Sent, timeout: float | None) -> None:
        try:
            receipt = await producer.send(**self._fields(sent), lane=self.lane, timeout=timeout)
        except SpillwayError as error:
            self._failed(sent, error)
        except asyncio.CancelledError:
            self._cancelled([sent])
        else:
            self._stored(sent, receipt)

    async def _send_many(
        self, producer: Producer, records: list[Sent], timeout: float | None
    ) -> None:
        kind = record_type(self.lane)
        try:
            receipts: Sequence[Receipt | None] = await producer.send_many(
                [kind(**self._fields(sent)) for sent in records], timeout=timeout
            )
            errors: Mapping[int, SpillwayError] = {}
        except PartialFailure as failure:
            receipts, errors = failure.receipts, failure.errors
        except (SendTimeout, Closed) as error:  # raised before any record was handed in
            receipts, errors = [None] * len(records), dict.fromkeys(range(len(records)), error)
        except asyncio.CancelledError:
            self._cancelled(records)
            return
        for i, (sent, receipt) in enumerate(zip(records, receipts, strict=True)):
            if (receipt is None) != (i in errors):
                raise Violation(
                    "bug",
                    f"record {i} of {self.process.name} has receipt {receipt} and error "
                    f"{errors.get(i)!r}",
                )
            if receipt is not None:
                self._stored(sent, receipt)
            else:
                self._failed(sent, errors[i])

    def _send_nowait(self, producer: Producer, sent: Sent) -> None:
        try:
            future = producer.send_nowait(**self._fields(sent), lane=self.lane)
        except BufferFull, Unavailable:
            self.world.counts["sends without room"] += 1
            self._refused(sent)
            return

        def concluded(done: asyncio.Future[Receipt]) -> None:
            error = done.exception()
            try:
                if error is None:
                    self._stored(sent, done.result())
                elif isinstance(error, SpillwayError):
                    self._failed(sent, error)
                else:
                    raise error
            except Exception as wrong:
                self.world.failed(wrong)

        future.add_done_callback(concluded)

    def _stored(self, sent: Sent, receipt: Receipt) -> None:
        self.pending.remove(sent)
        # It has the sequence of the first record.
        known = receipt.duplicate and bool(sent.record.dedup_id)
        if receipt.shard != sent.shard or (
            bool(receipt.sequence) == receipt.duplicate and not known
        ):
            raise Violation("bug", f"{receipt} for a record of shard {sent.shard}")
        if receipt.duplicate:
            self.world.counts["receipts of duplicates"] += 1
        self.world.acknowledged(self, sent, receipt.sequence or 1)

    def _cancelled(self, records: list[Sent]) -> None:
        """Counts cancelled sends. Their records may be stored if they were sent before."""
        self.world.counts["sends cancelled"] += len(records)
        for sent in records:
            self._unknown(sent)

    def _failed(self, sent: Sent, error: SpillwayError) -> None:
        """Notes a failed record. Only a time limit, a budget or a closed producer may cause this,
        because all destinations exist and no node forgets a producer."""
        if isinstance(error, SendTimeout):
            self.world.counts["sends timed out"] += 1
        elif (
            isinstance(error, OverBudget)
            and self.world.options.budgets
            and sent.record.destination in (FULL, *self.world.targets)
        ):
            self.world.counts["sends over budget"] += 1
        elif isinstance(error, OutcomeUnknown) and self.world.options.budgets:
            # Behind a record that was refused when it was sent again.
            self.world.counts["sends in doubt beside a budget"] += 1
        elif isinstance(error, Closed):
            self.world.counts["sends turned away at the end"] += 1
        elif isinstance(error, OutcomeUnknown) and self._hasty:
            self.world.counts["sends given up at the end"] += 1
        else:
            raise Violation(
                "bug", f"a record of {self.process.name} failed: {type(error).__name__}: {error}"
            )
        if isinstance(error, OutcomeUnknown) or (
            isinstance(error, SendTimeout) and error.outcome_unknown
        ):
            self._unknown(sent)
        else:
            self._refused(sent)

    def _unknown(self, sent: Sent) -> None:
        """Notes that a record may be stored, now or later."""
        self.pending.remove(sent)
        if sent.record.dedup_id:
            self._repeat(sent)
        elif self.world.options.budgets:  # after a refusal the producer may go on under a new id
            self.world.late_payloads.add(sent.record.message.payload)
        else:
            self._doubtful.add(sent.record.message.payload)

    def _refused(self, sent: Sent) -> None:
        """Notes that the client says that a record is not stored."""
        self.pending.remove(sent)
        if sent.record.dedup_id:
            self._repeat(sent)
        else:
            self.world.refused_payloads.add(sent.record.message.payload)


class ConsumingApplication(_Application):
    """Takes runs, and settles them in all the ways that a Consumer offers. Once the faults are over
    it acknowledges everything. It may be killed, and another one then takes its place."""

    def __init__(self, world: World, name: str, patterns: list[str]) -> None:
        super().__init__(world, name)
        self.patterns = patterns
        self.lasting = self.rnd.random() < 0.5
        """Whether the same consumer must continue by itself once the faults are over. Otherwise a
        new one takes its place."""
        self.consumer: Consumer | None = None

    async def run(self) -> None:
        """Consumes for ever, with one Consumer after another."""
        rnd, world = self.rnd, self.world
        while True:
            async with self.client() as client:
                while True:
                    calm = world.calm
                    async with client.consumer(
                        self.patterns,
                        name=self.process.name,
                        credit_messages=200 if calm or self.lasting else rnd.choice((1, None, 40)),
                        run_messages_max=0 if calm else rnd.choice((0, 0, 1, 3)),
                        lease_seconds=rnd.choice((None, 1.0, 2.0, 5.0)),
                        lease_total_max=3600.0 if calm else rnd.choice((3.0, 3600.0)),
                        on_stale=self._stale,
                    ) as consumer:
                        self.consumer = consumer
                        await self._consume(consumer, calm)
                        self.consumer = None
                    if not calm and rnd.random() < 0.3:
                        break
            await asyncio.sleep(rnd.uniform(0.01, 0.4))

    @property
    def unwell(self) -> str:
        """Returns what is wrong with its consumer now, or "". Once all is delivered and all nodes
        run, nothing may be wrong."""
        consumer = self.consumer
        if consumer is None:
            return f"{self.process.name} has no consumer"
        credits = consumer.credits
        well = (
            consumer.state is ConsumerState.CONSUMING
            and not consumer._held.live
            and not credits.messages_out
            and (not credits.bytes_out and consumer.handout.prefetch.waiting <= 1)
        )
        return "" if well else repr(consumer)

    async def _consume(self, consumer: Consumer, calm: bool) -> None:
        """Consumes until chance ends it or the faults are over. A lasting consumer goes on after
        that."""
        rnd, world = self.rnd, self.world
        handlers: dict[asyncio.Task[None], None] = {}

        def over() -> bool:
            return calm != world.calm and not self.lasting

        left = rnd.choice((5, 30, 100))
        while (left or world.calm) and not over():
            left = max(0, left - 1)
            self.stall()
            if not world.calm and rnd.random() < 0.01:
                world.later(0.0, self._kill)
            run = await consumer.next_run(timeout=0.5)
            if run is None:
                continue
            world.delivered(self, run._pb)
            handler = self.task(self._handle(run))
            handlers[handler] = None
            handler.add_done_callback(lambda done: handlers.pop(done, None))
            while (
                len(handlers) >= (1 if not world.calm and rnd.random() < 0.5 else HELD_MAX)
                and not over()
            ):
                await asyncio.wait(list(handlers), timeout=0.1, return_when=asyncio.FIRST_COMPLETED)
        if not calm and rnd.random() < 0.5:
            return  # leaves while handlers are still at work
        while handlers and not over():
            await asyncio.wait(list(handlers), timeout=0.1)

    def _kill(self) -> None:
        """Kills the process with everything that it had. Another one starts soon."""
        world = self.world
        world.counts["applications killed"] += 1
        world.trace("kill", self.process.name, "")
        world.loop.kill(self.process)
        world.rpc.died(self.process)
        self.process = Process(self.process.name, self.MAY_RAISE)
        self.consumer = None
        world.later(self.rnd.uniform(0.1, 1.0), lambda: self.start(self.run()))

    async def _handle(self, run: LeasedRun) -> None:
        """Settles a run: as a whole, by prefixes or message by message."""
        rnd, world = self.rnd, self.world
        if not world.calm and rnd.random() < world.options.hang:
            world.counts["handlers that hang"] += 1
            # The consumer extends the lease, up to its limit.
            await asyncio.sleep(rnd.choice((1.5, 4.0, 8.0)))
        elif not world.calm:
            await asyncio.sleep(rnd.choice((0.0, 0.001, 0.02, 0.2 if rnd.random() < 0.1 else 0.0)))
        try:
            if world.calm:
                await self._told(run.ack(), run.messages[-1].sequence)
            elif rnd.random() < world.options.success:
                await rnd.choice(
                    (self._ack_all, self._ack_prefixes, self._ack_messages, self._ack_unawaited)
                )(run)
            else:
                await self._end(run)
        except Closed:
            world.counts["settlements of a closed consumer"] += 1

    async def _ack_all(self, run: LeasedRun) -> None:
        await self._told(run.ack(), run.messages[-1].sequence)

    async def _ack_unawaited(self, run: LeasedRun) -> None:
        run.ack()

    async def _ack_prefixes(self, run: LeasedRun) -> None:
        at = 0
        while at < run.count and not run.ended:
            at = self.rnd.randint(at + 1, run.count)
            await self._told(run.ack(run.messages[at - 1].sequence), run.messages[at - 1].sequence)
            if self.rnd.random() < 0.2 and not run.ended:
                await self._told(run.extend(self.rnd.choice((None, 1.0, 3.0))))

    async def _ack_messages(self, run: LeasedRun) -> None:
        """Acknowledges messages in random order. The client sends the acknowledgements in the right
        one."""
        messages = list(run.messages)
        self.rnd.shuffle(messages)
        for message in messages:
            async with message:
                await asyncio.sleep(self.rnd.choice((0.0, 0.0, 0.01)))
        if self.rnd.random() < 0.5:
            await asyncio.sleep(0.05)

    async def _end(self, run: LeasedRun) -> None:
        rnd = self.rnd
        if run.count > 1 and rnd.random() < 0.5:
            upto = run.messages[rnd.randrange(run.count - 1)].sequence
            acked = run.ack(upto)
            if rnd.random() < 0.5:
                await self._told(acked, upto)
        if run.ended:
            return
        delay = rnd.choice((None, 0.001, 0.05, 1.0))
        settlement = rnd.choice(
            (
                lambda: run.retry(delay, "simulated"),
                lambda: run.throttled(delay),
                lambda: run.down(delay),
                lambda: run.reject("simulated"),
                run.release,
            )
        )()
        self.world.counts[f"outcome {settlement.outcome}"] += 1
        if rnd.random() < 0.7:
            await self._told(settlement)

    async def _told(self, settlement: Settlement, acked: int = 0) -> None:
        """Waits for a settlement's outcome. `acked` is the last sequence that it acknowledges."""
        run = settlement.run
        ended = settlement.done  # ended by this process itself
        try:
            await settlement
        except StaleLease as error:
            if not ended:
                self._stale(run, error)
        else:
            self.world.settled(
                self,
                run.shard,
                run.fencing_token,
                settlement.outcome,
                acked if settlement.outcome == OUTCOME_ACK else settlement.sequence,
            )

    def _stale(self, run: LeasedRun, error: SpillwayError) -> None:
        """Notes that the broker calls a lease over. Reports violations itself, because the consumer
        would take an error that is raised here for a bug of the application."""
        if isinstance(error, StaleLease):
            try:
                self.world.over(run.shard, run.fencing_token)
            except Violation as violation:
                self.world.failed(violation)
        elif not isinstance(error, Closed):
            self.world.failed(
                Violation(
                    "bug", f"{self.process.name} cannot settle: {type(error).__name__}: {error}"
                )
            )


class OperatingApplication(_Application, clients.Operator):
    """An operator that uses the client's Admin."""

    ACTIONS = (
        *clients.Operator.ACTIONS,
        "get",
        "list",
        "gates",
        "dead letters",
        "tenants",
        "backup",
    )
    RATE = 4.0

    async def create(
        self, destinations: list[admin_pb.Destination], routes: list[admin_pb.Route]
    ) -> None:
        """See Operator."""
        async with self.client() as client:
            for destination in map(destination_from_pb, destinations):
                await self._until_done(partial(client.admin.create_destination, destination))
            for route in map(route_from_pb, routes):
                await self._until_done(partial(client.admin.create_route, route))

    async def _until_done(self, call: Callable[[], Coroutine[Any, Any, object]]) -> None:
        while True:
            try:
                await call()
            except AlreadyExists:
                return  # the answer to an earlier attempt was lost
            except Unavailable:
                self.world.counts["operator: again"] += 1
                await asyncio.sleep(self.rnd.uniform(0.05, 0.5))
            else:
                return

    async def _open(self, destination: admin_pb.Destination) -> None:
        async with self.client() as client:
            await self._until_done(
                partial(
                    client.admin.update_destination,
                    destination_from_pb(destination),
                    remove=ALL_PROTECTIONS,
                )
            )
            await self._until_done(partial(client.admin.resume, destination.name))

    async def run(self) -> None:
        """See Operator."""
        async with self.client() as self._client:
            await super().run()

    async def _act(self, what: str, name: str) -> None:
        """See Operator. The only expected errors are Unavailable, and that a redrive finds no dead
        letter or no room."""
        try:
            await self._ask(self._client, what, name)
        except Unavailable:
            self.world.counts["operator: unavailable"] += 1
        except ResourceExhausted:
            if (what, name, self.world.options.budgets) != ("redrive", FULL, True):
                raise
        except DestinationNotFound as error:
            if what != "redrive" or "dead letter" not in str(error):
                raise

    async def _ask(self, client: Client, what: str, name: str) -> None:
        admin = client.admin
        match what:
            case "update":
                wanted = destination_from_pb(self.world.draw_destination(self.rnd, name))
                stored, found = await self._read_back(
                    client,
                    admin.update_destination(wanted, remove=ALL_PROTECTIONS),
                    admin.get_destination(name),
                )
                self._same(wanted, stored)
                if found is not None:
                    self._same(stored, found)
            case "get":
                await admin.get_destination(name)
            case "list":
                found = [destination.name async for destination in admin.list_destinations()]
                if found != sorted(d.name for d in self.world.destinations):
                    raise Violation("bug", f"there are destinations {found}")
            case "pause":
                _, paused = await self._read_back(
                    client, admin.pause(name, reason="simulated"), self._paused(admin, name)
                )
                if paused is False:
                    raise Violation("bug", f"{name!r} was paused, and is not")
            case "resume":
                _, paused = await self._read_back(
                    client, admin.resume(name), self._paused(admin, name)
                )
                if paused is True:
                    raise Violation("bug", f"{name!r} was resumed, and is paused")
            case "redrive":
                done = False
                async for progress in admin.redrive_dead_letters(name, messages_per_second=1000):
                    done = progress.done
                if not done:
                    raise Violation("bug", "a redrive ended before it was done")
            case "purge":
                await admin.purge(name, whole_destination=True)
            case "unpark":
                await admin.unpark(name)
            case "stats":
                await admin.destination_stats(name)
            case "peek":
                await admin.peek(name, "t0", "k0")
            case "explain":
                await admin.explain(name)
            case "gates":
                async for _ in admin.list_gates(name):
                    pass
            case "dead letters":
                async for _ in admin.list_dead_letters(name):
                    pass
            case "tenants":
                await admin.top_tenants(name)
            case "backup":
                with TemporaryDirectory() as directory:
                    await self._back_up(client, Path(directory, "backup"))

    async def _back_up(self, client: Client, directory: Path) -> None:
        """Takes a backup. It must have everything that was acknowledged before it began, and match
        the log."""
        acks = list(self.world.acks)
        manifest = await client.cluster.back_up(directory)
        self.world.counts["backups"] += 1
        for group in manifest.groups:
            if group.group:
                index_of = self.world.observers[group.group].index_of
                last = max(
                    (
                        index_of.get(sequence, 0)
                        for _, sent, sequence in acks
                        if sent.shard == group.group
                    ),
                    default=0,
                )
                if group.index < last:
                    raise Violation(
                        "I1",
                        f"a backup has shard {group.group} as of entry {group.index}, and {last} "
                        "was acknowledged before",
                    )
                self.world.observers[group.group].restored(group.index, shard_in(directory, group))

    async def _read_back[T, U](
        self, client: Client, change: Coroutine[Any, Any, T], read: Coroutine[Any, Any, U]
    ) -> tuple[T, U | None]:
        """Makes a change, and reads it back. Returns both results. The second is None if it may be
        outdated, because another node answered, or one that has restarted, or that could not learn
        of the change in time."""
        assert client._router is not None
        # A node may restart while its response is under way, so starts are counted from here.
        router, began, starts = client._router, self.world.loop.now, self._starts()
        try:
            changed = await change
            soon, address = self.world.loop.now - began < BEHIND_SECONDS, router.answered
            found = await read
        finally:
            read.close()
        node = address.partition(":")[0]
        is_same_process = router.answered == address and self._starts()[node] == starts[node]
        return changed, found if soon and is_same_process else None

    def _starts(self) -> Counter[str]:
        """Returns how often the processes of each node were started."""
        return Counter(
            {name: sum(one.life for one in node.family) for name, node in self.world.nodes.items()}
        )

    @staticmethod
    async def _paused(admin: Admin, name: str) -> bool:
        return any(
            [
                gate.cause is GateCause.PAUSED and gate.tenant is None
                async for gate in admin.list_gates(name)
            ]
        )

    @staticmethod
    def _same(wanted: Destination, found: Destination) -> None:
        """Checks that a destination has the wanted policy. Fields that were left open have
        defaults."""
        of, there = asdict(wanted.policy), asdict(found.policy)
        if other := {
            field: (value, there[field])
            for field, value in of.items()
            if value is not None and value != there[field]
        }:
            raise Violation(
                "bug", f"destination {wanted.name!r} has other policies than were stored: {other}"
            )


class DrainingApplication(_Application, clients.Drainer):
    """Drains nodes and takes them back with the client's Cluster."""

    async def _call(self, method: str, name: str) -> bool:
        """See Drainer."""
        async with self.client() as client:
            try:
                await (client.cluster.drain if method == "DrainNode" else client.cluster.undrain)(
                    name
                )
            except Unavailable:
                return False
            except InvalidArgument:
                return True
        self.world.counts[f"members: {'drain' if method == 'DrainNode' else 'undrain'}"] += 1
        return True


class LeavingApplication(_Application):
    """After the faults consumers come, take something or nothing, and leave properly or not. What
    they did not take must be free a moment later. Leases last so long that they cannot have
    expired."""

    DESTINATION = "left"
    QUEUES = 4
    RECORDS = 24
    VISITS = 10
    STAYS = (0.0, 0.001, 0.01, 0.06, 0.15)  # in seconds
    SOON_SECONDS = 1.0
    LEASE_SECONDS = 600.0

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.finished = False
        self.left = self.RECORDS

    async def run(self) -> None:
        """Sends messages, lets some consumers come and leave, and then takes everything."""
        rnd = self.rnd
        async with self.client() as client:
            async with client.producer(producer_id=self.process.name) as producer:
                await producer.send_many(
                    [
                        Record(
                            self.DESTINATION,
                            f"{self.DESTINATION}/p0/{n}".encode(),
                            key=str(n % self.QUEUES),
                        )
                        for n in range(1, self.RECORDS + 1)
                    ]
                )
            for _ in range(self.VISITS):
                await rnd.choice((self._visit, self._plain_visit))(client)
                await self._look()
            async with client.consumer(
                self.DESTINATION, lease_seconds=self.LEASE_SECONDS
            ) as consumer:
                while self.left and (run := await consumer.next_run(timeout=60)):
                    self.world.delivered(self, run._pb)
                    await run.ack()
                    self.left -= len(run)
        self.finished = True

    async def _visit(self, client: Client) -> None:
        rnd = self.rnd
        async with client.consumer(
            self.DESTINATION,
            credit_messages=rnd.choice((1, 5, 40)),
            run_messages_max=rnd.choice((0, 1)),
            lease_seconds=self.LEASE_SECONDS,
        ) as consumer:
            await asyncio.sleep(rnd.choice(self.STAYS))
            if rnd.random() < 0.3 and (run := await consumer.next_run(timeout=3.0)):
                self.world.delivered(self, run._pb)
                await run.ack(run.messages[0].sequence)
                self.left -= 1

    async def _plain_visit(self, client: Client) -> None:
        if self.rnd.random() < 0.5:
            await self._visit_plainly(self.channel(), 1, None)
        else:
            await self._visit_plainly(
                self.channel(), self.rnd.choice((1, 5, 40)), self.rnd.choice(self.STAYS)
            )

    async def _visit_plainly(self, channel: Channel, credit: int, stay: float | None) -> None:
        """Visits as a plain client. Either takes a run, has no credit for another, and hangs up. Or
        says after `stay` seconds that it wants no more, and takes what still comes."""
        takes = stay is None
        lease = channel.stream_stream(lease_streams.METHOD)()
        subscribe = Subscribe(
            destinations=[self.DESTINATION],
            credit=Credit(messages=credit, bytes=clients.CREDIT_BYTES),
        )
        subscribe.lease_duration.FromMilliseconds(int(self.LEASE_SECONDS * 1000))
        await lease.write(LeaseRequest(subscribe=subscribe).SerializeToString())
        if not takes:
            await asyncio.sleep(stay)
            await lease.done_writing()
        runs: list[LeasedRunProto] = []
        try:
            while True:
                async with asyncio.timeout(0.05 if takes and runs else 60):
                    frame = await lease.read()
                if frame is EOF:
                    break
                runs += LeaseResponse.FromString(frame).runs
                if (beyond := sum(len(run.messages) for run in runs) - credit) > 0:
                    raise Violation(
                        "credit",
                        f"{self.process.name} was sent {beyond} messages beyond its credit",
                    )
        except TimeoutError:
            if not runs:
                raise
        lease.cancel()
        ack = self.channel().stream_stream("/spillway.v1.QueueService/Ack")()
        for run in runs:
            self.world.delivered(self, run)
            await ack.write(
                AckRequest(
                    settlements=[
                        SettlementProto(
                            shard=run.shard,
                            fencing_token=run.fencing_token,
                            sequence=run.messages[0].sequence,
                            outcome=OUTCOME_RELEASE,
                        )
                    ]
                ).SerializeToString()
            )
            async with asyncio.timeout(60):
                await ack.read()
        ack.cancel()

    async def _look(self) -> None:
        """Waits until no visitor has a lease any more. Raises Violation if that takes too long.
        Short leases are those of a consumer that was killed before the visits, and whose node has
        not noticed that yet."""
        world = self.world
        until = world.loop.now + self.SOON_SECONDS
        while left := world.leased(self.DESTINATION.encode(), self.LEASE_SECONDS / 10):
            if world.loop.now >= until:
                raise Violation(
                    "left behind",
                    f"{left} are leased {self.SOON_SECONDS} s after the last consumer has gone",
                )
            await asyncio.sleep(0.02)


class _Errors(logging.Handler):
    """Makes every error that the client logs a failure of the run."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        """See logging.Handler."""
        why = f": {record.exc_info[1]!r}" if record.exc_info else ""
        self._world.failed(Violation("bug", f"the client says: {record.getMessage()}{why}"))


@contextmanager
def logged(world: World) -> Iterator[None]:
    """Hides all log output while a world runs. Errors that clients log are failures."""
    log, errors = logging.getLogger("spillway"), _Errors(world)
    client = logging.getLogger("spillway.client")
    before, log.propagate = log.propagate, False
    quiet = logging.NullHandler()
    log.addHandler(quiet)
    client.addHandler(errors)
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
        client.removeHandler(errors)
        log.removeHandler(quiet)
        log.propagate = before


@contextmanager
def underneath(world: World) -> Iterator[None]:
    """Replaces what the client uses of the system while a world runs."""
    rnd = random.Random(f"applications {world.seed}")
    secrets = Secrets(rnd)
    of_world = (*world.producers, *world.consumers, world.operator, world.drainer, world.leaver)
    applications = {
        client.process.name: client for client in of_world if isinstance(client, _Application)
    }

    def now() -> float:
        process = PROCESS.get()
        assert process is not None
        return START_MS / 1000 + world.loop.now + applications[process.name].skew_seconds

    with (
        patch.object(security, "grpc", world.rpc.module()),
        patch.object(ids, "secrets", secrets),
        patch.object(
            consumer_module, "time", SimpleNamespace(time=now, time_ns=lambda: int(now() * 1e9))
        ),
        patch("spillway.client.net.topology.random", rnd),
        patch.object(retry.Backoff.__init__, "__defaults__", (rnd.random,)),
    ):
        yield

"""Tests that a handler continues the trace of its message, however it takes and settles it."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
from opentelemetry import baggage, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from spillway.client import Client, InvalidArgument, Record, Retry, Worker, sync

from tests.unit.client.serving import serving

# The trace of each job, and whether it is sampled. One without a trace follows each other one.
TRACES = {b"sampled": (1, 1), b"none": None, b"unsampled": (2, 0), b"none again": None}


def record_of(payload, key):
    if TRACES[payload] is None:
        return Record("d", payload, key=key)
    number, flags = TRACES[payload]
    headers = {
        "traceparent": f"00-{number:032x}-{7:016x}-{flags:02x}",
        "spillway-baggage": f"user={number}",
    }
    return Record("d", payload, key=key, headers=headers)


class Scene:
    """Has a worker's tracer provider, and notes the trace in which each job is handled."""

    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.address = ""
        self.seen = {}

    def client(self, kind=Client):
        return kind(self.address, tracer_provider=self.provider)

    def handle(self, message):
        """Returns whether it was the last job."""
        self.seen[message.payload] = current()
        return len(self.seen) == len(TRACES)

    def spans(self, name):
        return [span for span in self.exporter.get_finished_spans() if span.name == name]


def current():
    context = trace.get_current_span().get_span_context()
    return context.trace_id, context.trace_flags.sampled, baggage.get_baggage("user")


@pytest.fixture
async def scene():
    async with serving(shards=1) as (cluster, client):
        made = Scene()
        made.address, made.producer = cluster.addresses[0], client.producer()
        yield made


async def with_blocks(scene, consumer):
    async for message in consumer:
        async with message:
            if scene.handle(message):
                break


async def with_methods(scene, consumer):
    async for message in consumer:
        message.ack()  # The trace stays, even if the work comes second.
        if scene.handle(message):
            break


async def with_next_message(scene, consumer):
    for _ in TRACES:
        message = await consumer.next_message()
        scene.handle(message)
        message.run.ack(message)


async def with_blocks_in_runs(scene, consumer):
    while len(scene.seen) < len(TRACES):
        for message in (await consumer.next_run()).messages:
            async with message:
                scene.handle(message)


async def with_a_task_each(scene, consumer):
    """Each task inherits the trace of the message before its own, and the last one ends first."""

    async def handle(taken, go):
        await go.wait()
        async with taken[0]:
            scene.handle(taken[0])

    tasks = []
    for _ in TRACES:
        taken, go = [], asyncio.Event()
        tasks.append((asyncio.create_task(handle(taken, go)), go))
        taken.append(await consumer.next_message())
    for task, go in reversed(tasks):
        go.set()
        await task


def in_a_consumer(way):
    async def consume(scene):
        async with scene.client() as client:
            async with client.consumer("d", credit_messages=8) as consumer:
                await way(scene, consumer)
            assert current() == (0, False, None)

    return pytest.param(consume, id=way.__name__)


def blocking(block):
    def consume(scene):
        with scene.client(sync.Client) as client:
            with client.consumer("d") as consumer:
                for message in consumer:
                    with message if block else nullcontext():
                        is_last = scene.handle(message)
                    if not block:
                        message.ack()
                    if is_last:
                        break
            assert current() == (0, False, None)

    return pytest.param(lambda scene: asyncio.to_thread(consume, scene), id=f"blocking-{block}")


def in_a_worker(is_async):
    async def consume(scene):
        def plain(message):
            if scene.handle(message):
                worker.drain()

        async def awaiting(message):
            plain(message)

        worker = Worker("d", awaiting if is_async else plain, concurrency=1, client=scene.client())
        await worker.serve()

    return pytest.param(consume, id=f"worker-{'tasks' if is_async else 'threads'}")


@pytest.mark.parametrize(
    "consume",
    [
        in_a_consumer(with_blocks),
        in_a_consumer(with_methods),
        in_a_consumer(with_next_message),
        in_a_consumer(with_blocks_in_runs),
        in_a_consumer(with_a_task_each),
        blocking(block=True),
        blocking(block=False),
        in_a_worker(is_async=True),
        in_a_worker(is_async=False),
    ],
)
async def test_a_handler_is_in_the_trace_of_its_own_message(scene, consume):
    await scene.producer.send_many([record_of(payload, "k") for payload in TRACES])
    await consume(scene)
    assert scene.seen == {
        b"sampled": (1, True, "1"),
        b"none": (0, False, None),
        b"unsampled": (2, False, "2"),
        b"none again": (0, False, None),
    }
    [process], [ack] = scene.spans("process d"), scene.spans("ack d")
    assert (process.context.trace_id, process.parent.span_id, ack.context.trace_id) == (1, 7, 1)


@pytest.mark.parametrize("kind", [Client, sync.Client])
async def test_a_run_is_handled_in_its_first_trace(scene, kind):
    await scene.producer.send_many([record_of(payload, "k") for payload in (b"none", b"sampled")])

    def blocking():
        with scene.client(kind) as client, client.consumer("d", credit_messages=8) as consumer:
            next(consumer.runs())
            return current()

    async def awaiting():
        async with scene.client() as client, client.consumer("d", credit_messages=8) as consumer:
            await anext(consumer.runs())
            return current()

    assert await (awaiting() if kind is Client else asyncio.to_thread(blocking)) == (1, True, "1")


async def test_an_outcome_that_has_waited_stays_in_its_own_trace(scene):
    await scene.producer.send_many([record_of(one, "k") for one in (b"unsampled", b"sampled")])
    async with scene.client() as client, client.consumer("d", credit_messages=8) as consumer:
        for message in reversed((await consumer.next_run()).messages):
            async with message:
                pass
    assert [span.context.trace_id for span in scene.spans("ack d")] == [1]


@pytest.mark.parametrize(("error", "events"), [(KeyError(), ["exception"]), (Retry(), [])])
async def test_only_an_unexpected_exception_is_an_event(scene, error, events):
    await scene.producer.send_many([record_of(b"sampled", "k")])
    async with (
        scene.client() as client,
        client.consumer("d") as consumer,
        await consumer.next_message(),
    ):
        raise error
    [span] = scene.spans("process d")
    assert [event.name for event in span.events] == events and not span.status.is_ok


async def test_a_provider_may_be_set_after_the_client_is_in_use(scene, monkeypatch):
    async with Client(scene.address) as client, client.consumer("d") as consumer:
        producer = client.producer()
        await producer.send("d", b"before")
        async with await consumer.next_message() as message:
            assert not message.headers
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: scene.provider)
        await producer.send("d", b"after")
        async with await consumer.next_message():
            trace_id, *_ = current()
    assert [span.context.trace_id for span in scene.spans("send d")] == [trace_id]


@pytest.mark.parametrize("wrong", [{"payload": None}, {"headers": [("a", "b")]}, {"headers": 7}])
async def test_tracing_does_not_hide_what_is_wrong_with_a_record(scene, wrong):
    async with scene.client() as client:
        with pytest.raises(InvalidArgument) as error:
            await client.producer().send(**{"destination": "d", "payload": b""} | wrong)
        assert [error.value.field] == list(wrong)

"""Tests `Worker` with plain and async handlers, against a cluster in this process."""

import asyncio
import contextlib
import sys
import threading

import pytest
from spillway.client import Client, InvalidArgument, Record, SpillwayError, Worker
from spillway.client.worker import threads
from spillway.v1 import queue_service_pb2 as q

from tests.unit.client.serving import serving
from tests.waiting import until

ACK, RETRY, RELEASE = q.OUTCOME_ACK, q.OUTCOME_RETRY, q.OUTCOME_RELEASE


@contextlib.asynccontextmanager
async def working(handler, *jobs, **options):
    """Yields the worker, its task, and a function that counts the settlements of an outcome."""
    async with serving() as (cluster, client):
        async with client.producer() as producer:
            await producer.send_many([Record("d", job.encode(), key=job) for job in jobs])
        worker = Worker("d", handler, client=Client(client._seeds), **options)
        task = asyncio.create_task(worker.serve())
        try:
            yield worker, task, lambda kind: sum(one[0] == kind for one in cluster.settlements)
        finally:
            worker.drain()
            await asyncio.wait([task])


def as_kind(kind, plain):
    async def handler(message):
        plain(message)

    return plain if kind == "plain" else handler


@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize(
    "end", [sys.exit, lambda: next(iter(())), lambda: throw(KeyboardInterrupt)]
)
async def test_no_job_ends_the_worker(kind, end):
    def handle(message):
        if message.attempt == 1:
            end()

    async with working(as_kind(kind, handle), "a", concurrency=1) as (_, task, count):
        await until(lambda: count(ACK))
        assert count(RETRY) == 1
    task.result()


def throw(kind):
    raise kind


async def test_jobs_run_side_by_side_up_to_the_concurrency():
    gate, running = threading.Event(), []

    def handle(message):
        running.append(message)
        gate.wait()

    async with working(handle, *"abcde", concurrency=3) as (worker, task, count):
        await until(lambda: len(running) == 3)
        assert not worker.unready()
        worker.drain()
        assert worker.unready() and not task.done()
        gate.set()
        await task
        assert count(ACK) == len(running) == 3


async def hang(message):
    if message.attempt == 1:
        await asyncio.Event().wait()


def spin(message):
    while message.attempt == 1:
        with contextlib.suppress(Exception):
            sum(range(100))


@pytest.mark.parametrize("handler", [hang, spin])
async def test_a_job_fails_at_its_time_limit(handler, caplog):
    async with working(handler, "a", concurrency=1, time_limit=0.2) as (_, _, count):
        await until(lambda: count(ACK))
    assert count(RETRY) >= 1 and "time limit of 0.2 s" in caplog.text


async def test_a_stuck_thread_is_replaced_and_does_not_go_on(monkeypatch):
    monkeypatch.setattr(threads, "UNWIND_SECONDS", 0)
    lock, stuck, went_on = threading.Lock(), [], []

    def handle(message):
        if message.attempt == 1:
            stuck.append(threading.current_thread())
            lock.acquire()
            went_on.append(message)

    lock.acquire()
    async with working(handle, "a", concurrency=1, time_limit=0.2) as (_, _, count):
        await until(lambda: count(ACK))
        lock.release()
        await until(lambda: not stuck[0].is_alive())
    assert not went_on


async def test_jobs_go_back_without_an_attempt_after_the_drain_timeout():
    began = asyncio.Event()

    async def handle(message):
        began.set()
        await hang(message)

    async with working(handle, "a", drain_timeout=0) as (worker, task, count):
        await began.wait()
        worker.drain()
        with pytest.raises(SpillwayError, match="given back"):
            await task
        assert (count(RELEASE), count(RETRY)) == (1, 0)


async def test_a_handler_that_only_returns_a_coroutine_acknowledges_nothing():
    async with working(lambda message: hang(message), "a") as (_, task, count):
        with pytest.raises(InvalidArgument, match=r"handler.*async def"):
            await task
        assert not count(ACK) and not count(RETRY)


@pytest.mark.parametrize(
    "wrong",
    [{"concurrency": 0}, {"time_limit": 0}, {"drain_timeout": "1"}, {"client": "127.0.0.1:7070"}],
)
def test_a_wrong_option_is_named(wrong):
    with pytest.raises(InvalidArgument, match=next(iter(wrong))):
        Worker("d", print, **wrong)


@pytest.mark.parametrize("handler", [threading.Thread, lambda: None, lambda one, two: None, "f"])
def test_what_could_not_handle_a_job_is_refused(handler):
    with pytest.raises(InvalidArgument, match="handler"):
        Worker("d", handler)

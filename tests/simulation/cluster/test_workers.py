"""Tests on simulated time that prefetching harms no job."""

import asyncio

import pytest
from spillway.broker.core.suspects import Suspects

from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.workers import Work, WorkersWorld

long = pytest.mark.long


def played(work, play):
    world = type("Played", (WorkersWorld,), {"play": play})(1, work)
    world.run()
    return world


async def send(world, name, seconds, tenant="noisy"):
    await world.producer.send("a", b"%f" % seconds, tenant=tenant, key=name, id=name)


@pytest.mark.parametrize(
    "work",
    [
        Work(poisons=1, keys=1, attempts_max=1),
        Work(poisons=3, handlers=16, job_seconds=(0.0, 0.4), processes=2),
        Work(poisons=2, credit=256, keys=5, workers=2, node_kills=1),
    ],
)
def test_only_the_jobs_that_crash_workers_become_dead_letters(work):
    assert WorkersWorld(1, work).run()["workers crashed"] >= 2 + work.poisons


@pytest.mark.parametrize(("credit", "attempts_max", "crashes"), [(None, 4, 4), (1, 1, 1)])
def test_a_job_crashes_as_many_workers_as_it_has_attempts(credit, attempts_max, crashes):
    work = Work(jobs=5, poisons=1, credit=credit, attempts_max=attempts_max)
    assert WorkersWorld(1, work).run()["workers crashed"] == crashes


@long
@pytest.mark.interpreted
def test_the_checker_notices_if_no_suspect_is_isolated(monkeypatch):
    monkeypatch.setattr(Suspects, "has", lambda *_: False)
    with pytest.raises(Violation, match="jobs are done"):
        WorkersWorld(1, Work(poisons=1)).run()


@pytest.mark.parametrize(
    ("nodes", "handlers", "seconds", "keys"),
    [
        (1, 1, 0.05, 1),
        (1, 16, 1.0, 300),
        (3, 1, 1.0, 300),
        pytest.param(1, 1, 0.005, 300, marks=long),
        pytest.param(3, 1, 0.05, 300, marks=long),
        pytest.param(3, 16, 1.0, 20, marks=long),
    ],
)
def test_a_quiet_tenant_waits_for_two_jobs_at_most(nodes, handlers, seconds, keys):
    async def play(world):
        await world.send_backlog()
        world.start_workers()
        await world.until(lambda: world.finished)
        for number in range(12):
            await asyncio.sleep(world.rnd.uniform(0, seconds))
            sent_at, name = world.loop.now, f"quiet {number}"
            await send(world, name, 1.02 * seconds, "quiet")  # Each puts it a little ahead.
            await world.until(lambda name=name: name in world.finished)
            assert world.began[name][0] - sent_at < 2 * seconds + 0.25
        assert len(world.finished) < world.work.jobs

    played(Work(nodes, handlers=handlers, jobs=600, keys=keys, job_seconds=(seconds,)), play)


@pytest.mark.parametrize("keys", [1, 500])
def test_quick_jobs_do_not_wait_for_round_trips(keys):
    async def play(world):
        await world.send_backlog()
        world.start_workers()
        await world.until(world._empty)

    began = played(Work(jobs=500, keys=keys, job_seconds=(0.001,)), play).began.values()
    assert max(began)[0] - min(began)[0] < 1.3 * 500 * 0.001


@pytest.mark.parametrize("credit", [None, 256])
def test_no_job_waits_behind_a_long_one_while_a_worker_is_idle(credit):
    """The first worker has just been quick, so it prefetches even without a fixed credit."""

    async def play(world):
        await world.send_backlog()
        for name, seconds in ("long", 100), *((f"short {n}", 0.2) for n in range(12)):
            await send(world, name, seconds)
        world.start_workers(0)
        await world.until(lambda: "long" in world.began)
        world.start_workers(1)
        await world.until(lambda: len(world.finished) == world.work.jobs + 12)
        assert world.loop.now - world.began["long"][0] < 15

    played(Work(processes=2, workers=2, credit=credit), play)


def test_a_handler_that_collects_messages_gets_whole_runs():
    async def play(world):
        await world.send_backlog()
        async with world.client.consumer("a") as consumer:
            for _ in range(5):
                batch = [await consumer.next_message(5) for _ in range(20)]
                await asyncio.sleep(1)
                await asyncio.gather(*(message.ack() for message in batch))

    played(Work(jobs=100, keys=1), play)


def test_a_prefetched_job_does_not_begin_after_its_purge():
    async def play(world):
        await send(world, "first", 0.3)
        world.start_workers()
        await world.until(lambda: world.began)
        await send(world, "purged", 0)
        await world.until(lambda: len(world.consumers[0].consumer._held.live) == 2)
        await world.client.admin.purge("a", tenant="noisy", key="purged")
        await asyncio.sleep(2)

    assert list(played(Work(credit=256), play).began) == ["first"]


def test_a_rolling_restart_runs_no_job_twice():
    async def play(world):
        await world.send_backlog()
        world.start_workers()
        for worker in world.consumers:
            await asyncio.sleep(0.15)
            world.later(0, lambda worker=worker: worker.start(drain(worker)))
        await asyncio.sleep(0.15)
        assert not world._empty()
        await world.until(world._empty)

    async def drain(worker):
        worker.consumer.drain()

    work = Work(workers=8, handlers=2, jobs=400, keys=40, job_seconds=(0.001, 0.02, 0.2))
    began = played(work, play).began
    assert [len(times) for times in began.values()] == [1] * work.jobs

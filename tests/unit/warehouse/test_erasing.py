"""Tests the passes of erasures, and their turns with loading. The worker is scripted."""

import asyncio
import time
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.contract.plans.tally import Tally
from spillway.system.stores import Directory
from spillway.warehouse import erasing, erasure_list
from spillway.warehouse.cleaning import Cleaning
from spillway.warehouse.erasing import COPIES_PENDING, MORE_FAILURES, Erasing
from spillway.warehouse.erasure_list import ErasureList
from spillway.warehouse.reading import SharedArchive, TenantArchive
from spillway.warehouse.sync import Sync
from spillway.warehouse.worker import Commit, Erase, Expect, Response
from spillway.warehouse.writers.interface import Connection, ErasurePass, Progress

from tests.golden import golden
from tests.warehouse.erasure_cost import Shape, faults_of, measure


class Warehouse:
    """Takes two steps for each pass through its own tables, and one for its copies."""

    def __init__(self, *erasures):
        self.erasures, self.progress = ErasureList("acme"), Progress("acme")
        self.steps, self.failures = [], {False: [], True: []}
        for digest, until_ms in erasures:
            self.erasures.add(digest, until_ms)

    async def ask(self, job):
        if not isinstance(job, Erase):
            return Response()
        self.steps.append(("copies" if job.in_copies else job.after, "".join(job.erasures)))
        after = "" if job.after or job.in_copies else "half"
        return Response(after=after, not_erased=self.failures[job.in_copies])

    async def sync(self, seconds=0):
        """Takes one step of each pass, unless it has time."""
        self.progress = msgspec.json.decode(msgspec.json.encode(self.progress), type=Progress)
        steps = Erasing(self.ask, self.erasures, self.progress)
        deadline = asyncio.get_running_loop().time() + (seconds or -1)
        await steps.in_own_tables(deadline)
        await steps.in_copies(deadline)
        return steps


@pytest.mark.parametrize("digest", ["a", "b"])
async def test_an_erasure_during_a_pass_neither_restarts_it_nor_counts_as_applied(digest):
    warehouse = Warehouse(("a", 10))
    assert (await warehouse.sync()).erased_until_ms == -1
    warehouse.erasures.add(digest, 20)
    second = await warehouse.sync()
    assert second.erased_until_ms == 10 and not second.finished
    assert warehouse.steps == [("", "a"), ("half", "a"), ("copies", "a")]
    third = await warehouse.sync(999)
    assert third.erased_until_ms == 20 and third.finished and not third.not_erased
    assert warehouse.steps[3:] == [("", digest), ("half", digest), ("copies", digest)]


async def test_an_older_erasure_that_becomes_known_late_is_applied_to_all_tables():
    warehouse = Warehouse(("b", 20))
    await warehouse.sync()
    warehouse.erasures.add("a", 10)
    assert (await warehouse.sync()).erased_until_ms == -1
    assert (await warehouse.sync(999)).erased_until_ms == 20
    assert warehouse.steps[2:] == [("", "ab"), ("half", "ab"), ("copies", "ab")]


@pytest.mark.parametrize("in_copies", [False, True])
async def test_a_failure_is_reported_until_a_later_pass_succeeds(in_copies, monkeypatch):
    warehouse = Warehouse(("a", 10))
    warehouse.failures[in_copies] = ["locked"]
    for _ in range(2):
        failed = await warehouse.sync(999)
        assert failed.finished and failed.not_erased == ["locked"]
        assert failed.erased_until_ms == (10 if in_copies else -1)
    warehouse.failures[in_copies] = []
    later = time.time() + erasing.RETRY_SECONDS_MAX + 1
    monkeypatch.setattr(erasing.time, "time", lambda: later)
    repaired = await warehouse.sync(999)
    assert not repaired.not_erased and repaired.erased_until_ms == 10


async def test_the_report_is_short_whatever_fails_and_whatever_is_stored():
    warehouse = Warehouse(("a", 10))
    warehouse.failures[False] = warehouse.failures[True] = [f"{n}{'ü' * 900}" for n in range(9)]
    report = (await warehouse.sync(999)).not_erased
    assert report[-1] == MORE_FAILURES and len("; ".join(report).encode()) < 1300
    warehouse.progress.copies_pass.reported = [f"{n}" * 900 for n in range(20)]
    report = Erasing(warehouse.ask, warehouse.erasures, warehouse.progress).not_erased
    assert len("; ".join(report).encode()) < 1300


async def test_copies_that_are_not_searched_yet_are_reported():
    warehouse = Warehouse(("a", 10))
    steps = Erasing(warehouse.ask, warehouse.erasures, warehouse.progress)
    await steps.in_own_tables(float("inf"))
    assert steps.not_erased == [COPIES_PENDING] and not steps.finished


async def test_a_pass_that_never_ends_does_not_stop_loading(tmp_path):
    shared, jobs = SharedArchive(Directory(tmp_path), None), []
    archive = TenantArchive(shared, "acme")
    shared.erasures_of("acme").add("a", 10)

    async def erasures():
        return shared.erasures_of("acme")

    async def ask(job):
        jobs.append(type(job))
        return Response(after="more")

    archive.erasures = erasures
    sync = Sync(ask, archive, None, -1, Tally())
    await sync.open(Connection("parquet", "dir", "", None, "", "", {}), Cleaning())
    assert not await sync.run(1000)
    assert jobs.count(Erase) == 1 and jobs.count(Commit) == 2


async def test_a_sync_hashes_only_the_erasures_that_are_new(monkeypatch):
    warehouse = Warehouse(*((f"{n:x}", n) for n in range(2000)))
    await warehouse.sync(999)
    warehouse.erasures.add("new", 5000)
    hashed, hash_of = [], erasure_list._hash_of
    monkeypatch.setattr(
        erasure_list, "_hash_of", lambda *one: hashed.append(one[0]) or hash_of(*one)
    )
    await warehouse.sync(999)
    assert set(hashed) == {"new"} and warehouse.steps[-1] == ("copies", "new")


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 6))), st.integers(0, 6))
def test_a_mark_depends_only_on_the_last_erasure_of_each_user_up_to_its_time(erasures, until_ms):
    last = {digest: ms for digest, ms in sorted(erasures) if ms <= until_ms}
    whole, least = Warehouse(*erasures).erasures, Warehouse(*last.items()).erasures
    assert whole.mark(until_ms) == least.mark(until_ms)
    assert whole.between(-1, until_ms) == least.between(-1, until_ms)
    least.add("d", until_ms)
    assert whole.mark(until_ms) != least.mark(until_ms)


@pytest.mark.slow
def test_frequent_erasures_in_many_files_end_within_an_hour_while_events_are_loaded():
    """`make erasure-cost` has 200 times as many files. Here requests are slower instead."""
    shape = Shape(tables=4, files=1300, files_per_user=2, request_seconds=0.2, hours=1.2)
    figures = measure(shape)
    assert not faults_of(figures)
    *_, last = figures.sync_requests
    assert max(requests["get"] for requests in figures.sync_requests) > shape.files
    assert last["get"] < shape.files / 8


@pytest.fixture
async def clock(monkeypatch):
    """Its `seconds` are both the time of day and that of the event loop."""
    made = SimpleNamespace(seconds=10_000.0)
    monkeypatch.setattr(erasing, "time", SimpleNamespace(time=lambda: made.seconds))
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: made.seconds)
    return made


@pytest.mark.parametrize(("step_seconds", "wait_seconds"), [(0, 0), (2, 80), (100, 3600)])
async def test_a_failed_pass_rests_twenty_times_as_long_as_it_took_and_an_hour_at_most(
    clock, step_seconds, wait_seconds
):
    warehouse = Warehouse(("a", 0))
    warehouse.failures[False], ask = ["locked"], warehouse.ask

    async def slowly(job):
        clock.seconds += step_seconds * (isinstance(job, Erase) and not job.in_copies)
        return await ask(job)

    warehouse.ask = slowly
    await warehouse.sync(999)
    retry_at_ms = int(clock.seconds + wait_seconds) * 1000
    ended = ErasurePass(tried_until_ms=0, reported=["locked"], retry_at_ms=retry_at_ms)
    assert warehouse.progress.own_pass == ended
    clock.seconds += wait_seconds
    assert (await warehouse.sync(999)).finished and len(warehouse.steps) == 3
    clock.seconds += 0.01
    await warehouse.sync(999)
    assert len(warehouse.steps) == 5


@pytest.mark.parametrize(("age_seconds", "finished"), [(599.5, True), (600, False)])
async def test_a_sync_that_has_completed_a_pass_leaves_young_erasures_to_the_next(
    clock, age_seconds, finished
):
    warehouse = Warehouse(("a", 10))
    await warehouse.sync()
    warehouse.erasures.add("b", int((clock.seconds - age_seconds) * 1000))
    steps = Erasing(warehouse.ask, warehouse.erasures, warehouse.progress)
    assert await steps.in_own_tables(0) is True and not steps.finished
    assert await steps.in_copies(0) is True and steps.finished is finished
    assert await steps.in_copies(0) is False
    assert not Erasing(warehouse.ask, warehouse.erasures, warehouse.progress).finished


async def test_the_worker_hears_of_the_erasures_that_are_not_applied_yet():
    warehouse, jobs = Warehouse(("a", 10)), []
    await warehouse.sync(999)
    warehouse.erasures.add("b", 20)
    ask = warehouse.ask
    warehouse.ask = lambda job: jobs.append(job) or ask(job)
    for _ in range(2):
        await warehouse.sync()
    expected = Expect(warehouse.erasures.between(10, 20))
    assert [job for job in jobs if not isinstance(job, Erase)] == [expected]


async def test_a_stored_time_beyond_all_erasures_hides_no_later_one():
    warehouse = Warehouse()
    warehouse.progress.own_pass.tried_until_ms = 99
    await warehouse.sync(999)
    warehouse.erasures.add("a", 10)
    assert (await warehouse.sync(999)).erased_until_ms == 10


async def test_each_pass_names_two_failures_once_and_says_that_there_are_more():
    warehouse = Warehouse(("a", 10))
    warehouse.failures = {False: ["a", "b", "a"], True: ["c", "€" * 99]}
    assert (await warehouse.sync(999)).not_erased == ["a", "b", "c", "€" * 93]
    warehouse = Warehouse(("a", 10))
    warehouse.failures[False] = ["x" * 281, "b", "c"]
    assert (await warehouse.sync()).not_erased == ["x" * 280, "b", golden(MORE_FAILURES)]
    assert "copies" in golden(COPIES_PENDING)

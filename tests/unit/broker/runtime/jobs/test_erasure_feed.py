"""Tests that a caller who follows ListErasures misses nothing, and what that costs."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from spillway.broker.core import erasure as x
from spillway.broker.core.shard import erasure_changes
from spillway.broker.core.shard.erasures import Erasures
from spillway.broker.runtime.jobs.erasure import driver, feed
from spillway.broker.runtime.peers import leaders
from spillway.cluster.machine import Role
from spillway.contract.hashing import digest_of, shard_of_tenant
from spillway.peer.v1.erasure_service_pb2 import ReadFeedResponse
from spillway.v1.erasure_pb2 import ListErasuresRequest

from tests.unit.broker.node_world import Refused

HOME = shard_of_tenant(b"\0t", 2)


def apply(world, step):
    """Applies an operation a millisecond later, as the driver would."""
    world.now += 1
    world.node.shards[shard_of_tenant(b"\0" + step.tenant, 2)].leader.erasures.propose([step])
    world.host.turn()


def file(world, *keys, tenant=b"t", suppress=False):
    apply(world, x.File(tenant, list(keys), suppress))


def finish(world, *keys, tenant=b"t"):
    erasures = world.node.shards[shard_of_tenant(b"\0" + tenant, 2)].state.erasures
    digests = [digest_of(tenant, key) for key in keys]
    apply(
        world,
        x.Finish(
            tenant,
            [
                (x.Order(one, erasures.record(tenant, one).number, False), 0, x.no_counts())
                for one in digests
            ],
        ),
    )


def erase(world, *keys, **fields):
    file(world, *keys, **fields)
    finish(world, *keys, tenant=fields.get("tenant", b"t"))


def restart(world):
    """Makes all shards forget what they have only in memory."""
    for shard in world.node.shards.values():
        shard.checkpoint()
        shard.reload()
        shard.role_changed(Role.LEADER, shard.term, "n1")


def users(count, prefix=b"u"):
    return [b"%b%d" % (prefix, i) for i in range(count)]


def finished(*keys, tenant="t"):
    return {(tenant, digest_of(tenant.encode(), key)): True for key in keys}


def running(*keys):
    return dict.fromkeys(finished(*keys), False)


class Follower:
    """Follows one cursor."""

    def __init__(self, world, cursor=""):
        self.world, self.cursor, self.more, self.last = world, cursor, True, []

    async def page(self):
        """Returns (tenant, digest) -> whether it has finished."""
        page = await self.world.admin("ListErasures", ListErasuresRequest(cursor=self.cursor))
        self.cursor, self.more, self.last = page.cursor, page.more, page.erasures
        return {(one.tenant, one.digest): one.HasField("erase_time") for one in page.erasures}

    async def rest(self, between=lambda: None):
        """Returns the same for all pages up to the end."""
        found = await self.page()
        for _ in range(100):
            if not self.more:
                return found
            between()
            found |= await self.page()
        raise AssertionError("the pages do not end")


@pytest.fixture
async def follower(leader):
    """Has reached the end of a cluster without erasures."""
    made = Follower(leader)
    assert await made.rest() == {}
    return made


@pytest.fixture(params=["from memory", "by a scan"])
def later(request, leader, follower):
    """Returns a function that reads the follower's next pages."""

    async def rest():
        if request.param == "by a scan":
            restart(leader)
        return await follower.rest()

    return rest


@pytest.fixture
def small_pages(monkeypatch):
    for name in ("LISTED_MAX", "SCAN_ROWS", "SCAN_PAGE"):
        monkeypatch.setattr(feed, name, 4)


def test_a_digest_never_changes():
    """Rows and archives have it, and the API describes it."""
    assert (
        digest_of(b"acme", b"user-1").hex() == "f229b31efe9c7315ce2206e0a837d2a0"
        and digest_of(b"acme", b"") == b""
    )


async def test_an_erasure_comes_when_it_is_requested_and_when_it_has_finished(
    leader, follower, later
):
    """So does a second one of the same user. Those that finished long before are not repeated."""
    erase(leader, b"old")
    file(leader, b"ada")
    assert await later() == finished(b"old") | running(b"ada")
    for _ in range(2):
        requested = leader.now
        leader.now += 10
        finish(leader, b"ada")
        assert await later() == finished(b"ada")
        assert [
            (one.request_time.ToMilliseconds(), one.erase_time.ToMilliseconds())
            for one in follower.last
        ] == [(requested, leader.now)]
        file(leader, b"ada")
        assert await later() == running(b"ada")


async def test_changes_in_the_millisecond_of_a_cursor_come(leader, later):
    """A shard's time also stands still while its leader's clock is behind."""
    file(leader, b"ada")
    await later()
    leader.now -= 5000
    erase(leader, b"bob")
    assert (await later()).items() >= finished(b"bob").items()


async def test_a_tenant_stands_in_for_the_users_whose_records_it_removes(leader, follower, later):
    """A user whose erasure still runs keeps its own record."""
    file(leader, b"ada", b"bob")
    assert await later() == running(b"ada", b"bob")
    file(leader, x.WHOLE)
    finish(leader, b"ada")
    finish(leader, x.WHOLE)
    assert (found := await later()).items() >= finished(
        x.WHOLE
    ).items() and not found.keys() & finished(b"ada").keys()
    finish(leader, b"bob")
    assert (await later()).items() >= finished(b"bob").items()
    assert await Follower(leader).rest() == finished(x.WHOLE, b"bob")


async def test_little_news_costs_no_scan_and_no_entry(leader, follower, monkeypatch):
    """That also holds for a leader that was a follower when the change came."""
    erase(leader, *users(30))
    await follower.rest()
    monkeypatch.delattr(Erasures, "records")
    erase(leader, b"ada")
    leader.node.shards[HOME].role_changed(Role.FOLLOWER, 1, "n2")
    leader.host.lead(HOME)
    leader.host.turn()
    entries = dict(leader.host.indexes)
    assert await follower.page() == finished(b"ada") and len(follower.last) == 1
    assert await follower.page() == {} and not follower.more and leader.host.indexes == entries


@pytest.mark.usefixtures("small_pages")
async def test_pages_are_bounded_and_have_all(leader, follower):
    wanted = {}
    for tenant in ("", "t", "a", "b", "c"):
        for key in users(9):
            erase(leader, key, tenant=tenant.encode())
        wanted |= finished(*users(9), tenant=tenant)
    for one in (follower, Follower(leader)):
        sizes = []
        assert await one.rest(lambda one=one, sizes=sizes: sizes.append(len(one.last))) == wanted
        assert len(sizes) > 5 and max(sizes) < 8


@pytest.mark.usefixtures("small_pages")
async def test_a_scan_ends_though_memory_has_only_the_changes_of_one_page(leader):
    """A tenant that erases without a break does not keep a caller from the end."""
    erase(leader, *users(30))
    follower, new, changes = Follower(leader), [], leader.node.shards[HOME].state.erasures.changes

    def between():
        changes.shrink()
        new.append(b"new%d" % len(new))
        erase(leader, new[-1])

    assert await follower.rest(between) == finished(*users(30), *new) and len(new) > 5


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_row_that_moves_behind_a_scan_comes(leader, restarts):
    """A lift makes a finished record pending again, and a scan has passed those."""
    erase(leader, *users(20), suppress=True)
    follower = Follower(leader)
    found = await follower.page()
    apply(leader, x.Lift(b"t", [digest_of(b"t", key) for key in users(20)]))
    if restarts:
        restart(leader)
    assert len(found) < 20 and found | await follower.rest() == finished(*users(20))


@pytest.mark.parametrize("has_ended", [False, True])
async def test_the_new_number_of_a_lifted_suppression_comes(leader, follower, later, has_ended):
    """Without it, no loader could ever report that it has applied this erasure."""
    erase(leader, b"ada", suppress=True)
    erase(leader, b"bob")  # so that the follower's place is later than the first erasure
    await follower.rest()
    highest = max(one.number for one in follower.last)
    apply(leader, x.Lift(b"t", [digest_of(b"t", b"ada")]))
    if has_ended:
        finish(leader, b"ada")
    assert finished(b"ada").items() <= (await later()).items()
    assert max(one.number for one in follower.last) > highest


async def test_memory_is_bounded_at_the_expense_of_the_busiest_shard(leader, follower, monkeypatch):
    """A caller who is further behind still gets everything."""
    monkeypatch.setattr(erasure_changes, "BYTES_MAX", 100_000)
    monkeypatch.setattr(driver, "POLL_SECONDS", 0)
    quiet = next(name for name in users(20) if shard_of_tenant(b"\0" + name, 2) != HOME)
    erase(leader, b"ada", tenant=quiet)
    for i in range(50):
        erase(leader, *users(30, b"%d-" % i))
    busy, other = (leader.node.shards[number].state.erasures.changes for number in (HOME, 3 - HOME))
    before = other.bytes
    assert busy.bytes > 200_000

    driving = asyncio.create_task(leader.node.erasures.run())
    for _ in range(10):
        await asyncio.sleep(0)
    driving.cancel()
    assert 0 < busy.bytes <= 100_000 - before and other.bytes == before
    assert len(await follower.rest()) == 1501


async def test_a_cursor_that_does_not_fit_starts_from_the_beginning(leader, follower):
    """A restored cluster has an identity of its own. One whose disks were set back has not."""
    erase(leader, b"ada")
    await follower.rest()
    leader.host.cluster_id = "another"
    assert await follower.rest() == finished(b"ada")

    def lose_an_erasure():
        for shard in leader.node.shards.values():
            shard.reload()
            shard.role_changed(Role.LEADER, shard.term, "n1")
            leader.host.indexes[shard.number] = shard.applied

    restart(leader)
    for more in (0, 5):  # the log is behind the cursor, or has passed it again
        erase(leader, b"lost")
        await follower.rest()
        lose_an_erasure()
        for key in users(more):
            erase(leader, key)
        assert await follower.rest() == (finished(*users(more)) if more else finished(b"ada"))


@pytest.mark.parametrize(
    "cursor", ["no cursor", "é", "AAAA", "A" * (2 << 20)], ids=lambda cursor: ascii(cursor[:9])
)
async def test_what_is_no_cursor_is_refused(leader, cursor):
    with pytest.raises(Refused, match=r"INVALID_ARGUMENT: cursor: .* leave it empty"):
        await Follower(leader, cursor).page()


# Several nodes


def failure(code):
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "no")


def replicated(world, **answers):
    """Gives all shards the voters n1, n2 and n3. Each of the others answers with its term, fails
    with a status, or hangs if it is None."""

    def link(name):
        async def read(request, timeout):
            if (answer := answers[name]) is None:
                await asyncio.Event().wait()
            if isinstance(answer, grpc.StatusCode):
                raise failure(answer)
            return ReadFeedResponse(node_id=name, terms=[1, answer])

        return SimpleNamespace(erasure=SimpleNamespace(ReadFeed=read))

    world.host.voters_of = lambda group: ("n1", "n2", "n3")
    world.node.links.to = link


DOWN, OLD = grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize(("n2", "n3"), [(1, 1), (None, 1), (DOWN, 1), (2, 1)])
async def test_a_majority_proves_a_leader(leader, n2, n3):
    erase(leader, b"ada")
    replicated(leader, n2=n2, n3=n3)
    assert await Follower(leader).rest() == finished(b"ada")


@pytest.mark.parametrize(("n2", "n3"), [(2, 2), (2, DOWN), (DOWN, DOWN), (2, 0), (OLD, OLD)])
async def test_a_leader_that_may_be_deposed_does_not_answer(leader, n2, n3):
    """A replica that recovers says 0."""
    replicated(leader, n2=n2, n3=n3)
    with pytest.raises(Refused, match="UNAVAILABLE"):
        await Follower(leader).page()


async def test_a_shard_without_a_leader_is_not_left_out(leader, follower, monkeypatch):
    monkeypatch.setattr(leaders, "WAIT_SECONDS", -1)
    leader.node.shards[2].role_changed(Role.FOLLOWER, 1, None)
    with pytest.raises(Refused, match="UNAVAILABLE: shard 2 has no leader"):
        await follower.page()

"""A dispatcher ends up with the version of a destination that a node has told of, and sends no
lease with an older one."""

from __future__ import annotations

import asyncio

import pytest
from spillway.dispatcher.engine import destinations
from spillway.dispatcher.ports import Clocks

from tests.unit.dispatcher.broker_model import FakeBroker
from tests.unit.dispatcher.test_delivery import changed, dispatching, receiver, spin, target  # noqa: F401


@pytest.fixture
def reading(monkeypatch):
    """Returns a function that has `Destinations` read a destination which a node names. It gets the
    etags that the reads give, and returns the lowest revision that each read has asked for."""
    monkeypatch.setattr(destinations, "BEHIND_SECONDS_MIN", 0.0)
    broker = FakeBroker()
    known = destinations.Destinations(broker, None, Clocks(lambda: 0.0), lambda one: None)

    async def read(told, *etags):
        left, asked = list(etags), []

        async def next_etag(name, revision_min):
            asked.append(revision_min)
            return left.pop(0), None

        broker.target = next_etag
        await known.refresh("d", told, "n1").reading
        assert not left and known.active["d"].etag == etags[-1]
        return asked

    read.known = known
    return read


async def test_a_node_that_is_behind_is_passed_over_when_the_destination_is_read_again(reading):
    assert await reading("14", "5", "5", "14") == [0, 14, 14]


async def test_a_node_that_is_behind_does_not_bring_an_old_version_back(reading):
    await reading("5", "14")
    await reading("5", "5", "14")


async def test_a_cluster_that_was_replaced_may_have_lower_revisions(reading):
    await reading("14", "14")
    reading.known.stream_ended("n1")
    await reading("5", "5")


class SlowReads(FakeBroker):
    """Tells nobody of a change, as if its destinations were idle. Reads wait while `readable` is
    not set."""

    def __init__(self, *targets):
        super().__init__(*targets)
        self.announces = False
        self.readable = asyncio.Event()
        self.readable.set()
        self.reads_waiting = 0

    async def target(self, destination, revision_min=0):
        self.reads_waiting += not self.readable.is_set()
        await self.readable.wait()
        return await super().target(destination)


@pytest.mark.parametrize("how", ["on demand", "on a standing demand", "in the fallback"])
async def test_an_event_waits_until_the_changed_destination_is_read(receiver, how):  # noqa: F811
    """Only in the first case does the node announce the event, and with it the change."""
    first = target(receiver, "a")
    broker = SlowReads(first)
    async with dispatching(broker):
        await spin(lambda: broker.leases is not None)
        broker.leases.wants_stand_in = how == "in the fallback"
        await spin(lambda: bool(broker.stand_ins) == broker.leases.wants_stand_in)
        broker.put("a", b"before")
        await broker.until(lambda: not broker.left("a"))

        broker.readable.clear()
        broker.configure(changed(first, url=receiver.url("/new")))
        broker.leases.asked["a"] = int(how == "on a standing demand")
        broker.put("a", b"after")
        await spin(lambda: broker.reads_waiting > 0)
        for _ in range(100):  # a lease that was asked for at once would have come, and been begun
            await asyncio.sleep(0)
        broker.readable.set()
        await broker.until(lambda: not broker.left("a"))
    assert (receiver.bodies("/a"), receiver.bodies("/new")) == ([b"before"], [b"after"])


async def test_a_lease_is_not_sent_to_the_old_url_if_the_new_target_cannot_be_used(receiver):  # noqa: F811
    first = target(receiver, "a")
    broker = FakeBroker(first)
    async with dispatching(broker) as dispatcher:
        broker.put("a", b"before")
        await broker.until(lambda: not broker.left("a"))
        broker.configure(changed(first, url="nonsense"))
        await spin(lambda: dispatcher.destinations.unusable > 0)
        broker.leases.asked["a"] = 1
        broker.put("a", b"after")
        await broker.until(lambda: len(broker.settlements) == 2)
    assert broker.settlements[1] == ("t", "release") and receiver.bodies("/a") == [b"before"]


async def test_the_fallback_finds_a_change_that_no_lease_names(
    receiver,  # noqa: F811
    monkeypatch,
):
    monkeypatch.setattr("spillway.dispatcher.engine.fallback_consumers.LIST_SECONDS", 0.01)
    first = target(receiver, "a")
    broker = SlowReads(first)
    async with dispatching(broker) as dispatcher:
        await spin(lambda: broker.leases is not None)
        broker.leases.wants_stand_in = True
        await spin(lambda: bool(broker.stand_ins))
        broker.configure(changed(first, url=receiver.url("/new")))
        await spin(
            lambda: dispatcher.destinations.active["a"].courier.target.http.url.endswith("/new")
        )

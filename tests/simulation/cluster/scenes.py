"""Scripts of load and faults, each of which makes a rule of the broker or the client matter."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from typing import Any, NamedTuple

from spillway.client import Client, ConsumerState, StaleLease
from spillway.contract.hashing import queue_key
from spillway.v1 import admin_service_pb2 as admin

from tests.simulation.cluster import clients, opt_outs
from tests.simulation.cluster.applications import (
    ConsumingApplication,
    OperatingApplication,
    ProducingApplication,
)
from tests.simulation.cluster.clients import Consumer, Producer, Sent
from tests.simulation.cluster.switches import OFF, ON, ONE_NAME
from tests.simulation.cluster.world import Options, _ms
from tests.simulation.stage import Script, Stage

TENANT = "t0"
SCRIPT = "leaver"  # the process that runs it
ONE = Options(
    nodes=1, shards=1, seconds=0.0, producers=0, consumers=0, operator=False, audit_every=1
)
THREE = replace(ONE, nodes=3)
SPREAD = replace(THREE, shards=2)


class Scene(NamedTuple):
    """A script and its cluster."""

    script: Script
    options: Options = ONE


class ClusterStage(Stage):
    """Has the destinations "a" and "b", and with `routes` the route "all" to both. Producers send
    only what the script says. A plain consumer takes what is left; with `consumers`, one with
    Spillway's own client is there from the start."""

    def _plan(self) -> None:
        super()._plan()
        self.destinations = [
            admin.Destination(name=name, policy={"keep_delivered": _ms(3_600_000)}) for name in "ab"
        ]
        for one in self.destinations if self.options.opt_outs else ():
            opt_outs.describe(one.name, one.policy)
        self.targets = {"all": ["a", "b"]} if self.options.routes else {}
        self.routes = [
            admin.Route(source="all", targets=[{"destination": name} for name in "ab"])
            for _ in self.routes
        ]
        self.leaver.DESTINATION = "a"
        self.producers = [
            Producer(self, "p0", [], 0, "id0"),
            Producer(self, "p1", [], 0, ""),
            ProducingApplication(self, "p2", [], 0),
        ]
        self.numbered, self.anonymous, self.application = self.producers
        self.consumers = (
            [ConsumingApplication(self, "application", ["*"])] if self.options.consumers else []
        )
        self.admin = OperatingApplication(self, "admin")
        self._plain = Consumer(self, "consumer", ["*"], session=True)

    async def _play(self) -> None:
        await super()._play()
        self.consume()

    def consume(self) -> None:
        """Starts the plain consumer, which acknowledges everything at once."""
        if self._plain not in self.consumers:
            self.consumers.append(self._plain)
            self._plain.start(self._plain.run())

    async def send(
        self, destination: str, records: int = 1, key: str = "k0", producer: Producer | None = None
    ) -> None:
        """Sends with a plain producer, until all is acknowledged."""
        producer = producer or self.numbered
        producer.queues, producer.left = [(destination, TENANT, key)], records
        await producer.run()

    def record(self, destination: str, padding: int = 0, key: str = "k0") -> Sent:
        """Returns the next record of the application."""
        self.application.queues, self.application.left = [(destination, TENANT, key)], 1
        sent = self.application._next()
        sent.record.message.payload += b"." * padding
        sent.body = sent.record.message.SerializeToString()
        return sent

    def record_refusing(self, refused: list[str], key: str = "k0") -> Sent:
        """Returns a record of the application for the route, which opts out of exactly these
        targets."""
        while True:
            sent = self.record("all", key=key)
            if [
                name for name in "ab" if opt_outs.refuses(sent.record.message.payload, name)
            ] == refused:
                return sent
            self.application.pending.remove(sent)

    def stored(self) -> int:
        """Returns how many messages the shards have ever stored."""
        return sum(len(observer.bodies) for observer in self.observers.values())

    def shard_of(self, destination: str, key: str) -> int:
        """Returns where a queue lies."""
        return self.nodes["n1"].node.context.colocation.shard_of(
            queue_key(destination, TENANT, key), self.options.shards
        )

    async def send_to_each_shard(self) -> None:
        """Sends a record to "a" in each shard."""
        for shard in self.observers:
            await self.send(
                "a",
                key=next(
                    key for key in map("k{}".format, count()) if self.shard_of("a", key) == shard
                ),
            )

    async def leaders_in_place(self) -> list[str]:
        """Waits until each shard has the leader that it keeps, and all nodes know that. Returns
        these."""
        names = {shard: self.founders_of(shard)[0] for shard in self.observers}
        await self.until(
            lambda: all(
                node.host.groups[shard].leader == name
                for node in self.nodes.values()
                for shard, name in names.items()
            )
        )
        return list(names.values())

    def other_than(self, *names: str) -> str:
        """Returns another node."""
        return next(name for name in self.names if name not in names)

    def connect(self, client: clients.Client, node: str) -> None:
        """Has a plain client call only one node."""
        client.channel = lambda: client.channels[node]

    @contextmanager
    def unheard(self, sender: str, receiver: str) -> Iterator[None]:
        """Loses what one process sends to another in calls. At the end their connections break."""
        links = self.rpc.between(sender, receiver)
        assert links, f"{sender} and {receiver} have no connection"
        for link in links:
            link.lost.add(sender)
        yield
        for link in links:
            link.reset()


def _client(node: str = "n1") -> Client:
    return Client([f"{node}:1"])


async def _two_runs(stage: ClusterStage) -> None:
    """A queue has a run of three messages, and another when that is acknowledged."""
    await stage.send("a", 3)
    stage.consume()
    await stage.until(stage._empty)
    await stage.send("a", 3)


async def _slow_followers(stage: ClusterStage) -> None:
    """A producer is much nearer to the leader than its followers are."""
    (leader,) = await stage.leaders_in_place()
    stage.connect(stage.numbered, leader)
    stage.lags = {(leader, other): 0.2 for other in stage.names}
    await stage.send("a")


async def _retry(stage: ClusterStage) -> None:
    """The first of three messages is to be tried again."""
    await stage.send("a", 3)
    async with _client() as client, client.consumer("a") as consumer:
        run = await consumer.next_run()
        stage.delivered(stage.leaver, run._pb)
        await run.retry(0.001)


async def _late_rejection(stage: ClusterStage) -> None:
    """A consumer rejects a message after the node has released its lease."""
    await stage.send("a")
    async with _client() as client, client.consumer("a") as consumer:
        run = await consumer.next_run()
        stage.delivered(stage.leaver, run._pb)
        node = stage.nodes["n1"].node
        node.shards[run.shard].leader.release_lease(run.fencing_token)
        node.context.wake(run.shard)
        await stage.until(lambda: run.fencing_token in stage.observers[run.shard].ended_by)
        rejection = run.reject("simulated")
        with suppress(StaleLease):
            await rejection
            stage.settled(
                stage.leaver, run.shard, run.fencing_token, rejection.outcome, rejection.sequence
            )


async def _restart(stage: ClusterStage) -> None:
    """A node restarts from a checkpoint that it made after an acknowledgement. The checkpoint
    before it had the lease."""
    node = stage.nodes["n1"]

    def saved() -> bool:
        return node.node.shards[1].durable_index() == stage.observers[1].last

    await stage.send("a", 3)
    async with _client() as client, client.consumer("a") as consumer:
        run = await consumer.next_run()
        stage.delivered(stage.leaver, run._pb)
        await stage.until(saved)
        await run.ack(run.messages[0])
    await stage.until(saved)
    stage.later(0, lambda: (node.stop(), node.recover()))


async def _backup(stage: ClusterStage) -> None:
    """A backup begins before any checkpoint has the messages."""
    await stage.send("a", 3)
    async with _client() as client:
        await stage.admin._ask(client, "backup", "")


async def _lose_response(stage: ClusterStage, process: str, sending: Any) -> None:
    before = stage.stored()
    with stage.unheard("n1", process):
        task = asyncio.ensure_future(sending)
        await stage.until(lambda: stage.stored() > before)
    await task


async def _repeated_number(stage: ClusterStage) -> None:
    """A producer with an id does not hear that its record is stored."""
    await stage.send("a")
    await _lose_response(stage, "p0", stage.send("a"))


async def _repeated_dedup_id(stage: ClusterStage) -> None:
    """So does a producer without one, whose records have dedup ids."""
    await stage.send("a", producer=stage.anonymous)
    await _lose_response(stage, "p1", stage.send("a", producer=stage.anonymous))


async def _repeated_by_the_client(stage: ClusterStage) -> None:
    """So does Spillway's own client."""
    async with _client() as client, client.producer() as producer:
        await stage.application._send(producer, stage.record("a"), None)
        await _lose_response(
            stage, SCRIPT, stage.application._send(producer, stage.record("a"), None)
        )


async def _full_buffer(stage: ClusterStage) -> None:
    """A large record waits for room in the client. The small one behind it would fit."""
    async with _client() as client, client.producer(in_flight_bytes_max=20_000) as producer:
        await stage.application._send(producer, stage.record("a"), None)
        await asyncio.gather(
            *(
                stage.application._send(producer, stage.record("a", size), None)
                for size in (12_000, 12_000, 0)
            )
        )


async def _stale_acknowledgement(stage: ClusterStage) -> None:
    """A purge ends a lease while its acknowledgement is on the way."""
    await stage.send("a")
    await stage.until(stage._empty)
    stage.lags["application", "n1"] = 0.5
    await stage.send("a")
    await stage.until(lambda: len(stage.given) == 2)
    stage.purged.add("a")
    async with _client() as client:
        await client.admin.purge("a", whole_destination=True)
    await stage.until(lambda: stage.counts["settlements of ended leases"])


async def _lost_lease(stage: ClusterStage) -> None:
    """A consumer closes just when a connection has broken, with a lease in it."""
    async with _client() as client:
        async with client.consumer(
            "a", credit_messages=9, lease_seconds=stage.leaver.LEASE_SECONDS
        ) as consumer:
            await stage.until(lambda: consumer.state is ConsumerState.CONSUMING)
            with stage.unheard("n1", SCRIPT):
                await stage.send("a")
                await stage.until(lambda: stage.leased(b"a", 0))
        await stage.leaver._look()


async def _credit_for_one(stage: ClusterStage) -> None:
    """A consumer has credit for one message. Its node moves that from one leader to the other, as
    the first one's lease is slow to come."""
    leaders = await stage.leaders_in_place()
    proxy = stage.other_than(*leaders)
    await stage.send_to_each_shard()
    stage.lags = {(leader, proxy): 0.3 for leader in leaders}
    await stage.leaver._visit_plainly(stage.leaver.channels[proxy], credit=1, stay=2.0)
    stage.lags.clear()
    await stage.leaver._look()


async def _read_back(stage: ClusterStage) -> None:
    """An operator changes a destination and reads it back, at a node that follows the meta group on
    a slow disk."""
    follower = stage.other_than(stage.nodes["n1"].host.groups[0].leader)
    stage.nodes[follower].io_factor = 100.0
    async with _client(follower) as client:
        await stage.admin._ask(client, "update", "a")


async def _disabled_tenant(stage: ClusterStage) -> None:
    """A disabled tenant gets its first messages in each shard, while a consumer waits. Only one of
    the leaders has its settings."""
    await stage.leaders_in_place()
    tenant = admin.Tenant(name=TENANT, disabled=True)
    assert await stage.tenants._call(
        "UpdateTenants", admin.UpdateTenantsRequest(destination="a", tenants=[tenant])
    )
    stage.tenants.barred = "a", tenant
    stage.consume()
    await asyncio.sleep(0.5)
    await stage.send_to_each_shard()
    await asyncio.sleep(1.0)
    await stage.tenants.run()  # which only removes the settings, in a calm world


async def _later_events(stage: ClusterStage) -> None:
    """A tenant with a backlog changes its filter twice, for later events only."""
    stage.tenants.careful = "a", TENANT
    await stage.send("a", 3)
    for wanted in 'key != "k0"', 'key != "k0" && key != "k1"':
        await stage.tenants.choose_for_later(wanted, disabled=False)
        await stage.send("a", 2, key="k1")
    await asyncio.sleep(2.0)


async def _two_replays(stage: ClusterStage) -> None:
    """One replay is asked for twice."""
    await _two_runs(stage)
    for _ in range(2):
        await stage.tenants._replay("a", TENANT)


async def _key_across(stage: ClusterStage) -> str:
    """Ends the route's colocation. Returns a key whose events enter the first shard, and whose
    copies for "a" lie in the second."""
    colocation = stage.nodes["n1"].node.context.colocation
    await stage.until(lambda: colocation.source_of(b"a", TENANT.encode()))
    assert await stage.operator._call(
        "ColocateRoute", admin.ColocateRouteRequest(source="all", undo=True)
    )
    await stage.until(
        lambda: not colocation.source_of(b"a", TENANT.encode()) and not colocation.closed
    )
    return next(
        key
        for key in map("k{}".format, count())
        if (stage.shard_of("all", key), stage.shard_of("a", key)) == (1, 2)
    )


async def _lost_copies(stage: ClusterStage) -> None:
    """The connection between two leaders breaks, with a route's copies in it."""
    source, target = await stage.leaders_in_place()
    key = await _key_across(stage)
    stage.connect(stage.numbered, source)
    stage.consume()
    await stage.send("all", key=key)
    await stage.until(stage._empty)
    with stage.unheard(source, target):
        sending = asyncio.ensure_future(stage.send("all", key=key))  # which waits for the copies
        await asyncio.sleep(0.5)
    await sending


async def _held_copies(stage: ClusterStage) -> None:
    """The first event gives both targets a backlog, so the second is held. The third opts out of
    one, and would not be held by itself."""
    await stage.until(lambda: len(stage.nodes["n1"].node.context.colocation.by_destination) == 2)
    async with _client() as client, client.producer() as producer:
        for refused in [], [], ["b"]:
            await stage.application._send(producer, stage.record_refusing(refused), None)


async def _steady_route(stage: ClusterStage) -> None:
    """A route makes copies in another shard until the busy process rests, and then some more."""
    key = await _key_across(stage)
    stage.consume()
    while not stage.nodes["n1"].node.rounds.resting:
        await stage.send("all", key=key)
        await asyncio.sleep(0.02)
    await stage.send("all", key=key)


async def _suppressed_user(stage: ClusterStage) -> None:
    """A message comes for a user who is suppressed."""
    assert await stage.eraser._erase(TENANT, "k0", suppress=True)
    await stage.send("a")


async def _switch_off(stage: ClusterStage) -> None:
    """A tenant switches a target off, and sends at once through a node that has just cached the
    switch."""
    (leader,) = await stage.leaders_in_place()
    stage.connect(stage.switcher, leader)
    stage.connect(stage.numbered, stage.other_than(leader))
    for state in ON, OFF:
        await stage.switcher._switch(TENANT, "a", state)
        await stage.send("all")


async def _chosen_names(stage: ClusterStage) -> None:
    """A tenant chooses one name for a target. It sends events with that name and with another, some
    of which have half an emoji."""
    await stage.switcher._switch(TENANT, "a", ONE_NAME)
    await stage.send("all", 40)


async def _held_over_a_restart(stage: ClusterStage) -> None:
    """Both targets have a backlog, so an import is held. Only its last event is for "b". Then the
    node restarts."""
    await stage.until(lambda: len(stage.nodes["n1"].node.context.colocation.by_destination) == 2)
    stage.application.lane = "bulk"
    async with _client() as client, client.producer() as producer:
        for number, refused in enumerate([[], *[["b"]] * 20, []]):
            await stage.application._send(
                producer, stage.record_refusing(refused, f"k{number:02}"), None
            )
    assert any(name.startswith(b"b\0") for _, _, name, _ in stage.observers[1].naive.held)
    node = stage.nodes["n1"]
    stage.later(0, lambda: (node.stop(), node.recover()))
    await asyncio.sleep(5.0)


async def _purge(stage: ClusterStage) -> None:
    """An operator purges waiting messages."""
    await stage.send("a", 3)
    stage.purged.add("a")
    async with _client() as client:
        await client.admin.purge("a", whole_destination=True)


SCENES = {
    "two runs": Scene(_two_runs),
    "two runs on three nodes": Scene(_two_runs, THREE),
    "slow followers": Scene(_slow_followers, THREE),
    "retry": Scene(_retry),
    "late rejection": Scene(_late_rejection),
    "restart": Scene(_restart, replace(ONE, checkpoint_seconds=0.0)),
    "backup": Scene(_backup, replace(ONE, checkpoint_seconds=3600.0)),
    "repeated number": Scene(_repeated_number),
    "repeated dedup id": Scene(_repeated_dedup_id, replace(ONE, dedup=1.0)),
    "repeated by the client": Scene(_repeated_by_the_client),
    "full buffer": Scene(_full_buffer),
    "stale acknowledgement": Scene(_stale_acknowledgement, replace(ONE, consumers=1)),
    "lost lease": Scene(_lost_lease),
    "credit for one": Scene(_credit_for_one, SPREAD),
    "read back": Scene(_read_back, THREE),
    "later events": Scene(_later_events, SPREAD),
    "disabled tenant": Scene(_disabled_tenant, SPREAD),
    "two replays": Scene(_two_replays),
    "lost copies": Scene(_lost_copies, replace(SPREAD, routes=True)),
    "held copies": Scene(_held_copies, replace(ONE, routes=True, opt_outs=True, moves=True)),
    "steady route": Scene(_steady_route, replace(ONE, shards=2, routes=True, busy=True)),
    "suppressed user": Scene(_suppressed_user, replace(ONE, erasures=True)),
    "switch off": Scene(_switch_off, replace(THREE, routes=True, subscriptions=True)),
    "chosen names": Scene(
        _chosen_names, replace(ONE, routes=True, subscriptions=True, opt_outs=True)
    ),
    "held over a restart": Scene(
        _held_over_a_restart, replace(ONE, routes=True, opt_outs=True, moves=True)
    ),
    "purge": Scene(_purge),
}


def play(name: str, seed: int = 0) -> None:
    """Runs a scene. Raises what `World.run` raises."""
    ClusterStage(seed, SCENES[name].options, SCENES[name].script).run()

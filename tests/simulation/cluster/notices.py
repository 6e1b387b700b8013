"""Runs tenants whose endpoints die, under the cluster's usual faults. Checks what is told of them,
who is disabled, and their counts.

In "hooks" each tenant has its own URL. "tool" has one for all, which goes down. Endpoints stay dead
after the faults, until all that should be disabled are. Then all are mended and enabled.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

from spillway.broker.core.entry import Entry, HeadsEntry
from spillway.broker.core.rows import decode_settings
from spillway.contract.limits import NOTIFICATIONS
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1 import queue_service_pb2 as queue
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest
from spillway.v1.message_pb2 import Message

from tests.simulation.cluster.clients import BROKEN, Client, Consumer, Held, Operator, Producer
from tests.simulation.cluster.observer import Observer
from tests.simulation.cluster.rpc import Channel
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import World

EVERY = 15  # seeds that leave 8 when divided by this
AFTER_SECONDS, DISABLE_SECONDS = 4, 8
# By which a delivery that a crash has hidden may be overlooked: an hour of the counts, and a look.
COARSE_SECONDS = 1.5
LATE_SECONDS = 10.0  # that faults may put between a decision and its entry
DEAD = {
    "down": queue.OUTCOME_DOWN,
    "retries": queue.OUTCOME_RETRY,
    "rejects": queue.OUTCOME_REJECT,
    "throttles": queue.OUTCOME_THROTTLED,
}
OWN = (*DEAD, "flaky", "paused", "well")
SHARED = tuple(f"c{i}" for i in range(7))
STORY = re.compile(r"((failing (still_failing )*(disabled )?|disabled )+recovered )*")


def has_notices(seed: int) -> bool:
    """Returns whether a seed runs this world."""
    return seed % EVERY == 8


class NoticeWorld(World):
    """Has the cluster and the faults of the seed's World."""

    MEDDLES = False

    def _plan(self) -> None:
        self.options = replace(
            self.options,
            changes=0.0,
            applications=False,
            simple=False,
            subscriptions=False,
            routes=False,
            tenants=True,
            operator=False,
            dedup=0.0,
            ttl=0.0,
            delayed=0.0,
            seconds=self.options.seconds + 8,
            events_after_seconds=AFTER_SECONDS,
        )
        super()._plan()
        self.mended = False
        self.told_in_outage: dict[str, str] = {}
        self.acked_at: defaultdict[bytes, list[float]] = defaultdict(list)
        self.disabled: Counter[str] = Counter()
        self.observers = {number: _Observer(number, self) for number in self.observers}
        self.destinations = []
        self.customers = self.tenants = _Customers(self, "customers")  # type: ignore[assignment]
        self.producers = [_Traffic(self, "p0", [], 1 << 30, "id0")]
        self.consumers = [_Endpoints(self, f"c{i}", ["*"], True) for i in range(2)]

    def was_disabled(self, subject: bytes) -> None:
        """Checks a tenant that an entry disables."""
        destination, _, tenant = subject.decode().partition("\0")
        now = self.loop.now
        self.disabled[tenant] += 1
        self.counts["tenants disabled"] += 1
        if (
            destination != "hooks"
            or tenant == "well"
            or (tenant == "paused" and self.customers.paused_early)
        ):
            raise Violation("notices", f"{subject!r} is disabled")
        gaps = [
            b - a
            for a, b in pairwise((self.customers.began, *self.acked_at[subject], now))
            if b > now - LATE_SECONDS
        ]
        if max(gaps) < DISABLE_SECONDS - COARSE_SECONDS and "clock" not in self.options.faults:
            raise Violation(
                "notices",
                f"{subject!r} is disabled, and has had no more than {max(gaps):.1f} s without a "
                "delivery",
            )

    def events(self) -> list[dict[str, Any]]:
        """Returns the events that are stored; those about one destination in order."""
        return [
            json.loads(Message.FromString(body).payload)
            for observer in self.observers.values()
            for name, body in observer.bodies.values()
            if name.startswith(NOTIFICATIONS.encode())
        ]

    def stories(self, destination: str) -> dict[str, str]:
        """Returns the types of the events about each tenant."""
        found: defaultdict[str, str] = defaultdict(str)
        for event in self.events():
            if event["destination"] == destination and event["tenant"] is not None:
                found[event["tenant"]] += f"{event['type']} "
        return found

    def _orders(self) -> None:
        """Checks the events instead."""
        ids = Counter(event["id"] for event in self.events())
        if max(ids.values()) > 1:
            raise Violation("notices", f"an event is stored twice: {ids.most_common(1)}")
        stories = self.stories("hooks")
        for tenant in OWN:
            story = stories[tenant]
            if (
                not STORY.fullmatch(story)
                or re.search(r"failing failing ", story)
                or story.count("disabled") != self.disabled[tenant]
            ):
                raise Violation(
                    "notices",
                    f"{tenant} was disabled {self.disabled[tenant]} times, and its events are: "
                    f"{story}",
                )
        # A leader whose clock is behind keeps tenants parked for that much longer, and is right to
        # tell so after the outage.
        skewed = self.skew_seconds >= AFTER_SECONDS
        if len(named := self.told_in_outage if skewed else self.stories("tool")) > 3:
            raise Violation(
                "notices", f"the outage of a shared URL is told for each tenant: {named}"
            )
        self.counts["events"] += len(ids)


class _Observer(Observer):
    def __init__(self, shard: int, world: NoticeWorld) -> None:
        super().__init__(shard)
        self._world = world

    def _observe(self, index: int, entry: Entry) -> None:
        before = len(self.acked_by)
        super()._observe(index, entry)
        for sequence in list(self.acked_by)[before:]:
            self._world.acked_at[self.bodies[sequence][0].rpartition(b"\0")[0]].append(
                self._world.loop.now
            )
        for put in (
            entry.notes.settings
            if isinstance(entry, HeadsEntry) and entry.notes is not None
            else ()
        ):
            if decode_settings(put.row).disabled_ms:
                self._world.was_disabled(put.subject)


class _Customers(Operator):
    """Sets everything up, waits for the dead to be disabled, and mends them."""

    world: NoticeWorld
    paused_early = has_url = False
    began = 0.0

    def check_kept(self) -> None:
        """Stands in for TenantOperator's. These customers change no filter for later events
        only."""

    async def prepare(self) -> None:
        """Creates destinations and tenants. Two have no URL, and one of those wants nothing."""
        policy: dict[str, Any] = {
            "backoff": {"base": {"nanos": 400_000_000}, "cap": {"seconds": 1}},
            "lease_duration": {"seconds": 2},
            "disable_after": {"seconds": DISABLE_SECONDS},
            "disabled_messages": random.Random(self.world.seed).choice(
                ("wait", "dead_letter", "discard")
            ),
        }
        for one in (
            {"name": NOTIFICATIONS},
            {"name": "hooks", "http": {"url_per_tenant": True}, "policy": policy},
            {"name": "tool", "policy": policy},
        ):
            await self._call("CreateDestination", admin.CreateDestinationRequest(destination=one))
        await self._update(
            admin.Tenant(name="opted-out", filter="false"),
            admin.Tenant(name="later", filter='key != "k0"'),
        )
        self.began = self.world.loop.now

    async def _update(self, *others: admin.Tenant) -> None:
        tenants = [
            *others,
            *(admin.Tenant(name=name, http={"url": f"https://{name}.example/"}) for name in OWN),
        ]
        while (
            await self._call(
                "UpdateTenants",
                admin.UpdateTenantsRequest(
                    destination="hooks", tenants=tenants, remove=["disabled"]
                ),
            )
            is None
        ):
            await asyncio.sleep(0.1)

    def check(self, run: queue.LeasedRun) -> None:
        """Checks that a lease has a URL to go to, and is wanted."""
        if run.tenant == "opted-out" or (
            run.tenant == "later" and (run.key == "k0" or not self.has_url)
        ):
            raise Violation("settings", f"{run.tenant}/{run.key} is delivered")

    async def run(self) -> None:
        """See the module."""
        world = self.world
        await asyncio.sleep(2.0)
        paused = await self._call(
            "PauseDelivery", admin.PauseDeliveryRequest(destination="hooks", tenant="paused")
        )
        self.paused_early = paused is not None and world.loop.now < self.began + 4

        await self._until(
            lambda: (
                world.calm
                and world.disabled.keys() >= DEAD.keys()
                and not self._waiting(b"later\0k0")
                and any(
                    (one["destination"], one["type"], one["tenant"]) == ("tool", "failing", None)
                    for one in world.events()
                )
            )
        )
        await self._until(
            lambda: all("disabled" in world.stories("hooks")[name] for name in world.disabled)
        )
        world.mended = self.has_url = True
        world.told_in_outage = world.stories("tool")
        await self._call(
            "ResumeDelivery", admin.ResumeDeliveryRequest(destination="hooks", tenant="paused")
        )
        while True:  # one may be disabled just now
            await self._update(
                admin.Tenant(
                    name="later", filter='key != "k0"', http={"url": "https://later.example/"}
                )
            )
            await asyncio.sleep(AFTER_SECONDS)
            if all(
                story.endswith("recovered ") or not story
                for story in world.stories("hooks").values()
            ):
                break

        world.producers[0].left = 0
        await self._until(lambda: world.producers[0].done and not self._waiting(b""))
        await self._check_counts()
        self.finished = True

    def _waiting(self, end: bytes) -> bool:
        return any(
            name.endswith(end)
            for observer in self.world.observers.values()
            for name in observer.naive.nonempty()
        )

    @staticmethod
    async def _until(done: Callable[[], bool]) -> None:
        while not done():
            await asyncio.sleep(0.5)

    async def _check_counts(self) -> None:
        """Reads the counts of "hooks" from the cluster, in pages, and compares them with all that
        was committed."""
        request, found = ListDeliveryCountsRequest(destination="hooks", total=True, page_size=3), {}
        while not found or request.page_token:
            page = await self._call("ListDeliveryCounts", request)
            found |= {
                one.tenant: (one.delivered, one.failed, one.dead_lettered, one.discarded)
                for one in page.counts
            }
            request.page_token = page.next_page_token
        happened: Counter[tuple[str, str]] = Counter()
        for observer in self.world.observers.values():
            for (subject, _, kind), count in observer.naive.happened.items():
                if subject.startswith(b"hooks\0"):
                    happened[subject.decode().partition("\0")[2], kind] += count
        wanted = {
            name: tuple(
                happened[name, kind] for kind in ("delivered", "failed", "dead", "discarded")
            )
            for name, _ in happened
        }
        if found != wanted:
            raise Violation("I7", f"the counts are {found}, must be {wanted}")
        await self._check_overviews({name: counts[2] for name, counts in wanted.items()})

    async def _check_overviews(self, dead: dict[str, int]) -> None:
        """Compares the dead letters of each tenant of "hooks", of which none was removed, with what
        the leaders add up."""
        for name, count in sorted(dead.items()):
            tenant = await self._call("DescribeTenant", admin.DescribeTenantRequest(tenant=name))
            summary = await self._call(
                "SummarizeDeadLetters",
                admin.SummarizeDeadLettersRequest(destination="hooks", tenant=name),
            )
            found = [
                *(one.dead_letters for one in tenant.destinations if one.destination == "hooks"),
                summary.dead_letters,
            ]
            if found != [count, count] and not tenant.shards_missing and not summary.shards_missing:
                raise Violation(
                    "I7", f"the overviews show {found} dead letters of {name}, must be {count}"
                )


class _Steady(Client):
    """Avoids the nodes that stay away after the faults, as real clients do. Otherwise leases would
    go on expiring, so that mended tenants really fail, and the healthy one would rarely have a
    delivery to show that the network works."""

    def channel(self) -> Channel:
        """See Client."""
        world = self.world
        up = [
            name
            for name in world.names
            if world.nodes[name].started and not world.nodes[name].hangs
        ]
        return self.channels[self.rnd.choice(up)] if world.calm and up else super().channel()


class _Traffic(_Steady, Producer):
    """Sends to every tenant in turn, and more often to those whose messages do not wait."""

    async def run(self) -> None:
        """Sends until it is told to stop."""
        tenants = [
            *(("hooks", name) for name in (*OWN, "opted-out", "later")),
            *(("tool", name) for name in SHARED),
        ]
        due = tenants * 2
        while self.unsent:
            for destination, tenant in due if self.left and len(self.pending) < 40 else ():
                self.queues = [(destination, tenant, f"k{i}") for i in range(3)]
                self._new(1)
            tenants = tenants[2:] + tenants[:2]
            due = [("hooks", "rejects"), ("hooks", "flaky"), ("hooks", "well"), *tenants[:2]]
            call = self.channel().stream_stream("/spillway.v1.QueueService/Produce")()
            try:
                await self._send(call)
            except BROKEN:
                self.world.counts["streams broken"] += 1
            finally:
                call.cancel()
            await asyncio.sleep(0.4)


class _Endpoints(_Steady, Consumer):
    """Settles as each tenant's endpoint would respond."""

    world: NoticeWorld

    async def _acknowledge_all(self, ack: Any) -> None:
        """Does nothing: dead endpoints outlast the faults."""

    async def _work(self, held: Held, ack: Any) -> None:
        """Once the faults are over, works on all its leases at once. With a round trip for one
        after the other, most would expire while they wait on a slow network, come again, and keep
        it behind for ever."""
        if self.world.calm:
            self.start(self._respond_apart(held))
        else:
            await self._respond(held, ack)

    async def _respond_apart(self, held: Held) -> None:
        ack = self.channel().stream_stream("/spillway.v1.QueueService/Ack")()
        try:
            await self._respond(held, ack)
        except BROKEN:
            self.world.counts["streams broken"] += 1
        finally:
            ack.cancel()

    async def _respond(self, held: Held, ack: Any) -> None:
        run, outcome = held.run, self._outcome(held.run)
        message = run.messages[-1 if outcome == queue.OUTCOME_ACK else 0]
        await self._settle(
            ack,
            queue.Settlement(
                shard=run.shard,
                fencing_token=run.fencing_token,
                sequence=message.sequence,
                outcome=outcome,
            ),
            run,
        )
        self.held.pop((run.shard, run.fencing_token), None)

    def _outcome(self, run: queue.LeasedRun) -> Any:
        world = self.world
        if world.mended or run.destination == NOTIFICATIONS or run.tenant in ("well", "later"):
            return queue.OUTCOME_ACK
        if run.tenant == "flaky":  # works for one second in five
            return queue.OUTCOME_ACK if world.loop.now % 5 < 1 else queue.OUTCOME_REJECT
        return DEAD.get(run.tenant, queue.OUTCOME_THROTTLED)

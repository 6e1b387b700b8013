"""Causes the faults, and checks the result. Faults follow the progress, not the clock."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import duckdb
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    Record,
    Route,
    RouteTarget,
    Unavailable,
)
from spillway.system.stores import open_store

from bench.harness.checkout import TODAY
from bench.harness.children import Child, Children
from bench.harness.nodes import Nodes
from tests.archive.seaweed import BUCKET, Seaweed
from tests.checkout import ROOT
from tests.integration.doc_page import blocks

STORE = f"s3://{BUCKET}/archive"
TENANTS, KEYS, BATCH = 100, 20, 1_000
STALL_SECONDS = 120.0


class Proof:
    """Holds one run."""

    def __init__(
        self,
        directory: Path,
        children: Children,
        nodes: Nodes,
        s3: Seaweed,
        client: Client,
        events: int,
    ) -> None:
        self.directory, self.children, self.nodes, self.s3, self.client, self.events = (
            directory,
            children,
            nodes,
            s3,
            client,
            events,
        )
        self.sent: Counter[tuple[str, str]] = Counter()  # by queue
        self.arrived: Counter[tuple[str, str]] = Counter()
        self.stored = 0  # events that the route has confirmed
        self.done = 0  # events that are archived; later those that have arrived
        self.alive: list[Child] = [s3, *nodes.children.values()]  # must not end by themselves
        self.began = time.monotonic()

    async def run(self) -> None:
        """Runs the proof."""
        admin = self.client.admin
        await admin.create_destination(Destination("archive", DeliveryPolicy(ordered=False)))
        await admin.create_route(Route("track", (RouteTarget("archive"),)))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.produce())
            tasks.create_task(self.follow_archive())
            await self.archive()
        await self.query()

        self.done = 0
        await admin.create_destination(Destination("tool"))
        async with asyncio.TaskGroup() as tasks:
            checking = tasks.create_task(self.check())
            await self.replay()
            await self.until(lambda: self.arrived == self.sent)
            checking.cancel()
        stats = await admin.destination_stats("tool")
        assert stats.enqueued_total == self.events and not stats.shards_missing, stats
        self.say(
            "each event arrived once, and in order for its key; the nodes recognised "
            f"{stats.deduplicated_total:,} repeats"
        )

    # Faults

    async def archive(self) -> None:
        """Runs two archivers until all is archived."""
        archivers = [
            self.program(f"archiver-{n}", "archive", "archive", STORE, "--every", "2s")
            for n in (1, 2)
        ]
        self.start(*archivers)
        await self.reached(10, "kill an archiver, and start it again")
        self.restart(archivers[0])
        await self.reached(25, "kill a node")
        self.kill(node := self.nodes.children["n1"])
        await self.reached(35, "start the node again")
        self.start(node)
        await self.reached(50, "kill the S3 server")
        self.kill(self.s3)
        async with asyncio.timeout(STALL_SECONDS):
            while STORE not in (sentence := (await self.client.admin.explain("archive")).sentence):
                await asyncio.sleep(0.2)
        self.say(f"start it again; {sentence}")
        self.start(self.s3)
        await self.reached(
            75, "kill both archivers, a node and the S3 server at once, and start them again"
        )
        self.restart(*archivers, self.nodes.children["n2"], self.s3)
        await self.reached(100, "stop the archivers")
        # The last copies may still have been in the route's outbox.
        async with asyncio.timeout(STALL_SECONDS):
            while (await self.client.admin.destination_stats("archive")).acked_total < self.events:
                await asyncio.sleep(0.2)
        for one in archivers:
            self.alive.remove(one)
            await asyncio.to_thread(one.end)

    async def replay(self) -> None:
        """Runs a replay to its end."""
        self.start(
            replay := self.program(
                "replay", "replay", "tool", "--whole-destination", "--from", STORE, "--yes"
            )
        )
        await self.reached(15, "kill the replay, and run it again")
        self.restart(replay)
        await self.reached(30, "kill a node")
        self.kill(node := self.nodes.children["n3"])
        await self.reached(45, "kill the replay, and run it again")
        self.restart(replay)
        await self.reached(60, "start the node again")
        self.start(node)
        self.alive.remove(replay)
        await self.until(lambda: not replay.running)
        assert replay.wait(0) == 0 and f"{self.events} events queued" in replay.tail(1).replace(
            ",", ""
        ), replay.tail()

    def program(self, name: str, *arguments: str) -> Child:
        """Returns a command of `spillway` that has not been started."""
        self.children.add(
            child := Child(
                name,
                [TODAY.spillway, *arguments, "--address", ",".join(self.nodes.addresses)],
                self.directory,
            )
        )
        return child

    def start(self, *children: Child) -> None:
        for child in children:
            child.start()
            self.alive.append(child)

    def kill(self, *children: Child) -> None:
        for child in children:
            assert child.running, f"{child.name} has ended before its kill:\n{child.tail()}"
            child.kill()
            self.alive.remove(child)

    def restart(self, *children: Child) -> None:
        self.kill(*children)
        self.start(*children)

    # Progress

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:6.1f} s {self.done:9,}: {text}", flush=True)

    async def reached(self, percent: int, then: str) -> None:
        """Waits until a part of the events is done, and says what follows."""
        await self.until(lambda: self.done >= self.events * percent / 100)
        self.say(then)

    async def until(self, holds: Callable[[], bool]) -> None:
        """Waits for a condition, as long as there is progress."""
        seen, deadline = -1, 0.0
        while not holds():
            for child in self.alive:
                assert child.running, f"{child.name} has ended by itself:\n{child.tail()}"
            if self.done != seen:
                seen, deadline = self.done, time.monotonic() + STALL_SECONDS
            assert time.monotonic() < deadline, f"no progress after {self.done} events"
            await asyncio.sleep(0.05)

    async def follow_archive(self) -> None:
        """Counts the events that are acknowledged. `destination_stats` would keep the nodes
        searching for the oldest message."""
        while self.done < self.events:
            stored = self.stored
            with suppress(Unavailable):
                if not (
                    found := await self.client.admin.top_tenants("archive", TENANTS)
                ).shards_missing:
                    self.done = max(self.done, stored - sum(one.messages for one in found.tenants))
            await asyncio.sleep(0.2)

    # Events

    async def produce(self) -> None:
        """Sends numbered events, at most an eighth of all ahead of the archivers, so that each
        fault hits the producer, too."""
        draw = random.Random(1)
        async with self.client.producer() as producer:
            for first in range(0, self.events, BATCH):
                while first > self.done + self.events // 8:
                    await asyncio.sleep(0.05)
                records = []
                for i in range(min(BATCH, self.events - first)):
                    # A user's events come in bursts, so many of them have the same time.
                    if not i or draw.random() < 0.2:
                        queue = f"t{draw.randrange(TENANTS)}", f"u{draw.randrange(KEYS)}"
                    records.append(Record("track", _payload(queue, self.sent[queue]), *queue))
                    self.sent[queue] += 1
                await producer.send_many(records, timeout=STALL_SECONDS)
                self.stored += len(records)

    async def check(self) -> None:
        """Consumes, and checks every message. One that is delivered again has a sequence that was
        seen; one stored twice has a new one."""
        last: dict[tuple[str, str], int] = {}
        async with self.client.consumer("tool", credit_messages=20_000) as consumer:
            async for run in consumer.runs():
                queue = run.tenant, run.key
                for message in run.messages:
                    if message.sequence > last.get(queue, 0):
                        last[queue], due = message.sequence, _payload(queue, self.arrived[queue])
                        assert message.payload == due, (
                            f"{message.payload!r} ({message.id}) came in place of {due!r}"
                        )
                        self.arrived[queue] += 1
                        self.done += 1
                run.ack()

    async def query(self) -> None:
        """Copies the objects to a directory, and counts their events with the query of the docs."""
        store, copy = open_store(STORE), self.directory / "copy"
        paths = await store.list("events")
        for path in paths:
            (copy / path).parent.mkdir(parents=True, exist_ok=True)
            (copy / path).write_bytes(await store.get(path))
        query = next(
            one.text for one in blocks(ROOT / "docs/operate/archive.md") if one.language == "sql"
        )
        with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
            db.execute("set enable_progress_bar = false")
            db.execute(query.replace("spillway-archive", str(copy)))
            counts = db.sql(
                "select tenant, key, count(*), count(distinct json->>'n') from events group by all"
            ).fetchall()
        assert sorted(counts) == sorted(
            (*queue, count, count) for queue, count in self.sent.items()
        )
        lines = sum(int(Path(path).name.split("-")[2]) for path in paths)
        self.say(
            f"DuckDB counts {sum(row[2] for row in counts):,} events in {len(paths)} objects of "
            f"{lines:,} lines"
        )


def _payload(queue: tuple[str, str], number: int) -> bytes:
    return f'{{"user":"{queue[0]}/{queue[1]}","n":{number}}}'.encode()

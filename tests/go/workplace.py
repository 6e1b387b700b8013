"""Has a destination and its workers, in either language, for test_behaviours.py."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from spillway.client import Client, DeliveryPolicy, Destination, Record

from tests.waiting import until


@dataclass
class Workplace:
    """`command` starts a worker; see worker.py for what its jobs do."""

    client: Client
    address: str
    destination: str
    command: list[str]
    journal: Path  # all workers print to it
    workers: list[subprocess.Popen[bytes]] = field(default_factory=list)

    async def create(self, lease_seconds=3600, **policy):
        """By default, a job that waits for a lease to expire fails the test."""
        self.journal.touch()
        policy = DeliveryPolicy(lease_seconds=lease_seconds, backoff_base=0.001, **policy)
        await self.client.admin.create_destination(Destination(self.destination, policy))

    async def send(self, *jobs, key=None, **more):
        """Gives each job a key of its own, unless there is a `key`."""
        async with self.client.producer() as producer:
            await producer.send_many(
                Record(self.destination, job.encode(), key=key or f"{job} {i}", **more)
                for i, job in enumerate(jobs)
            )

    def start(self, concurrency=1, **options):
        options |= {"address": self.address, "destination": self.destination}
        with self.journal.open("ab") as journal:
            worker = subprocess.Popen(
                [*self.command, json.dumps({"concurrency": concurrency, **options})],
                stdin=subprocess.PIPE,
                stdout=journal,
                bufsize=0,
            )
        self.workers.append(worker)
        return worker

    async def start_busy(self, **options):
        """Starts a worker, and returns it once its only handler is in the job "hold"."""
        await self.send("hold")
        worker = self.start(**options)
        await self.until_told("hold@1")
        return worker

    @property
    def told(self):
        return self.journal.read_text().splitlines()

    async def stats(self):
        return await self.client.admin.destination_stats(self.destination)

    async def dead_letters(self):
        letters = self.client.admin.list_dead_letters(self.destination)
        return [letter.payload.decode() async for letter in letters]

    async def until_told(self, line):
        await until(lambda: line in self.told, lambda: f"{line} is in {self.told}")

    async def until_stats(self, **wanted):
        async def reached():
            stats = await self.stats()
            return all(getattr(stats, name) == value for name, value in wanted.items())

        await until(reached, lambda: f"{wanted}, after {self.told}")

    def end(self):
        for worker in self.workers:
            with worker:
                worker.kill()

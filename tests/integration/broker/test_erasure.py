"""Tests that what is erased leaves the disks of real nodes, also of one that was down."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path

from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    ErasureState,
    ListedErasure,
    Record,
    Route,
    RouteTarget,
)
from spillway.contract.hashing import digest_of

from tests.integration.cluster_process import ClusterProcesses
from tests.markers import files_with, marker
from tests.waiting import until

USER, SECRET, OTHERS = marker("user"), marker("secret"), marker("others")
KEYS = [USER, *(f"user-{i}" for i in range(5))]
DONE = "erased data was removed from the disk"


def records(what: str) -> list[Record]:
    """Returns a small and a large record for each user. Large values are stored in files of their
    own."""
    return [
        Record(
            "events",
            f"{what} {SECRET if key == USER else OTHERS} ".encode()
            + random.Random(size).randbytes(size),
            "acme",
            key,
        )
        for key in KEYS
        for size in (50, 20_000)
    ]


async def settle_all(client: Client, count: int, reject: bool = False) -> list[bytes]:
    """Settles so many messages of both destinations, and returns their payloads."""
    found: list[bytes] = []
    async with client.consumer(["crm", "mail"]) as consumer:
        async for run in consumer.runs():
            messages = run.messages[:1] if reject else run.messages
            found += [message.payload for message in messages]
            await (run.reject("no") if reject else run.ack())
            if len(found) >= count:
                return found
    return found


async def listed_since(client: Client, cursor: str) -> tuple[set[ListedErasure], str]:
    """Returns the erasures of all pages, and the last cursor."""
    page = await client.admin.list_erasures(cursor)
    found = set(page.erasures)
    while page.more:
        page = await client.admin.list_erasures(page.cursor)
        found.update(page.erasures)
    return found, page.cursor


async def test_no_byte_of_an_erased_user_stays(
    cluster: Callable[..., ClusterProcesses], tmp_path: Path
) -> None:
    """The user has kept messages, dead letters and waiting messages in two destinations, through a
    route. One node misses the erasure, and the node that was asked for it dies. A cursor from
    before all that still leads to the erasure."""
    nodes = cluster(3, ["--shards", "3", "--erase-within-seconds", "2"])
    n1, n2, n3 = nodes.nodes.values()
    async with Client(nodes.addresses) as client, client.producer() as producer:
        admin = client.admin
        for name in ("crm", "mail"):
            await admin.create_destination(Destination(name, DeliveryPolicy(keep_delivered=3600)))
        await admin.create_route(Route("events", [RouteTarget("crm"), RouteTarget("mail")]))
        for what in ("kept", "dead", "waiting"):
            await producer.send_many(records(what))
            if what != "waiting":
                await settle_all(client, 4 * len(KEYS), reject=what == "dead")
        before = await admin.list_erasures()
        assert not before.erasures
        await client.cluster.back_up(tmp_path / "before")
        assert files_with(tmp_path / "before", SECRET)

        # A start moves the write-ahead logs into files, and compresses the Raft log.
        for node in (n2, n3):
            await asyncio.to_thread(node.stop)
            node.start()
            await asyncio.to_thread(nodes.wait_ready)
        await asyncio.to_thread(n3.stop)
        for node in (n1, n2, n3):
            assert files_with(node.data_dir / "log", SECRET) and files_with(node.data_dir, USER)
        assert {(path.parent.name, path.suffix) for path in files_with(n3.data_dir, SECRET)} >= {
            ("log", ".sst"),
            ("state", ".sst"),
            ("state", ".blob"),
        }

        async with Client(n1.address) as caller:
            await caller.admin.erase_users("acme", USER, suppress=True, wait=False)
        await asyncio.to_thread(n1.kill)
        n1.start()

        async def erased() -> bool:
            return (await admin.erasures("acme", USER))[0].state is ErasureState.ERASED

        await until(erased, "the user is erased")
        (found,) = await admin.erasures("acme", USER)
        assert (found.messages, found.dead_letters, found.kept_messages, found.suppressed) == (
            4,
            4,
            4,
            True,
        )
        listed, cursor = await listed_since(client, before.cursor)
        assert listed == {
            ListedErasure(
                "acme", digest_of(b"acme", USER.encode()), found.request_time, found.erase_time
            )
        }
        assert (await listed_since(client, ""))[0] == listed and (
            await listed_since(client, cursor)
        )[0] <= listed
        await producer.send_many(records("later"))
        n3.start()

        async def gone() -> bool:
            return all(
                DONE in node.text() and not files_with(node.data_dir, USER, SECRET)
                for node in (n1, n2, n3)
            )

        await until(gone, "no file has the user's key or payloads")
        await client.cluster.back_up(tmp_path / "after")
        assert not files_with(tmp_path / "after", USER, SECRET) and files_with(
            tmp_path / "after", OTHERS
        )

        for name in ("crm", "mail"):
            await admin.replay(name)
            async for _ in admin.redrive_dead_letters(name):
                pass
        wanted = [
            one.payload
            for what in ("kept", "dead", "waiting", "later")
            for one in records(what)
            if one.key != USER
        ] * 2
        assert sorted(await settle_all(client, len(wanted))) == sorted(wanted)

    for node in (n1, n2, n3):
        assert node.stop() == 0
        assert (
            not files_with(node.data_dir, USER, SECRET)
            and files_with(node.data_dir, OTHERS)
            and USER not in node.text()
        )

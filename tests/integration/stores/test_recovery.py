"""Runs the page on recovering in another region, against a bucket that a lost cluster has
filled."""

from __future__ import annotations

import asyncio

import pytest
from spillway.archive.archiver import Archiver
from spillway.archive.objects import Archive
from spillway.client import Client, DeliveryPolicy, Destination, Route, RouteTarget
from spillway.system.stores import open_store

from tests.integration.doc_page import ROOT, Page
from tests.integration.docs.test_documentation import ENVIRONMENT
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("s3")


async def test_the_page_brings_back_the_backup_and_the_gap(s3, cluster, tmp_path):
    """Ada and Bob have an event before the backup, and one after it. The page erases Bob again, and
    replays Ada's."""
    bucket, lost = (
        s3.new_bucket(),
        cluster(flags=["--cluster", "spillway", "--shards", "16", "--replicas", "3"]),
    )
    async with Client(lost.addresses) as client, client.producer() as producer:
        await client.admin.create_destination(Destination("crm"))
        await client.admin.create_destination(Destination("archive", DeliveryPolicy(ordered=False)))
        await client.admin.create_route(
            Route("track", (RouteTarget("crm"), RouteTarget("archive")))
        )
        archiver = Archiver(client, "archive", Archive(open_store(f"{bucket}/archive")), every=0.1)
        archiving = asyncio.create_task(archiver.run())

        async def send(payload: bytes, total: int) -> None:
            async def archived() -> bool:
                return (
                    archiver.events >= total
                    and not (await client.admin.destination_stats("archive")).messages
                )

            await asyncio.gather(
                *(producer.send("track", payload, tenant="acme", key=key) for key in ("ada", "bob"))
            )
            await until(archived, "the events are archived")

        try:
            await send(b"before", 2)
            await client.cluster.back_up(f"{bucket}/backups/20260301T103000Z")
            await send(b"after", 4)
        finally:
            archiver.stop()
            await archiving
    lost.end()

    assert (
        Page(ROOT / "docs/operate/recovery.md", tmp_path, {**ENVIRONMENT, "BUCKET": bucket}).run()
        == 6
    )

"""Tests that `spillway erase --linked` finds links that are only in the archive."""

from __future__ import annotations

import json

from spillway.archive.events import Event, line_of, time_text
from spillway.archive.objects import Archive
from spillway.archive.scrub_lease import ScrubLease
from spillway.client import Client
from spillway.system.stores import open_store

from tests.integration.broker.test_backup import FLAGS, spillway

ARCHIVED = (
    ("acme", "ada", {"type": "alias", "userId": "ada", "previousId": "old"}),
    ("acme", "old", {"type": "identify", "anonymousId": "phone"}),
    ("acme", "ada", {"type": "alias", "userId": "ada", "previousId": "eve"}),
    ("acme", "eve", {"type": "track", "userId": "eve"}),
    ("other", "ada", {"type": "identify", "anonymousId": "laptop"}),
)


async def test_the_archive_is_searched_for_links_or_left_out_by_choice(cluster, tmp_path):
    node, store = cluster(nodes=1, flags=FLAGS).nodes["n1"], f"{tmp_path}/archive"
    archive = Archive(open_store(store))
    await archive.claim("archive")
    lines = [
        (tenant, 1, line_of(Event(time_text(1), 1, i, tenant, key), json.dumps(event).encode()))
        for i, (tenant, key, event) in enumerate(ARCHIVED, 1)
    ]
    await archive.write(lines)
    erase = "erase", "acme", "--key=ada", "--linked", "--yes", "-o", "json", "-a", node.address
    async with Client(node.address) as client:
        await client.admin.create_destination("archive")
        await ScrubLease(client.admin, "archive", archive.store, by_archiver=True).take()
        code, _, err = await spillway(*erase)
        assert code == 2 and "--no-archive" in err
        assert (await spillway(*erase, "--archive", f"{tmp_path}/mistyped"))[0]
        assert not (await client.admin.list_erasures("")).erasures

    code, out, err = await spillway(*erase, "--archive", store)
    assert [one["key"] for one in json.loads(out)] == ["ada", "old", "phone"], err
    assert "skipping 'eve'" in err and "still in the cluster" not in err
    code, out, err = await spillway(*erase, "--no-archive")
    assert [one["key"] for one in json.loads(out)] == ["ada"] and "still in the cluster" in err

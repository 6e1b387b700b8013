"""Tests that a restored cluster delivers nothing until its erasures are repeated."""

from __future__ import annotations

import pytest
from spillway.archive import erasures
from spillway.archive.objects import Archive
from spillway.client import Client, DeliveryPolicy, Destination, InvalidArgument, Route, RouteTarget
from spillway.system.stores import open_store

from tests.integration.broker.test_backup import FLAGS, restored, spillway, take


async def test_users_who_were_erased_after_the_backup_stay_erased(cluster, tmp_path):
    """Bob and the tenant `gone` are erased after the backup. The tenant `back` was erased before
    it, and has returned. Another source of `acme` has a Bob who is not erased."""
    processes, archive = cluster(nodes=1, flags=FLAGS), Archive(open_store(f"{tmp_path}/archive"))
    node = processes.nodes["n1"]
    await archive.claim("archive")
    async with Client(node.address) as client, client.producer() as producer:
        admin = client.admin
        await admin.create_destination("crm")
        await admin.create_destination(Destination("archive", DeliveryPolicy(ordered=False)))
        await admin.create_route(Route("events", (RouteTarget("crm"), RouteTarget("archive"))))
        await admin.pause("archive", reason="maintenance")
        await erasures.put(archive, erasures.DONE, erasures.File("", [("back", "", 1)]))
        for tenant, key in (("acme", "ada"), ("acme", "bob"), ("gone", "cy"), ("back", "di")):
            await producer.send("events", b"1", tenant=tenant, key=key)
        await producer.send("archive", b"1", tenant="acme", key="only-archived")
        await admin.add_sources("acme", ["shop"])
        await producer.send("events", b"1", tenant="acme~shop", key="bob")
        await client.cluster.back_up(tmp_path / "b")
        await admin.erase_users("acme", ["bob", "only-archived", "unknown"], one_source=True)
        await admin.erase_tenant("gone")
        await erasures.copy(admin, archive)
    node.kill()

    code, out, err = await spillway("restore", f"{tmp_path}/b", "--data-dir", f"{tmp_path}/new")
    assert code == 0 and "cluster resume" in out, err
    node = processes.nodes["n1"] = restored(tmp_path, "n1", node, tmp_path / "new", *FLAGS)
    node.start()
    resume = ("cluster", "resume", "--yes", "-a", node.address, "--archive")
    async with Client(node.address) as client:
        admin = client.admin

        async def pauses():
            return {
                one.name: gate.reason
                async for one in admin.list_destinations()
                async for gate in admin.list_gates(one.name)
            }

        await admin.create_destination("new")
        assert (await spillway(*resume, f"{tmp_path}/no-archive"))[0]
        assert (await pauses()).keys() == {"crm", "archive", "new"}
        with pytest.raises(InvalidArgument, match="marks a restore's pause"):
            await admin.pause("new", reason=(await pauses())["crm"])
        code, out, _ = await spillway("check", "-a", node.address)
        assert code == 1 and "cluster resume" in out

        code, out, err = await spillway(*resume, f"{tmp_path}/archive")
        assert code == 0 and "erased 2 users and 1 tenant again; 1 user not found" in out, err
        await admin.create_destination("later")
        assert await pauses() == {"archive": "maintenance"}
        for name in ("crm", "archive"):
            assert (await admin.destination_stats(name)).messages == 3
        assert {(run.tenant, run.key) for run in await take(client, "crm", 3)} == {
            ("acme", "ada"),
            ("acme~shop", "bob"),
            ("back", "di"),
        }

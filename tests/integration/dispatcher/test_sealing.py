"""Tests sealed secrets and the rotation of signing secrets, with real nodes, dispatchers and
commands."""

from __future__ import annotations

import asyncio
import json
import subprocess
from base64 import b64encode
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from spillway.client import (
    Batch,
    Client,
    Conflict,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    InvalidArgument,
    Record,
    Tenant,
)
from spillway.contract.http.rotation import new_signing_secret
from spillway.contract.http.seal_keys import PrivateKeys, PublicKey
from spillway.contract.http.sealed import Owner
from standardwebhooks import Webhook, WebhookVerificationError

from tests.golden import golden
from tests.marked_secrets import MARKED, MARKER
from tests.upgrade.processes import SPILLWAY
from tests.waiting import until

POLICY = DeliveryPolicy(backoff_base=0.05, backoff_cap=0.2)
CUSTOMERS = 60
SHARED, OWN = "whsec_" + MARKER * 4, "whsec_" + MARKER * 5


class Site:
    """Has a cluster, a file of keys, and runs commands and dispatchers."""

    def __init__(self, nodes, command_line, receiver):
        self.nodes, self.receiver, self._command_line = nodes, receiver, command_line
        self.keys = nodes.directory.parent / "keys.pem"
        self._sent = 0

    async def run(self, *words, code=0):
        """Returns standard output and standard error."""
        address = () if "new-key" in words else ("--address", self.nodes.addresses[0])
        result = await asyncio.to_thread(self._command_line, *map(str, words), *address)
        assert result[0] == code, result
        return result[1:]

    async def new_key(self):
        return (await self.run("secret", "new-key", self.keys))[0].strip()

    async def restart(self, key, *names):
        """Starts nodes with a public key: those that are named, or all."""
        for node in map(self.nodes.nodes.get, names or self.nodes.nodes):
            if node.running:
                await asyncio.to_thread(node.kill)
            node.env = {"SPILLWAY_SEAL_PUBLIC_KEY": key}
            node.start()
        await asyncio.to_thread(self.nodes.wait_ready)

    @contextmanager
    def dispatcher(self, keys=None):
        with (self.nodes.directory / "dispatcher.log").open("ab") as log:
            process = subprocess.Popen(
                [
                    *SPILLWAY,
                    "dispatch",
                    "--log-level",
                    "debug",
                    "--address",
                    ",".join(self.nodes.addresses),
                    *(("--seal-keys", keys) if keys else ()),
                ],
                stderr=log,
            )
        try:
            yield
        finally:
            process.terminate()
            process.wait()

    async def send(self, client, destination, tenant):
        self._sent += 1
        async with client.producer() as producer:
            await producer.send_many(
                [Record(destination, b'"event %d"' % self._sent, tenant, f"k{self._sent}")]
            )
        return f'"event {self._sent}"'

    async def request_with(self, event):
        """Returns body and headers of the request that has an event."""
        await self.receiver.until(lambda: any(event in body for body, _ in self.receiver.requests))
        return next(one for one in self.receiver.requests if event in one[0])

    async def deliver(self, client, destination, tenant):
        return await self.request_with(await self.send(client, destination, tenant))


def signers(request, *secrets):
    """Returns the secrets with which a receiver accepts a request. It must have no other
    signature."""
    found = []
    for secret in secrets:
        try:
            Webhook(secret).verify(*request)
            found.append(secret)
        except WebhookVerificationError:
            pass
    assert len(request[1]["webhook-signature"].split()) == len(found)
    return found


async def configure(client, url):
    """Gives the destination "hooks" and its tenant "acme" secrets that reach the receiver."""
    await client.admin.update_destination(
        Destination(
            "hooks",
            POLICY,
            HttpTarget(
                f"{url}?key={MARKER}",
                headers={"X-Shared": MARKER},
                signing_secrets=(SHARED,),
                allow_private_addresses=True,
            ),
        ),
        create=True,
    )
    await client.admin.update_tenants(
        "hooks",
        [
            Tenant(
                "acme",
                Endpoint(url.replace("//", f"//me:{MARKER}@"), {"X-Own": f"{MARKER} too"}, (OWN,)),
            )
        ],
    )


async def check_deliveries(site, client):
    shared, own = (
        await site.deliver(client, "hooks", "other"),
        await site.deliver(client, "hooks", "acme"),
    )
    assert (
        signers(shared, SHARED, OWN) == [SHARED]
        and shared[1]["X-Shared"] == MARKER
        and "X-Own" not in shared[1]
    )
    assert signers(own, SHARED, OWN) == [OWN] and own[1]["X-Own"] == f"{MARKER} too"
    assert own[1]["Authorization"] == "Basic " + b64encode(f"me:{MARKER}".encode()).decode()


@pytest.mark.parametrize("sealed", [True, False])
async def test_a_search_of_all_files_finds_secrets_only_without_sealing(
    cluster, command_line, receiver, tmp_path, sealed
):
    site = Site(
        cluster(1, ["--shards", "1", "--log-level", "debug"], start=False), command_line, receiver
    )
    key, folder = await site.new_key(), site.nodes.directory
    assert site.keys.stat().st_mode & 0o777 == 0o600
    await site.restart(key if sealed else "")
    (given := tmp_path / "marked.json").write_text(json.dumps({"name": "marked", "http": MARKED}))
    (own := tmp_path / "own.json").write_text(
        json.dumps({"name": "t", "http": {k: v for k, v in MARKED.items() if k != "batch"}})
    )
    applies = ("destination", "apply", "-f", given), ("tenant", "apply", "marked", "-f", own)

    async with Client(site.nodes.addresses) as client:
        await configure(client, receiver.url)
        await client.admin.create_destination(
            Destination(
                "batches",
                POLICY,
                HttpTarget(
                    receiver.url,
                    allow_private_addresses=True,
                    batch=Batch(wrapper=MARKED["batch"]["wrapper"]),
                ),
            )
        )
        for words in applies:
            await site.run(*words)
        with site.dispatcher(site.keys):
            await check_deliveries(site, client)
            assert json.loads((await site.deliver(client, "batches", "t"))[0])["api_key"] == MARKER
    made = (await site.run("secret", "rotate", "hooks", "acme"))[0].strip()

    (folder / "export.toml").write_text((await site.run("export"))[0])
    for name in ("hooks", "marked"):
        (folder / f"export-{name}.jsonl").write_text((await site.run("tenant", "export", name))[0])
    for words in (
        *applies,
        ("destination", "apply", "-f", folder / "export.toml"),
        *(
            ("tenant", "apply", name, "-f", folder / f"export-{name}.jsonl")
            for name in ("hooks", "marked")
        ),
    ):
        for more in (("--dry-run",), ()):
            assert {
                one["result"]
                for one in json.loads((await site.run(*words, *more, "-o", "json"))[0])
            } == {"unchanged"}, words
    await site.run("backup", folder / "backup")
    assert await asyncio.to_thread(site.nodes.nodes["n1"].stop) == 0

    assert "RotateSigningSecret" in (folder / "n1.log").read_text()
    for secret, in_clear in (
        (MARKER, {"n1", "backup", "export.toml", "export-hooks.jsonl", "export-marked.jsonl"}),
        (made, {"n1", "backup", "export-hooks.jsonl"}),
    ):
        found = {
            path.relative_to(folder).parts[0]
            for path in folder.rglob("*")
            if path.is_file() and secret.encode() in path.read_bytes()
        }
        assert found == (set() if sealed else in_clear)


async def test_deliveries_go_on_from_clear_secrets_through_two_keys(
    cluster, command_line, receiver
):
    site = Site(cluster(2, ["--shards", "2"]), command_line, receiver)
    first = await site.new_key()
    first_id, only_first = first.split("_")[1], site.keys.read_text()
    async with Client(site.nodes.addresses) as client:
        await configure(client, receiver.url)
        own = Endpoint(headers={"X-Own": "0"}, set_by_customer=("headers.x-own",))
        await client.admin.update_tenants("hooks", [Tenant(f"t{i}", own) for i in range(CUSTOMERS)])
        with site.dispatcher(site.keys):
            await site.restart(first, "n1")
            assert "n2 has none" in (await site.run("secret", "reseal", site.keys, code=2))[1]
            await site.restart(first, "n2")
            assert (
                f"{CUSTOMERS + 6} secrets still in plaintext"
                in (await site.run("secret", "reseal", site.keys, "--dry-run"))[0]
            )
            golden(
                (await site.run("secret", "reseal", site.keys))[0],
                f"all secrets .* key {first_id}",
                hide=first_id,
            )
            await check_deliveries(site, client)
            stale = await client.admin.get_tenant("hooks", "acme")

            damaged = (
                PublicKey.parse(first).seal(Owner("hooks", "damaged"), "http.headers", MARKER)[:-8]
                + "AAAAAAAA"
            )
            await client.admin.update_tenants(
                "hooks", [Tenant("damaged", Endpoint(headers={"X-Own": damaged}))]
            )

            second = await site.new_key()
            (only_second := site.keys.with_name("second.pem")).write_text(
                site.keys.read_text().removeprefix(only_first)
            )
            await site.restart(second)
            assert (
                f"still sealed with key {first_id}"
                in (await site.run("secret", "reseal", only_second, code=1))[0]
            )
            said = json.loads(
                (await site.run("secret", "reseal", site.keys, "--dry-run", "-o", "json"))[0]
            )
            assert (said["left"], said["unused_keys"]) == ({first_id: CUSTOMERS + 6}, [])
            resealing, changed = asyncio.create_task(site.run("secret", "reseal", site.keys)), set()
            while not resealing.done():  # as a portal does
                found = await client.admin.get_tenant("hooks", f"t{len(changed) % CUSTOMERS}")
                try:
                    await client.admin.patch_tenants(
                        "hooks", [replace(found, http=Endpoint(headers={"X-New": "1"}))]
                    )
                    changed.add(found.name)
                except Conflict:
                    pass
            said, warned = await resealing
            golden(said, f"key {first_id} is not used.*?secret", hide=first_id)
            golden(warned, "tenant 'damaged': http.headers has sealed.*? is")
            with pytest.raises(InvalidArgument, match=first_id):
                await client.admin.update_tenants("hooks", [stale])
            await check_deliveries(site, client)  # this dispatcher began with the first key alone

        keys = PrivateKeys(only_second)
        assert changed and {
            one.name: {
                name: keys.open(Owner("hooks", one.name), "http.headers", text)
                for name, text in one.http.headers.items()
            }
            async for one in client.admin.list_tenants("hooks")
            if one.name.startswith("t")
        } == {
            f"t{i}": {"X-Own": "0"} | ({"X-New": "1"} if f"t{i}" in changed else {})
            for i in range(CUSTOMERS)
        }
        with site.dispatcher(only_second):
            await check_deliveries(site, client)


async def test_resealing_sends_no_key_to_a_url_that_it_was_not_given_for(
    cluster, command_line, receiver
):
    site = Site(cluster(1, ["--shards", "1"]), command_line, receiver)
    await site.run("destination", "apply", "crm", "--url", "https://old.example/")
    await site.run("tenant", "apply", "crm", "acme", "--with", "http.headers.X-Key=1")
    await site.run("destination", "apply", "crm", "--url", receiver.url, "--remove", "credentials")
    await site.restart(await site.new_key())
    assert "an earlier URL" in (await site.run("secret", "reseal", site.keys, code=1))[1]
    assert "are held" in (await site.run("tenant", "show", "crm", "acme"))[0]


async def test_messages_wait_with_a_reason_for_a_dispatcher_that_has_the_key(
    cluster, command_line, receiver
):
    site = Site(cluster(1, ["--shards", "1"], start=False), command_line, receiver)
    key = await site.new_key()
    await site.restart(key)
    plain = HttpTarget(receiver.url, allow_private_addresses=True)
    async with Client(site.nodes.addresses) as client:
        for name, http in (
            ("own", plain),
            ("signed", replace(plain, signing_secrets=(SHARED,))),
            ("wrapped", replace(plain, batch=Batch(wrapper=MARKED["batch"]["wrapper"]))),
        ):
            await client.admin.create_destination(Destination(name, POLICY, http))
        await client.admin.update_tenants(
            "own", [Tenant("acme", Endpoint(headers={"X-Own": MARKER}))]
        )
        events = {
            name: await site.send(client, name, "acme") for name in ("own", "signed", "wrapped")
        }

        reason = f"{key.split('_')[1]}, which needs a dispatcher with"

        async def explained():
            return all(
                [reason in (await client.admin.explain(name, "acme")).sentence for name in events]
            )

        with site.dispatcher():
            await until(explained, f"explain says {reason}")
            await site.deliver(client, "own", "neighbour")
        assert not receiver.bodies("acme")

        with site.dispatcher(site.keys):
            own, signed, wrapped = [await site.request_with(event) for event in events.values()]
        assert own[1]["X-Own"] == MARKER and signers(signed, SHARED) and MARKER in wrapped[0]
        assert own[1]["Spillway-Attempt"] == "1"


async def test_both_secrets_sign_during_the_overlap_and_then_only_the_new_one(
    cluster, command_line, receiver
):
    site = Site(cluster(1, ["--shards", "1"], start=False), command_line, receiver)
    await site.restart(await site.new_key())

    async def signed_by(tenant, secrets, others=()):
        async def so():
            return signers(await site.deliver(client, "hooks", tenant), *secrets, *others) == list(
                secrets
            )

        await until(so, "the dispatcher follows")

    async with Client(site.nodes.addresses) as client:
        await configure(client, receiver.url)
        with site.dispatcher(site.keys):
            for tenant, named, old in (("acme", ["acme"], OWN), ("other", [], SHARED)):
                words = named or ["--whole-destination"]
                made = json.loads(
                    (await site.run("secret", "rotate", "hooks", *words, "-o", "json"))[0]
                )
                new, end = made["signing_secret"], datetime.fromisoformat(made["overlap_end_time"])
                assert round((end - datetime.now(UTC)).total_seconds() / 3600) == 24
                await signed_by(tenant, (new, old))

                await client.admin.rotate_signing_secret(
                    "hooks", *named, overlap=1.5, signing_secret=new
                )
                await signed_by(tenant, (new,), (old,))

            last = new_signing_secret()
            await client.admin.rotate_signing_secret("hooks", overlap=0, signing_secret=last)
            await signed_by("other", (last,), (new,))

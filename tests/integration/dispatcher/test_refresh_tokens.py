"""Tests refresh tokens that rotate, with a real node, real dispatchers, sealed secrets and a strict
server."""

from __future__ import annotations

import asyncio
import json
import subprocess
from contextlib import ExitStack
from itertools import count

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from spillway.client import Client, Record

from tests.token_server import TokenServer
from tests.upgrade.processes import SPILLWAY
from tests.waiting import until


class Api(TokenServer):
    def __init__(self):
        super().__init__(3600)
        self.taken = {}  # event -> the grant whose token came with it

    async def handle(self, request):
        body = await request.read()
        if request.path == "/token":
            status, said = self.refresh(body)
            return web.Response(status=status, body=said)
        if grant := self.accepts(request.headers["Authorization"]):
            self.taken[body] = grant
        return web.Response(status=204 if grant else 401)


@pytest.fixture
async def api():
    made, application = Api(), web.Application()
    application.router.add_post("/{path:.*}", made.handle)
    async with TestServer(application) as server:
        made.url = str(server.make_url("/"))
        yield made


async def test_a_login_outlasts_dispatchers_nodes_its_own_file_and_a_restore(
    cluster, command_line, api, tmp_path
):
    nodes, keys = cluster(1, ["--shards", "2"], start=False), tmp_path / "keys.pem"
    (node,) = nodes.nodes.values()
    numbers = count()

    async def run(*words):
        code, printed, errors = await asyncio.to_thread(command_line, *map(str, words))
        assert code == 0, errors
        return printed

    async def apply():
        """Returns what the files have changed."""
        return {
            one["result"]
            for words in (("destination", "apply"), ("tenant", "apply", "crm"))
            for one in json.loads(
                await run(
                    *words,
                    "-f",
                    tmp_path / f"{words[0]}.json",
                    "-o",
                    "json",
                    "--address",
                    node.address,
                )
            )
        }

    def dispatcher():
        process = stack.enter_context(
            subprocess.Popen(
                [
                    *SPILLWAY,
                    "dispatch",
                    "--log-level",
                    "debug",
                    "--address",
                    node.address,
                    "--seal-keys",
                    keys,
                ],
                stderr=log,
            )
        )
        stack.callback(process.kill)
        return process

    async def deliver(refreshes):
        """Has a backlog delivered, which is large enough for two dispatchers. Each login must have
        had this many refreshes by then."""
        wanted = {
            b'"%s %d"' % (tenant, next(numbers)): grant
            for tenant, grant in ((b"t", "shared"), (b"acme", "own")) * 12
        }
        for grant in api.grants.values():
            grant.access_ended = grant.number < refreshes
        async with Client(node.address) as client, client.producer() as producer:
            await producer.send_many(
                [
                    Record("crm", event, event[1:].split()[0].decode(), event.decode())
                    for event in wanted
                ]
            )

        async def over():
            return api.taken.items() >= wanted.items() or any(
                grant.revoked for grant in api.grants.values()
            )

        await until(over, "the events are delivered")
        assert [(grant.number, grant.revoked) for grant in api.grants.values()] == [
            (refreshes, False)
        ] * 2

    def login(name):
        return {
            "token_url": f"{api.url}token",
            "client_id": "me",
            "client_secret": "hush",
            "refresh_token": api.authorize(name),
        }

    (tmp_path / "destination.json").write_text(
        json.dumps(
            {
                "name": "crm",
                "policy": {"backoff_base": "50ms", "backoff_cap": "200ms"},
                "http": {
                    "url": api.url,
                    "allow_private_addresses": True,
                    "concurrency_max": 1,
                    "oauth2": login("shared"),
                },
            }
        )
    )
    (tmp_path / "tenant.json").write_text(
        json.dumps({"name": "acme", "http": {"oauth2": login("own")}})
    )
    node.env = {"SPILLWAY_SEAL_PUBLIC_KEY": (await run("secret", "new-key", keys)).strip()}
    await asyncio.to_thread(nodes.start)
    await apply()

    with (nodes.directory / "dispatcher.log").open("ab") as log, ExitStack() as stack:
        first = dispatcher()
        await deliver(refreshes=1)
        first.kill()
        both = dispatcher(), dispatcher()
        await deliver(refreshes=1)
        assert await apply() == {"unchanged"}
        await deliver(refreshes=2)

        for process in both:
            process.kill()
        await run("backup", nodes.directory / "backup", "--address", node.address)
        await asyncio.to_thread(node.kill)
        restored = cluster(1, ["--shards", "2"], start=False)
        (node,) = restored.nodes.values()
        await run(
            "restore",
            nodes.directory / "backup",
            "--data-dir",
            restored.directory / "n1",
            "--node-id",
            "n1",
        )
        await asyncio.to_thread(restored.start)
        await run("cluster", "resume", "--yes", "--address", node.address)
        dispatcher()
        await deliver(refreshes=3)

    await asyncio.to_thread(node.kill)  # a running node may delete a file that is listed
    files = [path for path in tmp_path.glob("cluster*/**/*") if path.is_file()]
    assert files and not [
        path for path in files for part in (b"-refresh-", b"-access-") if part in path.read_bytes()
    ]

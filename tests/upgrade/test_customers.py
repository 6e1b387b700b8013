"""Runs release 0.4.0's dispatcher and client against tenants whose URL a customer chose."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
from spillway.client import (
    Client,
    Destination,
    Endpoint,
    HttpTarget,
    OutcomeUnknown,
    Tenant,
    TokenScope,
    Unavailable,
)

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.conftest import PARAMETERS
from tests.upgrade.processes import SPILLWAY, tools
from tests.upgrade.release import Release
from tests.waiting import until


# The last one that lacks these fields.
@pytest.mark.parametrize("previous", PARAMETERS[2:3], indirect=True)
async def test_older_programs_send_no_credentials_to_a_customer(
    previous: Release, tmp_path: Path
) -> None:
    """The mark outlasts an export and apply by the older client. The older dispatcher parks that
    tenant, and serves the others."""
    processes, receiver = ClusterProcesses(tmp_path, 1), Receiver()

    def old(*words: str) -> bytes:
        return subprocess.run(
            [*SPILLWAY, *words, "--address", processes.addresses[0]],
            env=os.environ | previous.env,
            check=True,
            capture_output=True,
        ).stdout

    try:
        await asyncio.to_thread(processes.start)
        async with receiver.server, Client(processes.addresses) as client:
            url = str(receiver.server.make_url("/"))
            await client.admin.create_destination(
                Destination(
                    "hooks",
                    http=HttpTarget(
                        url, headers={"X-Key": "operator"}, allow_private_addresses=True
                    ),
                )
            )
            await client.admin.update_tenants(
                "hooks", [Tenant("acme", Endpoint(url, set_by_customer=("url",)))]
            )
            (tmp_path / "tenants.jsonl").write_bytes(
                await asyncio.to_thread(old, "tenant", "export", "hooks")
            )
            await client.admin.delete_tenants("hooks", ["acme"], remove=["http"])
            await asyncio.to_thread(
                old, "tenant", "apply", "hooks", "-f", str(tmp_path / "tenants.jsonl")
            )

            async def tried() -> bool:
                return bool(await client.admin.attempts("hooks", "acme"))

            async with tools(processes.addresses[0], previous.env), client.producer() as producer:
                await producer.send("hooks", b"first", tenant="acme")
                await until(tried, "the dispatcher has tried")
                await producer.send("hooks", b"second", tenant="other")
                await receiver.until(lambda: bool(receiver.bodies("other")))
            assert [body for body, _ in receiver.requests] == ["second"]
            assert not [one async for one in client.admin.list_dead_letters("hooks")]
    finally:
        processes.end()


async def test_the_new_scopes_wait_for_their_feature_level(tmp_path: Path) -> None:
    """A node of release 0.4.0 could not read such a token."""
    processes = ClusterProcesses(tmp_path, 1, ["--feature-level-max", "4"])
    try:
        await asyncio.to_thread(processes.start)
        async with Client(processes.addresses) as client:
            await client.admin.create_token("old", [TokenScope("admin")])

            # The client can say why only if a response came before its timeout.
            async def is_refused():
                with pytest.raises((Unavailable, OutcomeUnknown)) as raised:
                    await client.admin.create_token("new", [TokenScope("read")], timeout=1)
                return raised.type is Unavailable and "this needs 5" in str(raised.value)

            await until(is_refused, "a refusal that names the level")
    finally:
        processes.end()

"""Runs the programs of one version beside a cluster, and changes the version of its nodes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
from spillway.client import Client

from testkit import signals
from testkit.ports import free_ports
from tests.integration import forked
from tests.integration.cluster_process import ClusterProcesses, NodeProcess
from tests.waiting import until

# Runs the command of whichever version comes first in PYTHONPATH. Its module differs between them.
SPILLWAY = (
    sys.executable,
    "-c",
    "import sys; from importlib.metadata import entry_points; "
    "sys.exit(entry_points(group='console_scripts')['spillway'].load()())",
)


@contextmanager
def running(address: str, env: dict[str, str], *words: str) -> Iterator[None]:
    """Runs a command of `spillway`. In the end, kills it and the processes that it has started."""
    with subprocess.Popen(
        [*SPILLWAY, *words, "--address", address], env=os.environ | env
    ) as program:
        try:
            yield
        finally:
            _kill(program)


@contextmanager
def dispatching(address: str, env: dict[str, str], directory: Path) -> Iterator[None]:
    """Runs a dispatcher of this version. It is forked, and so starts cheaper than by `running`."""
    command = [str(Path(sys.executable).with_name("spillway")), "dispatch", "--address", address]
    log = directory / "dispatcher.log"
    program = forked.start_server(command, os.environ | env, log)
    try:
        yield
    finally:
        _kill(program)
        print(log.read_text(errors="replace"))


def _kill(program: forked.Forked | subprocess.Popen[bytes]) -> None:
    children = signals.children_of(program.pid) if program.poll() is None else []
    program.kill()
    for pid in children:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    program.wait()


@asynccontextmanager
async def tools(
    address: str, env: dict[str, str], destinations: str = "*"
) -> AsyncIterator[aiohttp.ClientSession]:
    """Runs a dispatcher for some destinations, and a web server. Provides a session with the
    latter. If `env` has a token, the dispatcher and the session use it."""
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    token = env.get("SPILLWAY_TOKEN")
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    # A web server passes on its callers' tokens, and has none of its own.
    of_web = {name: value for name, value in env.items() if name != "SPILLWAY_TOKEN"}
    with (
        running(address, env, "dispatch", "--destination", destinations),
        running(address, of_web, "web", "--listen", listen),
    ):
        async with aiohttp.ClientSession(f"http://{listen}", headers=headers) as session:

            async def answers() -> bool:
                try:
                    async with session.post("/v1/admin/ListDestinations", json={}) as response:
                        return response.ok
                except aiohttp.ClientError:
                    return False

            await until(answers, "the web server answers")
            yield session


async def call(session: aiohttp.ClientSession, method: str, /, **request: Any) -> Any:
    """Makes an administrative call over HTTP."""
    async with session.post(f"/v1/admin/{method}", json=request) as response:
        assert response.ok, await response.text()
        return await response.json()


async def at_level(client: Client, level: int) -> None:
    """Waits until a cluster has a feature level."""

    async def reached() -> bool:
        return (await client.cluster.status()).feature_level == level

    await until(reached, f"the feature level is {level}")


async def drained(client: Client, destination: str) -> None:
    """Waits until a destination has no messages."""

    async def is_empty() -> bool:
        return not (await client.admin.destination_stats(destination)).messages

    await until(is_empty, f"{destination} is empty")


async def exchange(processes: ClusterProcesses, node: NodeProcess, crash: bool = False) -> None:
    """Stops a node, and starts it with its new version. Waits until every node leads its shards
    again. Each of the three nodes leads some shards and follows in all others, so both versions
    lead and follow each other."""
    if crash:
        await asyncio.to_thread(node.kill)
    else:
        assert await asyncio.to_thread(node.stop) == 0, node.text()
    node.start()
    await asyncio.to_thread(processes.wait_ready, True)
    topology = await asyncio.to_thread(processes.topology, node)
    assert {shard.leader for shard in topology.shards} == set(processes.nodes)

"""Workload s: times the pages of the console and the portal, and measures what viewers do to the traffic."""
from __future__ import annotations

import asyncio
import secrets
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from spillway.client import Client, TokenScope

from bench.console.company import Scale
from bench.console.pages import CHROMIUM
from bench.harness.children import Children, Worker, dispatcher, web_server
from bench.harness.counters import Counters
from bench.harness.nodes import Nodes
from bench.harness.pairs import faults
from bench.harness.stats import ratio
from bench.workloads.job import P99_RATIO_MAX, SECONDS_MAX, THROUGHPUT_RATIO_MIN
from demo.ports import free_ports

FULL, QUICK = Scale(300, 20_000, 1_000_000), Scale(30, 1_000, 20_000)
PAGE_MS_MAX = 200
REST_SECONDS = 20.0  # for the node to finish writing


def measure(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload s: the console of a large company."""
    if not (CHROMIUM and find_spec("playwright")):
        return {"skipped": "it needs Chromium and playwright: apt-get install chromium; make dev"}
    scale, (rounds, seconds, turns) = (QUICK, (1, 3.0, 1)) if quick else (FULL, (7, 10.0, 6))
    with Children() as children:
        running = Running(directory, children, scale, secrets.token_hex(32), *free_ports(2))
        filled = running.run("fill_company")
        time.sleep(0 if quick else REST_SECONDS)
        return judged({**scale._asdict(), "filled": filled, **running.watch(rounds, seconds, turns)})


class Running:
    """Runs a node that requires tokens, a dispatcher and `spillway web`."""

    def __init__(self, directory: Path, children: Children, scale: Scale, token: str, web_port: int, port: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        (file := directory / "admin.token").write_text(token)
        nodes = Nodes(directory, 1, children, ["--auth", "tokens", "--admin-token-file", str(file)], token=token)
        token = asyncio.run(_mighty_token(nodes.addresses, token))
        (file := directory / "mighty.token").write_text(token)
        dispatching = dispatcher(directory, nodes.addresses)
        dispatching.command += ["--token-file", str(file)]
        children.start(dispatching)
        web = web_server(directory, nodes.addresses, web_port, children)
        self._pids = {"node": nodes.pids["n1"], "dispatcher": dispatching.pid, "web": web.pid}
        self._directory, self._children, self._web_port = directory, children, web_port
        self._options = {"addresses": nodes.addresses, "token": token, "port": port, "scale": scale}

    def run(self, role: str, **options: Any) -> dict[str, Any]:
        """Returns the result of a role."""
        self._children.start(worker := Worker(role, self._directory, Counters(), **self._options | options))
        return worker.result(SECONDS_MAX)

    def watch(self, rounds: int, seconds: float, turns: int) -> dict[str, Any]:
        """Times the pages, and has viewers look at them."""
        return self.run("watch_company", web_port=self._web_port, pids=self._pids, rounds=rounds, seconds=seconds, turns=turns)


async def _mighty_token(addresses: list[str], admin: str) -> str:
    async with Client(addresses, token=admin) as client:
        return (await client.admin.create_token("", [TokenScope(action) for action in ("admin", "produce", "lease")]))[1]


def judged(found: dict[str, Any]) -> dict[str, Any]:
    """Adds ratios and verdicts."""
    throughput = ratio(*(found["full"][name]["copies_per_second"] for name in ("watched", "alone")))
    p99 = ratio(*(found["half"][name]["waits"]["p99_ms"] for name in ("watched", "alone")))
    return found | {"throughput_ratio": throughput, "p99_ratio": p99, "errors": faults(found),
                    "rule_kept": (throughput or 0) >= THROUGHPUT_RATIO_MIN and p99 is not None and p99 <= P99_RATIO_MAX,
                    "bars": {"page_ms": PAGE_MS_MAX, "throughput_ratio": THROUGHPUT_RATIO_MIN, "p99_ratio": P99_RATIO_MAX}}

"""Workload go: runs workload a with the Python client and with the Go client, in turns."""
from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness import counters as cells
from bench.harness.checkout import ROOT, Checkout
from bench.harness.children import Worker
from bench.harness.pairs import Figure, compare, faults
from bench.harness.queues import names
from bench.workloads import throughput

ROUNDS = 3
QUEUES = (1, 1_000, 100_000)
FIGURES = (Figure("messages/s", "messages_per_second", at_least=1.0),
           Figure("node's us/message", "brokers_cpu_us_per_message", at_most=2.0),
           Figure("producer's us/message", "cpu_us_per_message.producer"), Figure("consumer's us/message", "cpu_us_per_message.consumer"))


class GoWorker(Worker):
    """Runs a role of `roles.throughput` in its Go version, which reads the cells' numbers and the queues' names from a file."""

    def __init__(self, program: Path, role: str, directory: Path, counters: cells.Counters, checkout: Checkout, queues: int = 0,
                 **options: Any) -> None:
        super().__init__(role, directory, counters, checkout)
        file = directory / f"{role}.options.json"
        file.write_text(json.dumps(options | {"queues": names(queues), "cells": {k: v for k, v in vars(cells).items() if k.isupper()}}))
        self.command = [str(program), role, str(counters.fd), str(self.result_file), str(file)]


def measure(directory: Path, quick: bool, rounds: int | None, say: Callable[[str], None]) -> dict[str, Any]:
    """Measures both clients in each round, on new nodes. Raises RuntimeError if the Go program cannot be built."""
    if shutil.which("go") is None:
        return {"skipped": "go is not installed: see go.dev/doc/install"}
    clients = {"Python": Worker, "Go": partial(GoWorker, _build(directory))}
    seconds, ramp = (1.5, 0.5) if quick else (5.0, 2.0)
    count = rounds or (1 if quick else ROUNDS)
    pairs: dict[int, list[Any]] = {queues: [] for queues in QUEUES}
    errors: list[str] = []
    for number in range(1, count + 1):
        for queues in QUEUES:
            found = {}
            for name in clients if number % 2 else reversed(clients):
                with tempfile.TemporaryDirectory(prefix="go-", dir=directory, ignore_cleanup_errors=True) as own:
                    found[name] = throughput.measure(Path(own), 1, queues, seconds, ramp=ramp, worker=clients[name])
                errors += [f"{queues:,} queues, {name}, round {number}: {what}" for what in faults(found[name])]
            pairs[queues].append((found["Python"], found["Go"]))
            say(f"round {number} of {count}, {queues:,} queues: "
                + ", ".join(f"{name} {found[name]['messages_per_second']:,}/s" for name in clients))
    return {"rows": [{"title": f"{queues:,} queues", **compare(figure, some)} for queues, some in pairs.items() for figure in FIGURES],
            "pairs": pairs, "errors": errors}


def _build(directory: Path) -> Path:
    program = directory / "go-bench"
    done = subprocess.run(["go", "build", "-o", program, "./internal/testcmd/bench"], cwd=ROOT / "go", capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"go build failed:\n{done.stderr[-2000:]}")
    return program

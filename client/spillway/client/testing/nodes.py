"""Runs a real node for a test, as a child process with a temporary directory."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

from spillway.client.errors import SpillwayError, Unavailable
from spillway.client.programs.connecting import OPTIONS, Option
from spillway.client.sync.client import CONNECTED, Client
from spillway.system.program import how_to_install

START_SECONDS = 60.0
LOOK_SECONDS = 0.02  # between checks whether the node listens
STARTS_MAX = 3  # Another process may take a free port before the node does.
_LIBRARIES = ("rocksdict", "pysyncobj")  # Only the extra `broker` installs these.


@contextmanager
def running_node() -> Iterator[str]:
    """Runs a new, empty node on loopback, and yields its address. Inside the block, `Client()`
    connects to it, also in child processes. So do blocking clients without an address that were
    opened before. Raises SpillwayError if the node cannot start."""
    if missing := [name for name in _LIBRARIES if find_spec(name) is None]:
        raise SpillwayError(
            f"a node needs the 'broker' extra ({missing[0]} is not installed): "
            f"{how_to_install('broker')}"
        )
    with ExitStack() as stack:
        address = _start(stack)
        stack.enter_context(patch.dict(os.environ))
        # The developer's shell may have the token and the certificates of a real cluster.
        for variable in ("SPILLWAY_CONTEXT", *map(Option.variable, OPTIONS)):
            os.environ.pop(variable, None)
        os.environ[Option.variable("address")] = address
        _disconnect_clients()
        stack.callback(_disconnect_clients)
        yield address


def _disconnect_clients() -> None:
    """Makes clients read the environment again at their next call."""
    for client in list(CONNECTED):
        if not client.has_own_address:
            client.disconnect()


def _start(stack: ExitStack) -> str:
    """Returns the address of a node that is ready, and that ends with the stack."""
    # A node reads its settings from such variables, too.
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("SPILLWAY_") or name == "SPILLWAY_NATIVE"
    }
    for _ in range(STARTS_MAX):
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spillway-test-")))
        port, peer_port = _free_ports()
        with (directory / "log").open("wb") as log:
            node = subprocess.Popen(  # noqa: S603
                [
                    *(sys.executable, "-P", "-m", "spillway.broker", "--shards", "1"),
                    *("--listen", f"127.0.0.1:{port}", "--peer-listen", f"127.0.0.1:{peer_port}"),
                    *("--data-dir", str(directory / "data")),
                ],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        stack.callback(node.wait)
        stack.callback(node.kill)  # Its data is deleted anyway.
        if _becomes_ready(node, port):
            return f"127.0.0.1:{port}"
        if node.poll() is None:
            break
    last_lines = (directory / "log").read_text(errors="replace").strip().splitlines()[-3:]
    raise SpillwayError(f"the node has not started: {' '.join(last_lines)}")


def _free_ports() -> tuple[int, int]:
    with socket.socket() as one, socket.socket() as other:
        one.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.1", 0))
        return one.getsockname()[1], other.getsockname()[1]


def _becomes_ready(node: subprocess.Popen[bytes], port: int) -> bool:
    deadline = time.monotonic() + START_SECONDS
    while node.poll() is None and time.monotonic() < deadline:
        # A client would log a warning if it came before the node listens.
        with suppress(OSError, Unavailable):
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
            with Client(f"127.0.0.1:{port}") as client:
                client.wait_ready(5)
                return True
        time.sleep(LOOK_SECONDS)
    return False

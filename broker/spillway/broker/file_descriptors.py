"""Divides the process's file descriptors, so that connections of clients never take those that the stores need: a store that cannot open a
file ends the node."""
from __future__ import annotations

import asyncio
import logging
import resource
from contextlib import suppress
from pathlib import Path

from spillway.cluster.rocks import open_files_max

log = logging.getLogger(__name__)

FILES_MIN = 4096  # enough for the stores, and for 2,600 clients
STORES = 2
OWN_FILES = 64  # beside the stores' tables: their logs, compactions and snapshots, listeners, pipes, metrics
OTHERS_PART = 8  # of what is left, for other nodes and probes
LOOK_SECONDS, AGAIN_SECONDS = 5.0, 60.0
UNLIMITED = (1 << 31) - 1  # the most that an option of gRPC takes
_OPEN = Path("/proc/self/fd")
_REMEDY = "ulimit -n, or LimitNOFILE of systemd"


def allow_files() -> None:
    """Raises the limit of open files as far as the system allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # some systems have a second limit, which is lower
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if _limit() < FILES_MIN:
        log.warning("only %d files may be open, so clients can have %d connections: raise the limit to %d or more (%s)",
                    _limit(), client_connections_max(), FILES_MIN, _REMEDY)


def _limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return UNLIMITED if soft == resource.RLIM_INFINITY else min(soft, UNLIMITED)


def _spare() -> int:
    return max(2 * OTHERS_PART, _limit() - STORES * open_files_max() - OWN_FILES)


def client_connections_max() -> int:
    """Returns how many connections the clients' port takes."""
    return _spare() - _spare() // OTHERS_PART


def probe_connections_max() -> int:
    """Returns how many connections the probes' port takes."""
    return max(4, _spare() // OTHERS_PART // 4)


def at_most(connections: int) -> tuple[str, int]:
    """Returns the option that makes a gRPC server close further connections at once."""
    return "grpc.max_allowed_incoming_connections", connections


def _count_open() -> int:
    try:  # from Linux 6.2 on, the size is their number
        return _OPEN.stat().st_size or sum(1 for _ in _OPEN.iterdir())
    except OSError:
        return 0


async def watch() -> None:
    """Warns while clients may be turned away, of which gRPC says nothing."""
    most = client_connections_max()
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        if (count := await asyncio.to_thread(_count_open)) >= most:
            log.warning("%d file descriptors are open, and clients may have %d connections; further ones are closed at once. Find the "
                        "program that leaks them, or raise the limit of %d open files (%s)", count, most, _limit(), _REMEDY)
            await asyncio.sleep(AGAIN_SECONDS)

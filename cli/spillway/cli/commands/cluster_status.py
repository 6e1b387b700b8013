"""Prints the output of `spillway cluster status`: tables of nodes, processes and shards, and each
problem with its remedy.

`show` prints that once, and can first poll until the cluster is healthy. `watch` keeps polling, and
redraws the screen if it runs on a terminal.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from typing import TYPE_CHECKING

from spillway.cli.frame.running import connect
from spillway.cli.options.shared import Stream
from spillway.cli.output.formatting import size
from spillway.cli.output.json_values import now, plain
from spillway.cli.output.printing import print_json, print_line, say
from spillway.cli.output.tables import print_table, table
from spillway.cli.output.terminal import Keys, is_terminal, screen
from spillway.client.errors import Unavailable
from spillway.client.programs.connecting import Connection
from spillway.client.programs.exit_codes import EXIT_UNAVAILABLE
from spillway.contract.text import plural, printable
from spillway.system.program import as_called

if TYPE_CHECKING:
    from rich.console import Group
    from spillway.client import Client, ClusterStatus

LEARNERS_NAMED = 7  # If more nodes follow the meta group without voting, they are only counted.


async def show(
    connection: Connection, until_healthy: bool, timeout: float, interval: float, output: Stream
) -> int:
    """Prints the status once, and returns the exit code. With `until_healthy`, first waits for at
    most `timeout` until nothing is wrong."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            async with connect(connection) as client:  # the nodes may still be starting
                found = await client.cluster.status()
        except Unavailable:
            if not until_healthy or time.monotonic() >= deadline:
                raise
        else:
            if not until_healthy or not found.problems or time.monotonic() >= deadline:
                break
        await asyncio.sleep(min(interval, max(deadline - time.monotonic(), 0)))

    if output is Stream.TABLE:
        _print(found)
    else:
        (print_json if output is Stream.JSON else print_line)(plain(found))
    return EXIT_UNAVAILABLE if found.problems else 0


async def watch(client: Client, interval: float, output: Stream) -> int:
    """Shows the status in each interval. On a terminal, the tables are redrawn until q is pressed.
    Other output is appended until the command is interrupted."""
    drawing = output is Stream.TABLE and is_terminal()
    keys = Keys()
    with (
        screen() if drawing else contextlib.nullcontext(print) as draw,
        keys.reading() if drawing else contextlib.nullcontext(),
    ):
        while True:
            try:
                found: ClusterStatus | None = await client.cluster.status()
            except Unavailable as error:
                found, trouble = None, str(error)

            if output is not Stream.TABLE:
                print_line({"time": now()} | (plain(found) if found else {"error": trouble}))
            elif drawing:
                draw(_drawn(found) if found else trouble)
            elif found:
                _print(found)
            else:
                say(trouble)
            sys.stdout.flush()
            if await keys.next(interval) in ("q", "escape"):
                return 0


def _drawn(found: ClusterStatus) -> Group:
    from rich.console import Group
    from rich.text import Text

    problems = [
        Text(
            f"wrong: {printable(problem.what)}\n  do:  {printable(as_called(problem.remedy))}",
            style="red",
        )
        for problem in found.problems
    ]
    return Group(
        Text(_summary(found)),
        *problems,
        *(table(*section) for section in _tables(found)),
        Text("q: quit", style="dim"),
    )


def _print(found: ClusterStatus) -> None:
    say(_summary(found))
    for section in _tables(found):
        print_table(*section)
    for problem in found.problems:
        say(f"wrong: {problem.what}\n  do:  {as_called(problem.remedy)}")


def _summary(found: ClusterStatus) -> str:
    shards = sum(1 for group in found.groups if group.group)
    return (
        f"cluster {found.cluster!r}: {plural(len(found.nodes), 'node')}, "
        f"{plural(shards, 'shard')}, "
        + (f"{found.moving} moving" if found.moving else "none moving")
        + f", feature level {found.feature_level}"
    )


def _tables(found: ClusterStatus) -> list[tuple[tuple[str, ...], list[tuple[str, ...]]]]:
    """Returns the heads and rows of the tables. There is a table of processes only if some node has
    several."""
    processes: list[tuple[str, ...]] = [
        (
            process.id,
            process.address,
            *(
                map(str, (process.pid, process.replicas, process.leads, process.streams))
                if process.reachable
                else ("silent", "", "", "")
            ),
        )
        for node in found.nodes
        if len(node.processes) > 1
        for process in node.processes
    ]
    head = ("process", "address", "pid", "replicas", "leads", "streams")
    return [_nodes(found), *([(head, processes)] if processes else []), _groups(found)]


def _nodes(found: ClusterStatus) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Returns the head and rows of the table of nodes."""
    return (
        "node",
        "state",
        "address",
        "zone",
        "host",
        "version",
        "replicas",
        "leads",
        "disk free",
        "streams",
    ), [
        (
            node.id,
            node.state.name.lower()
            + (", demoted" if node.demoted else "")
            + ("" if node.reachable else ", silent"),
            node.address,
            node.zone,
            node.host,
            node.version,
            str(node.replicas),
            str(node.leads),
            size(node.disk_free_bytes) if node.streams_max else "",
            f"{node.streams} of {node.streams_max}" if node.streams_max else "",
        )
        for node in found.nodes
    ]


def _groups(found: ClusterStatus) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Returns the head and rows of the table of shards."""
    return ("shard", "leader", "voters", "catching up", "assigned to", "lag"), [
        (
            str(group.group) if group.group else "meta",
            group.leader or "none",
            ", ".join(group.voters),
            ", ".join(group.learners)
            if group.group or len(group.learners) <= LEARNERS_NAMED
            else f"{len(group.learners)} other nodes follow",
            ", ".join(group.wanted) if group.moving else "",
            str(max((replica.lag for replica in group.replicas), default=0)),
        )
        for group in found.groups
    ]

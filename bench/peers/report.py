"""Formats the comparison as tables for people. Pure."""
from __future__ import annotations

import shlex
import textwrap
from collections.abc import Sequence
from typing import Any

from bench.peers.results import COMPARED, case_name
from bench.table import table

WIDTH = 140
RATIO = "of Spillway's"


def render_peers(results: dict[str, Any]) -> str:
    """Returns the tables of throughput and round trips, then the versions and settings of each system."""
    peers = results["peers"]
    return "\n\n".join([
        "peers  Throughput, 1 KiB, produced to acknowledged\n" + _table(peers, "throughput", (
            "messages/s", RATIO, "servers' us/message", RATIO, "servers' cores", "clients'", "other programs'")),
        "peers  Round trip of one message, p50 from the send on\n" + _table(peers, "round_trip", (
            "stored ms", RATIO, "delivered ms", RATIO, "acknowledgement confirmed ms", RATIO)),
        "\n".join(_system(system) for system in peers["systems"].values() if "not_installed" not in system)])


def _table(peers: dict[str, Any], part: str, head: Sequence[str]) -> str:
    """Returns a table in which a row without figures has the reason in their place."""
    rows, reasons = [], []
    for row in peers[part]:
        reason = "FAILED, see below" if "error" in row else f"not measured: {row['skipped']}" if "skipped" in row else ""
        rows.append((f"{case_name(row)}: {peers['systems'][row['system']]['title']}", *([""] * len(head) if reason else _cells(row, part))))
        reasons.append(reason)

    titles, rule, *lines = table(("", *head), rows).splitlines()
    indent = rule.index(" ") + 2
    return "\n".join([titles, rule, *(line[:indent] + reason if reason else line for line, reason in zip(lines, reasons, strict=True))])


def _cells(row: dict[str, Any], part: str) -> list[object]:
    cells = [cell for key in COMPARED[part] for cell in (row[key], row["of_spillway"][key])]
    if cores := row.get("cores"):
        cells += [cores["servers"], cores["producer"] + cores["consumer"], cores["others"]]
    return cells


def _system(system: dict[str, Any]) -> str:
    libraries = ", ".join(f"{name} {version}" for name, version in system["libraries"].items())
    settings = ", ".join(f"{name}={shlex.quote(value)}" for name, value in system["settings"].items())
    notes = {"Settings": settings or "the defaults", "Use": system["usage"], "Many queues": system["many_queues"]}
    return "\n".join([f"{system['title']} {system['version']}, client {libraries}", *(
        textwrap.fill(f"{name}: {text}", WIDTH, initial_indent="  ", subsequent_indent="    ") for name, text in notes.items() if text)])

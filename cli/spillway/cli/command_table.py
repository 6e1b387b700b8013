"""Lists the commands of `spillway`: which module defines each, and where the help shows it.

`spillway --help` shows COMMON, and `spillway --help-all` shows HEADINGS. This module imports no
library, so both work in every installation. The table also lets a command start without importing
the modules of the others.
"""

from __future__ import annotations

import textwrap
from typing import NamedTuple


class Group(NamedTuple):
    """Marks a module whose commands follow the group's name, as in `spillway route list`."""

    module: str
    aliases: tuple[str, ...] = ()  # further names, which the help does not list


# The commands that the quickstart and the hub guide need, by task. A new user must be able to take
# them in at a glance, so a command can join only if another one leaves.
COMMON = {
    "Start": ("dev", "init"),
    "Choose where events go": ("destination", "route", "subscribe", "tenant"),
    "Send and receive": ("produce", "consume"),
    "Serve customers": ("write-key", "token", "usage"),
    "Find and fix problems": ("check", "explain", "deliveries", "dead-letter"),
}
HEADINGS: dict[str, dict[str, str | Group]] = {  # heading -> command -> its module in `commands`
    "Run Spillway": {
        **dict.fromkeys(
            ("dev", "serve", "dispatch", "web", "archive", "load", "ingest", "config", "restore"),
            "plugin_help",
        ),
        "init": "init.command",
        "hub": Group("hub.command"),
    },
    "Send and receive": {"produce": "messages", "consume": "messages", "work": "plugin_help"},
    "Watch and diagnose": {
        "status": "status",
        "top": "top.command",
        "check": "check.command",
        "explain": "operations",
        "find": "find",
        "tail": "tail",
        "breakers": "operations",
        "stuck": "stuck",
        "queues": "queues",
        "peek": "queues",
        "deliveries": "past_deliveries",
        "attempts": "past_deliveries",
        "counts": "past_deliveries",
        "usage": "usage",
        "violations": "violations",
    },
    "Control deliveries": {
        "pause": "operations",
        "resume": "operations",
        "retry": "stuck",
        "replay": "past_deliveries",
        "purge": "operations",
        "dead-letter": Group("dead_letters", ("dlq",)),
    },
    "Erase": {
        "erase": "erasure",
        "erasure": "erasure",
        "unsuppress": "erasure",
        "forget-tables": "erasure",
        "scrub": "archive",
    },
    "Configure": {
        "destination": Group("destinations"),
        "catalog": Group("catalog.command"),
        "tenant": Group("tenants"),
        "source": Group("sources"),
        "route": Group("routes.command"),
        "plan": Group("plans.command"),
        "token": Group("tokens"),
        "write-key": Group("write_keys"),
        "subscribe": "routes.subscriptions",
        "unsubscribe": "routes.subscriptions",
        "secret": Group("secret.command"),
        "map": "plugin_help",
        "import": Group("importing.command"),
        "export": "export",
    },
    "Manage the cluster": {
        "cluster": Group("cluster"),
        "backup": "backup",
        "bench": Group("bench.command"),
    },
    "Set up the command line": {"context": Group("contexts"), "completion": Group("completion")},
}
COMMANDS = {name: home for commands in HEADINGS.values() for name, home in commands.items()}
# Alias -> command.
ALIASES = {
    alias: name
    for name, home in COMMANDS.items()
    if isinstance(home, Group)
    for alias in home.aliases
}
SUMMARY = "Spillway: a replicated multi-tenant queue over gRPC, and a delivery hub built on it."
HELP_ALL = "--help-all"


def overview(program: str, *, everything: bool) -> str:
    """Returns the help of an installation that lacks the command line's libraries."""
    indented = textwrap.TextWrapper(80, initial_indent="  ", subsequent_indent="  ").fill
    parts = [f"Usage: {program} COMMAND [ARGS]...", indented(SUMMARY)]
    for heading, names in (HEADINGS if everything else COMMON).items():
        parts.append(f"{heading}:\n{indented(', '.join(names))}")
    if not everything:
        parts.append(f"`{program} {HELP_ALL}` lists every command.")
    return "\n\n".join(parts)

"""Runs the commands that other packages add to `spillway`.

They are entry points of the group `spillway.commands`, and parse their own arguments: `spillway
serve --help` reaches them.
"""

from __future__ import annotations

import argparse
import os
import sys
from typing import NamedTuple

from spillway.client.programs.exit_codes import EXIT_USAGE

GROUP = "spillway.commands"
EXAMPLE_PORT = 8090


class Plugin(NamedTuple):
    """Describes a command of this project, so that help and completion know it even where it is not
    installed."""

    extra: str  # what to install when it is missing; empty if the client suffices
    help: str
    examples: tuple[str, ...]


PLUGINS = {
    "serve": Plugin(
        "broker",
        "Runs a node.",
        ("spillway serve --data-dir ./data", "spillway serve --config node.toml"),
    ),
    "dev": Plugin(
        "all",
        "Runs a node, a dispatcher and the console for development.",
        (
            "spillway dev",
            "spillway dev --example",
            "spillway dev --url http://127.0.0.1:8080/events",
            "spillway dev --data-dir ./try --shards 8",
        ),
    ),
    "config": Plugin(
        "broker",
        "Checks and prints the settings that serve would use.",
        ("spillway config --shards 32",),
    ),
    "restore": Plugin(
        "broker",
        "Restores a backup as the first node of a new cluster.",
        ("spillway restore ./backup-1 --data-dir ./restored --node-id n1",),
    ),
    "dispatch": Plugin(
        "dispatch",
        "Delivers messages to the URLs of their destinations.",
        ("spillway dispatch", "spillway dispatch --destination 'crm*' --status-port 7080"),
    ),
    "work": Plugin(
        "",
        "Calls a Python function for each job.",
        (
            "spillway work tasks:handle --destination jobs",
            "spillway work tasks:handle -d 'jobs-*' --processes 4 --time-limit 300",
        ),
    ),
    "map": Plugin(
        "dispatch",
        "Previews the HTTP request for an event without sending it.",
        (
            "spillway map billing --event '{\"total\": 3}'",
            "spillway map billing acme -e '{}' --status 429",
        ),
    ),
    "archive": Plugin(
        "archive",
        "Writes a destination's messages to an object store.",
        ("spillway archive archive", "spillway archive archive ./events --every 5m"),
    ),
    "load": Plugin(
        "all",
        "Loads archived events into the warehouses of tenants.",
        ("spillway load", "spillway load ./events --every 1m"),
    ),
    "web": Plugin(
        "web",
        "Serves the console and the HTTP/JSON API.",
        ("spillway web", "spillway web --hooks hooks.toml"),
    ),
    "ingest": Plugin(
        "kafka",
        "Imports records from Kafka topics.",
        ("spillway ingest kafka --brokers kafka:9092 --topic t --group g --to billing",),
    ),
}


def run_plugin(name: str, argv: list[str]) -> int | None:
    """Runs a command of another package and returns its exit code, or None if there is no such
    command."""
    import importlib.metadata  # here, because it takes as long as the rest of the startup

    point = next(
        (
            entry_point
            for entry_point in importlib.metadata.entry_points(group=GROUP)
            if entry_point.name == name
        ),
        None,
    )
    if point is None:
        return _lacking(name, argv) if name in PLUGINS else None
    try:
        code = point.load()(argv)  # a command may import its libraries only when it runs
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("spillway") or not (
            name in PLUGINS and PLUGINS[name].extra
        ):
            raise
        return _lacking(name, argv, error)
    except SystemExit as exit_:
        if exit_.code or name not in PLUGINS or not asks_for_help(argv):
            raise
        # The command has printed its help, and the rest is added below it.
        if name == "dev":
            parser = argparse.ArgumentParser(usage=argparse.SUPPRESS, add_help=False)
            print(f"\n{with_example(parser).format_help()}", end="")
        print(f"\n{_examples(name)}")
        code = 0
    return code if isinstance(code, int) else 0


def with_example(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    """Adds the flags of `spillway dev --example` to a parser. The node does not know them:
    `spillway.cli.example` runs it."""
    group = parser.add_argument_group("example hub")
    group.add_argument(
        "--example",
        action="store_true",
        help="add sample tenants and traffic, destinations with mock receivers, and an archive",
    )
    group.add_argument(
        "--example-port",
        metavar="PORT",
        type=_port,
        default=os.environ.get("SPILLWAY_EXAMPLE_PORT") or EXAMPLE_PORT,
        help=(
            "port of the mock receivers on 127.0.0.1; if it is taken, a free one is used "
            "(default: %(default)s; env var: SPILLWAY_EXAMPLE_PORT)"
        ),
    )
    return parser


def _port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65535):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port; give a number from 0 to 65535")
    return int(text)


def asks_for_help(argv: list[str]) -> bool:
    """Returns whether arguments ask for help."""
    return not {"-h", "--help"}.isdisjoint(argv)


def _examples(name: str) -> str:
    return "\n  ".join(("examples:", *PLUGINS[name].examples))


def _lacking(name: str, argv: list[str], error: ModuleNotFoundError | None = None) -> int:
    text = (
        f"usage: spillway {name} [OPTIONS]\n\n{PLUGINS[name].help}\n\n{_examples(name)}"
        if asks_for_help(argv)
        else ""
    )
    return missing(f"spillway {name}", PLUGINS[name].extra, error, text)


def missing(
    what: str, extra: str, error: ModuleNotFoundError | None = None, help_text: str = ""
) -> int:
    """Says which extra to install, and returns the exit code. With `help_text`, help was asked for:
    that is printed first, and succeeds."""
    from spillway.system.program import how_to_install

    if help_text:
        print(help_text, end="\n\n", flush=True)
    reason = f" ({error.name} is not installed)" if error is not None else ""
    print(f"{what} needs the {extra!r} extra{reason}: {how_to_install(extra)}", file=sys.stderr)
    return 0 if help_text else EXIT_USAGE

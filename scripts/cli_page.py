"""Writes the generated parts of docs/reference/cli.md from the commands; `--check` only says whether they are up to date.

Each part is between the lines `<!-- begin NAME -->` and `<!-- end NAME -->`. The text around them is written by hand.
"""
from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import typer
from spillway.cli.command_names import HEADINGS
from spillway.cli.commands import program
from spillway.cli.options.arguments import CONNECTION
from spillway.cli.plugins import PLUGINS
from spillway.client.programs.exit_codes import EXIT_CODES

PAGE = Path(__file__).parents[1] / "docs" / "reference/cli.md"


class Leaf(NamedTuple):
    """One command, and the words that people type after `spillway` to run it."""

    path: tuple[str, ...]
    command: Any

    @property
    def name(self) -> str:
        """Returns the command as people type it."""
        return " ".join(("spillway", *self.path))

    @property
    def examples(self) -> list[str]:
        """Returns the examples in its help."""
        return [line.strip() for line in (self.command.epilog or "").splitlines() if line.startswith("  ")]

    @property
    def connects(self) -> bool:
        """Returns whether the command has the options of a connection."""
        return any(one.name == "context" for one in self.command.params)


def leaves(group: Any = None, path: tuple[str, ...] = ()) -> Iterator[Leaf]:
    """Yields all commands but aliases, in the order of the help."""
    group = group or typer.main.get_command(program())
    for name, command in group.commands.items():
        if command.hidden:
            continue
        if hasattr(command, "commands"):
            yield from leaves(command, (*path, name))
        else:
            yield Leaf((*path, name), command)


def overview() -> str:
    """Returns a table of all commands, under the headings of the help, with links to their sections."""
    first = {leaf.path[0]: "-".join(("spillway", *leaf.path)) for leaf in reversed([*leaves()])}
    rows = [f"| {heading} | {', '.join(f'[{name}](#{first[name]})' for name in names)} |" for heading, names in HEADINGS.items()]
    return "\n".join(("| to | use |", "| --- | --- |", *rows))


def commands() -> str:
    """Returns a section for each command."""
    return "\n\n".join(_section(leaf) for leaf in leaves())


def exit_codes() -> str:
    """Returns the table of exit codes."""
    return "\n".join(("| code | meaning |", "| --- | --- |", *(f"| {code} | {meaning} |" for code, meaning in EXIT_CODES.items())))


def connection() -> str:
    """Returns the table of the options of a connection."""
    leaf = next(leaf for leaf in leaves() if leaf.connects)
    rows = [_option(one, _context(leaf.command)) for one in leaf.command.params if one.name in CONNECTION]
    return "\n".join(("| option | meaning |", "| --- | --- |", *rows))


def _section(leaf: Leaf) -> str:
    command = leaf.command
    context = _context(command)
    shown = [one for one in command.params if one.name not in {*CONNECTION, "help"} or not leaf.connects]
    rows = [_option(one, context) for one in shown if one.name != "help"]
    usage = " ".join((leaf.name, *command.collect_usage_pieces(context)))
    told = [_joined(paragraph) for paragraph in (command.help or "").split("\n\n")]
    parts = [f"### {leaf.name}", *told, f"```\n{usage}\n```"]
    if rows:
        parts.append("\n".join(("| | |", "| --- | --- |", *rows)))
    if leaf.path[0] in PLUGINS:
        parts.append(f"`{leaf.name} --help` lists its options.")
    parts.append("```\n" + "\n".join(leaf.examples) + "\n```")
    return "\n\n".join(parts)


def _context(command: Any) -> Any:
    return command.make_context(command.name, [], resilient_parsing=True)


def _option(one: Any, context: Any) -> str:
    names, told = (_joined(text).replace("|", "\\|") for text in one.get_help_record(context))
    return f"| `{names}` | {told} |"


def _joined(text: str) -> str:
    return " ".join(text.split())


def page(text: str) -> str:
    """Returns the page with its generated parts up to date."""
    for name, made in (("overview", overview()), ("commands", commands()), ("exit codes", exit_codes()), ("connection", connection())):
        text, count = re.subn(rf"(?<=<!-- begin {name} -->\n).*?(?=<!-- end {name} -->)", lambda _, made=made: made + "\n", text,
                              flags=re.DOTALL)
        if count != 1:
            raise SystemExit(f"{PAGE} has no part {name!r}")
    return text


def main() -> int:
    """Writes or checks the page, and returns the exit code."""
    text = PAGE.read_text()
    wanted = page(text)
    if "--check" in sys.argv[1:]:
        if text != wanted:
            print(f"{PAGE} is not up to date: .venv/bin/python scripts/cli_page.py", file=sys.stderr)
        return int(text != wanted)
    PAGE.write_text(wanted)
    return 0


if __name__ == "__main__":
    sys.exit(main())

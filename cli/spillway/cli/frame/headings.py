"""Writes the lists of commands in the help, and suggests a command after a wrong one.

`spillway --help` lists only the common commands, and `--help-all` lists all. The others are merely
left out of the text. They are not hidden in Click's sense, because shell completion would then no
longer offer them.
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from typing import Any

from spillway.cli.command_table import ALIASES, COMMANDS, COMMON, HEADINGS, HELP_ALL
from typer.core import TyperGroup

LISTS_ALL = "spillway.lists_all"  # set in the `meta` of Click's context by --help-all


class Program(TyperGroup):
    """The group of all commands, in the order of HEADINGS."""

    def __init__(self, *, commands: Any = None, **settings: Any) -> None:
        listed = {name: commands[name] for name in COMMANDS if name in commands}
        for alias, name in ALIASES.items():
            if name in listed:
                listed[alias] = copy(listed[name])
                listed[alias].hidden = True
        super().__init__(commands=listed, **settings)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Finds a command. If one was typed without its group, such as `drain`, names the whole
        command. See click.Group."""
        # Click sets `resilient_parsing` while the shell completes a command.
        if args[0] not in self.commands and not ctx.resilient_parsing:
            whole = [
                f"{name} {args[0]}"
                for name, group in self.commands.items()
                if args[0] in getattr(group, "commands", ()) and not group.hidden
            ]
            if whole:
                ctx.fail(
                    f"No such command {args[0]!r}. Did you mean {' or '.join(map(repr, whole))}?"
                )
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Writes a section for each heading. See click.Group."""
        for heading, names in (HEADINGS if ctx.meta.get(LISTS_ALL) else COMMON).items():
            _write_section(self, formatter, heading, names)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Says where to read on. See click.Command."""
        formatter.write_paragraph()
        if ctx.meta.get(LISTS_ALL):
            formatter.write_text("docs/reference/cli.md also explains exit codes and contexts.")
        else:
            formatter.write_text(f"There are more commands: `spillway {HELP_ALL}` lists them all.")
        formatter.write_text("`spillway COMMAND --help` shows options and examples.")


def _write_section(group: TyperGroup, formatter: Any, heading: str, names: Iterable[str]) -> None:
    """Writes a line for each of the named commands, aligned with those of other sections."""
    width = max(map(len, group.commands))
    room = formatter.width - width - 6  # as Click leaves for its own lists
    with formatter.section(heading):
        formatter.write_dl(
            [(name.ljust(width), group.commands[name].get_short_help_str(room)) for name in names]
        )

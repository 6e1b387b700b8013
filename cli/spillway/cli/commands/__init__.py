"""The commands of `spillway`. Needs the `cli` extra.

Only the module of the command that runs is imported, because importing all of them takes longer than most commands run.
"""
from __future__ import annotations

import os
from functools import cache
from importlib import import_module
from typing import Any

import typer
from spillway.cli.command_names import SUMMARY
from spillway.cli.frame.headings import ALIASES, Program
from spillway.cli.options.shared import COMPLETE, PROGRAM
from spillway.cli.plugins import PLUGINS, run_plugin
from spillway.client.programs.exit_codes import EXIT_FAILED

# Module -> its commands. `command_names` says in which order the help lists them.
COMMANDS = {
    "plugin_help": (*PLUGINS,), "messages": ("produce", "consume"), "status": ("status",),
    "check.command": ("check",), "top.command": ("top",),
    "operations": ("gates", "pause", "resume", "park", "unpark", "explain", "purge"), "queues": ("queues", "peek"), "find": ("find",),
    "stuck": ("stuck", "retry"), "history": ("attempts", "replay"), "export": ("export",), "backup": ("backup",)}
# Module -> names of the group of commands that it is. The help lists the first name.
GROUPS = {
    "destinations": ("destination",), "tenants": ("tenant",), "routes": ("route",),
    "dead_letters": ("dead-letter", *ALIASES["dead-letter"]),
    "cluster": ("cluster",), "tokens": ("token",), "bench.command": ("bench",), "contexts": ("context",),
    "completion": ("completion",)}


def run(argv: list[str]) -> int:
    """Runs one command and returns the exit code. Commands that are not defined here are looked for among the plugins."""
    known = argv[:1] != [] and any(argv[0] in names for names in (*COMMANDS.values(), *GROUPS.values()))
    if argv and not argv[0].startswith("-") and not known:
        code = run_plugin(argv[0], argv[1:])
        if code is not None:
            return code

    try:
        _command(argv[0] if known and COMPLETE not in os.environ else "")(args=argv, prog_name=PROGRAM)
    except SystemExit as exit_:
        return exit_.code if isinstance(exit_.code, int) else EXIT_FAILED
    return 0


@cache
def program(name: str = "") -> typer.Typer:
    """Returns the whole program, or only the module that defines the command `name`."""
    made = typer.Typer(name=PROGRAM, cls=Program, no_args_is_help=True, add_completion=True, pretty_exceptions_enable=False,
                       rich_markup_mode=None, context_settings={"help_option_names": ["-h", "--help"]},
                       help=SUMMARY,
                       epilog="`spillway COMMAND --help` shows options and examples. "
                              "docs/reference/cli.md also explains exit codes and contexts.")
    for module, names in {**COMMANDS, **GROUPS}.items():
        if not name or name in names:
            part = import_module(f"{__name__}.{module}").app
            made.add_typer(part, name=None if module in COMMANDS else names[0])
    return made


@cache
def _command(name: str) -> Any:
    return typer.main.get_command(program(name))  # cached because one process may run several commands


__all__ = ["program", "run"]

"""Has the decorator `command`, which makes a function a command of `spillway`.

For a coroutine function, it adds the connection options, opens a client, and runs the function in
an event loop. It prints the client's errors as one line, and turns them into exit codes. This
module also asks the user to confirm dangerous commands.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import typer
from spillway.cli.frame.signals import end_if_terminated, interruptible, on_sigterm
from spillway.cli.options.arguments import Command
from spillway.cli.options.shared import connected, examples_text
from spillway.cli.output.printing import remark
from spillway.client.programs.connecting import Connection
from spillway.client.programs.connecting import connect as client_of
from spillway.client.programs.exit_codes import EXIT_FAILED, EXIT_USAGE, exit_code_of

if TYPE_CHECKING:
    from spillway.client import Admin, Client

CONNECT_SECONDS = 10.0

Work = Callable[..., Coroutine[Any, Any, int | None]]  # returns the exit code, or None for 0


def command[Function: Callable[..., Any]](
    app: typer.Typer,
    name: str | None = None,
    *,
    examples: Sequence[str] = (),
    aliases: Sequence[str] = (),
) -> Callable[[Function], Function]:
    """Makes a function a command of `app`.

    A coroutine function is `Work`, and its command gets all options of a connection. If its first
    parameter is `admin`, it is called once the client is open. One that checks its arguments before
    it connects, or needs the whole client, has a parameter `connection` instead.

    `examples` are shown below the help; in their order, each must work as it stands on an empty
    cluster of one node. `aliases` are further names, which the help does not list.
    """
    epilog = examples_text(examples)

    def made(function: Function) -> Function:
        callback = _blocking(function) if inspect.iscoroutinefunction(function) else function
        app.command(name, epilog=epilog, cls=Command)(callback)
        for alias in aliases:
            app.command(alias, epilog=epilog, cls=Command, hidden=True)(callback)
        return function

    return made


def _blocking(work: Work) -> Callable[..., None]:
    # `Any` stands in for `Admin`, because importing that would load gRPC and slow down the help.
    signature = inspect.signature(work, eval_str=True, locals={"Admin": Any})
    first, *others = signature.parameters.values()
    takes_admin = first.name == "admin"

    async def with_admin(connection: Connection, **arguments: Any) -> int | None:
        async with admin_of(connection) as admin:
            return await work(admin, **arguments)

    @functools.wraps(work)
    def function(**arguments: Any) -> None:
        run_until_done(functools.partial(with_admin if takes_admin else work, **arguments))

    return connected(function, signature.replace(parameters=others) if takes_admin else signature)


def run_until_done(work: Work) -> NoReturn:
    """Runs a coroutine, and ends the command. Prints an error as one line."""
    import asyncio

    from spillway.client.errors import SpillwayError
    from spillway.system.loops import event_loop

    async def stoppable() -> int:
        task = asyncio.current_task()
        assert task is not None
        with on_sigterm(task.cancel):
            return await work() or 0

    try:
        code = asyncio.run(stoppable(), loop_factory=event_loop)
    except UnicodeEncodeError as error:  # a command-line argument is not valid text
        remark(f"spillway: {error.object!r} is not text that UTF-8 can encode")
        code = EXIT_USAGE
    except SpillwayError as error:
        remark(f"spillway: {error}")
        code = exit_code_of(error)
    finally:
        end_if_terminated()
    raise typer.Exit(code)


@asynccontextmanager
async def connect(connection: Connection) -> AsyncIterator[Client]:
    """Opens a client. Raises Unavailable at once if no node answers."""
    from spillway.cli.frame.preflight import check_reachable

    await check_reachable(connection)
    async with client_of(connection) as client:
        yield client


@asynccontextmanager
async def admin_of(connection: Connection) -> AsyncIterator[Admin]:
    """Opens a client, for a command that needs only admin calls."""
    async with connect(connection) as client:
        yield client.admin


def confirm_or_exit(question: str, yes: bool) -> None:
    """Asks on standard error, unless `yes`. Ends the command if the answer is not yes."""
    if not yes and not ask_yes_no(question):
        remark("spillway: not confirmed; nothing was done")
        raise typer.Exit(EXIT_FAILED)


def ask_yes_no(question: str) -> bool:
    """Asks on standard error, and returns whether the answer is yes."""
    with interruptible():
        remark(f"{question} [y/N] ", end="")
        return sys.stdin.readline().strip().lower() in ("y", "yes")

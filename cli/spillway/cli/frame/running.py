"""Runs the coroutine of a command: connects to the cluster, asks for confirmation, and turns errors into exit codes."""
from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import typer
from spillway.cli.frame.signals import at_once, end_if_terminated, on_sigterm
from spillway.cli.output.printing import remark
from spillway.client.programs.connecting import Connection
from spillway.client.programs.connecting import connect as client_of
from spillway.client.programs.exit_codes import EXIT_FAILED, EXIT_USAGE, exit_code_of

if TYPE_CHECKING:
    from spillway.client import Admin, Client

CONNECT_SECONDS = 10.0


def run_async(work: Callable[[], Coroutine[Any, Any, int]]) -> NoReturn:
    """Runs a coroutine, which returns the exit code, and ends the command. Prints an error as one line."""
    import asyncio

    from spillway.client.errors import SpillwayError

    async def stoppable() -> int:
        task = asyncio.current_task()
        assert task is not None
        with on_sigterm(task.cancel):
            return await work()

    try:
        try:
            import uvloop  # faster, but not available everywhere
        except ImportError:
            code = asyncio.run(stoppable())
        else:
            code = uvloop.run(stoppable())
    except UnicodeEncodeError as error:  # an argument
        remark(f"spillway: {error.object!r} is not text that UTF-8 can encode")
        code = EXIT_USAGE
    except SpillwayError as error:
        remark(f"spillway: {error}")
        code = exit_code_of(error)
    finally:
        end_if_terminated()
    raise typer.Exit(code)


def run_admin(connection: Connection, work: Callable[[Admin], Coroutine[Any, Any, int]]) -> NoReturn:
    """Connects, and runs a coroutine that needs only admin calls. See `run_async`."""
    async def connected() -> int:
        async with connect(connection) as client:
            return await work(client.admin)

    run_async(connected)


def with_admin(work: Callable[..., Coroutine[Any, Any, int | None]]) -> Callable[..., None]:
    """Makes a command's function of a coroutine that takes `admin` first, and returns the exit code, or None for 0. The function takes
    `connection` instead. A command that checks its arguments before it connects calls `run_admin` itself."""
    @functools.wraps(work)
    def function(*arguments: Any, connection: Connection, **options: Any) -> None:
        async def call(admin: Admin) -> int:
            return await work(admin, *arguments, **options) or 0

        run_admin(connection, call)

    _, *own = inspect.signature(work, eval_str=True, locals={"Admin": Any}).parameters.values()  # help must not wait for the real class
    connection = inspect.Parameter("connection", inspect.Parameter.KEYWORD_ONLY)
    function.__signature__ = inspect.Signature([*own, connection])  # type: ignore[attr-defined]
    return function


@asynccontextmanager
async def connect(connection: Connection) -> AsyncIterator[Client]:
    """Opens a client. Raises Unavailable at once if no node answers."""
    from spillway.cli.frame.preflight import somebody

    await somebody(connection.address)
    async with client_of(connection) as client:
        yield client


def confirmed(question: str, yes: bool) -> None:
    """Asks on standard error, unless `yes`. Ends the command if the answer is not yes."""
    if yes:
        return
    with at_once():
        remark(f"{question} [y/N] ", end="")
        answer = sys.stdin.readline()
    if answer.strip().lower() not in ("y", "yes"):
        remark("spillway: not confirmed; nothing was done")
        raise typer.Exit(EXIT_FAILED)

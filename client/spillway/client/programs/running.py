"""Has the `main` that long-running programs such as `spillway dispatch` share.

It parses the options, sets up logging and an event loop, runs the program until a signal, and turns
its errors into exit codes.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import signal
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack

from spillway.client.errors import SpillwayError
from spillway.client.programs.contexts import ContextError
from spillway.client.programs.exit_codes import EXIT_USAGE, exit_code_of
from spillway.client.programs.monitoring import configure_logs
from spillway.system.grpc_wakeups import drain_grpc_wakeups
from spillway.system.loops import event_loop


class Failed(Exception):
    """Ends a program with a sentence and an exit code."""

    def __init__(self, why: object, code: int = EXIT_USAGE) -> None:
        super().__init__(why)
        self.code = code


def run_program(
    parser: argparse.ArgumentParser,
    argv: Sequence[str] | None,
    work: Callable[[argparse.Namespace], Coroutine[None, None, None]],
    complain: Callable[[str], None],
    gc_objects: int,
) -> int:
    """Runs a program, and returns its exit code.

    Args:
        work: runs until a signal. May raise Failed, ContextError and SpillwayError.
        complain: tells the operator of such an error.
        gc_objects: how many new objects start a garbage collection.
    """
    options = parser.parse_args(argv)
    configure_logs(options)
    gc.set_threshold(gc_objects)
    gc.freeze()  # the modules, which every full collection would go through
    try:
        with asyncio.Runner(loop_factory=event_loop) as runner:
            drain_grpc_wakeups(runner.get_loop())
            runner.run(work(options))
    except (Failed, ContextError, SpillwayError) as error:
        complain(str(error))
        if isinstance(error, Failed):
            return error.code
        return EXIT_USAGE if isinstance(error, ContextError) else exit_code_of(error)
    return 0


def stop_on_signals(stack: AsyncExitStack, stop: Callable[[], None]) -> None:
    """Calls `stop` on SIGTERM and SIGINT. Pass a stack that is left at the very end, so that a
    second signal cuts nothing short."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop)
        stack.callback(loop.remove_signal_handler, number)


def option_type[T](convert: Callable[[str], T]) -> Callable[[str], T]:
    """Returns a `type` for argparse that shows the text of a ValueError. By itself, argparse shows
    the value, which may be secret."""

    def converted(text: str) -> T:
        try:
            return convert(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return converted

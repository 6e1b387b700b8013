"""Runs the archiver as a program: `spillway archive`."""
from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial

from spillway.archive.archiver import EVERY_SECONDS, Archiver
from spillway.archive.metrics import collect
from spillway.archive.objects import Archive
from spillway.client.errors import SpillwayError
from spillway.client.files.policy_file import parse_duration
from spillway.client.programs.connecting import Connection, add_arguments, connect, from_arguments
from spillway.client.programs.contexts import ContextError
from spillway.client.programs.exit_codes import EXIT_USAGE, exit_code_of
from spillway.client.programs.monitoring import add_log_arguments, add_monitor_arguments, configure_logs, publish
from spillway.client.programs.servers import event_loop
from spillway.system.stores import Store, open_store

log = logging.getLogger("spillway.archive")

STORE = "spillway-archive"
EVERY_SECONDS_MIN, EVERY_SECONDS_MAX = 0.1, 900.0  # an erasure waits for the archiver's leases, which last twice as long
GC_OBJECTS = 500_000  # new ones before a collection; an object's leases make many, and leave no cycles


def parser() -> argparse.ArgumentParser:
    """Returns the parser of `spillway archive`."""
    out = argparse.ArgumentParser(
        prog="spillway archive",
        description="Writes the messages of a destination to an object store, as compressed JSON lines. Any number of archivers may run; "
                    "they share the work.")
    out.add_argument("destination", metavar="DESTINATION", type=_name, help="the destination to archive; make it --unordered")
    out.add_argument("store", metavar="STORE", type=_store, nargs="?", default=STORE,
                     help="s3://BUCKET/PREFIX, gs://..., az://..., or a directory (default: ./%(default)s)")
    out.add_argument("--every", metavar="DURATION", type=_every, default=EVERY_SECONDS,
                     help="write events at this age, unless they fill an object sooner (default: 60s)")
    out.add_argument("--name", default="", help="display name of this archiver")
    add_arguments(out)
    add_monitor_arguments(out)
    add_log_arguments(out)
    return out


def _name(text: str) -> str:
    if "*" in text or "://" in text:
        raise argparse.ArgumentTypeError(f"{text!r} is not the name of one destination; to archive several sources, route them to one")
    return text


def _store(url: str) -> Store:
    try:
        return open_store(url)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _every(text: str) -> float:
    try:
        if EVERY_SECONDS_MIN <= (seconds := parse_duration(text)) <= EVERY_SECONDS_MAX:
            return seconds
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    raise argparse.ArgumentTypeError(f"is {text}; it must be 100ms to 15m")


async def archive(connection: Connection, options: argparse.Namespace) -> None:
    """Archives until SIGTERM or SIGINT. Raises SpillwayError."""
    async with AsyncExitStack() as stack, connect(connection) as client:
        archiver = Archiver(client, options.destination, Archive(options.store), options.every, options.name)
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):  # until the very end, so that a second signal cuts nothing short
            loop.add_signal_handler(number, archiver.stop)
            stack.callback(loop.remove_signal_handler, number)
        await publish(stack, options, "spillway-archiver", archiver.unready, partial(collect, archiver), options.name)
        log.info("archives %r of %s in %s", options.destination, ", ".join(connection.address), options.store.url)
        await archiver.run()


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the archiver and returns the exit code, which is 0 after a signal. Waits for a cluster or a store that cannot be reached."""
    options = parser().parse_args(argv)
    configure_logs(options)
    try:
        connection = from_arguments(options)
    except ContextError as error:
        log.error("%s", error)
        return EXIT_USAGE
    gc.set_threshold(GC_OBJECTS)
    gc.freeze()  # the modules, which every full collection would go through
    try:
        with asyncio.Runner(loop_factory=event_loop) as runner:
            runner.run(archive(connection, options))
    except SpillwayError as error:
        log.error("cannot archive %r: %s", options.destination, error)
        return exit_code_of(error)
    return 0

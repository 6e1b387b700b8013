"""Is `spillway work`, which runs a `Worker` for a function of the user's."""

from __future__ import annotations

import argparse
import asyncio
import logging
import pkgutil
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from spillway.client.consumer.consumer import LEASE_TOTAL_SECONDS
from spillway.client.errors import InvalidArgument, PermissionDenied, SpillwayError
from spillway.client.files.policy_file import parse_duration
from spillway.client.programs import connecting
from spillway.client.programs.contexts import ContextError
from spillway.client.programs.exit_codes import EXIT_USAGE, exit_code_of
from spillway.client.programs.monitoring import add_log_arguments, configure_logs
from spillway.client.programs.running import option_type
from spillway.client.programs.servers import LIVE, READY
from spillway.client.worker.jobs import name_job
from spillway.client.worker.processes import Report, Supervisor, keep_reporting
from spillway.client.worker.worker import CONCURRENCY, LEASE_MARGIN_SECONDS, Worker

log = logging.getLogger("spillway.worker")
PROCESSES_MAX = 1024


def parser() -> argparse.ArgumentParser:
    """Returns the parser of the command's arguments."""
    made = argparse.ArgumentParser(
        prog="spillway work",
        description=(
            "Calls a Python function for each job. On SIGTERM, running jobs finish, and the others "
            "go back."
        ),
    )
    add = made.add_argument
    seconds = option_type(partial(parse_duration, in_seconds=True))
    add(
        "handler",
        metavar="MODULE:HANDLER",
        help="a plain or async function that takes a message, such as tasks:handle",
    )
    add(
        "--destination",
        "-d",
        metavar="NAME",
        action="append",
        required=True,
        help="destination to take jobs from, or a pattern with *; repeatable",
    )
    add(
        "--concurrency",
        "-c",
        metavar="N",
        type=int,
        default=CONCURRENCY,
        help="jobs that each process runs at once (default: %(default)s)",
    )
    add(
        "--processes",
        metavar="N",
        type=int,
        help="run this many processes, and restart those that end (default: work in this one)",
    )
    add(
        "--time-limit",
        metavar="DURATION",
        type=seconds,
        default=LEASE_TOTAL_SECONDS,
        help="interrupt a job after this long, and count a failed attempt (default: 1h)",
    )
    add(
        "--drain-timeout",
        metavar="DURATION",
        type=seconds,
        help="after SIGTERM, give back the jobs that still run after this long (default: wait)",
    )
    add(
        "--lease",
        metavar="DURATION",
        type=seconds,
        help="how long the jobs of a crashed worker wait (default: the policy's lease_seconds)",
    )
    add("--name", default="", help="name shown to operators (default: the host's name)")
    add(
        "--probe-listen",
        metavar="HOST:PORT",
        default="",
        help=f"serve the health probes {LIVE} and {READY} on this address",
    )
    add_log_arguments(made, traces=True)
    connecting.add_arguments(made)
    return made


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    options = parser().parse_args(argv)
    if options.processes is None:
        return _work(options, None)
    if not 1 <= options.processes <= PROCESSES_MAX:
        parser().error(f"--processes must be 1 to {PROCESSES_MAX}")
    configure_logs(options)
    hang_seconds = options.time_limit + LEASE_MARGIN_SECONDS
    supervisor = Supervisor(partial(_work, options), options.processes, hang_seconds)
    try:
        return asyncio.run(supervisor.run(options.probe_listen))
    except InvalidArgument as error:
        return _complain(error)


def _work(options: argparse.Namespace, report: Report | None) -> int:
    """Runs one worker in this process. With a `report`, it is one of several."""
    try:
        handler = _import(options.handler)
        configure_logs(options)  # This does nothing if the module has set up its own logging.
        for log_handler in logging.getLogger().handlers:
            log_handler.addFilter(name_job)
        worker = Worker(
            options.destination,
            handler,
            concurrency=options.concurrency,
            time_limit=options.time_limit,
            drain_timeout=options.drain_timeout,
            client=connecting.connect(connecting.from_arguments(options)),
            probe_listen=options.probe_listen if report is None else "",
            name=options.name,
            lease_seconds=options.lease,
        )
        if report is None:
            worker.run()
        else:
            worker.run(keep_reporting(report, worker.unready, worker.drain))
    except (ContextError, SpillwayError) as error:
        code = _complain(error)
        if report is not None and isinstance(
            error, ContextError | InvalidArgument | PermissionDenied
        ):
            report.refusal = code
        return code
    return 0


def _import(name: str) -> Callable[[Any], object]:
    """Returns the user's handler. Like other runners, it also looks in the working directory."""
    module, colon, function = name.partition(":")
    if not (module and colon and function):
        raise InvalidArgument("MODULE:HANDLER", f"{name!r} needs both parts, as in tasks:handle")
    sys.path.insert(0, str(Path.cwd()))
    try:
        handler: Callable[[Any], object] = pkgutil.resolve_name(name)
    except Exception as error:
        # A mistyped name needs no traceback, but a failure inside the module does.
        missing = getattr(error, "name", None) or ""
        if not (missing and missing in (*module.split("."), module, function)):
            log.exception("importing %s failed", module)
        raise InvalidArgument("MODULE:HANDLER", f"cannot import {name!r}: {error}") from None
    return handler


def _complain(error: Exception) -> int:
    print(f"spillway work: {error}", file=sys.stderr)
    return EXIT_USAGE if isinstance(error, ContextError) else exit_code_of(error)

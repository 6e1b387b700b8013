"""Gives long-running programs, such as the dispatcher, their options for health probes, metrics and
logs. `publish` then starts the HTTP servers and the OTLP push that those options ask for."""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from spillway.client.errors import InvalidArgument
from spillway.client.programs.servers import LIVE, READY, cannot_listen, serve_pages, serve_probes
from spillway.system.telemetry import logs
from spillway.system.telemetry.endpoint import is_http
from spillway.system.telemetry.metrics import Family
from spillway.system.telemetry.scrape import PATH, ScrapeServer


def add_monitor_arguments(parser: argparse.ArgumentParser, pushed: str = "metrics") -> None:
    """Adds the options that `publish` reads. `pushed` says what the program sends to a
    collector."""
    parser.add_argument(
        "--metrics-listen",
        metavar="HOST:PORT",
        default=os.environ.get("SPILLWAY_METRICS_LISTEN", ""),
        help=(
            "serve Prometheus metrics at /metrics on this address (env var: "
            "SPILLWAY_METRICS_LISTEN)"
        ),
    )
    parser.add_argument(
        "--probe-listen",
        metavar="HOST:PORT",
        default="",
        help=f"serve the health probes {LIVE} and {READY} on this address",
    )
    parser.add_argument(
        "--otlp-endpoint",
        metavar="URL",
        default=os.environ.get("SPILLWAY_OTLP_ENDPOINT", ""),
        help=(
            f"OTLP/HTTP collector for {pushed}, such as http://host:4318 (env var: "
            "SPILLWAY_OTLP_ENDPOINT)"
        ),
    )


def add_log_arguments(parser: argparse.ArgumentParser, traces: bool = False) -> None:
    """Adds the options that `configure_logs` reads."""
    parser.add_argument(
        "--log-format",
        choices=logs.FORMATS,
        default=os.environ.get("SPILLWAY_LOG_FORMAT", "text"),
        help=(
            f"format of log lines{'; json includes trace ids' * traces} (default: %(default)s; "
            "env var: SPILLWAY_LOG_FORMAT)"
        ),
    )
    parser.add_argument(
        "--log-level",
        choices=("debug", "info", "warning", "error"),
        default="info",
        help="lowest level that is logged (default: %(default)s)",
    )


def configure_logs(options: argparse.Namespace) -> None:
    """Logs to standard error, as the options say."""
    logs.configure(
        options.log_level, options.log_format, text="%(asctime)s %(levelname)s %(name)s %(message)s"
    )


async def publish(
    stack: AsyncExitStack,
    options: argparse.Namespace,
    service: str,
    unready: Callable[[], str],
    collect: Callable[[], Awaitable[list[Family]]],
    name: str = "",
) -> None:
    """Serves probes and metrics, and pushes the metrics, until the stack is left. Raises
    InvalidArgument.

    `unready` returns why the program is not ready, or "". A program that also has spans pushes by
    itself, so that it waits only once for a collector that hangs."""
    if options.otlp_endpoint and not is_http(options.otlp_endpoint):
        raise InvalidArgument(
            "--otlp-endpoint",
            f"{options.otlp_endpoint!r} is not http://host:port or https://host:port",
        )
    await serve_probes(stack, "--probe-listen", options.probe_listen, unready)
    try:
        if address := options.metrics_listen:
            await serve_pages(stack, "metrics", address, ScrapeServer(collect), PATH)
    except OSError as error:
        raise cannot_listen("--metrics-listen", error) from None
    if options.otlp_endpoint:
        from spillway.system.telemetry import otlp

        push = otlp.MetricsPush(
            options.otlp_endpoint,
            otlp.resource(service, name or f"{socket.gethostname()}-{os.getpid()}"),
            collect,
        )
        stack.push_async_callback(push.stop)
        stack.callback(asyncio.create_task(push.run()).cancel)

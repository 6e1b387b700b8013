"""Runs a dispatcher and the console beside a node, for `spillway dev` and `make run`.

A process of its own, the keeper, starts them when the node serves, and stops them before the node
stops. It learns both through a pipe, which also ends if the node is killed, so they never outlive
it. They are commands of the client, which the broker does not import.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from importlib.util import find_spec
from typing import IO, NamedTuple, NoReturn

from spillway.broker.config import NodeConfig, local_address, split_address
from spillway.broker.errors import ConfigError
from spillway.broker.exit_codes import EXIT_CONFIG
from spillway.broker.ports import check_free
from spillway.system.program import MODULE, how_to_install

WEB_LISTEN = "127.0.0.1:8070"
# The destination that --url sets up, and that the example commands in `banner` use.
HELLO = "hello"
# The dispatcher gets GRACE_SECONDS for its requests in flight. Both programs are killed after
# STOP_SECONDS.
GRACE_SECONDS, STOP_SECONDS = 3, 8.0
POLL_SECONDS = 0.05
# After this time, the node greets even if the console does not listen yet.
CONSOLE_SECONDS = 60.0
# What the node and the keeper write to each other.
_SERVES, _STOPS = b"+", b"-"


class CompanionFlags(NamedTuple):
    """Holds what the flags of `add_arguments` say."""

    url: str | None
    apply: str | None
    web_listen: str
    no_web: bool
    no_dispatch: bool


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds a flag for each field of `CompanionFlags`."""
    group = parser.add_argument_group("programs that run with the node")
    group.add_argument(
        "--url",
        help=(
            f"deliver the destination {HELLO!r} to this URL, even if its address is loopback or "
            "private"
        ),
    )
    group.add_argument(
        "--apply",
        metavar="FILE",
        help="apply the destinations and routes of this policy file on startup",
    )
    group.add_argument(
        "--web-listen",
        metavar="HOST:PORT",
        default=os.environ.get("SPILLWAY_WEB_LISTEN") or WEB_LISTEN,
        help=(
            "address of the console and the HTTP API; if the port is taken, a free one is used "
            "(default: %(default)s; env var: SPILLWAY_WEB_LISTEN)"
        ),
    )
    group.add_argument("--no-web", action="store_true", help="do not start the console")
    group.add_argument("--no-dispatch", action="store_true", help="do not start a dispatcher")


class Plan(NamedTuple):
    """Says what runs beside a node. Commands are the arguments of `spillway`."""

    setup: list[list[str]]  # run first, one after the other
    servers: list[list[str]]
    environment: dict[str, str]
    web: str = ""  # host:port of the console; "" if it does not run
    dispatches: bool = False
    url: str = ""  # of HELLO


def plan(config: NodeConfig, wishes: CompanionFlags) -> Plan:
    """Decides what runs, and says why if something cannot run. Raises ConfigError."""
    url, file = wishes.url or "", wishes.apply or ""
    address = ["--address", local_address(config.listen)]
    # The companions do not inherit these variables. The node itself listens at the address for
    # metrics, and a context, which is the command line's saved connection to a cluster, would lead
    # them to another one.
    not_inherited = (
        "SPILLWAY_METRICS_LISTEN",
        "SPILLWAY_CONTEXT",
        *(() if config.tls_cert else ("SPILLWAY_TLS_",)),
    )
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(not_inherited)
    }

    # Why neither the console nor a dispatcher can run; "" if nothing stops both.
    why_neither = (
        "--listen has port 0"
        if not split_address("listen", config.listen)[1]
        else "the node has TLS, and SPILLWAY_TLS_CA is not set"
        if config.tls_cert and not environment.get("SPILLWAY_TLS_CA")
        else ""
    )
    if find_spec("aiohttp") is None and not (wishes.no_web and wishes.no_dispatch):
        why_neither = f"they need the 'all' extra: {how_to_install('all')}"
    # A dispatcher needs a token from the environment. The node's own `admin_token_file` would not
    # do, because that token cannot lease.
    has_token = (
        config.auth == "none" or {"SPILLWAY_TOKEN", "SPILLWAY_TOKEN_FILE"} & environment.keys()
    )
    # Why no dispatcher can run; "" if one can. The console also runs without a token.
    why_no_dispatcher = why_neither or (
        "" if has_token else "the node requires tokens, and SPILLWAY_TOKEN_FILE is not set"
    )
    if why_no_dispatcher and (url or file):
        raise ConfigError(
            f"--url and --apply cannot be used without a dispatcher: {why_no_dispatcher}"
        )
    if why_no_dispatcher:
        _say(
            f"{'neither a dispatcher nor the console is' if why_neither else 'no dispatcher is'} "
            f"started: {why_no_dispatcher}"
        )

    setup = (
        [["destination", "apply", HELLO, f"--url={url}", "--allow-private", *address]]
        if url
        else []
    )
    # Routes may come first, as `route apply` creates the file's destinations that they need.
    setup += [
        [kind, "apply", f"--file={file}", *address] for kind in ("route", "destination") if file
    ]
    logs = ["--log-level", "warning", "--log-format", config.log_format]
    web = "" if why_neither or wishes.no_web else _usable(wishes.web_listen)
    dispatches = not why_no_dispatcher and not wishes.no_dispatch
    servers = [["web", "--listen", web, *address, *logs]] if web else []
    if dispatches:
        servers.append(["dispatch", "--grace-seconds", str(GRACE_SECONDS), *address, *logs])
    return Plan(setup, servers, environment, web, dispatches, url)


def _usable(address: str) -> str:
    """Returns the address, with a free port if its own is 0 or taken; "" if nobody can listen on
    its host. Raises ConfigError."""
    host, port = split_address("--web-listen", address)
    try:
        check_free("--web-listen", address)
        if port:
            return address
    except ConfigError as error:
        _say(f"{error}; looking for a free port")
    with (
        suppress(OSError),
        socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe,
    ):
        probe.bind((host, 0))
        return f"{address.rpartition(':')[0]}:{probe.getsockname()[1]}"
    _say(f"the console is not started: {host} is not an address of this machine")
    return ""


def _say(text: str) -> None:
    with suppress(OSError):
        print(f"spillway: {text}", file=sys.stderr, flush=True)


class Companions:
    """Starts the keeper. Make it before any thread is started, and before the data directory is
    locked, because the keeper is a fork and inherits open files."""

    def __init__(self, wanted: Plan) -> None:
        self.plan = wanted
        self.code = 0
        """After `stop`: the exit code for the node, if the setup or the keeper has failed."""
        from_node, self._to_keeper = os.pipe()
        self._from_keeper, to_node = os.pipe()
        self._keeper = os.fork()
        if not self._keeper:
            os.close(self._to_keeper)
            _keep(wanted, from_node, to_node)
        os.close(from_node)
        os.close(to_node)

    async def start(self) -> bool:
        """Lets the keeper run the plan. Any process of the node may call it, once the node serves.
        Before that, the port might belong to another node, which the companions would then use.

        Waits until the setup is done, and the console listens or has failed. Returns False if the
        keeper ends before that."""
        with suppress(OSError):
            os.write(self._to_keeper, _SERVES)
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._from_keeper, readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._from_keeper)
        return os.read(self._from_keeper, 1) == _SERVES

    def stop(self) -> None:
        """Asks the keeper to stop, and blocks until it and the companions have ended."""
        if keeper := self._keeper:
            self._keeper = 0
            with suppress(OSError):
                os.write(self._to_keeper, _STOPS)
            self.code = max(0, os.waitstatus_to_exitcode(os.waitpid(keeper, 0)[1]))


def _keep(wanted: Plan, from_node: int, to_node: int) -> NoReturn:
    """Runs in the keeper's process: waits until the node serves, runs the plan, and ends all that
    it has started."""
    node_pid, code = os.getppid(), 0
    children: list[subprocess.Popen[bytes]] = []

    def start(command: list[str], stderr: IO[str] | None = None) -> subprocess.Popen[bytes]:
        children.append(
            subprocess.Popen(  # noqa: S603
                [sys.executable, "-P", "-m", MODULE, *command],
                env=wanted.environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
            )
        )
        return children[-1]

    def stops(seconds: float | None) -> bool:
        """Waits for the pipe, without a timeout if `seconds` is None. Returns whether the node is
        stopping or has died."""
        return (
            bool(select.select([from_node], [], [], seconds)[0])
            and os.read(from_node, 1) != _SERVES
        )

    try:
        # Ctrl-C reaches only the node, which must serve until the dispatcher has settled what it
        # has sent.
        os.setsid()
        if stops(None):
            os._exit(0)
        # The setup runs before the servers. Otherwise an early event could create a destination
        # with the name of a route's source.
        for command in wanted.setup:
            with tempfile.TemporaryFile("w+") as errors:
                child = start(command, errors)
                while child.poll() is None:
                    if stops(POLL_SECONDS):
                        raise InterruptedError
                errors.seek(0)
                for line in errors:
                    # Of a command that has succeeded, only warnings are shown. Its other output is
                    # advice for a person who runs it by hand.
                    if child.returncode or line.startswith("spillway: warning:"):
                        _say(line.removeprefix("spillway: ").rstrip())
            if child.returncode:
                code = EXIT_CONFIG
                os.kill(node_pid, signal.SIGTERM)
                raise InterruptedError
        console = {command[0]: start(command) for command in wanted.servers}.get("web")
        deadline = time.monotonic() + CONSOLE_SECONDS
        while console and console.poll() is None and time.monotonic() < deadline:
            if _listens(wanted.web):
                break
            if stops(POLL_SECONDS):
                raise InterruptedError
        os.write(to_node, _SERVES)
        while not stops(None):
            pass
    except InterruptedError:
        pass  # The setup raises this to leave its loops when the node is stopping.
    except OSError as error:
        _say(f"the dispatcher and the console cannot be started: {error}")
    except Exception:
        # `os._exit` below would discard the error without a word.
        code = 1
        _say(f"the dispatcher and the console cannot run:\n{traceback.format_exc().rstrip()}")
    finally:
        _end(children)
        os._exit(code)


def _listens(address: str) -> bool:
    try:
        socket.create_connection(split_address("--web-listen", local_address(address)), 1).close()
    except OSError:
        return False
    return True


def _end(children: list[subprocess.Popen[bytes]]) -> None:
    for child in children:
        child.terminate()
    deadline = time.monotonic() + STOP_SECONDS
    for child in children:
        try:
            child.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()

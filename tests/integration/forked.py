"""Starts nodes in half the CPU time: each is a fork of a process that has already loaded the
broker. Every node has its own memory, log and signals. Only the loading of the code is skipped.

n1, n2 and n3 are forks of different processes, because Python hashes text differently in each
process, and replicas must agree all the same.

`start_server` does the same for the programs of a hub.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any, NoReturn

SERVERS = 3  # each takes 60 MB
# Variables that begin so count when the code is loaded.
AT_LOADING = ("PYTHON", "GRPC_", "LD_", "MALLOC_", "SPILLWAY_NATIVE")
OF_COMMANDS = "GRPC_VERBOSITY"  # conftest.py sets it for this process, and a node must do without
SERVER_MODULES = {
    "serve": ("spillway.broker.app", "spillway.broker.main"),
    "web": ("spillway.web.program",),
    "dispatch": ("spillway.dispatcher.program",),
}


class Forked:
    """One node's process, with the parts of subprocess.Popen that tests use."""

    def __init__(self, source: ForkServer, pid: int) -> None:
        self.pid = pid
        self._source = source
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """See Popen."""
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """See Popen."""
        with self._source.news:
            if not self._source.news.wait_for(lambda: self.returncode is not None, timeout):
                raise subprocess.TimeoutExpired(f"node with pid {self.pid}", timeout or 0.0)
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, sig: int) -> None:
        """See Popen."""
        if self.returncode is None:
            os.kill(self.pid, sig)

    def terminate(self) -> None:
        """See Popen."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """See Popen."""
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The process that forks nodes, as the tests see it."""

    def __init__(self, environment: dict[str, str], command: str = "serve") -> None:
        # By pid; only while they run, as the system uses a pid again.
        self._running: dict[int, Forked] = {}
        self.news = threading.Condition()
        self._started: list[Forked] = []
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__, command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        atexit.register(self._end)

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            said = json.loads(line)
            with self.news:
                if len(said) == 1:
                    self._running[said[0]] = Forked(self, said[0])
                    self._started.append(self._running[said[0]])
                else:
                    self._running.pop(said[0]).returncode = said[1]
                self.news.notify_all()

    def start(
        self, arguments: list[str], environment: dict[str, str], log: Path, cwd: str = ""
    ) -> Forked:
        """Starts a node with these flags, or a whole command line. Its output goes to `log`."""
        assert self._process.stdin is not None
        self._process.stdin.write(
            json.dumps([arguments, environment, str(log), cwd or str(Path.cwd())]).encode() + b"\n"
        )
        self._process.stdin.flush()
        with self.news:
            assert self.news.wait_for(lambda: self._started, 30), (
                "the process that forks nodes does not answer"
            )
            return self._started.pop()

    def _end(self) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.close()
        self._process.wait()
        self._reader.join()
        self._process.stdout.close()


_servers: dict[Any, ForkServer] = {}


def start(argv: list[str], env: dict[str, str], log: Path) -> Forked | subprocess.Popen[bytes]:
    """Runs a node's command line. Forks, unless that could make a difference: with another program
    in front, or with a log level for gRPC, which a node with TLS must replace before loading it."""
    if (
        argv[:4] == [sys.executable, "-m", "spillway.broker", "--node-id"]
        and OF_COMMANDS not in env
    ):
        environment = {
            **{name: value for name, value in os.environ.items() if name != OF_COMMANDS},
            **env,
        }
        if {"--tls-cert", "--peer-tls-cert"} & set(argv):
            environment[OF_COMMANDS] = "INFO"  # as such a node sets it before it loads gRPC
        kind = (
            sum(argv[4].encode()) % SERVERS,
            frozenset(one for one in environment.items() if one[0].startswith(AT_LOADING)),
        )
        server = _servers.get(kind) or _servers.setdefault(kind, ForkServer(environment))
        return server.start(argv[3:], environment, log)
    with log.open("ab") as out:
        return subprocess.Popen(argv, stdout=out, stderr=out, env={**os.environ, **env})


def start_server(
    argv: list[str], environment: dict[str, str], log: Path
) -> Forked | subprocess.Popen[bytes]:
    """Runs a command line in the root directory, with this whole environment. Forks if it is
    `spillway web`, `spillway dispatch`, or the `spillway serve` of a node with TLS."""
    program, command = argv[:2]
    if program != str(Path(sys.executable).with_name("spillway")) or command not in SERVER_MODULES:
        with log.open("ab") as out:
            return subprocess.Popen(argv, stdout=out, stderr=out, env=environment, cwd="/")
    # The programs set this before they load gRPC.
    level = "INFO" if command == "serve" else environment.get(OF_COMMANDS, "ERROR")
    at_loading = {name: one for name, one in environment.items() if name.startswith(AT_LOADING)}
    at_loading[OF_COMMANDS] = level
    if (kind := (command, frozenset(at_loading.items()))) not in _servers:
        _servers[kind] = ForkServer(environment | at_loading, command)
    return _servers[kind].start(argv, environment, log, "/")


# The process that forks


def _node(arguments: list[str], environment: dict[str, str], log: str, directory: str) -> NoReturn:
    nothing, out = (
        os.open(os.devnull, os.O_RDONLY),
        os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644),
    )
    for source, target in ((nothing, 0), (out, 1), (out, 2)):
        os.dup2(source, target)
    os.closerange(3, 64)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    time.tzset()
    if arguments[0].startswith("-"):
        sys.exit(importlib.import_module("spillway.broker.main").serve(arguments))
    sys.argv = arguments
    sys.exit(importlib.import_module("spillway.cli.main").main())


def _say(*numbers: int) -> None:
    sys.stdout.write(json.dumps(numbers) + "\n")
    sys.stdout.flush()


def _serve(command: str) -> None:
    if command == "dispatch":  # Other packages load their compiled modules by themselves.
        importlib.import_module("spillway.dispatcher.native").LIBRARY.load()
    for module in ("uvloop", "importlib.metadata", *SERVER_MODULES[command]):
        importlib.import_module(module)

    gc.collect()
    gc.freeze()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the tests decide what ends
    ended, wakes = os.pipe()
    os.set_blocking(wakes, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakes)
    nodes: set[int] = set()
    orders = b""
    while True:
        ready, _, _ = select.select([0, ended], [], [])
        if ended in ready:
            os.read(ended, 4096)
            while nodes:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    break
                nodes.discard(pid)
                _say(pid, os.waitstatus_to_exitcode(status))
        if 0 in ready:
            data = os.read(0, 1 << 16)
            if not data:
                break
            *lines, orders = (orders + data).split(b"\n")
            for line in lines:
                order: list[Any] = json.loads(line)
                pid = os.fork()
                if not pid:
                    _node(*order)
                nodes.add(pid)
                _say(pid)
    for pid in nodes:
        os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    _serve(sys.argv[1])

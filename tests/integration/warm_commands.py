"""Gives shells a `spillway` whose commands take a third of the CPU time: each is a fork of a
process that has already loaded the command line and its libraries.

A command still has its own process, with the shell's streams, directory and environment. Servers,
such as `spillway dev`, run as the real program, unless a test asks for forks of them, too. Each
kind of server is then forked from a process of its own, because it chooses which compiled modules
are loaded.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import marshal
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from functools import cache
from pathlib import Path

# What is loaded before the first fork, for each kind of program.
LOADED = {
    "command": ("typer", "rich.table", "spillway.client.client", "spillway.cli.commands"),
    "node": ("spillway.broker.main", "spillway.broker.lifecycle", "spillway.broker.app"),
    "web": ("spillway.web.program",),
    "dispatch": ("spillway.dispatcher.program",),
}
SERVER_KINDS = {"dev": "node", "serve": "node", "web": "web", "dispatch": "dispatch"}
FORK_SERVERS = "FORK_SERVERS"  # a variable of the environment
# It imports only what is built into Python, because it starts for each command.
LAUNCHER = """#!{python} -IS
import _signal, _socket, marshal, posix, sys

if sys.argv[1:4] == ["-P", "-m", "spillway.cli.main"]:  # as `spillway dev` starts its companions
    del sys.argv[1:4]
elif sys.argv[1:2] in (["-P"], ["-IS"]):  # as it starts other programs in Python
    posix.execv({python!r}, [{python!r}, *sys.argv[1:]])
kind = "command"
if {servers!r}.intersection(sys.argv[1:2]):
    kind = {kinds!r}.get(sys.argv[1])
    # The example is no node but starts one. A node with TLS must load gRPC by itself.
    is_special = any(word == "--example" or "tls-" in word for word in sys.argv)
    if not kind or is_special or b"{variable}" not in posix.environ:
        posix.execv({program!r}, sys.argv)
peer = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
peer.connect(__file__ + "." + kind)
streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
order = marshal.dumps((sys.argv, posix.environ, posix.getcwd()))
peer.sendmsg([order], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
for number in _signal.SIGINT, _signal.SIGTERM:
    _signal.signal(number, lambda number, _: peer.send(bytes([number])))
sys.exit(ord(peer.recv(1) or b"\\xff"))
"""


def first_in(environment: Mapping[str, str], servers: bool = False) -> dict[str, str]:
    """Returns an environment in whose PATH this `spillway` comes first. With `servers`, nodes, web
    servers and dispatchers are forks, too. That pays if a process of pytest starts several."""
    path = {"PATH": f"{_folder()}:{environment['PATH']}"}
    return {**environment, **path, **({FORK_SERVERS: "1"} if servers else {})}


@cache
def _folder() -> str:
    """Starts the processes that fork, and returns the folder of their launcher."""
    from spillway.cli.plugins import PLUGINS

    directory = tempfile.TemporaryDirectory(prefix="spillway-")
    launcher, program = Path(directory.name, "spillway"), Path(sys.executable).with_name("spillway")
    launcher.write_text(
        LAUNCHER.format(
            python=sys.executable,
            servers=set(PLUGINS),
            kinds=SERVER_KINDS,
            variable=FORK_SERVERS,
            program=str(program),
        )
    )
    launcher.chmod(0o755)
    atexit.register(directory.cleanup)
    for kind in LOADED:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"{launcher}.{kind}")
            listener.listen()
            server = subprocess.Popen(
                [sys.executable, "-P", __file__, kind, str(listener.fileno())],
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
            )
        atexit.register(server.communicate)
    return directory.name


def _load(kind: str) -> None:
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # as the command line does before loading gRPC
    importlib.import_module("spillway.cli.main")
    if kind == "dispatch":  # Other packages load their compiled modules by themselves.
        importlib.import_module("spillway.dispatcher.native").LIBRARY.load()
    for module in (*LOADED[kind], "uvloop", "importlib.metadata"):
        importlib.import_module(module)
    if kind == "command":
        # This loads the modules of all commands, and the validators of Typer.
        sys.modules["typer"].main.get_command(sys.modules["spillway.cli.commands"].program())
    gc.freeze()


def _serve(kind: str, listener: socket.socket) -> None:
    """Forks for each launcher that connects, until the tests close standard input."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the tests decide what ends
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    load_once = cache(_load)
    while 0 not in select.select([0, listener], [], [])[0]:
        load_once(kind)
        with listener.accept()[0] as peer:
            if not os.fork():
                listener.close()
                os._exit(_run(peer))


def _run(peer: socket.socket) -> int:
    """Takes the launcher's place, runs its command, and tells it the exit code."""
    order, streams, _, _ = socket.recv_fds(peer, 1 << 20, 3)
    sys.argv, environment, directory = marshal.loads(order)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    # Python has chosen how to seek and buffer for the server's streams.
    sys.stdin, sys.stdout = open(0, closefd=False), open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    os.chdir(directory)
    os.environ.clear()
    os.environb.update(environment)
    time.tzset()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # The thread inherits the mask, and so takes no signal that the program blocks for a while.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Thread(target=_pass_signals, args=[peer], daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if sys.argv[1:2] == ["dev"]:
        sys.executable = sys.argv[0]  # so that its companions are forks, too

    from spillway.cli.main import main

    try:
        code = main()
    except SystemExit as end:
        code = int(end.code or 0)
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
    peer.send(bytes([code]))
    return code


def _pass_signals(peer: socket.socket) -> None:
    """Raises the signals that the launcher gets, and ends this process with the launcher."""
    while number := peer.recv(1):
        os.kill(os.getpid(), ord(number))
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    _serve(sys.argv[1], socket.socket(fileno=int(sys.argv[2])))

"""Gives shells a `spillway` whose commands take a third of the CPU time: each is a fork of a
process that has already loaded the client and its libraries.

A command still has its own process, with the shell's streams, directory and environment. The
command line's own modules are loaded anew each time. Servers, such as `spillway dev`, run as the
real program, because they choose how the client and gRPC are loaded.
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

LOADED = ("uvloop", "typer", "rich.table", "spillway.client.client")
# It imports only what is built into Python, because it starts for each command.
LAUNCHER = """#!{python} -IS
import _signal, _socket, marshal, posix, sys

if {servers!r}.intersection(sys.argv[1:2]):
    posix.execv({program!r}, sys.argv)
peer = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
peer.connect(__file__ + ".socket")
streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
order = marshal.dumps((sys.argv, posix.environ, posix.getcwd()))
peer.sendmsg([order], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
for number in _signal.SIGINT, _signal.SIGTERM:
    _signal.signal(number, lambda number, _: peer.send(bytes([number])))
sys.exit(ord(peer.recv(1) or b"\\xff"))
"""


def first_in(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns an environment in whose PATH this `spillway` comes first."""
    return {**environment, "PATH": f"{_folder()}:{environment['PATH']}"}


@cache
def _folder() -> str:
    """Starts the process that forks, and returns the folder of its launcher."""
    from spillway.cli.plugins import PLUGINS

    directory = tempfile.TemporaryDirectory(prefix="spillway-")
    launcher, program = Path(directory.name, "spillway"), Path(sys.executable).with_name("spillway")
    launcher.write_text(
        LAUNCHER.format(python=sys.executable, servers=set(PLUGINS), program=str(program))
    )
    launcher.chmod(0o755)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{launcher}.socket")
        listener.listen()
        server = subprocess.Popen(
            [sys.executable, "-P", __file__, str(listener.fileno())],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
        )
    atexit.register(directory.cleanup)
    atexit.register(server.communicate)
    return directory.name


def _serve(listener: socket.socket) -> None:
    """Forks for each launcher that connects, until the tests close standard input."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # as the command line does before loading gRPC
    for module in LOADED:
        importlib.import_module(module)
    # Typer loads its validators with the first command that it builds.
    (app := sys.modules["typer"].Typer()).command("any")(lambda count=1: None)
    sys.modules["typer"].main.get_command(app)
    gc.freeze()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the tests decide what ends
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    while 0 not in select.select([0, listener], [], [])[0]:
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
    threading.Thread(target=_pass_signals, args=[peer], daemon=True).start()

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
    _serve(socket.socket(fileno=int(sys.argv[1])))

"""Makes clients work in forked processes, as web servers and worker pools use them.

gRPC hangs in a child of a process that has used it: its threads are gone, and the locks they held
stay locked. So the first client that a child opens loads a second copy of gRPC's library, with a
state of its own. That takes 60 ms and 16 MB.

Children that open no client must not notice anything. gRPC's fork handlers crash some of them, and
do not work for asyncio anyway. They are switched off when gRPC is first used, unless the
environment already sets them.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import ClassVar

from spillway.client.errors import Forked
from spillway.system.memory_files import memory_file

_HANDLERS = "GRPC_ENABLE_FORK_SUPPORT"  # gRPC reads it when it is first used
_LIBRARY = "grpc._cython.cygrpc"


class _State:
    """What this process knows about its use of gRPC. A forked child inherits it."""

    locks: ClassVar[dict[int, AbstractContextManager[object]]] = {}  # by the id of the process
    used = False  # whether this process has opened a connection
    lost = False  # whether gRPC is unusable, because the parent process had opened one


def lock() -> AbstractContextManager[object]:
    """Returns the lock that is held while a client opens. A child gets a new one."""
    # It is made at its first use, because gunicorn applies gevent's patches after the fork. A lock
    # from before them would let all greenlets of a thread in at once.
    return _State.locks.setdefault(os.getpid(), threading.RLock())


def prepare() -> None:
    """Makes gRPC work in this process. Raises Forked if it cannot."""
    if not _State.lost:
        return
    with lock():
        if _State.lost:  # another thread may have loaded it while this one waited
            _load_anew()
            _State.lost = _State.used = False


def connected() -> None:
    """Notes that this process has opened a connection."""
    _State.used = True


@contextmanager
def first_use() -> Iterator[None]:
    """Switches the fork handlers off inside the block. Wrap calls that may be the first to use
    gRPC."""
    if _State.used or _HANDLERS in os.environ:
        yield
        return
    os.environ[_HANDLERS] = "0"
    try:
        yield
    finally:
        del os.environ[_HANDLERS]


def foreign() -> Forked:
    """Returns the error for an object that belongs to the parent process."""
    return Forked(
        "the client was opened before this process was forked; open a new client in this process"
    )


class _Finder:
    """Makes Python import the copy instead of the original library. The system's loader gives a
    file with another name and inode its own data."""

    def __init__(self, copy: str) -> None:
        self._copy = copy

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See importlib.abc.MetaPathFinder."""
        if name != _LIBRARY:
            return None
        return importlib.util.spec_from_file_location(
            name, self._copy, loader=ExtensionFileLoader(name, self._copy)
        )


def _load_anew() -> None:
    """Replaces gRPC by a new copy, in `sys.modules` and in the modules of this package that import
    it."""
    former = {
        name: module
        for name, module in sys.modules.items()
        if name == "grpc" or name.startswith("grpc.")
    }
    file = str(former[_LIBRARY].__file__)
    try:
        copy = memory_file()
        with Path(file).open("rb") as library:
            shutil.copyfileobj(library, copy)
        copy.flush()

        # The pid keeps it apart from a copy that the parent loaded.
        finder = _Finder(f"/proc/{os.getpid()}/fd/{copy.fileno()}")
        for name in former:
            del sys.modules[name]
        sys.meta_path.insert(0, finder)
        try:
            import grpc
            import grpc.aio
        finally:
            sys.meta_path.remove(finder)
            copy.close()
    except (ImportError, OSError) as error:
        sys.modules.update(former)
        raise Forked(
            "this process was forked from one that had opened a client, and gRPC does not work "
            "in it. Open clients after the fork, or start processes with multiprocessing's "
            f"'spawn'. gRPC cannot be reloaded: {error}"
        ) from None

    sys.modules[_LIBRARY].__file__ = file  # for children of this process
    for name, module in list(sys.modules.items()):
        if name.startswith("spillway.") and getattr(module, "grpc", None) is former["grpc"]:
            module.grpc = grpc  # type: ignore[attr-defined]


def _in_child() -> None:
    _State.locks.clear()
    _State.lost = _State.lost or _State.used


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)

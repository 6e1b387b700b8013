"""Loads the compiled form of the modules that every message passes through, if there is one. `scripts/native.py` makes it with mypyc.

The libraries lie in a folder of their own, not beside their sources, where an old library would silently win over an edited file. They are
used only if they were made from exactly these sources for this Python, and then all together: they call each other directly.
"""
from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

import spillway

_PACKAGES = {
    "broker.core": "gates producers queue rows subjects",
    "broker.core.scheduler": "background demands flows index limits names scheduler",
    "broker.core.shard": "effects intake leases queues shard usage",
    "broker.runtime.base": "calls lease_buffers lease_frames",
    "broker.runtime.leasing": "bundling granting pacing runs",
    "broker.runtime.replica": "arrivals bundle inbox leases settling shard side_rows",
    "broker.services.traffic": "acks fast_parse record_checks rules sorting",
    "cluster.raft": "group guard journal outgoing progress wire",
}
MODULES = tuple(f"spillway.{package}.{name}" for package, names in _PACKAGES.items() for name in names.split())
GROUP = "spillway"
LIBRARY = f"{GROUP}__mypyc"  # has the code of all modules; the library of each module only points to it
FOLDER = Path(__file__).with_name("_native")
STAMP = "made-from"
VARIABLE = "SPILLWAY_NATIVE"


class _Finder:
    """Tells Python where the libraries are."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See importlib.abc.MetaPathFinder."""
        return spec_from_file_location(name, FOLDER / file_of(name)) if name in MODULES or name == LIBRARY else None


def load() -> str:
    """Makes later imports take the compiled modules. Returns why they cannot, or ""."""
    if os.environ.get(VARIABLE) == "0":
        return f"{VARIABLE} is 0"
    if why := unfit():
        return why
    if early := next((name for name in MODULES if name in sys.modules), None):
        return f"{early} was imported before spillway.broker"

    sys.meta_path.insert(0, _Finder())
    try:
        import_module(LIBRARY)
    except ImportError as error:
        del sys.meta_path[0]
        return f"its library does not load: {error}"
    return ""


def unfit() -> str:
    """Returns why there are no libraries for these sources, or ""."""
    try:
        made_from = (FOLDER / STAMP).read_text()
    except OSError:
        return f"it was not compiled ({_remedy()})"
    return "" if made_from == stamp() else f"it was compiled from other sources or for another Python ({_remedy()})"


def _remedy() -> str:
    if (Path(__file__).parents[3] / "scripts" / "native.py").exists():  # a checkout
        return "make native"
    return ("install it again from its git URL or its sources, with pip's --force-reinstall --no-cache-dir, where there are a C compiler "
            "and Python's headers; on Debian: gcc and python3-dev")


def stamp() -> str:
    """Returns a digest of all that the libraries depend on. Modules that are not compiled count, too: their constants and types are built
    in."""
    digest = hashlib.sha256(EXTENSION_SUFFIXES[0].encode())
    sources = {path.relative_to(root).as_posix(): path for root in reversed(list(spillway.__path__))
               for part in ("broker", "cluster", "contract") for path in Path(root, part).rglob("[!.]*.py")}
    for name in sorted(sources):
        digest.update(name.encode() + sources[name].read_bytes())
    return digest.hexdigest()


def file_of(module: str) -> str:
    """Returns the name of a module's library in FOLDER."""
    return module + EXTENSION_SUFFIXES[0]

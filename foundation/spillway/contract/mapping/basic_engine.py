"""Imports the native extension of the package `cel`, which evaluates basic filters, without running
that package's `__init__`. All other expressions use the engine of `language`.

`cel/__init__.py` imports a command line with a terminal library. That nearly doubles what a node's
imports take: 0.42 s of a processor with it, 0.23 s without. A node that starts takes this time from
the others on its machine.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any, Protocol


class Program(Protocol):
    """A compiled expression."""

    def execute(self, variables: dict[str, Any]) -> Any:
        """Returns the value of the expression. Raises whatever the extension raises; its panics are
        BaseExceptions."""


def _extension() -> ModuleType:
    name = "cel.cel"
    if name not in sys.modules:  # a process can load an extension only once
        package = importlib.util.find_spec("cel")
        found = PathFinder.find_spec(name, package.submodule_search_locations) if package else None
        if found is None or found.loader is None:
            raise ModuleNotFoundError("no module named 'cel'", name="cel")
        module = importlib.util.module_from_spec(found)
        found.loader.exec_module(module)
        sys.modules[name] = module
    return sys.modules[name]


# Raises ValueError, or a panic of the parser.
compile_expression: Callable[[str], Program] = _extension().compile

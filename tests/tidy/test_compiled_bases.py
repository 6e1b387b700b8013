"""Checks a rule of mypyc that would otherwise fail only when a compiled program runs."""

import ast
import importlib
from pathlib import Path

import pytest


@pytest.mark.parametrize("program", ["broker", "dispatcher", "web"])
def test_no_interpreted_class_inherits_from_a_compiled_one(program):
    native = importlib.import_module(f"spillway.{program}.native")
    compiled = set(native.LIBRARY.modules)
    package = Path(native.__file__).parent
    found = []
    for path in package.rglob("*.py"):
        module = ".".join(path.relative_to(package.parents[1]).with_suffix("").parts)
        # Previews run in programs that never load the library of the dispatcher.
        if module in compiled or module.startswith("spillway.dispatcher.preview."):
            continue
        statements = ast.parse(path.read_text()).body
        imported = {
            alias.asname or alias.name
            for node in statements
            if isinstance(node, ast.ImportFrom) and node.module in compiled
            for alias in node.names
        }
        found += [
            f"{module}.{node.name}"
            for node in statements
            if isinstance(node, ast.ClassDef)
            and any(ast.unparse(base) in imported for base in node.bases)
        ]
    assert not found

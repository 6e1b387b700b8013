"""Reads the tables of a policy file: TOML or JSON, in the encodings in which editors and programs save it."""
from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from spillway.client.errors import InvalidArgument
from spillway.contract.text_files import parse_json, parse_toml, text_of

_JSON = re.compile(r"\s*(\[\s*)?\{")  # no TOML begins like this


def read_tables(path: Path) -> Any:
    """Returns the top table of a file. Raises InvalidArgument naming the file, and the place of an error in it."""
    try:
        text = text_of(path.read_bytes())
        return _json(path, text) if path.suffix == ".json" or _JSON.match(text) else parse_toml(text)
    except OSError as error:
        raise InvalidArgument(str(path), error.strerror or "it cannot be read") from None
    except ValueError as error:
        if isinstance(error, InvalidArgument):
            raise
        raise InvalidArgument(str(path), str(error)) from None


def _json(path: Path, text: str) -> Any:
    """Parses JSON, also what `destination show --secrets -o json` prints: there, null means that a key is not given, and the policy is an
    object of its own."""
    try:
        found = parse_json(text, object_pairs_hook=unique_pairs)
    except ValueError as error:
        raise InvalidArgument(str(path), f"it is not JSON: {error}") from None
    if isinstance(found, list):
        found = {"destination": found}
    if not isinstance(found, dict):
        raise InvalidArgument(str(path), "it is not a JSON object")
    if isinstance(found.get("destination"), list):
        return {**found, "destination": [_flat(one) for one in found["destination"]]}
    return _flat(found)


def unique_pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Makes an object without its nulls. Raises ValueError for a repeated name, which TOML refuses, too."""
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"{name!r} is there twice in one object")
        found[name] = value
    return {name: value for name, value in found.items() if value is not None}


def _flat(table: Any) -> Any:
    """Moves the fields of the object `policy` up to its destination, where a policy file has them."""
    if isinstance(table, Mapping) and isinstance(table.get("policy"), Mapping):
        return {name: value for name, value in table.items() if name not in ("policy", "etag")} | table["policy"]
    return table

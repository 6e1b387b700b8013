"""Reads a policy file from disk, and parses its TOML or JSON into plain tables.

It accepts the encodings in which editors save files, and unwraps JSON that was saved from a
response of the API. `policy_file` then checks the tables, and makes destinations and routes of
them.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from spillway.client.errors import InvalidArgument
from spillway.contract.files.text import parse_json, parse_toml, text_of, without_repeats

_JSON = re.compile(r"\s*(\[\s*)?\{")  # no TOML begins like this
# The fields that a response of the API may have beside the objects that were asked for.
_OTHER_RESPONSE_FIELDS = {"next_page_token", "nextPageToken", "warnings", "others", "complete"}


def read_tables(path: Path) -> Any:
    """Returns the top table of a file. Raises InvalidArgument naming the file, and the place of an
    error in it."""
    return tables_in(path, read_text(path))


def read_text(path: Path) -> str:
    """Returns the text of a file. Raises InvalidArgument naming it."""
    try:
        return text_of(path.read_bytes())
    except OSError as error:
        raise InvalidArgument(str(path), error.strerror or "it cannot be read") from None
    except ValueError as error:
        raise InvalidArgument(str(path), str(error)) from None


def tables_in(path: Path, text: str) -> Any:
    """Works like `read_tables`, for a file whose text has already been read."""
    try:
        return (
            _json(path, text) if path.suffix == ".json" or _JSON.match(text) else parse_toml(text)
        )
    except ValueError as error:
        if isinstance(error, InvalidArgument):
            raise
        raise InvalidArgument(str(path), str(error)) from None


def _json(path: Path, text: str) -> Any:
    """Parses a policy file in JSON. It also accepts the output of `show -o json` or `list -o json`,
    and a saved response of the API with destinations or routes."""
    try:
        found = parse_json(text, object_pairs_hook=unique_pairs)
    except ValueError as error:
        raise InvalidArgument(str(path), f"it is not JSON: {error}") from None
    if isinstance(found, list):
        has_routes = found and isinstance(found[0], dict) and "source" in found[0]
        return {"route" if has_routes else "destination": found}
    if not isinstance(found, dict):
        raise InvalidArgument(str(path), "it is not a JSON object")
    for kind in ("destination", "route"):
        if (tables := in_response(found, kind)) is not None:
            return {kind: tables}
    return found


def in_response(found: Any, kind: str) -> list[Any] | None:
    """Returns the objects in the response of a call that gets or lists things of a kind; None if
    `found` is no such response."""
    if not isinstance(found, dict) or len(names := found.keys() - _OTHER_RESPONSE_FIELDS) != 1:
        return None
    name = names.pop()
    value = found[name]
    if name == kind and isinstance(value, dict):
        return [value]
    return value if name == f"{kind}s" and isinstance(value, list) else None


class JsonObject(dict[str, Any]):
    """A table that was written in JSON, and so may have been written by a program, in one of the
    forms of the API. `policy_file` accepts those forms only in tables of this class."""

    written: dict[str, Any] | None = None  # the object with its nulls, if it has any


def unique_pairs(pairs: list[tuple[str, Any]]) -> JsonObject:
    """Makes an object without its nulls, which mean that a key is not given. Raises ValueError for
    a repeated name, as TOML does."""
    found = without_repeats(pairs)
    table = JsonObject({name: value for name, value in found.items() if value is not None})
    if len(table) < len(found):
        table.written = found
    return table

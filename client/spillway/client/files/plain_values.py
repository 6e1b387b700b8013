"""Converts the client's dataclasses into plain dicts and lists, for printing and comparing.

`plain` does the conversion, `masked` also hides secrets, and `flat` turns the result into rows with
dotted keys.
"""

from __future__ import annotations

import dataclasses
import enum
import json
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from spillway.contract.http.fields import SECRETS, hidden


def plain(value: Any) -> Any:
    """Turns a value of the client into dicts, lists, text and numbers."""
    if value is None or type(value) in (str, int, float, bool):
        return value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {
            field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)
        }
    if isinstance(value, Mapping):
        return {name: plain(item) for name, item in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return plain(value._asdict())
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, enum.Enum):
        return value.name.lower()
    return value


def masked(owner: Any, secrets: bool = False, for_programs: bool = False) -> dict[str, Any]:
    """Returns a destination or a tenant as a dict, with its secrets hidden unless `secrets` is set.

    `for_programs` is for output that scripts read, such as JSON. It keeps the query of the
    receiver's URL, because scripts compare that URL and apply it again.
    """
    out: dict[str, Any] = plain(owner)
    out.pop("warnings", None)  # not part of a destination; printed when it is changed
    out.pop("move_credentials", None)  # belongs to one update, and no file may have it
    for path, field in SECRETS.items():
        table = out
        for name in path.split(".")[:-1]:
            table = table.get(name) or {}
        if field.name in table and not secrets:
            table[field.name] = hidden(
                field.secret, table[field.name], query=for_programs and path == "http.url"
            )
    return out


def flat(value: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Flattens nested fields into a table: {"limit": {"burst": 2}} becomes {"limit.burst": "2"}.
    Settings that are durations get their units."""
    rows: dict[str, str] = {}
    # This loads gRPC, which the help of the command line must not wait for.
    from spillway.client.files.field_keys import with_units

    for name, item in with_units(value).items():
        if isinstance(item, Mapping) and item:
            rows |= flat(item, f"{prefix}{name}.")
        elif isinstance(item, list):
            rows[prefix + name] = ", ".join(map(_item_text, item))
        else:
            rows[prefix + name] = _text(item)
    return rows


def _item_text(item: Any) -> str:
    """Returns the text of a list's item. It is quoted if it looks like two items, because changes
    are found by comparing these texts."""
    text = (
        "=".join(map(str, filter(None, item.values()))) if isinstance(item, Mapping) else str(item)
    )
    return json.dumps(text, ensure_ascii=False) if ", " in text else text


def _text(value: Any) -> str:
    if value is None or value == {}:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(int(value) if isinstance(value, float) and value.is_integer() else value)

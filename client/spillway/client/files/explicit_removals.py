"""Finds the settings that a person has explicitly emptied, in a policy file or with options.

Nodes refuse a change that removes a protection, unless its `remove` names it. Writing
`drop_fields = []` says that as clearly as `--remove http.drop_fields`, but the request looks the
same as if the key were left out. So commands add these paths to `remove`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from spillway.client.files.policy_file import is_output, tables_of_kind
from spillway.client.files.policy_text import tables_in
from spillway.client.files.recipes import Recipe

# Recipes fill these lists, and operators set them by an option in order to replace the recipe's.
REPLACED_LISTS = frozenset(("consent_categories", "segment_names", "http.withhold_from_tenants"))


def emptied(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yields the dotted keys whose values are empty, false or 0."""
    for name, value in table.items():
        if not value:
            yield prefix + name
        elif isinstance(value, Mapping):
            yield from emptied(value, f"{prefix}{name}.")


def emptied_texts(texts: Mapping[str, str]) -> list[str]:
    """Returns the keys that `--with` or a form empties or switches off, and any of
    REPLACED_LISTS that it sets."""
    return [
        key
        for key, text in texts.items()
        if key in REPLACED_LISTS or text.strip().lower() in ("", "false", "no", "0")
    ]


def emptied_by_blanks(found: Recipe, given: Mapping[str, str]) -> list[str]:
    """Returns the headers and values that a recipe leaves out because their blanks are empty."""
    empty = [f"<{name}>" for name, text in given.items() if not text]
    http = tables_in(found.path, found.text).get("http", {})
    return [
        f"http.{table}.{name}"
        for table in ("headers", "values")
        for name, text in http.get(table, {}).items()
        if text in empty
    ]


def emptied_in_file(path: Path, kind: str, tables: Any) -> dict[str, list[str]]:
    """Returns the emptied keys of a valid file's destinations or routes, by name or source."""
    found = {}
    for table in tables_of_kind(path, kind, tables).values():
        # A program writes all keys, so its empty values say nothing.
        if is_output(table):
            continue
        if kind == "destination":
            found[table["name"]] = list(emptied({**table, **table.get("policy", {})}))
        else:
            targets = {
                target["destination"]: target
                for target in table.get("targets", ())
                if isinstance(target, Mapping) and "destination" in target
            }
            found[table["source"]] = list(emptied(targets, "targets."))
    return found

"""Parses the file of `spillway tenant apply --file` into the settings of tenants.

The first bytes tell whether it is TOML with a table `[[tenant]]` for each, JSON or CSV. Each tenant
comes with its place in the file, for errors, and with the fields that the file gives, for a merge.

All three formats are first turned into "tables": one dict for each TOML table, JSON object or CSV
row. A table with a `target` is one subscription of its tenant. Those are collected until the file
ends, and all other tenants are yielded in the file's order.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import IO, Any, NamedTuple, cast

from spillway.cli.input.csv_rows import refuse_spoiled_id, rows
from spillway.cli.input.files import Utf8Reader, values
from spillway.client.errors import InvalidArgument
from spillway.client.files.policy_file import Cell, parse_subscription, parse_tenant
from spillway.client.files.policy_text import in_response, unique_pairs
from spillway.client.model import Subscription, Tenant
from spillway.contract.files.text import parse_json, parse_toml
from spillway.contract.http.fields import PATHS
from spillway.contract.policy import FIELDS, TABLE

# JSON begins with an object, or with an array that is empty or has objects. No TOML does.
_JSON = re.compile(rb"\s*(\{|\[\s*[{\]])")
# TOML begins with a comment, a table or `key =`, or it is empty. No CSV does, except for the first
# lines "sep=;" of Excel and "#TYPE" of PowerShell.
_TOML = re.compile(rb"(?!\s*(sep=.|#TYPE \S+)\r?\n)\s*(#|\[|[\w\"'. -]+=|$)")
# Maps the other accepted names of columns to the canonical ones.
_COLUMNS = {
    "tenant": "name",
    "customer": "name",
    "tool": "target",
    "url": "http.url",
    "signing_secrets": "http.signing_secrets",
}
_POLICY_FIELDS = {field.name for field in FIELDS["TenantPolicy"]}
# The fields that are maps with keys of the user's choice, such as "http.headers".
_MAP_FIELDS = "|".join(re.escape(path) for path, field in PATHS.items() if field.kind == TABLE)
# A column for one key of such a map, as in "http.headers.X-Key". The key keeps its case and dots.
_MAP_COLUMN = re.compile(rf"({_MAP_FIELDS})\.(.+)", re.IGNORECASE)


class Entry(NamedTuple):
    """Holds a tenant of a file, and what a merge must know about it."""

    where: str  # such as "line 7"
    tenant: Tenant
    # The fields that the file gives. It is empty for a tenant with subscriptions, and a merge then
    # changes every field that has a value other than its default.
    mask: tuple[str, ...]
    rows: dict[str, str]  # the place of each subscription that has a row of its own


class _SavedCell(Cell):
    """A cell as a spreadsheet has saved it, in the number format of its user's country."""

    __slots__ = ()

    def read_as(self, kind: type | tuple[type, ...]) -> Any:
        if kind not in (str, bool) and re.fullmatch(r"[1-9]\d{0,2}\.\d{3}", self):
            whole = self.replace(".", "")
            raise ValueError(
                f"'{self}' may mean {whole}; write that, or {self}0 if the point is a decimal point"
            )
        return super().read_as(kind)


def tenants_in(file: IO[bytes], delimiter: str = "") -> Iterator[Entry]:
    """Yields the tenants of a file from its start. Those that have a row for each subscription come
    last. Raises InvalidArgument naming place and key."""
    whole_tenants: set[str] = set()
    gathered: dict[str, Entry] = {}
    for where, table in _tables(file, delimiter):
        try:
            if isinstance(table, dict) and "target" in table:
                _gather(gathered, whole_tenants, where, table)
                continue
            tenant = parse_tenant(table)
        except InvalidArgument as error:
            raise InvalidArgument(
                f"{where}: {error.field}".removesuffix(": "), error.description
            ) from None
        if tenant.name in whole_tenants or tenant.name in gathered:
            raise InvalidArgument(f"{where}: name", f"{tenant.name!r} appears twice")
        whole_tenants.add(tenant.name)
        mask = () if tenant.subscriptions else tuple(sorted(_paths(table)))
        listed = table.get("subscriptions")
        subscriptions = {
            target: _as_stated(one, listed.get(target) if isinstance(listed, dict) else None)
            for target, one in tenant.subscriptions.items()
        }
        yield Entry(where, replace(tenant, subscriptions=subscriptions), mask, rows={})
    yield from gathered.values()


def _gather(
    gathered: dict[str, Entry], whole_tenants: set[str], where: str, table: dict[str, Any]
) -> None:
    """Adds the subscription of a row to its tenant in `gathered`. `whole_tenants` are the names
    that have appeared without a target."""
    name, target, subscription = parse_subscription(table)
    if name in whole_tenants:
        raise InvalidArgument("name", f"{name!r} appears twice, with and without a target")
    if (entry := gathered.get(name)) is None:
        entry = gathered[name] = Entry(where, Tenant(name), mask=(), rows={})
    if target in entry.rows:
        raise InvalidArgument(
            "target",
            f"{entry.rows[target]} already subscribes {name!r} to {target!r}; to add a second "
            f"endpoint, use the target '{target}#2'",
        )
    # The mapping is declared read-only, but this tenant was made above and is not yet yielded.
    cast(dict[str, Subscription], entry.tenant.subscriptions)[target] = _as_stated(
        subscription, table
    )
    entry.rows[target] = where


def _as_stated(subscription: Subscription, table: object) -> Subscription:
    """Returns a subscription that a merge enables only if its table says so. Its customer may have
    disconnected it since the file was written."""
    is_stated = isinstance(table, dict) and "disabled" in table
    return replace(subscription, keep_disabled=not is_stated)


def _paths(table: dict[str, Any], above: str = "") -> Iterator[str]:
    """Yields the paths of a tenant's values, as an update mask has them. The table may be in
    protobuf's JSON, whose keys are in camel case."""
    for key, value in table.items():
        path = above + re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", key)
        path = f"policy.{path}" if path in _POLICY_FIELDS else path
        # An empty part of the policy, as in `limit = {}`, is a value, so its own path is yielded.
        # The API only reports `etag` and `event_patterns`, so they are never in a mask.
        if path in PATHS and PATHS[path].kind == TABLE:
            yield from (f"{path}.{name}" for name in value)
        elif isinstance(value, dict) and (value or not path.startswith("policy.")):
            yield from _paths(value, f"{path}.")
        elif path not in ("name", "etag", "subscriptions", "event_patterns"):
            yield path


def _tables(file: IO[bytes], delimiter: str) -> Iterator[tuple[str, Any]]:
    file.seek(0)
    head = next(Utf8Reader(file).pieces(), b"")
    file.seek(0)
    if _JSON.match(head):
        return _json_tables(Utf8Reader(file))
    return (
        _toml_tables(Utf8Reader(file))
        if _TOML.match(head)
        else _csv_tables(Utf8Reader(file), delimiter)
    )


def _json_tables(text: Utf8Reader) -> Iterator[tuple[str, Any]]:
    for chunk in values(text):
        for index, (line, value) in enumerate(chunk):
            # The values of an array or of indented JSON have no line, and all come in one chunk.
            where = f"line {line}" if line else f"tenant[{index}]"
            try:
                table = parse_json(value.raw.decode(), object_pairs_hook=unique_pairs)
            except ValueError as error:
                raise InvalidArgument(where, str(error)) from None
            # A saved response of the API has its tenants under the key "tenant" or "tenants".
            if (listed := in_response(table, "tenant")) is None:
                yield where, table
            else:
                yield from ((f"tenant[{i}]", tenant) for i, tenant in enumerate(listed))


def _csv_tables(text: Utf8Reader, delimiter: str) -> Iterator[tuple[str, Any]]:
    """Yields a table for each row. The header has the keys, with dots: http.url. An empty cell is a
    key that is not given."""
    for chunk in rows(text, delimiter):
        for line, (row, _) in chunk:
            table: dict[str, Any] = {}
            for column, cell in row.items():
                if cell := cell.strip():
                    # The parser converts a Cell to the type of its field, which CSV cannot express.
                    _put(table, line, column, _SavedCell(cell))
            if "name" not in table:
                raise InvalidArgument(
                    f"line {line}: name",
                    "missing; the first row must be the header, with a column `name`, and every "
                    "other row needs a value in it",
                )
            refuse_spoiled_id(f"line {line}: name", str(table["name"]))
            if "target" not in table and any(_key_of(column) == "target" for column in row):
                raise InvalidArgument(
                    f"line {line}: target", "missing; fill in a target, or remove the row"
                )
            yield f"line {line}", table


def _key_of(column: str) -> str:
    return _COLUMNS.get(column.lower(), column.lower())


def _put(table: dict[str, Any], line: int, column: str, cell: Cell) -> None:
    """Stores a cell in the nested dicts that the dots in its column's name stand for."""
    in_map = _MAP_COLUMN.fullmatch(column)
    keys = [*in_map[1].lower().split("."), in_map[2]] if in_map else _key_of(column).split(".")
    *path, last = keys
    if path[:1] == ["subscriptions"]:
        raise InvalidArgument(
            f"line {line}: {column}",
            "unknown column; write one row per subscription, with a column `target`",
        )
    for name in path:
        table = table.setdefault(name, {})
        if not isinstance(table, dict):
            break
    if not isinstance(table, dict) or last in table:
        raise InvalidArgument(f"line {line}: {column}", "another column sets this key, too")
    table[last] = cell


def _toml_tables(text: Utf8Reader) -> Iterator[tuple[str, Any]]:
    content = text.whole("use JSON lines instead of TOML")
    try:
        found = parse_toml(content.decode())
    except ValueError as error:
        raise InvalidArgument("content", str(error)) from None

    tables = found.pop("tenant", [])
    if found or not isinstance(tables, list):
        raise InvalidArgument(
            next(iter(found), "tenant"), "a tenant file may contain only [[tenant]] tables"
        )
    return ((f"tenant[{i}]", table) for i, table in enumerate(tables))

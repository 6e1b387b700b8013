"""Reads a file of tenants: TOML with a table `[[tenant]]` for each, JSON lines, a JSON array, or CSV.

Lines are read as they are needed.
"""
from __future__ import annotations

import re
from collections.abc import Iterator
from typing import IO, Any

from spillway.cli.input.csv_rows import rows
from spillway.cli.input.files import CHUNK_BYTES, Text, values
from spillway.client.errors import InvalidArgument
from spillway.client.files.policy_file import Cell, parse_tenant
from spillway.client.files.policy_text import in_response, unique_pairs
from spillway.client.model import Tenant
from spillway.contract.files.text import parse_json, parse_toml, text_of
from spillway.contract.http.fields import PATHS
from spillway.contract.policy import TABLE

TOML_BYTES_MAX = 256 << 20  # it must be read as a whole
_JSON = re.compile(rb"\s*(\{|\[\s*[{\]])")  # no TOML begins like this
_TOML = re.compile(rb"(?!\s*sep=.\r?\n)\s*(#|\[|[\w\"'. -]+=|$)")  # no header of CSV begins like this
_COLUMNS = {"tenant": "name", "url": "http.url", "signing_secrets": "http.signing_secrets"}  # short names
_TABLES = "|".join(re.escape(path) for path, field in PATHS.items() if field.kind == TABLE)
_FREE_KEY = re.compile(rf"({_TABLES})\.(.+)", re.IGNORECASE)  # keeps its case and its dots


def tenants_in(file: IO[bytes], delimiter: str = "") -> Iterator[tuple[str, Tenant]]:
    """Yields the tenants of a file from its start, each with its place, such as "line 7". Raises InvalidArgument naming place and key."""
    names: set[str] = set()
    for where, table in _tables(file, delimiter):
        try:
            tenant = parse_tenant(table)
        except InvalidArgument as error:
            raise InvalidArgument(f"{where}: {error.field}".removesuffix(": "), error.description) from None
        if tenant.name in names:
            raise InvalidArgument(f"{where}: name", f"{tenant.name!r} appears twice")
        names.add(tenant.name)
        yield where, tenant


def _tables(file: IO[bytes], delimiter: str) -> Iterator[tuple[str, Any]]:
    file.seek(0)
    head = Text(file).read(CHUNK_BYTES)
    file.seek(0)
    if _JSON.match(head):
        return _json_tables(Text(file))
    return _toml_tables(Text(file)) if _TOML.match(head) else _csv_tables(Text(file), delimiter)


def _json_tables(text: Text) -> Iterator[tuple[str, Any]]:
    for some in values(text):
        for i, (line, (_, written)) in enumerate(some):
            where = f"line {line}" if line else f"tenant[{i}]"
            try:
                table = parse_json(written.decode(), object_pairs_hook=unique_pairs)
            except ValueError as error:
                raise InvalidArgument(where, str(error)) from None
            if (listed := in_response(table, "tenant")) is None:
                yield where, table
            else:
                yield from ((f"tenant[{i}]", one) for i, one in enumerate(listed))


def _csv_tables(text: Text, delimiter: str) -> Iterator[tuple[str, Any]]:
    """Yields a table for each row. The header has the keys, with dots: http.url. An empty cell is a key that is not given."""
    for some in rows(text, delimiter):
        for line, (row, _) in some:
            table: dict[str, Any] = {}
            for column, cell in row.items():
                if cell := cell.strip():
                    _put(table, line, column, Cell(cell))
            if "name" not in table:
                raise InvalidArgument(f"line {line}: name", "missing; the header needs a column `name`, and each row a name in it")
            yield f"line {line}", table


def _put(table: dict[str, Any], line: int, column: str, cell: Cell) -> None:
    free = _FREE_KEY.fullmatch(column)
    *path, last = [*free[1].lower().split("."), free[2]] if free else _COLUMNS.get(column.lower(), column.lower()).split(".")
    for name in path:
        table = table.setdefault(name, {})
        if not isinstance(table, dict):
            break
    if not isinstance(table, dict) or last in table:
        raise InvalidArgument(f"line {line}: {column}", "another column sets this key, too")
    table[last] = cell


def _toml_tables(text: Text) -> Iterator[tuple[str, Any]]:
    content = bytearray()
    while more := text.read(CHUNK_BYTES):
        content += more
        if len(content) > TOML_BYTES_MAX:
            raise InvalidArgument("content", f"it has more than {TOML_BYTES_MAX >> 20} MiB of TOML; write JSON lines instead")
    try:
        found = parse_toml(text_of(bytes(content)))
    except ValueError as error:
        raise InvalidArgument("content", str(error)) from None

    tables = found.pop("tenant", [])
    if found or not isinstance(tables, list):
        raise InvalidArgument(next(iter(found), "tenant"), "a file of tenants has only tables [[tenant]]")
    return ((f"tenant[{i}]", table) for i, table in enumerate(tables))

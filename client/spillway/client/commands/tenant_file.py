"""Reads a file of tenants: TOML with a table `[[tenant]]` for each, JSON lines, or a JSON array. Lines are read as they are needed."""
from __future__ import annotations

import re
from collections.abc import Iterator
from typing import IO, Any

from spillway.client.commands.reading import CHUNK_BYTES, Text, values
from spillway.client.errors import InvalidArgument
from spillway.client.model import Tenant
from spillway.client.policy_file import parse_tenant
from spillway.client.policy_text import unique_pairs
from spillway.contract.text_files import parse_json, parse_toml, text_of

TOML_BYTES_MAX = 256 << 20  # it must be read as a whole
_JSON = re.compile(rb"\s*(\{|\[\s*[{\]])")  # no TOML begins like this


def tenants_in(file: IO[bytes]) -> Iterator[tuple[str, Tenant]]:
    """Yields the tenants of a file from its start, each with its place, such as "line 7". Raises InvalidArgument naming place and key."""
    names: set[str] = set()
    for where, table in _tables(file):
        try:
            tenant = parse_tenant(table)
        except InvalidArgument as error:
            raise InvalidArgument(f"{where}: {error.field}".removesuffix(": "), error.description) from None
        if tenant.name in names:
            raise InvalidArgument(f"{where}: name", f"{tenant.name!r} appears twice")
        names.add(tenant.name)
        yield where, tenant
    if not names:
        raise InvalidArgument("line 1", "there is no tenant; write a [[tenant]] or a line of JSON for each")


def _tables(file: IO[bytes]) -> Iterator[tuple[str, Any]]:
    file.seek(0)
    is_json = _JSON.match(Text(file).read(CHUNK_BYTES))
    file.seek(0)
    return _json_tables(Text(file)) if is_json else _toml_tables(Text(file))


def _json_tables(text: Text) -> Iterator[tuple[str, Any]]:
    for some in values(text):
        for i, (line, (_, written)) in enumerate(some):
            where = f"line {line}" if line else f"tenant[{i}]"
            try:
                table = parse_json(written.decode(), object_pairs_hook=unique_pairs)
            except ValueError as error:
                raise InvalidArgument(where, str(error)) from None
            yield where, table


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

"""Warns about a mapping that tries to remove one of Spillway's own headers. Pure."""

from __future__ import annotations

import re

from spillway.v1.http_pb2 import HttpMapping

# A mapping that gives such a header a value is refused, so an accepted one gives it null.
_OWN_ENTRY = re.compile(r"""[{,]\s*["'](spillway-[\w-]{1,64})["']\s*:""", re.IGNORECASE)


def kept_headers(field: str, mapping: HttpMapping) -> list[str]:
    """Returns a warning if the author of a mapping expects a null to remove such a header."""
    if (entry := _OWN_ENTRY.search(mapping.headers)) is None:
        return []
    return [
        f"{field}.mapping.headers: a null does not remove {entry[1]}; set "
        "http.omit_message_headers on the destination, or hide the user with http.hash_fields"
    ]

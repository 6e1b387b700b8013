"""Defines the result of `field_rules`, which is compiled and can have no structs. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class Hidden(msgspec.Struct, array_like=True, tag=True, gc=False):
    """Holds the parts of a message, without its hidden values."""

    payload: bytes
    key: str
    id: str
    headers: Mapping[str, str]

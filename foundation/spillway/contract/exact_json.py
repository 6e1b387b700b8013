"""Reads JSON in order to change and write it, such that all numbers keep their digits. Pure."""

from __future__ import annotations

from codecs import BOM_UTF8
from typing import Any, Final

import msgspec

_decode: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
encode: Final = msgspec.json.Encoder().encode


def decode(payload: bytes) -> Any:
    """Returns a value in which fractions are msgspec.Raw. Raises ValueError and RecursionError."""
    return _decode(payload.removeprefix(BOM_UTF8))


def values_max(payload: bytes) -> int:
    """Returns a bound on the number of values in a payload, without parsing it."""
    return len(payload) - len(payload.translate(None, b",[{")) + 1

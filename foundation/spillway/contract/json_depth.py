"""Bounds how deeply JSON is nested. Pure.

Python's parsers go on until the stack is nearly used up, at tens of thousands of levels. Libraries
in C++ and Rust, and compiled modules, then recurse into such a value without any check, and one
event could crash the process.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

DEPTH_MAX: Final = 1000
_NO_STRUCTURE: Final = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes, 1 and -1


def check_depth(text: bytes) -> None:
    """Raises RecursionError, as a parser does, if JSON has more than DEPTH_MAX levels."""
    if len(text) <= 2 * DEPTH_MAX or text.count(b"[") + text.count(b"{") <= DEPTH_MAX:
        return
    # This removes the escapes, and then all but quotes and brackets. Every second piece between the
    # quotes then lies outside the strings.
    structure = text.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_STEPS, _NO_STRUCTURE)
    # Most strings are empty by now. Removing them first saves an object for each.
    steps = b"".join(structure.replace(b'""', b"").split(b'"')[::2])
    if max(accumulate(memoryview(steps).cast("b")), default=0) > DEPTH_MAX:
        raise RecursionError(f"JSON has more than {DEPTH_MAX} levels")

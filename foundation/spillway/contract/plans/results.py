"""Defines the result of checking an event. Pure. `checker` is compiled, and can have no structs."""

from __future__ import annotations

from typing import NamedTuple

import msgspec


class Violation(NamedTuple):
    """Says what is wrong with an event."""

    field: str  # a path as in `field_paths`; empty for the whole event
    rule: str


class Checked(msgspec.Struct, array_like=True, tag=True):
    """Holds the result for one event."""

    violations: list[Violation] = []
    action: str = ""  # empty without violations
    payload: bytes | None = None  # if fields were omitted

    @property
    def reason(self) -> str:
        """The first violations, for people."""
        listed = (f"{field} ({rule})" if field else rule for field, rule in self.violations[:3])
        return f"violates the tracking plan: {', '.join(listed)}"

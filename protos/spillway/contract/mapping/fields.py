"""Says when each field of a mapping is evaluated, and with which variables. It does not need the CEL engine."""
from __future__ import annotations

import re
from typing import Any

OF_TENANT = ("tenant", "destination", "values")
OF_EVENT = ("event", "payload", "message", *OF_TENANT)
OF_RESPONSE = ("status", "headers", "body", "text")
FOR_EACH_EVENT = ("filter", "body", "action")
FOR_EACH_REQUEST = ("path", "query", "headers", "method")
# Reads of `values`. Strings and comments are matched, too, so that nothing in them counts.
_VALUE = re.compile(r"""(?<![\w.?])values\s*(?:\.\??\s*(\w+)\b(?!\s*\()|\[\??\s*["']([\w-]+)["']\s*\])|"""
                    r"""'(?:\\.|[^'\\\n])*'|"(?:\\.|[^"\\\n])*"|//.*""")


def variables_of(field: str, batched: bool) -> tuple[str, ...]:
    """Returns the variables that the expression in a field sees."""
    if field == "outcome":
        return OF_RESPONSE
    return OF_TENANT if batched and field in FOR_EACH_REQUEST else OF_EVENT


def values_read_by(mapping: Any) -> list[str]:
    """Returns the names of the entries of `values` that the expressions of a mapping spell out."""
    return [found[1] or found[2] for field in (*FOR_EACH_EVENT, *FOR_EACH_REQUEST) for found in _VALUE.finditer(getattr(mapping, field))
            if found.lastindex]


def misfit_of(mapping: Any, batch: Any) -> tuple[str, str] | None:
    """Returns a field that does not fit the others or the target's batches, and why; see `checks.fault_of`."""
    if mapping.format not in ("", "json"):
        if batch is not None:
            return "format", f"cannot be {mapping.format!r} with batches, whose events are JSON"
        if not mapping.body:
            return "format", "needs `body`, which gives what is written"
    if mapping.action and (batch is None or not batch.lines):
        return "action", "needs batch.lines, as it is a line before each event"
    return None

"""Lists the fields of a mapping, such as `body` and `path`, and the variables that the CEL
expression in each can use.

It also answers simple questions about an expression with regular expressions, such as which
`values` it reads. So nodes and clients need not load the CEL engine for those.
"""

from __future__ import annotations

import re
from typing import Any

# Each OF_ tuple lists the variables that describe one thing.
OF_TENANT = ("tenant", "destination", "values")
OF_EVENT = ("event", "payload", "message", "now", *OF_TENANT)
OF_RESPONSE = ("status", "headers", "body", "text", "count")
OF_BATCH = {"failed": ("body", "status", "count"), "failed_item": ("item",)}
OF_MESSAGE = ("headers", "tenant", "key", "id")  # for the filters of routes and subscriptions
# The fields of a mapping, by how often their expressions are evaluated.
FOR_EACH_EVENT = ("filter", "body", "action")
FOR_EACH_REQUEST = ("path", "query", "headers", "method")
# Matches a read of `values`. Strings and comments are matched, too, so that nothing in them counts.
_VALUE = re.compile(
    r"""(?<![\w.?])values\s*(?:\.\??\s*(\w+)\b(?!\s*\()|\[\??\s*["']([\w-]+)["']\s*\])|"""
    r"""'(?:\\.|[^'\\\n])*'|"(?:\\.|[^"\\\n])*"|//.*"""
)


def variables_of(field: str, batched: bool) -> tuple[str, ...]:
    """Returns the variables that the expression in a field sees."""
    if field == "outcome":
        return OF_RESPONSE
    return OF_TENANT if batched and field in FOR_EACH_REQUEST else OF_EVENT


def values_read_by(mapping: Any) -> list[str]:
    """Returns the names of the entries of `values` that the expressions of a mapping spell out."""
    return [
        found[1] or found[2]
        for field in (*FOR_EACH_EVENT, *FOR_EACH_REQUEST)
        for found in _VALUE.finditer(getattr(mapping, field))
        if found.lastindex
    ]


def reads_other_values(mapping: Any) -> bool:
    """Returns whether a mapping may read entries of `values` that it does not spell out, as
    `values[event.type]` does."""
    return any(
        re.search(r"(?<![\w.?])values\b", _VALUE.sub("", getattr(mapping, field)))
        for field in (*FOR_EACH_EVENT, *FOR_EACH_REQUEST)
    )


def misfit_of(mapping: Any, batch: Any) -> tuple[str, str] | None:
    """Returns a field that does not fit the others or the target's batches, and why; see
    `checks.fault_of`."""
    if mapping.format not in ("", "json"):
        if batch is not None:
            return "format", f"cannot be {mapping.format!r} with batches, whose events are JSON"
        if not mapping.body:
            return "format", "needs `body`, the expression whose result is written in this format"
    if mapping.action and (batch is None or not batch.lines):
        return "action", "needs batch.lines, because it adds a line before each event"
    return None

"""Reads a list from the cluster up to a command's `--limit`, and tells the user if it is
incomplete.

A list is incomplete if it was cut off at the limit, or if some shards did not respond. Only the
second case changes the exit code.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NamedTuple

from spillway.cli.output.printing import remark
from spillway.client.programs.exit_codes import EXIT_UNAVAILABLE


class LeftOut(NamedTuple):
    """Says why a list is incomplete, if it is."""

    limit: int  # 0 unless the list was cut off after this many
    missing: str  # why some shards did not answer, or ""

    def report(self) -> int:
        """Prints the reasons on standard error, and returns the exit code."""
        if self.limit:
            remark(f"there are more than {self.limit}; use --limit to see them")
        if self.missing:
            remark(f"spillway: incomplete: {self.missing}")
        return EXIT_UNAVAILABLE if self.missing else 0


async def listed[T](found: AsyncIterator[T], limit: int) -> tuple[list[T], LeftOut]:
    """Returns the first `limit` items, or all if it is 0, and what is left out. Raises Unavailable
    if shards did not respond and no item arrived."""
    from spillway.client import Unavailable

    rows: list[T] = []
    try:
        async for item in found:
            if limit and len(rows) == limit:
                return rows, LeftOut(limit=limit, missing="")
            rows.append(item)
    except Unavailable as error:
        if not rows:
            raise
        return rows, LeftOut(limit=0, missing=str(error))
    return rows, LeftOut(limit=0, missing="")

"""Splits a long loop into chunks, between which its caller can let other work run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

CHUNK_ITEMS = 128  # At a few microseconds for each item, a chunk takes well under a millisecond.


def chunks[Item](items: Iterable[Item]) -> Iterator[list[Item]]:
    """Yields the items in lists of up to CHUNK_ITEMS. Pass a copy of a collection that may change
    between two chunks."""
    rest = iter(items)
    while chunk := list(islice(rest, CHUNK_ITEMS)):
        yield chunk

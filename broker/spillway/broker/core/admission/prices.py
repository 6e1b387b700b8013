"""Estimates the CPU time that work causes in nodes and dispatchers together, in seconds. The controller finds the rate that a machine
bears, so the prices only have to be in proportion."""
from __future__ import annotations

from typing import Final

MESSAGE: Final = 15e-6  # to store one, or to hand it to a consumer among others
REQUEST: Final = 120e-6  # the same for a message that has a lease and an HTTP request of its own
BYTE: Final = 6e-9
FAILURE: Final = 1e-3  # a lease that will probably fail, with its gate, its timer and its attempt
ENTRY: Final = 1e-3  # of a job, in a shard's log


def of_leases(messages: int, size: int, singly: bool) -> float:
    """Returns the price of delivering messages of `size` bytes in all."""
    return messages * (REQUEST if singly else MESSAGE) + size * BYTE


def of_records(records: int, size: int, copies: int) -> float:
    """Returns the price of storing and delivering records, each of which becomes `copies` messages that are delivered singly."""
    return 2 * (of_leases(records, size, False) + copies * of_leases(records, size, True))

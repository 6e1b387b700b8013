"""Estimates the CPU time that work causes in nodes and dispatchers together, in seconds.

Admission must know the cost before the work is done, so it cannot measure it. The controller finds
the rate that a machine bears, so the prices only have to be in proportion to each other.
"""

from __future__ import annotations

from typing import Final

# A record that is stored as it is, and leased in a run with others.
RECORD: Final = 30e-6
# Storing one copy. Delivering it costs the same again.
MESSAGE: Final = 120e-6
# The surcharge for a record that goes into a holding queue. It is a little high, because no
# dispatcher shares that work.
HELD: Final = 190e-6
# Storing one byte. Delivering it costs the same again.
BYTE: Final = 20e-9
# The surcharge for a lease that will probably fail: its breaker, its timer and its stored attempt.
FAILURE: Final = 1e-3
# One entry that a job writes to a shard's log.
ENTRY: Final = 1e-3


def of_leases(messages: int, size: int) -> float:
    """Returns the price of delivering messages of `size` bytes in all."""
    return messages * MESSAGE + size * BYTE


def of_records(records: int, size: int, copies: int) -> float:
    """Returns the price of storing and delivering records, each of which becomes `copies` messages
    that are delivered singly."""
    return records * RECORD + size * BYTE + 2 * copies * of_leases(records, size)

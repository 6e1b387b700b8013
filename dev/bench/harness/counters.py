"""Shares numbers between processes. Each cell has one process that writes it, and all may read
it."""

from __future__ import annotations

import mmap
import os

CELLS = 16
# The cells: first counts of messages, then flags that are 0 or 1.
PRODUCED, DELIVERED, SETTLED, REFUSED = range(4)
READY_PRODUCER, READY_CONSUMER, STOP, FINISH = range(4, 8)
# A role sets the first when its counted time begins, and goes on until the second is set.
COUNTING, COUNTED = range(8, 10)


class Counters:
    """Holds a block of shared memory. It has no name: processes inherit its file descriptor, and it
    goes away with its last user."""

    def __init__(self, fd: int | None = None) -> None:
        if fd is None:
            fd = _nameless_file()
            os.ftruncate(fd, 8 * CELLS)
        self.fd = fd
        self._cells = memoryview(mmap.mmap(fd, 8 * CELLS)).cast("Q")

    def __getitem__(self, cell: int) -> int:
        return self._cells[cell]

    def __setitem__(self, cell: int, value: int) -> None:
        self._cells[cell] = value


def _nameless_file() -> int:
    """Returns the descriptor of an empty file."""
    # The import is here because senders and receivers may run with an earlier release, which lacks
    # this module. They inherit the file, and so never call this function.
    from spillway.system.memory_files import memory_file

    with memory_file() as file:
        return os.dup(file.fileno())

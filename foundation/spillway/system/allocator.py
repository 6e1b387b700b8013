"""Tunes glibc's allocator, so that large messages reuse freed memory.

A process calls `reuse_large_blocks` when it starts. A node later calls `malloc_trim` to
give memory back to the system. With another C library, this does nothing.
"""

from __future__ import annotations

import ctypes

# This much free memory may stay at the top of the heap. Blocks of up to half of it come from the
# heap, and not from a mapping of their own.
KEPT_BYTES = 32 << 20
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # from malloc.h
_libc = ctypes.CDLL(None)
malloc_trim = getattr(_libc, "malloc_trim", None)  # ctypes releases the GIL meanwhile


def reuse_large_blocks() -> None:
    """Keeps freed memory until `malloc_trim`. Otherwise each copy of a large message takes fresh
    pages, which costs more than copying."""
    if malloc_trim is not None:
        _libc.mallopt(_M_MMAP_THRESHOLD, KEPT_BYTES // 2)
        _libc.mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)

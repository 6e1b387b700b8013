"""Makes files that exist only in memory, for libraries that take nothing but a path."""

from __future__ import annotations

import ctypes
import os
import tempfile
from typing import IO

_MFD_CLOEXEC = 1  # from sys/mman.h


def memory_file() -> IO[bytes]:
    """Returns an empty file without a name. On a system other than Linux, it lies on a disk."""
    # Python's own `os.memfd_create` is missing from builds for an old glibc, such as conda's.
    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        return tempfile.TemporaryFile()
    if (descriptor := create(b"spillway", _MFD_CLOEXEC)) < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return os.fdopen(descriptor, "w+b")

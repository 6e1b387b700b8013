"""Opens the file that an option names, where "-" means standard input."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO

from spillway.cli.frame.signals import interruptible


@contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """Lets Ctrl-C and SIGTERM interrupt the reading, because a pipe may never end. Raises
    OSError."""
    with (
        interruptible(),
        nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file,
    ):
        yield file

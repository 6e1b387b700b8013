"""Names the version of this software. It belongs to the source that runs, even if another version
is installed."""

from __future__ import annotations

VERSION = "0.9.0"

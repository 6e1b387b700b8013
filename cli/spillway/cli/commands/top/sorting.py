"""Names the orders of `spillway top`. The help needs them, and starts faster without the rest of `traffic`."""
from __future__ import annotations

import enum


class Sort(enum.StrEnum):
    """What to sort destinations by. All but names start with the largest."""

    AGE = "age"
    BACKLOG = "backlog"
    RATE = "rate"
    NAME = "name"

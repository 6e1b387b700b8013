"""Says for how long the dedup id of an event is remembered."""

from __future__ import annotations

from spillway.contract.limits import DEDUP_MS, EVENT_DEDUP_MS


def event_window_ms(window_ms: int) -> int:
    """Returns the window for events of a destination with this `dedup_window`.

    Destinations store their defaults, so a window of exactly the default counts as not chosen.
    """
    return EVENT_DEDUP_MS if window_ms == DEDUP_MS else window_ms


def event_window(window: float | None) -> float:
    """Works like `event_window_ms` in seconds, as clients have them. None is the default."""
    return event_window_ms(round(window * 1000) if window else DEDUP_MS) / 1000

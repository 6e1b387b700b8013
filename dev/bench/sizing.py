"""Has the assumptions by which the real job's CPU time is turned into cores."""

from __future__ import annotations

PROGRAMS = {
    "nodes": "nodes",
    "dispatcher": "dispatchers",
    "web": "web servers",
}  # with their titles
LOAD, ZONES = 0.7, 1.5  # a core is planned to be this busy; two of three zones carry the peak
TERABYTE_COPIES_PER_SECOND = 1e12 / 1024 / 86_400 * 5  # events of 1 KiB, for five destinations

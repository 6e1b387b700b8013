"""Workload archive: what archiving and replaying cost, and what they do to live events."""

"""Lists the commands of `spillway` under headings. It needs no extra, so that `--help` works in every installation."""
from __future__ import annotations

HEADINGS = {
    "Run Spillway": ("dev", "serve", "dispatch", "web", "config", "restore"),
    "Send and receive": ("produce", "consume"),
    "Watch and diagnose": ("status", "top", "check", "explain", "find", "gates", "stuck", "queues", "peek", "attempts"),
    "Control deliveries": ("pause", "resume", "park", "unpark", "retry", "replay", "purge", "dead-letter"),
    "Configure": ("destination", "tenant", "route", "token", "export"),
    "Manage the cluster": ("cluster", "backup", "bench"),
    "Set up this program": ("context", "completion"),
}
SUMMARY = "Spillway: a replicated, fair, strictly ordered multi-tenant message queue."


def overview(program: str) -> str:
    """Returns the help of an installation that lacks the command line's libraries."""
    commands = (f"{heading}:\n  {', '.join(names)}" for heading, names in HEADINGS.items())
    return "\n\n".join((f"Usage: {program} COMMAND [ARGS]...", f"  {SUMMARY}", *commands))

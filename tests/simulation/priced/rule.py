"""Judges runs by the neighbour's rule. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from bench.neighbours.rule import HEAVY_PART_MIN, KEPT_MIN, P99_MORE_MS, P99_TIMES
from bench.neighbours.shares import short_of_share

ALONE_P50_MS_MAX, ALONE_P99_MS_MAX = 100.0, 250.0  # a ratio alone would reward a slow baseline


class Felt(NamedTuple):
    """Holds the quiet customers' time from send to arrival, and the part of their copies that
    arrived."""

    p50_ms: float = 0.0
    p99_ms: float = 0.0
    kept: float = 1.0

    def __str__(self) -> str:
        return f"{self.p50_ms:.0f}/{self.p99_ms:.0f}"


@dataclass(frozen=True)
class Run:
    """Holds what one run measured."""

    quiet: Felt
    done: dict[str, float] = field(default_factory=dict)  # a second, by troublemaker
    units: dict[str, str] = field(default_factory=dict)
    cores: dict[str, float] = field(default_factory=dict)  # by process
    work: dict[str, float] = field(default_factory=dict)  # cores, by the parts of the prices
    longest_call: float = 0.0
    throttled: int = 0
    timeouts: int = 0
    shares: dict[str, float] = field(default_factory=dict)  # of what each is due, in the row `all`


def felt(
    due: Sequence[float], copies: int, waits: Iterable[tuple[float, float]], end: float
) -> Felt:
    """Sums up the requests that were `due`, of so many copies each. Those that have not arrived
    count as arriving at the `end`."""
    if not due:
        return Felt()
    missing, arrived = Counter(dict.fromkeys(due, copies)), []
    for at, seconds in waits:
        if missing[at]:
            missing[at] -= 1
            arrived.append(seconds)
    ranked = sorted(arrived + [end - at for at in missing.elements()])
    p50, p99 = (1000 * ranked[math.floor(len(ranked) * part)] for part in (0.5, 0.99))
    return Felt(p50, p99, len(arrived) / len(ranked))


def missed(run: Run, alone: Run | None = None) -> list[str]:
    """Returns what is wrong with a run, and with its baseline."""
    wrong = {"throughput": run.quiet.kept < KEPT_MIN, "timeouts": run.timeouts > 0}
    if alone is not None:
        base = alone.quiet
        wrong["baseline"] = (
            base.kept < 1 or base.p50_ms > ALONE_P50_MS_MAX or base.p99_ms > ALONE_P99_MS_MAX
        )
        wrong["starved"] = bool(run.done or run.units) and heavy_part(run, alone) < HEAVY_PART_MIN
        wrong["p99"] = run.quiet.p99_ms > max(P99_TIMES * base.p99_ms, base.p99_ms + P99_MORE_MS)
    idle = [f"{name} did nothing" for name, rate in run.done.items() if not rate]
    return [what for what, so in wrong.items() if so] + idle + short_of_share(run.shares)


def heavy_part(run: Run, alone: Run) -> float:
    """Returns the part of the used CPU time that the troublemakers added. It is a lower bound, as
    they share the baseline's turns."""
    return max(0.0, 1 - sum(alone.cores.values()) / sum(run.cores.values()))

"""Runs and judges one row: `row("flood", Setting(nodes=3)).missed` is empty if the rule holds.

Rows of a setting share their baseline. Call `alone` before breaking the product on purpose, so that
no broken one is remembered.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from tests.simulation.priced.measuring import Setting, measure, measure_import
from tests.simulation.priced.prices import PRICES
from tests.simulation.priced.rule import Run, heavy_part, missed
from tests.simulation.priced.troubles import TROUBLES, FullSpeed
from tests.simulation.priced.world import TOOLS

ROWS = (*TROUBLES, "all")
MODES = ("alone", "full", "lone", "quarter")
LONE_MIN = 0.9  # of full speed


class Row(NamedTuple):
    """Holds a run, its baseline if it has one, and what is wrong with them."""

    name: str
    setting: Setting
    run: Run
    alone: Run | None
    missed: list[str]

    def __str__(self) -> str:
        setting, run = self.setting, self.run
        parts = [f"MISSED ({', '.join(self.missed)})" if self.missed else "held"]
        if run.quiet.p99_ms:
            parts.append(
                f"{f'{self.alone.quiet} -> ' if self.alone else ''}{run.quiet} ms, kept "
                f"{run.quiet.kept:.2f}"
            )
        if run.done:
            parts.append(
                " ".join(
                    f"{name} {rate:.0f}" if len(run.done) > 1 else f"{rate:.0f} {run.units[name]}"
                    for name, rate in run.done.items()
                )
                + "/s"
            )
            parts.append(
                f"call {run.longest_call:.1f} s, {run.throttled} 429s, {run.timeouts} timeouts"
            )
        if run.shares:
            parts.append(f"least share {min(run.shares.values()):.2f}")
        parts.append(
            " ".join(f"{name[:4]} {cores:.2f}" for name, cores in run.cores.items() if cores)
        )
        if self.alone:
            parts.append(f"part {heavy_part(run, self.alone):.2f}")
        price = f" {setting.price}*{setting.factor:g}" if setting.price else ""
        return (
            f"{self.name:9} nodes={setting.nodes} cores={setting.cores or 'own'}{price} "
            f"{' | '.join(parts)}"
        )


def row(name: str, setting: Setting) -> Row:
    """Runs one of ROWS or MODES."""
    if name == "alone":
        return Row(name, setting, run := alone(setting), None, missed(run, run))
    if name == "full":
        return Row(name, setting, run := full(setting), None, missed(run))
    if name == "lone":
        run = measure_import(setting)
        part = run.done["flood"] / full(setting).done["full"]
        return Row(
            name,
            setting,
            run,
            None,
            missed(run) + ([f"{part:.2f} of full speed"] if part < LONE_MIN else []),
        )
    if name == "quarter":
        run = measure(
            setting,
            [],
            full(setting).done["full"] / 4 / len(TOOLS) / FullSpeed.BATCH,
            FullSpeed.BATCH,
        )
        return Row(name, setting, run, None, missed(run))
    run = measure(setting, list(TROUBLES) if name == "all" else [name], light_rate(setting))
    return Row(name, setting, run, alone(setting), missed(run, alone(setting)))


@cache
def alone(setting: Setting) -> Run:
    """Runs the quiet customers alone."""
    return measure(setting, [], light_rate(setting))


@cache
def full(setting: Setting) -> Run:
    """Runs the plain job at full speed."""
    return measure(setting, ["full"], 0)


def light_rate(setting: Setting) -> float:
    """Returns the quiet customers' events a second. A higher price lowers that, so that they take
    about the same CPU time."""
    rate = 40.0
    if setting.factor <= 1:
        return rate
    work = alone(setting._replace(price="", factor=1.0)).work
    return rate / (
        1
        + (setting.factor - 1)
        * sum(work[part] for part in PRICES[setting.price])
        / sum(work.values())
    )

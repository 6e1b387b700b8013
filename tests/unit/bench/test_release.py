"""The arithmetic and the verdicts of the workloads release and subscriptions, with rounds whose
answers are known."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bench.harness import pairs as turns
from bench.harness.checkout import ROOT, TODAY, Checkout, build
from bench.harness.pairs import Figure, compare
from bench.plan import Plan
from bench.roles.simple_calls import MESSAGES_MAX
from bench.workloads import release
from bench.workloads.plain_job import compared

EARLIER = Checkout("earlier", TODAY.python)


@pytest.mark.parametrize(
    ("bar", "met"),
    [
        ({}, None),
        ({"at_most": 0.25}, True),
        ({"at_most": 0.2}, False),
        ({"at_least": 0.25}, True),
        ({"at_least": 0.3}, False),
    ],
)
def test_the_ratio_is_that_of_the_medians(bar: dict[str, float], met: bool | None) -> None:
    """The spread compares the two results of each round."""
    pairs = [
        ({"a": {"us": old}}, {"a": {"us": new}}) for old, new in ((100, 50), (200, 20), (900, 90))
    ]
    found = compare(Figure("", "a.us", **bar), pairs)
    assert [found[key] for key in ("first", "second", "ratio", "lowest", "highest", "met")] == [
        200,
        50,
        0.25,
        0.1,
        0.5,
        met,
    ]


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replaces the job by one that costs today a tenth. Its third run loses a copy, its fourth is
    interpreted, and its sixth fails. Provides the order of runs."""

    def job(run: release.Run) -> dict[str, Any]:
        order.append(run.checkout.name)
        if len(order) == 6:
            raise TimeoutError("too slow")
        us = 100 if run.checkout is TODAY else 1_000
        return {
            "copies_per_second": 1e6 / us,
            "lost": int(len(order) == 3),
            "interpreted": ["web"] * (len(order) == 4),
            **{f"{name}_us": us for name in ("nodes", "dispatcher", "web", "load")},
        }

    order: list[str] = []
    monkeypatch.setitem(
        release.RELEASE.rows, "job3", release.RELEASE.rows["job3"]._replace(measure=job)
    )
    monkeypatch.setattr(turns, "machine_seconds", lambda: {"stolen": 0.0})
    monkeypatch.setattr(release, "named", lambda *_: EARLIER)
    return order


def test_versions_take_turns_and_faults_show(
    runs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed run costs only its round."""
    monkeypatch.setattr(Checkout, "why_interpreted", lambda _: "")
    found = release.measure(release.RELEASE, Plan(tmp_path, rows=["job3"], rounds=3))
    assert runs == ["earlier", "today", "today", "earlier", "earlier", "today"]
    assert found["errors"] == [
        "job3, today, round 2: 1 lost",
        "job3, checkout earlier, round 2: web ran INTERPRETED",
        "job3, today, round 3: too slow",
    ]
    assert [(row["ratio"], row["rounds"], row["met"]) for row in found["rows"][:2]] == [
        (0.1, 2, True),
        (10, 2, True),
    ]


def test_interpreted_programs_give_no_figures(
    runs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a quick run measures them, and its report says so."""
    monkeypatch.setenv("SPILLWAY_NATIVE", "0")
    with pytest.raises(RuntimeError, match="today runs INTERPRETED: SPILLWAY_NATIVE is 0"):
        release.measure(release.RELEASE, Plan(tmp_path, rows=["job3"]))
    assert not runs
    assert (
        "NOT FOR COMPARISON: today runs"
        in release.measure(release.RELEASE, Plan(tmp_path, quick=True, rows=["job3"]))["warnings"][
            1
        ]
    )


@pytest.mark.parametrize("misses_fail", [False, True])
def test_a_missed_bar_may_fail_the_run(
    runs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, misses_fail: bool
) -> None:
    monkeypatch.setattr(Checkout, "why_interpreted", lambda _: "")
    row = release.RELEASE.rows["job3"]._replace(figures=[Figure("us", "nodes_us", at_most=0.05)])
    found = release.measure(release.Comparison("", 1, misses_fail, {"job3": row}), Plan(tmp_path))
    assert found["rows"][0]["met"] is False and len(found["errors"]) == misses_fail


def test_a_figure_may_have_its_base_in_the_same_run() -> None:
    assert (
        compare(
            Figure("", "importer", at_least=0.9, base="full"), [({}, {"importer": 80, "full": 100})]
        )["ratio"]
        == 0.8
    )


def test_a_count_that_the_earlier_version_lacks_is_shown_for_this_one_alone() -> None:
    pairs = [({"per_copy": {}}, {"per_copy": {"rows": rows}}) for rows in (3, 4, 9)]
    found = compare(Figure("rows", "per_copy.rows", optional=True), pairs)
    assert (found["first"], found["second"], found["met"]) == (None, 4, None)
    with pytest.raises(KeyError):
        compare(Figure("rows", "per_copy.rows"), pairs)


def test_the_measured_loop_is_the_documented_one() -> None:
    """If the examples ask for something else, the benchmark has to follow."""
    example = (ROOT / "examples/typescript/main.ts").read_text()
    assert (
        "client.settleAndReceive(" in example
        and f"{{ destination, messagesMax: {MESSAGES_MAX}, wait:" in example
    )


def test_a_missing_commit_names_the_remedy() -> None:
    """A shallow clone does not have the release."""
    with pytest.raises(RuntimeError, match="git fetch --unshallow"):
        build("0" * 40, print)


@pytest.mark.parametrize(
    ("node_seconds", "switch_ms", "stored", "met"), [(1.39, 5000, 9, True), (1.41, 5001, 10, False)]
)
def test_the_bars_of_subscriptions(
    node_seconds: float, switch_ms: int, stored: int, met: bool
) -> None:
    """Nodes, dispatcher and web server may take 1.2 times the CPU time together, and a switch 5 s.
    A copy too many fails the run."""

    def route(node_seconds: float) -> dict[str, Any]:
        return {
            "nodes_us": 1000 * node_seconds + 500,
            "dispatcher_us": 400,
            "web_us": 100,
            "load_us": 9000,
        }

    found = compared(
        {
            "plain": route(1.0),
            "subscribed": route(node_seconds),
            "tools": 300,
            "customers": 2,
            "each": 3,
            "switches": {"count": 2, "p50_ms": 1, "max_ms": switch_ms},
            "stored": stored,
            "delivered": 9,
            **dict.fromkeys(("wrong", "lost", "doubled", "reordered", "refusals"), 0),
        }
    )
    assert (
        found["bars"]["cpu_met"] == found["bars"]["switch_met"] == met
        and len(found["errors"]) == stored - 9
    )

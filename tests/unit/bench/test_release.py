"""The arithmetic and the verdicts of workloads v and w, with rounds whose answers are known."""
from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from bench.harness.checkout import ROOT, TODAY, Checkout, build
from bench.harness.pairs import Figure, compare
from bench.job_report import render_hot_tenant, render_subscriptions
from bench.release_report import render_release
from bench.roles.plain_job import Shape
from bench.roles.simple_calls import MESSAGES_MAX
from bench.workloads import release
from bench.workloads.plain_job import compared, judged

EARLIER = Checkout("earlier", TODAY.python)


@pytest.mark.parametrize(("bar", "met"), [({}, None), ({"at_most": 0.25}, True), ({"at_most": 0.2}, False),
                                          ({"at_least": 0.25}, True), ({"at_least": 0.3}, False)])
def test_the_ratio_is_that_of_the_medians(bar: dict[str, float], met: bool | None) -> None:
    """The spread compares the two results of each round."""
    pairs = [({"a": {"us": old}}, {"a": {"us": new}}) for old, new in ((100, 50), (200, 20), (900, 90))]
    found = compare(Figure("", "a.us", **bar), pairs)
    assert [found[key] for key in ("earlier", "today", "ratio", "lowest", "highest", "met")] == [200, 50, 0.25, 0.1, 0.5, met]


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replaces the job by one that costs today a tenth. Its third run loses a copy, its fourth is interpreted, and its sixth
    fails. Provides the order of runs."""
    def job(run: release.Run) -> dict[str, Any]:
        order.append(run.checkout.name)
        if len(order) == 6:
            raise TimeoutError("too slow")
        us = 100 if run.checkout is TODAY else 1_000
        return {"copies_per_second": 1e6 / us, "lost": int(len(order) == 3), "interpreted": ["web"] * (len(order) == 4),
                **{f"{name}_us": us for name in ("nodes", "dispatcher", "web", "load")}}

    order: list[str] = []
    monkeypatch.setitem(release.CASES, "job3", release.CASES["job3"]._replace(measure=job))
    monkeypatch.setattr(release, "build", lambda *_: EARLIER)
    return order


def test_versions_take_turns_and_faults_show(runs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed run costs only its round."""
    monkeypatch.setattr(Checkout, "why_interpreted", lambda _: "")
    found = release.measure(tmp_path, False, ["job3"], 3, Shape(), print)
    assert runs == ["earlier", "today", "today", "earlier", "earlier", "today"]
    assert found["errors"] == ["job3, today, round 2: 1 lost", "job3, earlier, round 2: web ran INTERPRETED",
                               "job3, today, round 3: too slow"]
    assert [(row["ratio"], row["rounds"], row["met"]) for row in found["rows"][:2]] == [(0.1, 2, True), (10, 2, True)]


def test_interpreted_programs_give_no_figures(runs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a quick run measures them, and its report says so."""
    monkeypatch.setenv("SPILLWAY_NATIVE", "0")
    with pytest.raises(RuntimeError, match="today runs INTERPRETED: SPILLWAY_NATIVE is 0"):
        release.measure(tmp_path, False, ["job3"], None, Shape(), print)
    assert not runs
    assert "NOT FOR COMPARISON: today runs" in render_release({"v": release.measure(tmp_path, True, ["job3"], None, Shape(), print)})


def test_the_measured_loop_is_the_documented_one() -> None:
    """If the examples ask for something else, the benchmark has to follow."""
    example = (ROOT / "examples/typescript/main.ts").read_text()
    assert "client.settleAndReceive(" in example and f"{{ destination, messagesMax: {MESSAGES_MAX}, wait:" in example


def test_a_missing_commit_names_the_remedy() -> None:
    """A shallow clone does not have the release."""
    with pytest.raises(RuntimeError, match="git fetch --unshallow"):
        build("0" * 40, print)


@pytest.mark.parametrize(("rate", "p99_ms", "verdict"), [
    (900, 100, "kept"), (890, 100, "BROKEN"), (900, 101, "BROKEN"), (0, None, "BROKEN")])
def test_the_neighbours_rule(rate: int, p99_ms: int | None, verdict: str) -> None:
    """Beside the hot tenant, the others keep 90 % of their throughput, and their p99 at most doubles."""
    def phase(rate: int, p99_ms: int | None) -> dict[str, Any]:
        return {"neighbours_per_second": rate, "hot_per_second": 0, "hot_shares": {"n1": 1.0}, "cores": {"n1": 0.5},
                "waits": {"p50_ms": 10, "p99_ms": p99_ms}}

    found = judged({**dict.fromkeys(("fastest", "calm", "alone"), phase(1_000, 50)), "hot": phase(rate, p99_ms), "tenants": 200, "sent": 9,
                    "lost": 0, "doubled": 0, "reordered": 2})
    assert f"is {verdict}." in render_hot_tenant({"w": found}) and found["errors"] == ["2 reordered"]


@pytest.mark.parametrize(("node_seconds", "switch_ms", "stored", "verdicts"), [
    (1.39, 5000, 9, ["met", "met"]), (1.41, 5001, 10, ["MISSED", "MISSED"])])
def test_the_bars_of_subscriptions(node_seconds: float, switch_ms: int, stored: int, verdicts: list[str]) -> None:
    """Nodes, dispatcher and web server may take 1.2 times the CPU time together, and a switch 5 s. A copy too many fails the run."""
    def route(node_seconds: float) -> dict[str, Any]:
        return {"copies": 1000, "seconds": 1, "cpu_seconds": {"n1": node_seconds, "n2": 0.5, "dispatcher": 0.4, "web": 0.1, "load": 9}}

    found = compared({"plain": route(1.0), "subscribed": route(node_seconds), "tools": 300, "customers": 2, "each": 3, "set_up_seconds": 1,
                      "switches": {"count": 2, "p50_ms": 1, "max_ms": switch_ms}, "stored": stored, "delivered": 9,
                      **dict.fromkeys(("wrong", "lost", "doubled", "reordered", "refusals"), 0)})
    assert re.findall(r" is (met|MISSED)\.", render_subscriptions({"x": found})) == verdicts and len(found["errors"]) == stored - 9

"""The pages show what was measured."""

from __future__ import annotations

import copy
import json

import pytest

from bench import page
from bench.harness.checkout import ROOT


@pytest.fixture
def results():
    return json.loads((ROOT / "docs/plots/results.json").read_text())


def test_the_pages_have_the_figures_of_the_committed_results(results):
    assert not page.objections(results)
    texts = [path.read_text() for path in page.PAGES]
    assert [page.page(text, results) for text in texts] == texts
    assert all(f"<!-- begin {name} -->" in "".join(texts) for name in page.PARTS)


def test_make_plots_runs_what_the_pages_need():
    names = (ROOT / "Makefile").read_text().partition("FIGURES := ")[2].partition(" --")[0]
    assert set(names.split()) == set(page.WORKLOADS)


@pytest.mark.parametrize(
    ("value", "text"),
    [(0.44, "0.4"), (9.94, "9.9"), (9.96, "10"), (3_364, "3,360"), (999.7, "1,000")],
)
def test_figures_are_rounded(value, text):
    assert page.number(value) == text


def test_a_later_run_replaces_only_its_own_workloads(results, tmp_path, monkeypatch):
    (tmp_path / "results.json").write_text(json.dumps(results))
    run = {
        "machine": results["machine"] | {"commit": "0123456789", "python": "3.99.0"},
        "quick": False,
        "failed": {},
        "rounds": {},
        "real-job": results["real-job"] | {"customers": 77},
    }
    (tmp_path / "run.json").write_text(json.dumps(run))
    (own := tmp_path / "page.md").write_text(
        "".join(f"<!-- begin {name} -->\n<!-- end {name} -->\n" for name in page.PARTS)
    )
    monkeypatch.setattr(page, "PAGES", [own])
    monkeypatch.setattr(page, "PLOTS", tmp_path)

    assert page.main(["--update", str(tmp_path / "run.json")]) == 0
    kept, text = json.loads((tmp_path / "results.json").read_text()), own.read_text()
    assert kept["real-job"]["customers"] == 77 and "77 tenants" in text
    assert kept["neighbours"] == results["neighbours"] and page.PARTS["peers"](results) in text
    assert kept["earlier"].keys() == set(page.WORKLOADS) - {"real-job"}
    assert "Python 3.99.0" in text and "measured earlier" in text
    assert "3.99.0" not in (tmp_path / "outage.svg").read_text()


def test_a_workload_that_crashes_does_not_keep_its_old_figures(results):
    run = {"machine": results["machine"], "failed": {"memory": "n1 ended"}, "rounds": {}}
    assert "it lacks the workload memory" in page.objections(page.updated(results, run))


def test_cores_are_estimated_from_the_cost_at_full_speed(results):
    """Each program uses 0.1 cores, and 200 µs more for each copy."""

    def at(rate):
        costs = {f"{program}_us": 1e5 / rate + 200 for program in page.PROGRAMS}
        return copy.deepcopy(results["real-job"]) | costs | {"copies_per_second": rate}

    results["real-job"] = at(1_000) | {"rates": [at(200) | {"offered_per_second": 200}]}
    text = page.PARTS["terabyte"](results)
    assert "**1,000 copies a second**" in " ".join(text.split())
    assert "| **total** | 51 | 109 |" in text
    assert "| nodes | 300 µs | 1.9 | 1 |" in page.PARTS["sizing"](results)
    assert "| CPU µs per copy: nodes | 700 | 300 |" in page.PARTS["real-job"](results)


def test_a_miss_of_the_rule_is_shown(results):
    for row in results["neighbours"]["rows"]:
        row["missed"] = ["throughput"] if (row["beside"], row["nodes"]) == ("floods", 3) else []
    missed = [line for line in page.PARTS["neighbours"](results).splitlines() if "missed" in line]
    assert (
        len(missed) == 1
        and missed[0].startswith("| twenty tenants flood |")
        and missed[0].endswith("throughput on three nodes |")
    )


@pytest.mark.parametrize("beside", ["flood", "all", "floods"])
def test_a_headline_says_if_its_own_run_has_missed_the_rule(results, beside):
    for row in results["neighbours"]["rows"]:
        row["missed"] = ["p99"] if row["beside"] == beside else []
    assert page.PARTS["headlines"](results).count("**misses**") == (beside != "floods")


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda found: found.update(quick=True), "quick"),
        (lambda found: found["machine"].update(compiled=False), "interpreted"),
        (lambda found: found.pop("memory"), "memory"),
        (lambda found: found["real-job"].update(copies_per_second=300), "full speed"),
        (lambda found: found["failover"].update(clean=False), "failover"),
        (lambda found: found["failed"].update({"real-job": "3 lost"}), "3 lost"),
        (
            lambda found: found["neighbours"]["errors"].insert(0, "round 2 crashed"),
            "round 2 crashed",
        ),
        (lambda found: found["delivery-log"]["search"]["lists"][0].update(wrong=2), "2 wrong"),
        (lambda found: found["latency"]["loads"].pop(0), "light"),
    ],
)
def test_results_that_would_mislead_change_no_page(
    results, spoil, why, tmp_path, monkeypatch, capsys
):
    spoil(results)
    (tmp_path / "results.json").write_text(json.dumps(results))
    (own := tmp_path / "page.md").write_text(
        text := "<!-- begin latency -->\nold\n<!-- end latency -->\n"
    )
    monkeypatch.setattr(page, "PAGES", [own])
    assert page.main([str(tmp_path / "results.json")]) == 2
    assert why in capsys.readouterr().err and own.read_text() == text

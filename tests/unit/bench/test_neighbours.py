"""Tests how the workload neighbours counts and judges."""

from __future__ import annotations

import pytest
from spillway.broker.core.admission import prices

from bench.neighbours.rows import TOGETHER
from bench.neighbours.rule import Bars, felt, judged
from bench.neighbours.shares import CLAIMS, LEASE, shares, short_of_share


def test_only_copies_that_were_due_count_and_missing_ones_are_slow():
    waits = [
        (0.5, 1.0, False),
        (1.0, 0.1, False),
        (1.0, 0.1, False),
        (2.0, 0.2, False),
        (2.0, 9.0, False),
        (3.0, 0.1, False),
    ]
    assert felt([1.0, 2.0], 2, waits, end=5.0) == {
        "count": 4,
        "p50_ms": 100,
        "p99_ms": 3000,
        "max_ms": 3000,
        "kept": 0.75,
    }


def run(p99=100.0, kept=1.0, done=5.0, timeouts=0, bare=0, p50=10.0, stored=5.0):
    return {
        "quiet": {"p50_ms": p50, "p99_ms": p99, "kept": kept},
        "confirmed": {"p99_ms": stored},
        "done": {"flood": {"per_second": done}},
        "calls": {"timeouts": timeouts, "without_retry_after": bare},
    }


@pytest.mark.parametrize(
    ("alone", "beside", "missed"),
    [
        (run(), [run(350, 0.98)], []),
        (run(), [run(351)], ["p99"]),
        (run(400), [run(800)], []),
        (run(400), [run(801)], ["p99"]),
        (run(), [run(kept=0.97)], ["throughput"]),
        (run(), [run(), run(9000, 0.5), run()], []),
        (run(kept=0.9), [run()], ["baseline"]),
        (run(), [run(), run(done=0.0), run()], ["did nothing"]),
        (run(), [run(), run(timeouts=1), run(bare=1)], ["timeouts", "no Retry-After"]),
    ],
)
def test_latency_and_throughput_are_judged_by_the_median_and_faults_by_the_worst_run(
    alone, beside, missed
):
    assert judged([alone], beside)["missed"] == missed


@pytest.mark.parametrize(
    ("beside", "missed"),
    [
        (run(200, p50=60, stored=25), []),
        (run(201), ["p99"]),
        (run(p50=61), ["p50"]),
        (run(stored=26), ["p99 until stored"]),
    ],
)
def test_a_row_may_have_stricter_bars(beside, missed):
    assert judged([run()], [beside], Bars(60, 200, 20))["missed"] == missed


def test_a_row_may_allow_that_nothing_gets_done():
    assert not judged([run()], [run(done=0.0)], Bars(progress=False))["missed"]


FAIR = {
    name: claim.tenants / (108 if claim.sends else 608) / claim.price
    for name, claim in CLAIMS.items()
}


def test_senders_and_backlogs_are_each_due_half_in_equal_parts_for_their_tenants():
    assert shares(FAIR) == pytest.approx(dict.fromkeys(CLAIMS, 1.0))


@pytest.mark.parametrize("name", CLAIMS)
def test_a_kind_that_gets_little_is_named_unless_it_has_no_work_left(name):
    done = FAIR | {name: FAIR[name] / 5}
    assert [what.split()[0] for what in short_of_share(shares(done))] == [name]
    assert not short_of_share(shares(done, finished={name}))


def test_nobody_has_a_share_of_nothing():
    assert len(short_of_share(shares(dict.fromkeys(CLAIMS, 0.0)))) == len(CLAIMS)


def test_the_claims_are_those_of_the_row_all_at_the_prices_of_admission():
    assert set(CLAIMS) == set(TOGETHER)
    assert pytest.approx(1000 * prices.of_leases(1, 1024), rel=0.01) == LEASE


@pytest.mark.parametrize(
    ("share", "nodes", "missed"),
    [(0.5, 1.3, []), (0.4, 1.3, ["flood got 0.40 of its share"]), (1.0, 1.2, ["starved"])],
)
def test_all_together_must_get_their_shares_of_a_real_part_of_the_cores(share, nodes, missed):
    alone = run() | {"cores": {"nodes": 1.0, "load": 0.1}}
    beside = run() | {"cores": {"nodes": nodes, "load": 0.5}, "shares": {"flood": share}}
    assert judged([alone], [beside])["missed"] == missed

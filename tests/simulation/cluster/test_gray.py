"""Tests demotions in simulated clusters, and that the checkers of `gray` notice a broken rule."""

from __future__ import annotations

import pytest
from spillway.broker.core.sickness import symptoms

from tests.simulation.cluster.gray import STALLED_RECONNECT, UNNOTICED_CUT, GrayWorld, Plot
from tests.simulation.cluster.violation import Violation


@pytest.mark.parametrize(
    "plot",
    [
        Plot("slow disk", hits_meta_leader=True, another_dies=True),
        pytest.param(Plot("slow link", processes=2), marks=pytest.mark.long),
        pytest.param(Plot("little CPU"), marks=pytest.mark.long),
        pytest.param(Plot("one-way cut"), marks=pytest.mark.long),
        Plot(UNNOTICED_CUT),
    ],
    ids=lambda plot: plot.fault,
)
def test_a_sick_node_gives_up_its_leaderships_until_it_is_well(plot: Plot) -> None:
    assert GrayWorld(1, plot).run()["demotions"] == 1


def test_a_node_that_works_hard_is_spared(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without that rule, the same run demotes it, and the checker notices."""
    assert not GrayWorld(1, Plot("hard work")).run()["demotions"]
    monkeypatch.setattr(symptoms, "_works_hard", lambda peer, others: False)
    with pytest.raises(Violation, match="may be demoted"):
        GrayWorld(1, Plot("hard work")).run()


@pytest.mark.parametrize("seed", [1, pytest.param(3, marks=pytest.mark.long)])
def test_a_process_that_stalls_before_it_reconnects_gets_nobody_demoted(seed):
    assert not GrayWorld(seed, Plot(STALLED_RECONNECT, processes=2)).run()["demotions"]


@pytest.mark.long
def test_latency_that_does_not_recover_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GrayWorld, "_has_given_up", lambda world, node_id: True)
    with pytest.raises(Violation, match="requests take"):
        GrayWorld(1, Plot("slow link")).run()


def test_a_process_that_seldom_hears_from_a_cured_node_does_not_keep_it_demoted():
    assert GrayWorld(826601838).run()["demotions"] == 1

"""Runs dispatchers with refresh tokens that rotate, and checks that the simulation notices one that
is sent twice."""

from __future__ import annotations

import pytest
from spillway.dispatcher.http.auth.early_renewal import EarlyRenewal
from spillway.dispatcher.http.auth.login_state import FamilyKey

from tests.simulation.__main__ import REPLAY, some
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import Options
from tests.simulation.dispatcher.logins import LoginWorld
from tests.simulation.dispatcher.receivers import Request
from tests.simulation.dispatcher.world import LOGINS_EVERY, LOGINS_FIRST

PARKING = LOGINS_FIRST + LOGINS_EVERY  # a seed whose receiver never says 401


class _Replaced(LoginWorld):
    """The scene of the mutants. Its only fault is that all dispatchers are killed when a token has
    been rotated and used."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, Options(nodes=1, seconds=6.0, operator=False))
        self.calm = True

    def _seen(self, request: Request) -> None:
        super()._seen(request)
        for dispatcher in self.consumers if self.counts["requests"] == 10 else ():
            self.later(0.0, dispatcher._kill)


@pytest.mark.parametrize("seed", [LOGINS_FIRST, PARKING])
@pytest.mark.long
def test_the_scene_of_the_mutants_passes_without_them(seed: int) -> None:
    assert _Replaced(seed).run()["applications killed"]


def test_no_refresh_token_is_sent_twice_whatever_fails() -> None:
    counts, failures = some([LOGINS_FIRST])
    assert not failures, f"{REPLAY.format(LOGINS_FIRST)}: {failures[0][1]}"
    assert counts["refresh tokens rotated"] > 3 and counts["runs with dispatchers"]


@pytest.mark.long
def test_dispatchers_that_ignore_the_stored_tokens_are_seen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(FamilyKey, "family_in", lambda *_: None)
    with pytest.raises(Violation) as raised:
        _Replaced(LOGINS_FIRST).run()
    assert raised.value.rule == "refresh token", raised.value


def test_tokens_that_end_without_a_401_are_renewed() -> None:
    counts, failures = some([PARKING])
    assert not failures, f"{REPLAY.format(PARKING)}: {failures[0][1]}"
    assert counts["access tokens ended early"] == 6


@pytest.mark.long
def test_dispatchers_that_keep_a_token_that_parks_are_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EarlyRenewal, "suspect", lambda *_: None)
    with pytest.raises(Violation) as raised:
        _Replaced(PARKING).run()
    assert raised.value.rule == "progress", raised.value

"""Runs some seeds with real dispatchers."""
from __future__ import annotations

import pytest

from tests.simulation.__main__ import REPLAY, some


@pytest.mark.parametrize("seed", [4, 7, 10, 13, 16])
def test_dispatchers_deliver_in_order_whatever_fails(seed: int) -> None:
    """Under every fault, events reach their receivers in order, and only those that failed alone become dead letters."""
    counts, failures = some([seed])
    assert not failures, f"{REPLAY.format(seed)}: {failures[0][1]}"
    assert counts["runs with dispatchers"] and counts["requests"]

"""No receiver gets a credential of another origin, or an event that its customer withholds."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.endpoints.interfaces import PLAIN
from tests.endpoints.mutants import MUTANTS, Mutant
from tests.endpoints.story import AT_ONCE, SEEDS, play
from tests.endpoints.world import running
from tests.promises.mutants import sources_of


@pytest.mark.parametrize("seeds", [SEEDS // 2, pytest.param(SEEDS, marks=pytest.mark.long)])
def test_random_changes_leak_nothing_and_lose_nothing(tmp_path: Path, seeds: int) -> None:
    with running(tmp_path) as world, ThreadPoolExecutor(AT_ONCE) as threads:
        stories = list(threads.map(lambda seed: play(world, seed, PLAIN), range(seeds)))

    # The model lets many changes be refused, so a product that refuses all would pass.
    accepted = sum((story.accepted for story in stories), Counter[tuple[str, str]]())
    assert {name for name, _ in accepted} == {interface.__name__ for interface in PLAIN}
    kinds = {kind.__name__ for interface in PLAIN for kind in interface.kinds}
    # A list of bare names is rightly refused as soon as one subscription has a choice.
    assert {kind for _, kind in accepted} >= kinds - {"ListSubscriptions"}


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_fits_the_source(mutant: Mutant) -> None:
    assert sources_of(mutant)

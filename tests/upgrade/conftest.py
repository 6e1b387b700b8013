"""Provides the last release, and clusters that can run it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.integration.cluster_process import ClusterProcesses
from tests.upgrade.release import LAST, Release


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Provides the last release, from which a rolling upgrade starts."""
    try:
        return Release(LAST, tmp_path_factory.mktemp("previous"))
    except LookupError as error:
        pytest.skip(f"UPGRADES ARE NOT TESTED: {error}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Callable[..., ClusterProcesses]]:
    """Returns a function that makes clusters of three nodes, each leading one shard. It does not
    start them."""
    made: list[ClusterProcesses] = []

    def make(*flags: str) -> ClusterProcesses:
        out = ClusterProcesses(tmp_path, 3, ["--shards", "3", *flags])
        made.append(out)
        return out

    yield make
    for processes in made:
        processes.end()

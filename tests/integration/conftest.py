"""Provides real nodes as fixtures."""
from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.integration.cluster_process import ClusterProcesses


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Callable[..., ClusterProcesses]]:
    """Returns a function that starts clusters: cluster(nodes=1, flags=[...], start=True)."""
    made: list[ClusterProcesses] = []

    def make(nodes: int = 1, flags: list[str] | None = None, start: bool = True) -> ClusterProcesses:
        directory = tmp_path / f"cluster{len(made)}"
        directory.mkdir()
        out = ClusterProcesses(directory, nodes, flags)
        made.append(out)
        if start:
            out.start()
        return out

    yield make
    for processes in made:
        processes.end()

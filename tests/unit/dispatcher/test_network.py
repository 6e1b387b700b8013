"""A dispatcher makes no more requests at a time than its container has memory for."""
from __future__ import annotations

import pytest
from spillway.client.dispatcher.network import connections_in_memory


@pytest.mark.parametrize(("limit", "connections"), [(f"{512 << 20}\n", 4096), ("max\n", 16_384)])
def test_connections_follow_the_memory_limit(tmp_path, limit, connections):
    (tmp_path / "memory.max").write_text(limit)
    assert connections_in_memory([tmp_path / "missing", tmp_path / "memory.max"]) == connections

"""Fixtures for the tests of the broker."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path

import pytest
from spillway.v1.admin_service_pb2 import CreateDestinationRequest

from tests.unit.broker.hub import hub as hub
from tests.unit.broker.node_world import World
from tests.unit.broker.virtual_time import VirtualTime

MEMORY = Path("/dev/shm")
MEMORY_BYTES_MIN = 4 << 30  # free; a container may have only 64 MB, and nodes want more


@pytest.fixture
def tmp_path(request, worker_id):
    """Replaces pytest's directory by one in memory: on a disk, most of these tests spend longer in
    RocksDB's syncs than in their own work. Slow tests may have much data, and a run in one process
    keeps its files for a look."""
    has_room = MEMORY.is_dir() and shutil.disk_usage(MEMORY).free >= MEMORY_BYTES_MIN
    if not has_room or worker_id == "master" or request.node.get_closest_marker("slow"):
        yield request.getfixturevalue("tmp_path")
        return
    with tempfile.TemporaryDirectory(dir=MEMORY, ignore_cleanup_errors=True) as directory:
        yield Path(directory)


@pytest.fixture
async def time(monkeypatch):
    """Provides virtual time."""
    return VirtualTime(monkeypatch)


@pytest.fixture
def admits():
    """Says whether `leader` has admission. Tests that let time pass override it."""
    return False


@pytest.fixture
async def leader(tmp_path, admits):
    """Provides a node that leads everything, and follows the settings of tenants. "d" has a URL."""
    made = World(tmp_path, admits)
    made.host.lead()
    await made.admin(
        "CreateDestination",
        CreateDestinationRequest(
            destination={
                "name": "d",
                "http": {"url": "https://all.example/", "concurrency_max": 16},
            }
        ),
    )
    following = asyncio.create_task(made.node.settings.run())
    yield made
    following.cancel()
    await made.node.links.close()
    made.store.close()

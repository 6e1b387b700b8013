"""Fixtures for the tests of the broker."""

from __future__ import annotations

import asyncio

import pytest
from spillway.v1.admin_service_pb2 import CreateDestinationRequest

from tests.unit.broker.hub import hub as hub
from tests.unit.broker.node_world import World
from tests.unit.broker.virtual_time import VirtualTime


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

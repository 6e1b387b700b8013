"""Loads the helpers of these tests."""
from __future__ import annotations

import asyncio
import importlib.util
import sys
from pathlib import Path

import pytest
from spillway.broker.core.features import LEVEL_MAX
from spillway.v1.admin_service_pb2 import CreateDestinationRequest

# importlib mode puts no folder on sys.path, so the helpers beside the tests are loaded by name, once.
for _name in ("node_world", "several_nodes", "raft_world", "demand_stream"):
    if _name not in sys.modules:
        _spec = importlib.util.spec_from_file_location(_name, Path(__file__).parent / f"{_name}.py")
        assert _spec is not None and _spec.loader is not None
        _module = importlib.util.module_from_spec(_spec)
        sys.modules[_name] = _module
        _spec.loader.exec_module(_module)


@pytest.fixture
async def leader(tmp_path):
    """Provides a node that leads everything at the newest feature level, and follows the settings of tenants. "d" has a URL."""
    made = sys.modules["node_world"].World(tmp_path)
    made.node.meta.directory.level = LEVEL_MAX
    made.host.lead()
    await made.admin("CreateDestination", CreateDestinationRequest(destination={"name": "d", "http": {"url": "https://all.example/"}}))
    following = asyncio.create_task(made.node.settings.run())
    yield made
    following.cancel()
    await made.node.links.close()
    made.store.close()

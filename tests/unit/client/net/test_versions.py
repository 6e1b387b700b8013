"""The check that a node is new enough for this client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from spillway.client import Client, NodeTooOld

from tests.unit.client.fake_broker import FakeCluster, FakeNode


@asynccontextmanager
async def node_of(
    monkeypatch: pytest.MonkeyPatch, version: str, status: grpc.StatusCode
) -> AsyncIterator[tuple[Client, list[object]]]:
    """Gives a client, and the probes that have reached its node, which ends them with `status`."""
    probes: list[object] = []

    async def probed(node: FakeNode, request: object, context: Any) -> None:
        probes.append(request)
        await context.abort(status, "")

    monkeypatch.setattr(FakeNode, "ListSources", probed)
    cluster = await FakeCluster().start()
    cluster.version = version
    try:
        async with asyncio.timeout(120), Client(cluster.addresses) as client:
            yield client, probes
    finally:
        await cluster.stop()


async def test_a_node_that_is_too_old_gets_no_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would take this dry run for a deletion, and ignore options of records."""
    async with node_of(monkeypatch, "", grpc.StatusCode.UNIMPLEMENTED) as (client, _):
        for call in (
            lambda: client.admin.exposed_backlogs("d", ["acme"]),
            lambda: client.admin.redrive_dead_letters("d").__anext__(),
            lambda: client.producer().send("d", b""),
            client.wait_ready,
        ):
            with pytest.raises(NodeTooOld, match=r"upgrade every node to 0\.8\.0"):
                await call()
        assert not client.topology.nodes, "a consumer would lease from them"


@pytest.mark.parametrize(("version", "count"), [("", 1), ("0.9.0", 0)])
async def test_only_a_node_without_a_version_is_probed_and_only_once(
    monkeypatch: pytest.MonkeyPatch, version: str, count: int
) -> None:
    """A refusal shows that the node knows the call, so the check needs no scope."""
    async with node_of(monkeypatch, version, grpc.StatusCode.PERMISSION_DENIED) as (client, probes):
        await client.wait_ready()
        for name in "ab":
            await client.admin.create_destination(name)
        assert len(probes) == count

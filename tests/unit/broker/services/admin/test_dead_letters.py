"""Tests how a node coordinates a redrive among several leaders."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from spillway.broker.errors import Unavailable
from spillway.broker.services.admin.dead_letters import DeadLetterHandlers, _LeaderShare
from spillway.v1 import admin_service_pb2 as pb


async def test_a_leader_that_fails_stops_the_others(time):
    """Otherwise they would run beside the next attempt, exceed the rate, and outlast the call."""
    stopped = []

    async def stream(leader, shards, here, request, metadata):
        yield pb.RedriveDeadLettersResponse(redriven=1)
        if leader == "n1":
            raise Unavailable("the leader changed")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            stopped.append(leader)
            raise

    meta_leader = SimpleNamespace(applied_metadata=tuple)
    handlers = DeadLetterHandlers(None, meta_leader, SimpleNamespace(stream=stream), None)
    shares = [_LeaderShare("n1", [1], 5), _LeaderShare("n2", [2], 5)]
    with pytest.raises(Unavailable):
        async for _ in handlers._redrive_shares(pb.RedriveDeadLettersRequest(), 10, shares):
            pass
    await time.run(0)
    assert stopped == ["n2"]

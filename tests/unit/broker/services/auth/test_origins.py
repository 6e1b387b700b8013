"""Tests that producers and sessions of different customers are told apart, even if they use the
same id."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.access import LEASE, PRODUCE, Permissions, Scope
from spillway.broker.services.auth.origins import Origins, session_from
from spillway.broker.services.rpc.principal import Principal
from spillway.contract.hashing import queue_key, shard_of
from spillway.contract.ids import SUFFIX_BYTES, is_unique, unique_id
from spillway.v1.message_pb2 import ERROR_CODE_INVALID_ARGUMENT, ERROR_CODE_OUT_OF_SEQUENCE, Message
from spillway.v1.queue_service_pb2 import ProduceRecord, ProduceRequest

from tests.unit.broker.node_world import World, payloads


def caller(name: str, *scopes: Scope) -> Principal:
    """Returns a caller with a token."""
    return Principal(f"token {name}", Permissions(scopes or [Scope(PRODUCE)]), name)


NOBODY = Principal("anonymous")
US, THEM = caller("1f2e3d4c5b6a"), caller("6a5b4c3d2e1f")


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [((US, "us"), (THEM, "them")), ((US, "us"), (THEM, "us")), ((NOBODY, "us"), (NOBODY, "them"))],
    ids=["tokens", "tokens for one tenant", "no tokens"],
)
async def test_two_customers_call_their_producers_alike(
    tmp_path: Path, ours: tuple[Principal, str], theirs: tuple[Principal, str]
) -> None:
    """Two customers can use the same producer id. What either sends is stored once, and nothing is
    taken for a repetition of the other's."""
    world = World(tmp_path)
    world.know("d")
    world.host.lead()
    streams = {of: Origins(of[0], world.node.context.config.shards) for of in (ours, theirs)}

    def produce(who: Principal, tenant: str, *numbers: int) -> list[int]:
        request = ProduceRequest(
            producer_id="worker-1",
            records=[
                ProduceRecord(
                    destination="d",
                    tenant=tenant,
                    key="k",
                    producer_sequence=n,
                    message=Message(payload=f"{who.name} {tenant} {n}".encode()),
                )
                for n in numbers
            ],
        )
        call = world.service._intake.ingest(
            1, request.SerializeToString(), None, streams[who, tenant]
        )
        world.host.turn()
        return [error[1] for error in call.errors]

    for numbers in ([1, 2], [2, 3], [1]):
        for who in ours, theirs:
            assert produce(*who, *numbers) == []
    assert produce(*ours, 5) == [ERROR_CODE_OUT_OF_SEQUENCE]
    consumer = world.consumer(100)
    got = []
    while runs := await world.take(consumer):
        got += payloads(runs)
        for run in runs:
            world.settle(run)
    assert sorted(got) == sorted(
        f"{who.name} {tenant} {n}".encode() for who, tenant in (ours, theirs) for n in (1, 2, 3)
    )


async def test_the_first_record_is_refused(tmp_path: Path) -> None:
    """If a producer's first record is refused, those behind it are refused, too, until a record
    with number 1 is stored. How far another producer with the same id has got makes no
    difference."""
    world = World(tmp_path)
    world.know("d")
    world.host.lead()

    def produce(origins: Origins, key: str, *numbers: int, **options: Any) -> list[int]:
        request = ProduceRequest(
            producer_id="worker-1",
            records=[
                ProduceRecord(
                    destination="d",
                    tenant=key,
                    key=key,
                    producer_sequence=n,
                    message=Message(payload=b"x"),
                    **options,
                )
                for n in numbers
            ],
        )
        call = world.service._intake.ingest(1, request.SerializeToString(), None, origins)
        world.host.turn()
        return [error[1] for error in call.errors]

    shards = world.node.context.config.shards
    us, them = [
        key for key in map(str, range(20)) if shard_of(queue_key("d", key, key), shards) == 1
    ][:2]
    ours, theirs = Origins(NOBODY, shards), Origins(NOBODY, shards)
    assert produce(ours, us, 1, 2, 3) == []
    assert produce(theirs, them, 1, ttl=Duration(seconds=-1)) == [ERROR_CODE_INVALID_ARGUMENT]
    assert produce(theirs, them, 2) == [ERROR_CODE_OUT_OF_SEQUENCE]
    assert produce(theirs, them, 1, 2) == []
    assert world.node.shards[1].state.queues[queue_key("d", them, them)].count == 2


def test_sessions_are_told_apart() -> None:
    """A session id that people chose belongs to the caller and to what it leases. It is the same on
    every node."""
    ours = session_from("worker-1", US, ["a", "b"])
    assert ours == session_from("worker-1", caller(US.key, Scope(LEASE)), ["b", "a"])
    others = [
        session_from("worker-1", THEM, ["a", "b"]),
        session_from("worker-1", US, ["a"]),
        session_from("w", US, ["a", "b"]),
    ]
    assert len({ours, *others}) == 4
    assert session_from("", US, ["a"]) == ""


@pytest.mark.parametrize("name", ["", "worker", "a b\n"])
def test_ids_that_nobody_else_has(name: str) -> None:
    """Ids that are certainly unique stay as they are, so a client can continue with another token,
    or without one."""
    made = unique_id(name)
    assert (
        is_unique(made)
        and made.startswith(name)
        and len(made) == (len(name) + SUFFIX_BYTES if name else 32)
    )
    assert session_from(made, US, ["a"]) == made


@pytest.mark.parametrize(
    "name",
    [
        "",
        "worker-1",
        "worker-0000000000000001",
        "deadbeef",
        "x1234567890abcdef",
        "worker-1234567890abcdeg",
        "worker-1234567890ABCDEF",
        "1234567890abcdef\n",
    ],
)
def test_ids_that_others_may_have(name: str) -> None:
    """Ids that people make up or count do not count as unique."""
    assert not is_unique(name)

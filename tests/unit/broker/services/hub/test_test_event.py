"""Tests test events: what is stored, what stops them, and that their attempts stay."""

from __future__ import annotations

import asyncio
import json

import pytest
from spillway.broker.runtime.jobs.erasure import driver
from spillway.broker.services.traffic.send import ParsedSend
from spillway.broker.serving import intake_of, simple_service
from spillway.contract.limits import ATTEMPTS_KEPT
from spillway.contract.trial import (
    PRODUCER_HEADER,
    TEST_HEADER,
    TEST_KEY_PREFIX,
    TESTS_KEPT,
    is_test_event,
    new_test_key,
)
from spillway.v1.erasure_pb2 import EraseRequest
from spillway.v1.history_pb2 import ListAttemptsRequest, RecordAttemptsRequest
from spillway.v1.portal_pb2 import SendTestEventRequest
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, ProduceRecord, ProduceRequest
from spillway.v1.simple_service_pb2 import SendRequest

from tests.unit.broker.node_world import Context, Refused


async def send(world, **fields):
    return await world.admin(
        "SendTestEvent", SendTestEventRequest(destination="d", tenant="t", **fields)
    )


async def test_it_passes_what_waits_and_expires_after_a_minute(leader):
    await leader.put("d", b"waits")
    sent, consumer = await send(leader, text="tried"), leader.consumer(10)
    (message,) = next(run for run in await leader.drain(consumer) if run.key == sent.key).messages
    assert (message.message.id, message.message.payload, dict(message.message.headers)) == (
        sent.message_id,
        b"tried",
        {"spillway-test": "true"},
    )
    leader.node.scheduler.unsubscribe(consumer)
    await send(leader)
    leader.tick(61_000)
    assert not await leader.take(leader.consumer(10))


def imitation(destination="d"):
    """Returns a producer's record that equals a test event in everything that it can set."""
    key = new_test_key()
    message = {"id": key, "headers": {TEST_HEADER: "true"}, "payload": b'{"event": "Junk"}'}
    return ProduceRecord(destination=destination, tenant="t", key=key, message=message)


async def by_stream(world, record):
    world.ingest(record)


async def by_call(world, record):
    request = ParsedSend.parse(SendRequest(records=[record]).SerializeToString())
    sending = asyncio.create_task(
        simple_service(world.node, world.service).Send(request, Context())
    )
    while not sending.done():
        world.host.turn()
        await asyncio.sleep(0)
    await sending


async def leased_messages(world):
    runs = await world.drain(world.consumer(10))
    return [(run.key, one.message) for run in runs for one in run.messages]


@pytest.mark.parametrize("destination", ["d", "in"])
@pytest.mark.parametrize("produce", [by_stream, by_call])
async def test_a_producer_cannot_make_one_but_keeps_its_header(leader, produce, destination):
    leader.route("in", "d")
    await produce(leader, imitation(destination))
    own = await send(leader)
    stored = dict(await leased_messages(leader))
    assert len(stored) == 2 and all(TEST_HEADER in one.headers for one in stored.values())
    assert [key for key, one in stored.items() if is_test_event(key, one.headers)] == [own.key]


async def test_a_mark_that_is_not_stored_does_not_spare_a_producer_the_real_one(leader):
    first = ProduceRecord(message={"headers": {PRODUCER_HEADER: "true"}})
    leader.ingest(first.SerializeToString() + imitation().SerializeToString())
    [(key, message)] = await leased_messages(leader)
    assert not is_test_event(key, message.headers)


async def test_one_that_a_peer_forwards_stays_a_test_event(leader):
    request = ProduceRequest(records=[imitation()]).SerializeToString()
    intake_of(leader.node, peer=True).ingest(1, request)
    [(key, message)] = await leased_messages(leader)
    assert is_test_event(key, message.headers)


async def test_an_imitation_does_not_pass_a_choice_of_events(leader):
    await leader.set_tenant(events=["Paid"])
    leader.ingest(imitation())
    own = await send(leader)
    assert [key for key, _ in await leased_messages(leader)] == [own.key]


async def test_one_that_opts_out_is_refused_as_no_attempt_would_follow(leader):
    with pytest.raises(Refused, match="text: opts out of 'd'"):
        await send(leader, text='{"type": "track", "integrations": {"d": false}}')


async def test_it_needs_consent_to_the_tenants_own_categories(leader):
    await leader.change(policy={"consent_categories": ["Ads"]})
    await leader.set_tenant(consent_categories=["Analytics"])

    def granting(category):
        consent = {"categoryPreferences": {category: True}}
        return json.dumps({"type": "track", "context": {"consent": consent}})

    await send(leader, text=granting("Analytics"))
    with pytest.raises(Refused, match="text: opts out of 'd'"):
        await send(leader, text=granting("Ads"))


async def test_limits_and_suppressions_apply(leader, monkeypatch):
    monkeypatch.setattr(driver, "POLL_SECONDS", 0)
    await leader.change(policy={"message_bytes_max": 1000})
    with pytest.raises(Refused, match=r"text: has .* at most 1000"):
        await send(leader, text="x" * 1000)
    await leader.change(policy={"retention": {"bytes_max": 400}})
    await send(leader)
    with pytest.raises(Refused, match=r"RESOURCE_EXHAUSTED.*storage quota"):
        await send(leader)
    await leader.change()
    await leader.drain(consumer := leader.consumer(10))
    await leader.admin("Erase", EraseRequest(tenant="t", whole_tenant=True, suppress=True))
    driving = asyncio.create_task(leader.node.erasures.run())
    while any(shard.state.erasures.pending for shard in leader.node.shards.values()):
        leader.host.turn()
        await asyncio.sleep(0)
    driving.cancel()
    await send(leader)
    assert not await leader.take(consumer)


async def test_other_attempts_do_not_displace_those_of_the_last_tests(leader):
    kept = TESTS_KEPT
    tests = [f"{TEST_KEY_PREFIX}{i}" for i in range(5)]
    for keys in tests, ["old"] * ATTEMPTS_KEPT, ["new"] * ATTEMPTS_KEPT:
        await leader.admin(
            "RecordAttempts",
            RecordAttemptsRequest(
                tenants=[
                    {
                        "destination": "d",
                        "tenant": "t",
                        "attempts": [{"key": key, "outcome": OUTCOME_ACK} for key in keys],
                    }
                ]
            ),
        )
        leader.tick(1000)
    listed = await leader.admin("ListAttempts", ListAttemptsRequest(destination="d", tenant="t"))
    assert [one.key for one in listed.attempts] == ["new"] * (ATTEMPTS_KEPT - kept) + tests[::-1][
        :kept
    ]

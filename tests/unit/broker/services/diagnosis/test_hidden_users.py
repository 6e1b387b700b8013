"""Looks for a hidden user's id in the records that a node shows of a destination's deliveries."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.runtime.requests.tracing import Tracer
from spillway.broker.services.rpc import hidden_users
from spillway.contract.http.fields import HIDDEN
from spillway.contract.trial import TEST_KEY_PREFIX, new_test_key
from spillway.contract.warehouses import SYNC_KEY
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import Attempt, ListAttemptsRequest, RecordAttemptsRequest

from tests.unit.broker.services.admin.test_field_rules import per_tenant
from tests.unit.broker.services.admin.test_secrets import OWNERS, URL, put
from tests.unit.broker.services.diagnosis.test_deliveries import ids, listed, send, settle

USER = "qzhiddenvaluezq@user.example"
ORDER = f"order-of-{USER}"


async def attempt(world, tenant="t", key=USER):
    """Records an attempt, and returns the keys that the tenant's list then shows."""
    report = {"destination": "d", "tenant": tenant, "attempts": [{"key": key, "message_id": ORDER}]}
    await world.admin("RecordAttempts", RecordAttemptsRequest(tenants=[report]))
    world.tick(5000)
    found = await world.admin("ListAttempts", ListAttemptsRequest(destination="d", tenant=tenant))
    assert found.attempts
    return {one.key for one in found.attempts}


async def shown(world):
    lists = [
        await listed(world),
        await world.admin("ListAttempts", ListAttemptsRequest(destination="d", tenant="t")),
        await world.admin("ListAttempts", ListAttemptsRequest(destination="d", all_tenants=True)),
        await world.admin("DescribeTenant", pb.DescribeTenantRequest(tenant="t")),
    ]
    return [USER in str(one) for one in lists]


@OWNERS
@pytest.mark.parametrize(
    "rule",
    [
        {"hash_fields": ["userId"]},
        {"drop_fields": ["customer.email"]},
        {"drop_fields": ["context.ip;context.traits.email"]},
    ],
)
async def test_lists_lack_a_hidden_user_who_can_still_be_looked_up(leader, tenant, rule):
    await send(leader, ORDER, key=USER)
    await send(leader, "plain", key=USER)
    await settle(leader)
    await attempt(leader)
    await put(leader, tenant, {"url": URL, "drop_fields": ["context.ip"]})
    assert all(await shown(leader))

    await put(leader, tenant, {"url": URL, **rule})
    assert not any(await shown(leader))
    assert "plain" in await ids(leader)
    assert await ids(leader, key=USER) == ["plain", ORDER]


async def test_a_rule_covers_additional_endpoints_but_no_other_tenant_or_test(leader):
    await per_tenant(leader)
    await put(leader, "t", {"url": URL, "hash_fields": ["userId"]})
    assert USER not in await attempt(leader, "t#2")
    assert USER in await attempt(leader, "other")
    test_key, user = new_test_key(), TEST_KEY_PREFIX + USER
    assert test_key in await attempt(leader, key=test_key)
    assert user not in await attempt(leader, key=user)
    assert SYNC_KEY in await attempt(leader, key=SYNC_KEY)


async def test_a_user_stays_hidden_while_the_settings_cannot_be_read(leader, monkeypatch):
    await put(leader, "t", {"url": URL, "hash_fields": ["userId"]})
    monkeypatch.setattr(TenantCache, "row", lambda *_: None)
    monkeypatch.setattr(hidden_users, "SETTINGS_SECONDS", 0)
    assert USER not in await attempt(leader)


@OWNERS
async def test_spans_lack_the_ordering_key_once_there_are_field_rules(leader, tenant):
    context, spans = leader.node.context, []
    context.instruments.tracing = Tracer(spans.append, 1.0, hides_keys=context.may_have_field_rules)
    await send(leader, "before", key=USER)
    assert USER.encode() in spans.pop()
    await put(leader, tenant, {"url": URL, "drop_fields": ["email"]})
    await send(leader, ORDER, key=USER)
    assert spans and USER.encode() not in b"".join(spans)


@pytest.mark.parametrize(
    ("key", "message_id", "shown_key", "shown_id"),
    [
        ("", "", "", ""),
        ("12345", "12345", HIDDEN, HIDDEN),
        ("12345", "of-12345", HIDDEN, "of-12345"),
        ("123456", "of-123456", HIDDEN, HIDDEN),
        ("123456", "other", HIDDEN, "other"),
    ],
)
async def test_an_id_is_hidden_if_it_repeats_the_key(leader, key, message_id, shown_key, shown_id):
    await put(leader, None, {"url": URL, "hash_fields": ["userId"]})
    leader.know("queue")
    records = [
        (name, Attempt(key=key, message_id=message_id)) for name in ("deleted", "queue", "d")
    ]

    async def sliced(items):
        for item in items:
            yield item

    shards = SimpleNamespace(sliced=sliced)
    await hidden_users.HiddenUsers(leader.node.meta, shards, None).hide_in(records)
    found = [(record.key, record.message_id) for _, record in records]
    assert found == [(key, message_id), (key, message_id), (shown_key, shown_id)]

"""Tests what the deletion of a tenant's settings says and does about its backlog."""

from contextlib import nullcontext

import pytest
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import ProduceRecord

from tests.unit.broker.node_world import Refused
from tests.unit.broker.several_nodes import finish

SHARED, OWN = {"url": "https://shared.example/"}, {"url": "https://own.example/"}
RULES = {"drop_fields": ["email"]}


async def prepare(world, http, own, waiting=("t", "t", "other")):
    destination = {"name": "d", "http": http, "policy": {"tenant_endpoints_max": 2}}
    await world.admin("UpdateDestination", pb.UpdateDestinationRequest(destination=destination))
    tenants = [{"name": "t", **own}, {"name": "idle", "http": OWN}]
    await world.admin("UpdateTenants", pb.UpdateTenantsRequest(destination="d", tenants=tenants))
    records = [
        ProduceRecord(destination="d", tenant=name, key=str(i), message=Message(payload=b"{}"))
        for i, name in enumerate(waiting)
    ]
    await finish(world, world.ingest(*records).done)


async def delete(world, tenants=("t", "idle"), remove=("http",), **fields):
    request = pb.DeleteTenantsRequest(destination="d", tenants=tenants, remove=remove, **fields)
    return await world.admin("DeleteTenants", request)


async def waiting(world):
    request = pb.PurgeMessagesRequest(destination="d", validate_only=True)
    return (await world.admin("PurgeMessages", request)).messages


@pytest.mark.parametrize(
    ("http", "own", "effect"),
    [
        (SHARED, {"http": OWN}, "to the destination's shared URL;"),
        (SHARED, {"disabled": True}, "to the destination's shared URL;"),
        (SHARED, {"http": OWN | RULES}, "shared URL, without the tenant's field rules"),
        ({"url_per_tenant": True}, {"http": OWN | RULES}, "delivered without the tenant's field"),
        ({"url_per_tenant": True}, {"http": OWN}, None),
        (SHARED, {"policy": {"weight": 2}}, None),
    ],
)
async def test_a_deletion_and_its_dry_run_warn_of_an_exposed_backlog(leader, http, own, effect):
    await prepare(leader, http, own)
    for validate_only in (True, False):
        response = await delete(leader, validate_only=validate_only, delete_field_rules=True)
        assert response.tenants == 2
        assert [(one.tenant, one.messages, effect in one.warning) for one in response.backlogs] == (
            [("t", 2, True)] if effect else []
        )
    assert await waiting(leader) == 3 and not (await delete(leader)).tenants


@pytest.mark.parametrize(
    ("own", "purge", "is_refused"),
    [
        ({"http": OWN}, True, True),
        ({"http": {"headers": {"x-key": "own"}}}, True, True),
        ({"events": ["Paid"]}, False, True),
        ({"events": ["Paid"]}, True, False),
        ({"policy": {"weight": 2}}, False, False),
    ],
)
async def test_a_deletion_lets_no_message_fall_back_unasked(leader, own, purge, is_refused):
    """A purge protects the waiting messages, but not the later ones."""
    await prepare(leader, SHARED | {"headers": {"X-Key": "shared"}}, own)
    with pytest.raises(Refused, match="--remove http") if is_refused else nullcontext():
        await delete(leader, ["t"], remove=(), purge=purge)
    assert (await delete(leader, ["t"], validate_only=True)).tenants == is_refused


async def test_a_deletion_purges_only_its_tenants_and_only_if_it_is_accepted(leader):
    await prepare(leader, SHARED, {"http": OWN | RULES})
    with pytest.raises(Refused, match="delete_field_rules"):
        await delete(leader, purge=True)
    for validate_only in (True, False):
        assert await waiting(leader) == 3
        done = await delete(
            leader, purge=True, delete_field_rules=True, validate_only=validate_only
        )
        assert (done.tenants, done.purged_messages, list(done.backlogs)) == (2, 2, [])
    assert await waiting(leader) == 1


async def test_an_additional_endpoint_that_loses_its_tenants_rules_is_named_and_not_purged(leader):
    await prepare(leader, SHARED, {"http": RULES}, waiting=["t#2"])
    (backlog,) = (await delete(leader, purge=True, delete_field_rules=True)).backlogs
    assert backlog.tenant == "t#2" and "without the field rules of 't'" in backlog.warning
    assert await waiting(leader) == 1

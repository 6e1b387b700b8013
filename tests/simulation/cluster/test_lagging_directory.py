"""Tests that a client finds its own change in its next call, also if that call is forwarded to a
shard's leader that has not heard of the change yet."""

import asyncio
from functools import partial

import pytest
from spillway.broker.core.queue_names import encode_subject
from spillway.contract.hashing import shard_of_tenant
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.signing_pb2 import RotateSigningSecretRequest
from spillway.v1.simple_service_pb2 import SendRequest, SettleRequest
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub

from tests.simulation.cluster.test_freshness import RECORDS, Scene

URL = "https://example.com/hook"


async def create_destination(admin):
    destination = {"name": "new", "http": {"url_per_tenant": True}}
    await admin.CreateDestination(pb.CreateDestinationRequest(destination=destination))


async def change_destination(admin):
    destination = {"name": "a", "http": {"url_per_tenant": True}}
    await admin.UpdateDestination(pb.UpdateDestinationRequest(destination=destination))


async def change_unnoticed(scene, change, name):
    """Makes a change. Returns the service that made it, and a tenant of `name` whose shard's leader
    will not hear of the change for a moment."""
    await asyncio.sleep(1)  # All processes then know the destination "a".
    first, second = scene.follower().family
    tenant = next(
        tenant
        for tenant in map(str, range(100))
        if second.node.shards.leading(shard_of_tenant(encode_subject(name, tenant), 6))
    )
    leader = scene.nodes[scene.meta_leader()]
    admin = scene.admin(leader.name)

    # The second process gets the directory's changes from the first.
    scene.loop.pause(first.process, 0.9)
    await change(admin)
    assert second.node.meta.applied_index < leader.node.meta.applied_index
    return admin, tenant


each_change = pytest.mark.parametrize(
    ("change", "name"), [(create_destination, "new"), (change_destination, "a")]
)


@each_change
def test_a_tenants_secret_can_be_rotated_right_after_its_destination_is_set(change, name):
    async def script(scene):
        admin, tenant = await change_unnoticed(scene, change, name)
        request = RotateSigningSecretRequest(destination=name, tenant=tenant)
        assert (await admin.RotateSigningSecret(request)).signing_secret

    Scene(script, 3).run()


@each_change
def test_a_tenant_can_be_set_right_after_its_destination(change, name):
    async def script(scene):
        admin, tenant = await change_unnoticed(scene, change, name)
        await admin.PatchTenants(
            pb.PatchTenantsRequest(
                destination=name, tenants=[{"name": tenant, "http": {"url": URL}}]
            )
        )

        found = await admin.GetTenant(pb.GetTenantRequest(destination=name, tenant=tenant))
        assert found.tenant.http.url == URL

    Scene(script, 3).run()


async def settle_in_all_shards(scene, outcome):
    """Sends RECORDS, and settles each with an outcome."""
    await asyncio.sleep(1)  # All processes then know the policy of "a".
    simple = SimpleServiceStub(scene.channel("n1"))
    await simple.Send(SendRequest(records=RECORDS))
    left = len(RECORDS)
    while left:
        handles = [message.handle for message in (await scene.receive("n1", 5)).messages]
        await simple.Settle(SettleRequest(handles=handles, outcome=outcome))
        left -= len(handles)


def test_a_replay_fits_right_after_the_storage_quota_is_raised():
    async def set_quota(bytes_max, admin):
        policy = {"keep_delivered": {"seconds": 3600}, "retention": {"bytes_max": bytes_max}}
        request = pb.UpdateDestinationRequest(destination={"name": "a", "policy": policy})
        await admin.UpdateDestination(request)

    async def script(scene):
        await set_quota(1 << 30, scene.admin("n1"))
        await settle_in_all_shards(scene, "OUTCOME_ACK")
        await set_quota(1, scene.admin("n1"))
        admin, _ = await change_unnoticed(scene, partial(set_quota, 1 << 30), "a")
        replayed = await admin.ReplayMessages(ReplayMessagesRequest(destination="a"))
        assert replayed.messages == len(RECORDS)

    Scene(script, 3).run()


def test_a_redrive_marks_its_messages_right_after_their_destination_gets_http():
    async def script(scene):
        await settle_in_all_shards(scene, "OUTCOME_REJECT")
        admin, _ = await change_unnoticed(scene, change_destination, "a")
        async for _ in admin.RedriveDeadLetters(pb.RedriveDeadLettersRequest(destination="a")):
            pass

        for record in RECORDS:
            request = pb.PeekMessagesRequest(destination="a", key=record["key"])
            (found,) = (await admin.PeekMessages(request)).messages
            assert "spillway-redriven" in found.message.headers

    Scene(script, 3).run()

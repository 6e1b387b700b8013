"""Tests that a client finds its own change in its next call, also if that call is forwarded to a
shard's leader that has not heard of the change yet."""

import asyncio

import pytest
from spillway.broker.core.queue_names import encode_subject
from spillway.contract.hashing import shard_of_tenant
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.signing_pb2 import RotateSigningSecretRequest

from tests.simulation.cluster.test_freshness import Scene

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


def test_a_tenants_secret_can_be_rotated_right_after_its_destination_is_created():
    async def script(scene):
        admin, tenant = await change_unnoticed(scene, create_destination, "new")
        request = RotateSigningSecretRequest(destination="new", tenant=tenant)
        assert (await admin.RotateSigningSecret(request)).signing_secret

    Scene(script, 3).run()


@pytest.mark.parametrize(
    ("change", "name"), [(create_destination, "new"), (change_destination, "a")]
)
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

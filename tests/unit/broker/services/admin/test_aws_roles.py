"""Tests who may set `http.aws`, and the external ids that nodes choose."""

from __future__ import annotations

import json

import pytest
from spillway.broker.core import directory as d
from spillway.broker.core import features
from spillway.broker.core.directory.items import FORMER_IDS_MAX
from spillway.broker.services.admin.convert.aws_roles import AwsRoles
from spillway.contract.http.sealed import Owner
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Endpoint

from tests.unit.broker.node_world import Refused

SQS, OWN = "https://sqs.eu-west-1.amazonaws.com/", "https://sqs.us-east-1.amazonaws.com/"
ROLE, OTHER = (
    {"role_arn": f"arn:aws:iam::123456789012:role/{name}"} for name in ("events", "other")
)
LOGIN = {"token_url": "https://acme.example/token", "client_id": "acme"}


@pytest.fixture
async def world(leader):
    leader.node.meta.directory.identity = d.Identity("cluster", 1)
    await lend(leader)
    return leader


async def lend(world, **http):
    return await world.admin(
        "UpdateDestination",
        pb.UpdateDestinationRequest(
            destination={
                "name": "d",
                "http": {"url": SQS, **http},
                "policy": {"tenant_endpoints_max": 2},
            }
        ),
    )


async def patch(world, *mask, name="t", customer=True, **http):
    request = pb.PatchTenantsRequest(
        destination="d",
        tenants=[{"name": name, "http": http}],
        update_mask=mask,
        as_customer=customer,
    )
    return (await world.admin("PatchTenants", request)).changes[0]


async def stored(world, name="t"):
    return (
        await world.admin("GetTenant", pb.GetTenantRequest(destination="d", tenant=name))
    ).tenant.http


def id_in(directory, *owner):
    http = Endpoint(aws=ROLE)
    AwsRoles(lambda: directory).assign(Owner(*owner), http, Endpoint(), "")
    return http.aws.external_id


def test_during_an_upgrade_ids_are_those_that_older_leaders_derive():
    """Customers have them in their trust policies, so they also outlast any number of restores."""
    one, other = d.Directory(), d.Directory()
    one.identity, other.identity = d.Identity("one", 1), d.Identity("other", 1)
    ids = [
        id_in(one, "d", "t"),
        id_in(one, "d"),
        id_in(one, "d", ""),
        id_in(one, "d", "t#2"),
        id_in(one, "e", "t"),
        id_in(other, "d", "t"),
    ]
    assert len(set(ids)) == len(ids) and ids[0] == "spillway-93eaf7542aab6253a1b4dbd964081e70"
    for number in range(FORMER_IDS_MAX + 2):
        before, one = one.identity, d.Directory()
        one.load(iter([d.restored_identity_row(before, f"restored{number}")]))
        assert id_in(one, "d", "t") == ids[0]
        assert one.identity.former[0] == before.cluster_id and len(one.identity.former) == min(
            number + 1, FORMER_IDS_MAX
        )


async def test_an_id_outlasts_the_upgrade_but_not_its_owner(world):
    """Whoever gets the name of a deleted tenant or destination cannot assume its role."""
    directory = world.node.meta.directory

    async def ids(role):
        await patch(world, customer=False, aws=role)
        made = await lend(world, aws=role)
        return (await stored(world)).aws.external_id, made.destination.http.aws.external_id

    directory.level = features.RANDOM_EXTERNAL_IDS - 1
    seen = [*await ids(ROLE)]
    assert seen == [id_in(directory, "d", "t"), id_in(directory, "d")]
    directory.level = features.RANDOM_EXTERNAL_IDS
    assert [*await ids(OTHER)] == seen
    for _ in range(2):
        deletion = pb.DeleteTenantsRequest(destination="d", tenants=["t"], remove=["http"])
        await world.admin("DeleteTenants", deletion)
        await world.admin("DeleteDestination", pb.DeleteDestinationRequest(name="d"))
        again = pb.CreateDestinationRequest(destination={"name": "d", "http": {"url": SQS}})
        await world.admin("CreateDestination", again)
        seen += await ids(ROLE)
    assert len(set(seen)) == 6


async def test_a_dry_run_shows_no_id_that_the_change_would_not_store(world):
    tenants = [{"name": name, "http": {"url": OWN, "aws": ROLE}} for name in ("t#2", "t")]
    request = pb.PatchTenantsRequest(destination="d", tenants=tenants, validate_only=True)
    tried = await world.admin(
        "ValidateDefinitions",
        pb.ValidateDefinitionsRequest(destinations=[{"name": "e", "http": tenants[0]["http"]}]),
    )
    for result in (*(await world.admin("PatchTenants", request)).changes, *tried.verdicts):
        assert '"ID_CHOSEN_WHEN_APPLIED"' in result.warnings[0]
    request.validate_only = False
    await world.admin("PatchTenants", request)
    (shared,) = {(await stored(world, name)).aws.external_id for name in ("t", "t#2")}
    assert shared.startswith("spillway-")


async def test_nobody_can_set_an_id(world):
    """A customer's further endpoint has the same, and a change that repeats a role says nothing."""
    (warning,) = (await patch(world, aws=ROLE)).warnings
    acme = (await stored(world)).aws.external_id
    assert json.loads(warning.partition("policy: ")[2])["Statement"][0]["Condition"] == {
        "StringEquals": {"sts:ExternalId": acme}
    }
    again = await patch(world, "http.aws", aws=ROLE)
    assert not again.warnings and not again.differences
    await patch(world, name="t#2", url=OWN, aws=ROLE)
    assert (await stored(world, "t#2")).aws.external_id == acme

    for customer in True, False:
        await patch(world, name="rival", customer=customer, aws={**ROLE, "external_id": acme})
        await patch(
            world,
            "http.aws.external_id",
            name="rival",
            customer=customer,
            aws={"external_id": acme},
        )
        assert (await stored(world, "rival")).aws.external_id not in ("", acme)
    made = await lend(world, aws={**ROLE, "external_id": acme})
    assert (
        made.destination.http.aws.external_id not in ("", acme)
        and made.destination.http.aws.external_id in made.warnings[0]
    )
    assert not (await lend(world, aws={"external_id": acme})).destination.http.aws.external_id


async def test_a_dry_run_shows_the_destination_with_its_id(world):
    """So a file without the id is reported as unchanged."""
    made = await lend(world, aws=ROLE)
    tried = await world.admin(
        "ValidateDefinitions",
        pb.ValidateDefinitionsRequest(
            destinations=[
                {
                    "name": "d",
                    "http": {"url": SQS, "aws": ROLE},
                    "policy": {"tenant_endpoints_max": 2},
                }
            ]
        ),
    )
    assert tried.verdicts[0].http == made.destination.http


async def test_a_role_stays_the_customers_until_an_operator_replaces_it(world):
    await patch(world, aws=ROLE)
    await patch(world, customer=False, aws={"region": "us-east-1"})
    assert (await stored(world)).set_by_customer == ["aws"]
    await patch(world, customer=False, aws=OTHER)
    assert not (await stored(world)).set_by_customer


@pytest.mark.parametrize(
    ("destination", "operator", "mask", "wanted", "field"),
    [
        # The dispatcher's own credentials
        ({}, {}, (), {"aws": {}}, "aws.role_arn"),
        ({}, {}, (), {"url": OWN, "aws": {"service": "iam"}}, "aws.role_arn"),
        ({}, {"aws": ROLE, "set_by_customer": ["aws"]}, ("http.aws.role_arn",), {}, "aws.role_arn"),
        # Replacing, changing or moving the operator's login
        ({"aws": {}}, {}, (), {"aws": ROLE}, "aws"),
        ({"aws": {}}, {}, (), {"oauth2": LOGIN}, "oauth2"),
        ({"aws": {}}, {}, (), {"headers": {"Authorization": "mine"}}, 'headers["authorization"]'),
        ({"oauth2": LOGIN}, {}, (), {"aws": ROLE}, "aws"),
        ({}, {"aws": ROLE}, ("http.aws",), {}, "aws"),
        ({}, {"aws": ROLE}, (), {"aws": {"service": "iam"}}, "aws"),
        ({}, {"aws": {}}, (), {"url": OWN}, "aws"),
        # Choosing the operation
        (
            {"aws": {}},
            {},
            (),
            {"headers": {"X-Amz-Target": "AmazonSQS.PurgeQueue"}},
            'headers["x-amz-target"]',
        ),
        (
            {},
            {"aws": ROLE},
            (),
            {"headers": {"X_Amz_Target": "AmazonSQS.PurgeQueue"}},
            'headers["x_amz_target"]',
        ),
    ],
)
async def test_a_customer_gets_no_use_of_the_operators_login(
    world, destination, operator, mask, wanted, field
):
    await lend(world, **destination)
    await patch(world, customer=False, **operator)
    before = await stored(world)
    with pytest.raises(Refused, match="PERMISSION_DENIED") as refused:
        await patch(world, *mask, **wanted)
    assert (
        refused.value.details.startswith(f"tenants[0].http.{field}: ")
        and await stored(world) == before
    )


@pytest.mark.parametrize(
    ("http", "error"),
    [
        ({"aws": {}, "oauth2": LOGIN}, "aws: sets the Authorization"),
        ({"aws": {}, "headers": {"authorization": "a"}}, "aws: sets the"),
        ({"aws": {}, "url": SQS.replace("//", "//a:b@")}, "aws: sets the"),
        ({"aws": {}, "url": "https://a.example/"}, "aws: needs service"),
        ({"aws": {"region": "eu-west-1\r\nA: b"}}, "aws.region: must have"),
        ({"aws": {"service": "a/b"}}, "aws.service: must have"),
        ({"aws": {"role_arn": "arn:aws:iam::123456789012:user/me"}}, "aws.role_arn: is not"),
    ],
)
async def test_what_cannot_work_is_refused(world, http, error):
    for change in (lambda: lend(world, **http), lambda: patch(world, customer=False, **http)):
        with pytest.raises(Refused, match=rf"INVALID_ARGUMENT: \S+http\.{error}"):
            await change()


async def test_an_operator_is_told_that_a_tenants_url_gets_the_signature(world):
    await lend(world, aws={})
    assert "(AWS signature)" in (await patch(world, customer=False, url=OWN)).warnings[0]

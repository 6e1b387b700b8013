"""Tests authentication at AWS with a real node, the dispatcher's program, botocore, and moto, which
checks signatures and trust."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from urllib.parse import urlencode

import pytest
from spillway.cli import main
from spillway.client import (
    AwsLogin,
    Client,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    Record,
    Tenant,
)

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.dispatcher.aws_server import PRINCIPAL, REGION, aws_server, role_arn
from tests.upgrade.processes import SPILLWAY
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("aws")  # one process runs all tests that share the servers

POLICY = DeliveryPolicy(backoff_base=0.2, backoff_cap=0.5)


class Site:
    """Has a node, a dispatcher and AWS."""

    def __init__(self, nodes, aws):
        self.addresses, self.log, self.aws = (
            nodes.addresses,
            nodes.directory / "dispatcher.log",
            aws,
        )
        self.sqs = aws.client("sqs")

    def target(self, **fields):
        return HttpTarget(
            self.aws.url,
            allow_private_addresses=True,
            content_type="application/x-amz-json-1.0",
            headers={"X-Amz-Target": "AmazonSQS.SendMessage"},
            **fields,
        )

    async def received(self, queue):
        """Waits for the next message of a queue in SQS, and returns its body."""
        found = []

        async def some():
            found.extend(
                (
                    await asyncio.to_thread(
                        self.sqs.receive_message, QueueUrl=queue, VisibilityTimeout=600
                    )
                ).get("Messages", ())
            )
            return bool(found)

        await until(some, "a message in SQS")
        return found[0]["Body"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("aws")
    nodes = ClusterProcesses(directory, 1, ["--shards", "1", "--aws-principal", PRINCIPAL])
    try:
        nodes.start()
        with aws_server(directory) as aws:
            made = Site(nodes, aws)
            with (
                made.log.open("wb") as log,
                subprocess.Popen(
                    [
                        *SPILLWAY,
                        "dispatch",
                        "--aws-access",
                        "all",
                        "--log-level",
                        "debug",
                        "--address",
                        nodes.addresses[0],
                    ],
                    env=aws.environment,
                    stderr=log,
                ) as dispatcher,
            ):
                try:
                    yield made
                finally:
                    dispatcher.terminate()
    finally:
        nodes.end()


@pytest.fixture
async def client(site):
    async with Client(site.addresses) as made:
        yield made


async def send(client, destination, tenant, payload, **headers):
    async with client.producer() as producer:
        await producer.send_many([Record(destination, payload, tenant, "key", headers=headers)])


def to_sqs(queue, text):
    return json.dumps({"QueueUrl": queue, "MessageBody": text}).encode()


async def parked(client, destination, tenant, words):
    """Waits until a tenant is parked for a reason with some words."""

    async def found():
        return any(
            [
                gate.tenant == tenant and words in str(gate.last_failure)
                async for gate in client.admin.list_gates(destination)
            ]
        )

    await until(found, f"{tenant} is parked: {words}")


async def test_the_dispatchers_own_credentials_sign(site, client):
    """The producer's headers would empty the queue, or choose another protocol."""
    queue = site.sqs.create_queue(QueueName="own")["QueueUrl"]
    await client.admin.create_destination(
        Destination("own", POLICY, site.target(aws=AwsLogin("sqs", REGION)))
    )
    await send(
        client,
        "own",
        "acme",
        to_sqs(queue, "grüße"),
        **{
            "x-amz-target": "AmazonSQS.PurgeQueue",
            "Content-Type": "text/plain",
            "X-Amz-Security-Token": "other",
            "Authorization": "other",
        },
    )
    assert await site.received(queue) == "grüße"


async def test_the_query_is_signed(site, client):
    queue = site.sqs.create_queue(QueueName="query")["QueueUrl"]
    await client.admin.create_destination(
        Destination(
            "query",
            POLICY,
            HttpTarget(
                f"{site.aws.url}/?z=1&a=%2F",
                allow_private_addresses=True,
                content_type="application/x-www-form-urlencoded",
                aws=AwsLogin("sqs", REGION),
            ),
        )
    )
    await send(
        client,
        "query",
        "acme",
        urlencode({"Action": "SendMessage", "QueueUrl": queue, "MessageBody": "form"}).encode(),
    )
    assert await site.received(queue) == "form"


async def test_a_role_serves_only_the_tenant_that_it_trusts(site, client, tmp_path, capsys):
    """The policy that the command prints is pasted as it is. A rival who names the same role, with
    its external id, is parked alone."""
    queue = site.sqs.create_queue(QueueName="roles")["QueueUrl"]
    await client.admin.create_destination(Destination("roles", POLICY, site.target()))
    file = tmp_path / "tenants.toml"
    file.write_text(
        f'[[tenant]]\nname = "acme"\n'
        f'http.aws = {{service = "sqs", region = "{REGION}", role_arn = "{role_arn("acme")}"}}\n'
    )

    async def apply():
        assert (
            await asyncio.to_thread(
                main.main,
                ["tenant", "apply", "roles", "-f", str(file), "--address", *site.addresses],
            )
            == 0
        )
        return "".join(capsys.readouterr())

    site.aws.create_role("acme", re.search(r"trust policy: (\{.*\})", await apply())[1])
    assert "trust policy" not in await apply()

    login = (await client.admin.get_tenant("roles", "acme")).http.aws
    await client.admin.update_tenants("roles", [Tenant("rival", Endpoint(aws=login))])
    await send(client, "roles", "rival", to_sqs(queue, "rival"))
    await parked(
        client,
        "roles",
        "rival",
        (await client.admin.get_tenant("roles", "rival")).http.aws.external_id,
    )
    await send(client, "roles", "acme", to_sqs(queue, "acme"))
    assert await site.received(queue) == "acme"
    assert not re.search(
        f"(?i)security-token|Credential=|{re.escape(site.aws.environment['AWS_SECRET_ACCESS_KEY'])}",
        site.log.read_text(),
    )


async def test_a_customer_cannot_use_a_role_that_accepts_any_id(site, client):
    site.aws.create_role(
        "open",
        json.dumps(
            {
                "Version": "2012-10-17",
                "Statement": [
                    {"Effect": "Allow", "Principal": {"AWS": PRINCIPAL}, "Action": "sts:AssumeRole"}
                ],
            }
        ),
    )
    await client.admin.create_destination(Destination("open", POLICY, site.target()))
    await client.admin.update_tenants(
        "open",
        [
            Tenant(
                "acme",
                Endpoint(aws=AwsLogin("sqs", REGION, role_arn("open")), set_by_customer=("aws",)),
            )
        ],
    )
    await send(client, "open", "acme", b"{}")
    await parked(client, "open", "acme", "accepts any external id")

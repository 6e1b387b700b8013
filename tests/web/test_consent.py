"""Tests with real processes that a Segment event is kept from the tools that it refuses, however it
comes."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from dataclasses import replace

import pytest
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    HttpMapping,
    HttpTarget,
    InvalidArgument,
    Record,
    Route,
    RouteTarget,
)

from tests.web.server import running

pytestmark = pytest.mark.xdist_group("web-consent")

HTTP = HttpTarget("http://127.0.0.1:1/", allow_private_addresses=True)  # no dispatcher runs
SAYINGS = {
    "usual": {"integrations": {}},
    "no ads": {"integrations": {"Facebook Pixel": False}},
    "only crm": {"integrations": {"All": False, "CRM": True}},
    "none": {"integrations": {"All": False}},
    "no consent": {"context": {"consent": {"categoryPreferences": {"Advertising": False}}}},
    "last": {},
}
WANTED = {
    "ads": ["usual", "last"],
    "crm": ["usual", "no ads", "only crm", "no consent", "last"],
    "archive": list(SAYINGS),
}
USERS = [f"user-{n}" for n in range(6)]  # so that each node leads the shard of some


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with running(tmp_path_factory.mktemp("consent"), 3) as made:
        yield made


@pytest.fixture
async def client(hub):
    async with Client(hub.nodes.addresses[0]) as made:
        yield made


@pytest.fixture
def run(hub, command_line):
    async def succeed(*arguments):
        address = hub.nodes.addresses[0]
        code, _, err = await asyncio.to_thread(command_line, *arguments, "--address", address)
        assert code == 0, err

    return succeed


async def tools(client, name):
    for one in (
        Destination(
            f"{name}-ads",
            DeliveryPolicy(segment_names=("Facebook Pixel",), consent_categories=("Advertising",)),
            HTTP,
        ),
        Destination(f"{name}-crm", DeliveryPolicy(segment_names=("CRM",))),
        Destination(f"{name}-archive"),
    ):
        await client.admin.create_destination(one)


def events(user):
    return [
        {"type": "track", "userId": user, "messageId": f"{user} {name}", "event": name, **said}
        for name, said in SAYINGS.items()
    ]


async def by_segment(hub, client, destination):
    for _ in range(2):  # the repetition is neither stored nor counted
        batch = [one for user in USERS for one in events(user)]
        assert (
            hub.request(
                f"/segment/{destination}/acme/v1/batch", json.dumps({"batch": batch}).encode()
            )[0]
            == 200
        )


async def by_producer(hub, client, destination):
    async with client.producer() as producer:
        # A request of one kind may take the short way.
        for column in zip(*map(events, USERS), strict=True):
            await producer.send_many(
                [
                    Record(destination, json.dumps(one).encode(), "acme", one["userId"])
                    for one in column
                ]
            )


@pytest.mark.parametrize(
    ("send", "routed"),
    [
        (by_segment, True),
        (by_producer, False),
        pytest.param(by_segment, False, marks=pytest.mark.long),
        pytest.param(by_producer, True, marks=pytest.mark.long),
    ],
)
async def test_a_tool_gets_only_what_it_may_have_and_the_rest_is_counted(hub, client, send, routed):
    name = f"{send.__name__}-{routed}"
    await tools(client, name)
    if routed:
        await client.admin.create_route(
            Route(name, tuple(RouteTarget(f"{name}-{tool}") for tool in WANTED))
        )
    for destination in [name] if routed else [f"{name}-{tool}" for tool in WANTED]:
        await send(hub, client, destination)

    for tool, wanted in WANTED.items():
        destination, got = f"{name}-{tool}", {}
        assert (await client.admin.destination_stats(destination)).messages == len(wanted) * len(
            USERS
        )
        async with client.consumer(destination) as consumer:
            for _ in range(len(wanted) * len(USERS)):
                message = await consumer.next_message(30)
                got.setdefault(message.key, []).append(json.loads(message.payload)["event"])
                message.ack()
        assert got == dict.fromkeys(USERS, wanted)
        counted = sum(
            [one.discarded async for one in client.admin.delivery_counts(destination, "acme")]
        )
        assert counted == (len(SAYINGS) - len(wanted)) * len(USERS)


@pytest.mark.parametrize(
    "way", ["direct", pytest.param("route", marks=pytest.mark.long), "subscription"]
)
async def test_each_tenant_is_judged_by_its_own_categories_on_every_node(hub, client, run, way):
    await tools(client, way)
    ads, source = f"{way}-ads", f"{way}-ads" if way == "direct" else way
    if way != "direct":
        await client.admin.create_route(
            Route(way, (RouteTarget(ads, by_subscription=way == "subscription"),))
        )
    for tenant in ("acme", "beta") if way == "subscription" else ():
        await client.admin.subscribe(way, tenant, ads)

    async def reasons(turn, tenant):
        """Sends each user's event with each consent, and returns why the two kinds were left
        out."""
        for address, user in zip(hub.nodes.addresses * 2, USERS, strict=True):
            async with Client(address) as near, near.producer() as producer:
                await producer.send_many(
                    [
                        Record(
                            source,
                            json.dumps(
                                {
                                    "type": "track",
                                    "event": f"{turn} {name}",
                                    "context": {"consent": {"categoryPreferences": {name: True}}},
                                }
                            ).encode(),
                            tenant,
                            user,
                        )
                        for name in ("Advertising", "C0004")
                    ]
                )
        return [
            Counter(
                [
                    one.reason
                    async for one in client.admin.list_deliveries(
                        tenant, destinations=[ads], event_name=f"{turn} {name}"
                    )
                ]
            )
            for name in ("Advertising", "C0004")
        ]

    def lacks(category):
        return {f'the event does not mention the consent category "{category}"': len(USERS)}

    for turn, category in enumerate(("C0004", "")):
        await run("tenant", "apply", ads, "acme", f"--consent-category={category}")
        assert await reasons(turn, "acme") == (
            [lacks("C0004"), {}] if category else [{}, lacks("Advertising")]
        )
    assert await reasons(0, "beta") == [{}, lacks("Advertising")]
    assert (await client.admin.destination_stats(ads)).messages == 3 * len(USERS)


async def test_what_a_batch_says_holds_for_its_events(hub, client):
    await tools(client, "batch")
    body = {
        "integrations": {"All": False},
        "batch": [{"userId": "ada"}, {"userId": "ada", "integrations": {"CRM": True}}],
    }
    assert hub.request("/segment/batch-crm/acme/v1/batch", json.dumps(body).encode())[0] == 200
    assert (await client.admin.destination_stats("batch-crm")).messages == 1


async def test_a_recipe_brings_the_fields_and_options_replace_them(client, run):
    async def applied(*options):
        await run("destination", "apply", *options)
        policy = (await client.admin.get_destination("amplitude")).policy
        return policy.segment_names[:1], policy.consent_categories, policy.segment_all

    assert await applied(
        "--recipe", "amplitude", "--set=api_key=k", "--url", HTTP.url, "--allow-private"
    ) == (("Amplitude",), ("Analytics",), "")
    assert await applied(
        "amplitude",
        "--segment-name=",
        "--consent-category=C1",
        "--consent-category=C2",
        "--segment-all=ignore",
    ) == ((), ("C1", "C2"), "ignore")


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("segment_names", ("",)),
        ("segment_names", "Ads"),
        ("consent_categories", ("a",) * 17),
        ("segment_all", "yes"),
    ],
)
async def test_a_bad_value_is_refused_with_its_field(client, field, value):
    with pytest.raises(InvalidArgument, match=field):
        await client.admin.create_destination(Destination("bad", DeliveryPolicy(**{field: value})))


async def test_a_warehouse_from_before_there_were_fields_for_it_keeps_every_event(client):
    mapping = HttpMapping(query='{"query": "INSERT INTO events FORMAT JSONEachRow"}')
    await client.admin.create_destination(Destination("older", http=replace(HTTP, mapping=mapping)))
    await by_producer(None, client, "older")
    assert (await client.admin.destination_stats("older")).messages == len(SAYINGS) * len(USERS)

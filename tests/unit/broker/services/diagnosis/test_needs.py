"""Tests what nodes make of a destination's declaration: their warnings, and what DescribeTenant
says."""

from __future__ import annotations

import json
from unittest.mock import AsyncMock

import msgspec
import pytest
from spillway.broker.core import directory as d
from spillway.broker.core.access import MANAGE, READ, Scope
from spillway.broker.core.policy import Policy, as_stored
from spillway.broker.services.admin.convert.aws_roles import AwsRoles
from spillway.broker.services.admin.convert.changed_tenant import TenantEdit, stored_settings
from spillway.broker.services.admin.convert.destination import destination_proto, parse_destination
from spillway.broker.services.admin.convert.patches import WHOLE
from spillway.broker.services.admin.convert.sealing import Sealer
from spillway.broker.services.diagnosis.needs import Needs
from spillway.cli.commands.secret.resealing import _Pass
from spillway.client import DeliveryPolicy, Destination, HttpTarget, Need, NeedChoice, Tenant
from spillway.client import Endpoint as ClientEndpoint
from spillway.client.admin.convert import destination_from_pb, destination_to_pb, from_pb, ignored
from spillway.client.files.field_texts import with_texts
from spillway.client.files.policy_changes import compared
from spillway.client.files.policy_export import destination_table
from spillway.client.files.policy_file import parse_destination as from_table
from spillway.client.files.recipes import read_filled, recipe
from spillway.client.model import Setup, TenantDestination
from spillway.contract.http.sealed import is_sealed
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Endpoint
from spillway.v1.portal_pb2 import SendTestEventRequest

from tests.golden import golden
from tests.http_recipes import http_recipes
from tests.protections import ALL_PROTECTIONS
from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.diagnosis.test_tenant_overview import described, token
from tests.unit.contract.test_sealed import KEY

URL = "https://tool.example/"
NEEDS = {
    "values.api_key": {"label": "API key"},
    "values.channel": {"secret": False},
    "headers.X-Region": {"required": False},
}
HTTP = {"url": URL, "batch": {"wrapper": '{"k": "${api_key}", "c": "${channel}", "e": ${events}}'}}
REGIONS = [{"value": "us", "label": "United States"}, {"value": "eu"}]
CHANNEL = {"secret": False, "choices": REGIONS, "default": "us"}
DESCRIBED = {
    "category": "Analytics",
    "sends": ["Track calls, as events"],
    "needs": NEEDS | {"values.channel": CHANNEL},
}
SHARED = {"url": "https://tool.example", "region": "eu-west-1"}
OF_CUSTOMERS = {
    "amplitude": ["values.api_key"],
    "mixpanel": ["values.token"],
    "slack": ["values.channel", "values.event_names", "values.token"],
    "hubspot": ["oauth2"],
    "meta-conversions": ["values.access_token", "values.pixel_id"],
    "elasticsearch": ["url", "headers.Authorization"],
    "clickhouse": ["url", "headers.X-ClickHouse-Key", "headers.X-ClickHouse-User"],
    "sqs-fifo": ["aws", "values.queue_url"],
    "kinesis": ["aws", "values.stream"],
    "firehose": ["aws", "values.stream"],
}


@pytest.fixture
async def world(leader):
    await leader.change(policy={"title": "Tool", "needs": NEEDS}, http=HTTP)
    await leader.admin(
        "CreateRoute",
        pb.CreateRouteRequest(
            route={"source": "track", "targets": [{"destination": "d", "by_subscription": True}]}
        ),
    )
    return leader


async def subscribe(world, **subscription):
    request = pb.PatchTenantsRequest(
        destination="track", tenants=[{"name": "acme", "subscriptions": {"d": subscription}}]
    )
    return list((await world.admin("PatchTenants", request)).changes[0].warnings)


async def entry(world):
    return (await described(world, "acme", "d")).destinations[0]


def of_recipe(name, **blanks):
    found = recipe(name)
    return from_table(
        read_filled(
            found.path, {blank: blanks.get(blank, SHARED.get(blank, "x")) for blank in found.blanks}
        )
    )


def stored(destination):
    return parse_destination(destination_to_pb(destination))


async def test_a_misspelt_name_is_warned_of_with_the_right_one(world):
    said = await subscribe(
        world,
        http={
            "values": {"apikey": "hush", "channel": "C1", "colour": "red"},
            "headers": {"X-Trace": "1"},
        },
    )
    assert [golden(one).partition(":")[0] for one in said] == [
        f"subscriptions.d.http.values.{name}" for name in ("apikey", "colour", "api_key")
    ]
    change = await world.set_tenant("acme", http={"values": {"API_KEY": "hush", "channel": "C1"}})
    assert "did you mean http.values.api_key?" in change.warnings[0] and (
        await entry(world)
    ).missing == ["values.api_key"]


async def test_settings_and_subscription_may_come_in_either_order(world):
    assert len(await subscribe(world)) == 2 and not await subscribe(world, disabled=True)
    assert (await entry(world)).missing == ["values.api_key", "values.channel"]
    assert not (
        await world.set_tenant("acme", http={"values": {"api_key": "hush", "channel": "C1"}})
    ).warnings
    assert not await subscribe(world) and not (await entry(world)).missing


async def test_a_customer_reads_only_what_is_not_secret(world):
    await subscribe(
        world,
        http={"values": {"api_key": "hush", "channel": "C1"}, "headers": {"x-region": "hush"}},
    )
    token(world, Scope(READ, "*", "acme"), Scope(MANAGE, "*", "acme"))
    found = from_pb(TenantDestination, await entry(world))
    assert found.setup.title == "Tool" and [
        (one.label, one.given, one.value) for one in found.setup.needs
    ] == [("API key", True, ""), ("channel", True, "C1"), ("X-Region", True, "")]


def test_a_value_that_is_not_secret_is_not_sealed():
    known = parse_destination(pb.Destination(name="d", policy={"needs": NEEDS}, http=HTTP))
    sealer = Sealer(KEY.text, AwsRoles(d.Directory))
    item = TenantEdit(
        "t", known, pb.Tenant(name="acme", http={"values": {"api_key": "hush", "channel": "C1"}})
    )
    values = Endpoint.FromString(
        stored_settings(sealer, item, pb.PatchTenantsRequest(), WHOLE, None).endpoint
    ).values
    assert is_sealed(values["api_key"]) and values["channel"] == "C1"


async def test_without_a_declaration_nothing_is_warned_of(world):
    await world.admin(
        "UpdateDestination",
        pb.UpdateDestinationRequest(
            destination={"name": "d", "http": HTTP}, remove=ALL_PROTECTIONS
        ),
    )
    assert not await subscribe(world, http={"values": {"apikey": "hush"}})
    assert not (await entry(world)).HasField("setup") and not (await entry(world)).missing


@pytest.mark.parametrize(
    ("policy", "error"),
    [
        ({"needs": {"api_key": {}}}, "api_key.*values.NAME"),
        ({"needs": {"headers.Host": {}}}, "set by the dispatcher"),
        ({"needs": {"headers.A": {}, "headers.a": {}}}, "only in case"),
        ({"needs": {"aws": {}, "oauth2": {}}}, "only one kind of authentication"),
        ({"needs": {"url": {"label": "x" * 101}}}, "label.*100"),
        ({"sample_event": "x" * 4097}, "sample_event.*4"),
        ({"icon": "https://crm.example/logo.png"}, "icon.*data URL"),
        ({"icon": "data:text/html;base64,PGI+"}, "icon.*data URL"),
        ({"icon": "data:image/png;base64,é"}, "icon.*base64"),
        ({"icon": "data:image/png;base64,PGI+"}, "icon.*PNG"),
        ({"icon": "<svg/>"}, "icon.*xmlns"),
        ({"icon": "<" * 32769}, "icon.*32"),
        ({"needs": {f"values.v{i}": {} for i in range(33)}}, "needs.*32"),
        ({"category": "x" * 101}, "category.*100"),
        ({"sends": ["x"] * 65}, "sends.*64"),
        ({"sends": ["x", "é" * 251]}, r"sends\[1\].*500"),
        ({"sends": ["a\nb"]}, r"sends\[0\]: must be one line"),
        ({"needs": {"url": CHANNEL}}, "choices: .*only for values.NAME"),
        ({"needs": {"values.a": {"choices": REGIONS}}}, "choices: .*set secret to false"),
        ({"needs": {"headers.A": {"default": "a"}}}, "default: .*set secret to false"),
        ({"needs": {"values.a": CHANNEL | {"default": "US"}}}, "default: 'US' is not the value"),
        ({"needs": {"values.a": CHANNEL | {"choices": REGIONS * 2}}}, r"\[2\].value: 'us' .*twice"),
        ({"needs": {"values.a": CHANNEL | {"choices": [{"label": "A"}]}}}, "value: is empty"),
        ({"needs": {"values.a": CHANNEL | {"choices": REGIONS * 151}}}, "choices.*300"),
        (
            {
                "needs": {
                    f"values.v{i}": {
                        "secret": False,
                        "choices": [{"value": f"{n:200}"} for n in range(300)],
                    }
                    for i in range(3)
                }
            },
            "bytes of choices",
        ),
    ],
)
async def test_a_wrong_declaration_is_refused(leader, policy, error):
    with pytest.raises(Refused, match=error):
        await leader.change(policy=policy, http=HTTP)


async def test_needs_take_an_http_target(leader):
    with pytest.raises(Refused, match="needs: apply only to HTTP requests"):
        await leader.change(policy={"needs": NEEDS})


@pytest.mark.parametrize(
    "icon",
    [
        '\ufeff<?xml version="1.0"?>\n<svg xmlns="http://www.w3.org/2000/svg"/>\n',
        "data:image/png;base64,iVBORw0K\nGgo=\n",
    ],
)
async def test_an_icon_is_stored_as_given(leader, icon):
    directory = leader.node.meta.directory
    await leader.change(policy={"icon": icon})
    assert directory.destinations["d"].policy.icon == icon


@pytest.mark.parametrize(
    "policy",
    [
        {"category": "Analytics"},
        {"sends": ["Track calls"]},
        {"needs": {"values.a": {"secret": False, "choices": REGIONS}}},
        {"needs": {"values.a": {"secret": False, "default": "a"}}},
    ],
)
async def test_categories_and_choices_are_stored(leader, policy):
    directory = leader.node.meta.directory
    await leader.change(policy=policy, http=HTTP)
    kept = directory.destinations["d"].policy
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(as_stored(kept)), type=Policy) == kept


def test_a_need_without_choices_is_stored_as_earlier_versions_read_it():
    policy = parse_destination(pb.Destination(name="d", policy={"needs": NEEDS}, http=HTTP)).policy
    needs = msgspec.msgpack.decode(msgspec.msgpack.encode(as_stored(policy)))[-1]
    assert needs["values.api_key"] == ["API key", "", True, True]


async def test_a_form_gets_the_category_the_choices_and_the_default(world):
    await world.change(policy=DESCRIBED, http=HTTP)
    for values in ({}, {"channel": "eu"}):
        if values:
            await subscribe(world, http={"values": values})
        setup = from_pb(Setup, (await entry(world)).setup)
        (channel,) = (need for need in setup.needs if need.part == "values.channel")
        assert (setup.category, setup.sends) == ("Analytics", ("Track calls, as events",))
        assert channel.choices == (NeedChoice("us", "United States"), NeedChoice("eu", "eu"))
        assert (channel.default, channel.value) == ("us", values.get("channel", ""))


@pytest.mark.parametrize(
    ("value", "warning"),
    [
        ("eu", ""),
        ("EU", "did you mean 'eu'?"),
        ("united states", "did you mean 'us'?"),
        ("asia", "'us', 'eu'"),
    ],
)
async def test_a_value_that_is_no_choice_is_warned_of(world, value, warning):
    await world.change(policy=DESCRIBED, http=HTTP)
    said = await subscribe(world, http={"values": {"api_key": "hush", "channel": value}})
    assert len(said) == bool(warning)
    for text in map(golden, said):
        assert text.startswith("subscriptions.d.http.values.channel: ") and text.endswith(warning)


def test_what_an_older_node_drops_of_a_declaration_is_warned_of():
    older, sent = (
        pb.Destination(name="d", policy={"needs": {"values.region": {"host": host}}})
        for host in (False, True)
    )
    [warning] = ignored(sent, older)
    assert warning.startswith('destination.policy.needs["values.region"].host: the node is too old')
    assert ignored(sent, sent) == []


def test_changes_of_choices_and_of_sentences_with_commas_are_found():
    def declared(sends, choice):
        needs = {"values.a": Need(secret=False, choices=(NeedChoice("us"), choice))}
        return Destination("d", DeliveryPolicy(sends=sends, needs=needs))

    old = declared(("Pages, screens",), NeedChoice("eu"))
    new = declared(("Pages", "screens"), NeedChoice("eu", "Europe"))
    assert compared(old, new, False)[1] == {
        "needs.values.a.choices": ("us, eu", "us, eu=Europe"),
        "sends": ('"Pages, screens"', "Pages, screens"),
    }
    assert with_texts(old, {"sends": "A, as B\nC\n"}).policy.sends == ("A, as B", "C")


async def test_a_test_event_is_the_sample_with_its_own_id_and_time(leader):
    await leader.change(policy={"sample_event": '{"id": "${id}", "at": "${now}"}'})
    times = set()
    consumer = leader.consumer(10)
    for _ in range(2):
        sent = await leader.admin(
            "SendTestEvent", SendTestEventRequest(destination="d", tenant="t")
        )
        (run,) = await leader.drain(consumer)
        event = json.loads(run.messages[0].message.payload)
        assert event["id"] == sent.message_id
        times.add(event["at"])
        leader.tick(1000)
    assert len(times) == 2


def test_a_declaration_survives_the_protocol_and_an_export():
    needs = {"url": Need("Address", "Yours", secret=False), "values.a": Need(required=False)}
    choices = NeedChoice("us", "United States"), NeedChoice("eu")
    needs["values.b"] = Need(secret=False, choices=choices, default="eu")
    given = Destination(
        "d",
        DeliveryPolicy(
            title="T",
            description="D",
            sample_event="{}",
            needs=needs,
            category="C",
            sends=("A, B",),
        ),
        HttpTarget(url_per_tenant=True, concurrency_max="auto"),
    )
    back = from_table(destination_table(destination_from_pb(destination_proto(stored(given)))))
    assert compared(given, back, False) == ("unchanged", {})
    assert (back.policy.needs["url"].secret, back.policy.needs["values.a"].required) == (
        False,
        False,
    )


@pytest.mark.parametrize("name", [one.name for one in http_recipes()])
def test_a_recipe_asks_for_what_its_operator_left_open(name):
    """That includes the URL: without one, the destination has one for each tenant."""
    whole = stored(of_recipe(name))
    assert whole.policy.title and whole.policy.description and not Needs(whole, Endpoint()).missing

    empty = [
        "api_key",
        "token",
        "channel",
        "event_names",
        "refresh_token",
        "pixel_id",
        "access_token",
        "url",
        "authorization",
        "user",
        "password",
    ]
    opened = of_recipe(
        name, **dict.fromkeys(empty, ""), stream="${stream}", queue_url="${queue_url}"
    )
    assert (
        Needs(stored(with_texts(opened, {"http.aws": ""})), Endpoint()).missing
        == OF_CUSTOMERS[name]
    )


def test_a_customers_url_does_not_count_on_the_operators_credentials():
    known, url = stored(of_recipe("elasticsearch")), {"url": URL}
    assert not Needs(known, Endpoint(**url)).missing
    assert Needs(known, Endpoint(**url, set_by_customer=["url"])).missing == [
        "headers.Authorization"
    ]


def test_values_count_as_read_if_the_mapping_computes_their_names():
    known = parse_destination(
        pb.Destination(
            name="d",
            policy={"needs": {"values.track": {}}},
            http={"url": URL, "mapping": {"body": "values[event.type]"}},
        )
    )
    assert [
        golden(one).partition(":")[0]
        for one in Needs(known, Endpoint(values={"page": "x"})).warnings()
    ] == ["http.values.track"]


async def test_resealing_leaves_a_value_that_is_not_secret():
    admin = AsyncMock()
    admin.get_destination.return_value = Destination(
        "d", DeliveryPolicy(needs={"values.channel": Need(secret=False)}), HttpTarget(URL)
    )

    async def listed(*items):
        for one in items:
            yield one

    admin.list_destinations = lambda: listed(Destination("d"))
    admin.list_tenants = lambda *_, **__: listed(
        *(
            Tenant(name, ClientEndpoint(values={"channel": "C1", **more}))
            for name, more in (("open", {}), ("keyed", {"api_key": "hush"}))
        )
    )
    await _Pass(admin, None, KEY, False).run()
    (one,) = admin.patch_tenants.call_args.args[1]
    assert (
        one.name == "keyed"
        and one.http.values["channel"] == "C1"
        and is_sealed(one.http.values["api_key"])
    )

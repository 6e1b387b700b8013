"""Tests which connections nodes accept for a warehouse, and that its syncs are no events."""

from __future__ import annotations

import pytest
from spillway.broker.services.traffic.consumers import _wanted
from spillway.client import Destination
from spillway.client.admin.convert import destination_to_pb
from spillway.client.files.recipes import recipe
from spillway.client.files.recipes.applying import applied
from spillway.contract import warehouses
from spillway.contract.warehouses import SYNC_KEY, location_of, since_ms
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import RecordAttemptsRequest, ReplayMessagesRequest

from tests.unit.broker.node_world import Refused, World

DATABASE = "postgresql://db.example.com/events"


@pytest.fixture
async def world(tmp_path):
    """Provides a node with a warehouse of each kind, named like it, and the webhook `d`."""
    made = World(tmp_path)
    made.host.lead()
    for destination in (
        *(
            destination_to_pb(applied(recipe(name), {}, Destination(name)).destination)
            for name in ("postgres", "parquet")
        ),
        {"name": "iceberg", "http": {"url_per_tenant": True, "warehouse": "iceberg"}},
        {"name": "d", "http": {"url_per_tenant": True}},
    ):
        await made.admin("CreateDestination", pb.CreateDestinationRequest(destination=destination))
    yield made
    await made.node.links.close()
    made.store.close()


async def patch(world, destination, tenant, **options):
    request = pb.PatchTenantsRequest(
        destination=destination, tenants=[{"name": "t", **tenant}], **options
    )
    return (await world.admin("PatchTenants", request)).changes[0]


def test_urls_and_times_are_parsed():
    assert location_of("postgres", "POSTGRES://[::1]:54/a%20b/", False) == (
        "postgres",
        "::1",
        54,
        "a b",
    )
    assert location_of("parquet", "s3://my.bucket", True) == ("s3", "my.bucket", None, "")
    assert since_ms("") == since_ms("0001-01-01T00:00+05:00") == 0
    assert since_ms("1970-01-02") == since_ms("1970-01-02T01:00+01:00") == 86_400_000
    for misread in "1701011200000", "2030-01-31+02:00":
        with pytest.raises(ValueError, match="ISO 8601"):
            since_ms(misread)


@pytest.mark.parametrize(
    "rest",
    [
        "h",
        "h/a/b",
        "/db",
        "u:s3cret@h/db",
        "h/db?password=s3cret",
        "a,b/db",
        "%2Ftmp/db",
        "h:0/db",
        "[1]/db",
        "h/%2e%2e",
        "h/a%00",
        "h/%ff",
    ],
)
def test_a_bad_url_is_refused_and_not_repeated(rest):
    with pytest.raises(ValueError, match=r"^(?!.*s3cret)"):
        location_of("postgres", f"postgresql://{rest}", False)


async def test_a_connection_must_fit_its_destination_and_its_author(world):
    for destination, http, field in (
        ("d", {"url": DATABASE}, "url"),
        ("postgres", {"url": "https://db.example.com/events"}, "url"),
        ("postgres", {"url": "postgresql://127.0.0.1/events"}, "url"),
        ("postgres", {"url": DATABASE, "values": {"since": "yesterday"}}, "values.since"),
        ("parquet", {"url": "s3://b", "values": {"file_mode": "compact"}}, "values.file_mode"),
        ("parquet", {"url": "dir://t"}, "url"),
        ("iceberg", {"url": "https://catalog.example.com"}, "url"),
    ):
        with pytest.raises(Refused, match=f"http.{field}: "):
            await patch(world, destination, {"http": http}, as_customer=True)
    for destination, url in (("parquet", "dir://t"), ("iceberg", "glue://eu-west-1")):
        assert not (await patch(world, destination, {"http": {"url": url}})).warnings


async def test_a_customer_cannot_steer_an_operators_connection(world):
    """With a schema of its choice, it could write into another tenant's tables."""
    await patch(world, "postgres", {"http": {"url": DATABASE}})
    await patch(world, "postgres", {"http": {"values": {"since": "2030-01-31"}}}, as_customer=True)
    with pytest.raises(Refused, match=r"http\.values\.schema: "):
        await patch(world, "postgres", {"http": {"values": {"schema": "rival"}}}, as_customer=True)


async def test_a_customer_is_asked_for_values_and_gets_no_signing_secret(world):
    http = {"url": DATABASE, "values": {"user": "u"}}
    change = await patch(world, "postgres", {"http": http}, as_customer=True)
    assert not change.signing_secrets
    assert [text.partition(":")[0] for text in change.warnings] == ["http.values.password"]


async def test_a_sync_passes_filters_and_consent(world):
    await patch(world, "parquet", {"http": {"url": "dir://t"}, "consent_categories": ["ads"]})
    await world.put("parquet", b"", key=SYNC_KEY)
    choice = {"events": ["Signed Up"], "filter": "key == 'ada'"}
    tried = await patch(world, "parquet", choice, validate_only=True)
    assert not (tried.warnings or tried.backlog.removed_max)
    await patch(world, "parquet", choice)
    runs = await world.take(world.consumer(10, 1 << 20, "parquet"))
    assert [run.key for run in runs] == [SYNC_KEY]


async def test_syncs_wait_for_a_loader_and_not_for_a_dispatcher(world):
    wants = _wanted(["*"], True, None, None)
    assert [one.name for one in world.node.meta.directory.destinations.values() if wants(one)] == [
        "d"
    ]
    await patch(world, "parquet", {"http": {"url": "dir://t"}})
    await world.put("parquet", b"", key=SYNC_KEY)
    explained = await world.admin("Explain", pb.ExplainRequest(destination="parquet"))
    assert "spillway load" in explained.remedy


async def test_no_events_can_be_led_into_a_warehouse(world):
    route = {"source": "s", "targets": [{"destination": "d"}, {"destination": "postgres"}]}
    with pytest.raises(Refused, match=r"targets\[1\]\.destination: "):
        await world.admin("CreateRoute", pb.CreateRouteRequest(route=route))
    with pytest.raises(Refused, match="warehouse"):
        await world.admin("ReplayMessages", ReplayMessagesRequest(destination="postgres"))
    for name, kind in (("d", "postgres"), ("postgres", ""), ("postgres", "parquet")):
        with pytest.raises(Refused, match=r"http\.warehouse: "):
            await world.change(name=name, http={"url_per_tenant": True, "warehouse": kind})


@pytest.mark.parametrize(
    ("note", "remedy"),
    [
        (warehouses.NOTE_DELAYED, "archiver runs"),
        (warehouses.NOTE_BEHIND, "archiver"),
        (warehouses.NOTE_DEAD_LETTERS, "redrive"),
        (warehouses.NOTE_LOST, "counts"),
    ],
)
async def test_explain_says_how_far_a_tenant_is_loaded_and_why_no_further(world, note, remedy):
    await patch(world, "parquet", {"http": {"url": "dir://t"}})
    world.clock_runs = True
    loaded = f"{warehouses.LOADED_UP_TO}2030-01-31T08:00:00.000Z; {note}"
    for key, outcome, answer in (
        (SYNC_KEY, "OUTCOME_ACK", loaded),
        (SYNC_KEY, "OUTCOME_THROTTLED", "disk full"),
        ("test", "OUTCOME_ACK", "connected"),
    ):
        request = RecordAttemptsRequest()
        request.tenants.add(destination="parquet", tenant="t").attempts.add(
            start_unix_ms=world.now, key=key, outcome=outcome, answer=answer
        )
        await world.admin("RecordAttempts", request)
        world.tick(5000)
    explained = await world.admin("Explain", pb.ExplainRequest(destination="parquet", tenant="t"))
    assert loaded in explained.sentence
    assert remedy in explained.problems[0].remedy
    assert "disk full" in explained.problems[1].what


async def test_a_warehouse_without_a_recipe_has_needs_and_no_delivery_log(world):
    """Its policy may add to what the kind needs."""
    destination = {
        "name": "bare",
        "http": {"url_per_tenant": True, "warehouse": "postgres"},
        "policy": {"needs": {"values.schema": {"required": True}}},
    }
    await world.admin("CreateDestination", pb.CreateDestinationRequest(destination=destination))
    change = await patch(world, "bare", {"http": {"url": DATABASE}}, as_customer=True)
    assert [text.partition(":")[0] for text in change.warnings] == [
        f"http.values.{name}" for name in ("user", "password", "schema")
    ]
    assert world.node.meta.get("d").policy.logs and not world.node.meta.get("bare").policy.logs

"""Tests what a change of a tenant's choice does to its waiting messages, and what the dry run says
of that."""

from types import SimpleNamespace

import pytest
from spillway.broker.core.earlier_filters import EARLIER_MAX
from spillway.broker.core.rows import decode_settings, encode_settings
from spillway.broker.core.tenant_settings import EarlierFilter, TenantSettings
from spillway.broker.services.admin.convert.tenant import etag_of
from spillway.broker.services.admin.warnings import setting_warnings
from spillway.broker.services.peer import filter_trials
from spillway.broker.serving import settings_service
from spillway.v1 import admin_service_pb2 as pb

from tests.golden import golden
from tests.unit.broker.node_world import Context, Refused
from tests.unit.broker.services.diagnosis.test_event_names import delivered, send
from tests.unit.broker.several_nodes import Myself, Peer, finish, service
from tests.waiting import until


@pytest.fixture
async def world(leader):
    """Has the destination "tool", to which the route "in" leads."""
    await leader.admin(
        "CreateDestination",
        pb.CreateDestinationRequest(
            destination={
                "name": "tool",
                "http": {
                    "url": "https://tool.example/",
                    "mapping": {"filter": 'event.event in values.wanted.split(",")'},
                },
            }
        ),
    )
    await leader.admin(
        "CreateRoute",
        pb.CreateRouteRequest(route={"source": "in", "targets": [{"destination": "tool"}]}),
    )
    yield leader
    await leader.node.expansion_job.stop()


def request(dry=False, later=False, **fields):
    return pb.PatchTenantsRequest(
        destination="tool",
        tenants=[{"name": "acme", **fields}],
        update_mask=list(fields),
        validate_only=dry,
        delete_waiting=not later,
    )


async def choose(world, dry=False, later=False, **fields):
    (change,) = (await world.admin("PatchTenants", request(dry, later, **fields))).changes
    if not dry:
        await until(lambda: etag_of(world.node.settings.of(b"tool\0acme")) == change.etag)
    return change


def numbers(change):
    return change.backlog.waiting, change.backlog.removed_min, change.backlog.removed_max


async def fill(world, *names):
    for i, name in enumerate(names):
        await send(world, name, to="tool", key=f"u{i % 3}")


async def test_a_dry_run_counts_what_would_be_deleted(world):
    assert (
        numbers(idle := await choose(world, dry=True, events=["A"])) == (0, 0, 0)
        and idle.backlog.can_be_kept
    )
    await fill(world, *"AABBBC")
    await send(world, "B", to="tool", tenant="beta")
    tried = await choose(world, dry=True, events=["A"])
    assert numbers(tried) == (6, 4, 4)
    golden(tried.warnings[0])
    assert numbers(await choose(world, dry=True, filter='key == "u0"')) == (6, 4, 4)
    for harmless in (
        await choose(world, dry=True, events=[*"ABC"]),
        await choose(world, dry=True, later=True, events=["A"]),
    ):
        assert numbers(harmless) == (6, 0, 0) and not any(
            "deletes" in one for one in harmless.warnings
        )
    assert not (await choose(world, dry=True, disabled=True)).HasField("backlog")
    assert len(await delivered(world)) == 7


async def test_a_large_backlog_is_read_only_in_part(world, monkeypatch):
    monkeypatch.setattr(filter_trials, "MESSAGES_MAX", 4)
    await fill(world, *"B" * 9)
    tried = await choose(world, dry=True, events=["A"])
    assert numbers(tried) == (9, 4, 9)
    golden(tried.warnings[0])


async def test_what_the_filter_of_a_mapping_reads_is_a_risk_too(world):
    await fill(world, *"AB")
    patch = pb.PatchTenantsRequest(
        destination="tool",
        validate_only=True,
        tenants=[{"name": "acme", "http": {"values": {"wanted": "A"}}}],
    )
    (tried,) = (await world.admin("PatchTenants", patch)).changes
    assert numbers(tried) == (2, 0, 2) and not tried.backlog.can_be_kept
    assert any(
        one.startswith("http.values.wanted: ") and "up to 2" in one for one in tried.warnings
    )


async def test_with_delete_waiting_the_choice_applies_to_the_backlog(world):
    await fill(world, *"ABAB")
    await choose(world, events=["A"])
    assert await delivered(world) == ["A", "A"]


@pytest.mark.parametrize("changes", [1, 2, EARLIER_MAX])
async def test_later_choices_remove_no_waiting_event(world, changes):
    await fill(world, "Old", "Older")
    for i in range(changes):
        await choose(world, later=True, events=[f"N{i}"])
        world.now += 10
        await fill(world, f"N{i}")
    await fill(world, "Old")
    await choose(world, disabled=False, policy={"weight": 2})
    assert sorted(await delivered(world)) == sorted(
        ["Old", "Older", *(f"N{i}" for i in range(changes))]
    )


async def test_after_too_many_choices_an_event_is_neither_deleted_nor_sent_unwanted(world):
    await choose(world, later=True, events=["Wanted"])
    await fill(world, "Wanted", "Withheld")
    for i in range(EARLIER_MAX + 1):
        world.now += 10
        await choose(world, later=True, events=[f"N{i}"])
    assert await delivered(world) == []
    request = pb.SummarizeDeadLettersRequest(destination="tool")
    (group,) = (await world.admin("SummarizeDeadLetters", request)).groups
    assert group.dead_letters == 2 and "changed too often" in group.reason


async def test_a_new_filter_of_the_mapping_must_not_delete_waiting_events_unasked(world):
    http = {"mapping": {"filter": "false"}}
    await fill(world, "A")
    with pytest.raises(Refused, match=r"mapping\.filter: .* up to 1 of 1 .*--delete-waiting"):
        await choose(world, later=True, http=http)
    assert (await choose(world, http=http)).differences


async def test_a_later_change_for_all_counts_and_removes_what_was_kept(world):
    await fill(world, "Old", "A")
    await choose(world, later=True, events=["A"])
    world.now += 10
    await fill(world, "Unwanted already")
    assert numbers(await choose(world, dry=True, events=["A", "B"]))[1:] == (1, 1)
    await choose(world, events=["A", "B"])
    assert await delivered(world) == ["A"]


async def test_other_leaders_count_their_messages_and_get_the_time_that_spares_them(
    world, monkeypatch
):
    await fill(world, *"ABBB")
    # The other node only pretends to change tenants.
    monkeypatch.setattr(setting_warnings, "CHANGES_MAX", 0)
    spread = service(world, {1: "n2", 2: "n2"}, {})
    changed = pb.PatchTenantsResponse(changes=[{"differences": ["events: default -> A"]}])
    other = SimpleNamespace(
        admin=Peer({"PatchTenants": changed}), settings=Myself(settings_service(world.node))
    )
    world.node.links.to = lambda node_id: other
    assert numbers(
        (
            await finish(world, spread.PatchTenants(request(dry=True, events=["A"]), Context()))
        ).changes[0]
    ) == (4, 3, 3)
    await finish(world, spread.PatchTenants(request(later=True, events=["A"]), Context()))
    assert other.admin.calls[-1][1].places[0].backlog_end_ms == world.now + 1


def test_only_a_row_with_earlier_filters_has_version_3():
    plain = TenantSettings(2, filter="false", etag=7)
    assert encode_settings(plain) == bytes.fromhex(
        "9d02c400c2c2a566616c7365cb0000000000000000c0c007900000a0"
    )
    kept = TenantSettings(3, filter="false", earlier=(EarlierFilter(5, "true"),))
    assert decode_settings(encode_settings(kept)) == kept


async def test_a_failing_filter_that_is_repaired_for_later_events_removes_none_that_the_new_one_takes(  # noqa: E501
    world,
):
    await choose(world, filter='headers["missing"] == "x"')
    await fill(world, *"AB")
    await choose(world, later=True, filter='key != "nobody"')
    runs = await world.drain(world.consumer(10, 1 << 20, "tool"))
    assert (sum(len(run.messages) for run in runs), world.totals("tool").dead) == (2, 0)

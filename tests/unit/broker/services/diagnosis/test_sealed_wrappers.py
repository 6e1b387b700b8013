"""A batch wrapper with a constant is sealed as a whole. Forms and warnings must stay what they are
without sealing."""

from __future__ import annotations

from spillway.contract.http.sealed import WRAPPER, Owner, is_sealed
from spillway.v1 import admin_service_pb2 as pb

from tests.unit.broker.services.admin.test_secrets import KEY, OTHER, URL, get, use_key
from tests.unit.broker.services.diagnosis.test_needs import entry

TEXT = '{"key": "${api_key}", "team": "${undeclared}", "version": 2, "events": ${events}}'
HTTP = {"url": URL, "headers": {"X-Key": "${forgotten}"}, "batch": {"wrapper": TEXT}}
NEEDS = {"values.api_key": {}, "values.unread": {}}


async def apply(world, http):
    request = pb.UpdateDestinationRequest(
        destination={"name": "d", "policy": {"needs": NEEDS}, "http": http}
    )
    return list((await world.admin("UpdateDestination", request)).warnings)


async def form_and_warnings(world):
    change = await world.set_tenant("acme", http={"values": {"apikey": "x", "colour": "red"}})
    found = await entry(world)
    return list(found.missing), list(found.value_names), list(change.warnings)


async def test_sealing_changes_no_form_and_no_warning(leader):
    warnings, clear = await apply(leader, HTTP), await form_and_warnings(leader)
    assert (
        clear[:2] == (["values.api_key"], ["api_key", "undeclared"])
        and len(warnings) == len(clear[2]) == 3
    )
    use_key(leader, KEY)
    assert await apply(leader, HTTP) == warnings and await form_and_warnings(leader) == clear

    exported = await get(leader, None)
    assert is_sealed(exported.batch.wrapper) and b"undeclared" not in exported.SerializeToString()
    await apply(leader, exported)
    assert await form_and_warnings(leader) == clear

    use_key(leader, OTHER)
    exported.batch.wrapper = OTHER.seal(Owner("d"), WRAPPER, TEXT)
    await apply(leader, exported)
    assert await form_and_warnings(leader) == clear


async def test_a_wrapper_without_notes_may_read_all_declared_values(leader):
    wrapper = KEY.seal(Owner("d"), WRAPPER, TEXT)  # as an import brings it
    use_key(leader, KEY)
    await apply(leader, HTTP | {"batch": {"wrapper": wrapper}})
    missing, names, warnings = await form_and_warnings(leader)
    assert (missing, names) == (list(NEEDS), ["api_key", "unread"]) and "did you mean" in warnings[
        0
    ]


async def test_a_tenants_url_is_warned_of_a_secret_in_a_sealed_wrapper(leader):
    use_key(leader, KEY)
    await apply(
        leader, {"url": URL, "batch": {"wrapper": TEXT}, "secrets": {"api_key": "file:key"}}
    )
    assert "value api_key" in " ".join(
        (await leader.set_tenant("acme", http={"url": "https://acme.example/"})).warnings
    )

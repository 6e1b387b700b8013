"""Runs the Terraform resources with tracking plans and field rules under OpenTofu."""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.xdist_group("terraform-tracking-plans")
PLAN = {
    "on_violation": "hold",
    "events": {"Zoë <paid>": {"required": ["userId"], "requierd": ["event"]}},
}


async def test_a_tracking_plan_from_creation_to_removal(tofu, client):
    admin = client.admin

    def write(plan, **formatting):
        tofu.write(
            tracking_plan={"it": {"tenant": "acme", "document": json.dumps(plan, **formatting)}}
        )

    write({"events": {"Paid": {"type": "text"}}})
    [error] = tofu.errors("plan")
    assert error["detail"].startswith("document: events.Paid")

    write(PLAN, indent=2)
    tofu.plan()
    assert "requierd" in tofu.said()
    await admin.set_plan("acme", "{}")
    assert "import" in tofu.errors("apply", "-auto-approve")[0]["detail"]
    await admin.delete_plan("acme")
    assert tofu.apply() == {"tracking_plan.it": "create"}
    assert "requierd" in tofu.said()

    write(PLAN, sort_keys=True, ensure_ascii=False)
    assert tofu.plan() == {}
    assert tofu.import_again() == {}

    await admin.set_plan("acme", '{"on_violation": "report"}')
    assert tofu.apply() == {"tracking_plan.it": "update"}
    assert json.loads((await admin.get_plan("acme")).document) == PLAN

    export = {"rules": [{"key": "Paid", "type": "TRACK", "jsonSchema": {"type": "any"}}]}
    write(export)
    assert "leaves out on_violation" in tofu.errors("plan")[0]["detail"]
    await admin.set_plan("acme", '{"on_violation": "report"}')
    assert tofu.apply() == {"tracking_plan.it": "update"}
    assert tofu.plan() == {}
    await admin.set_plan("acme", "{}")
    assert tofu.apply() == {"tracking_plan.it": "update"}
    assert json.loads((await admin.get_plan("acme")).document) == {"events": {"Paid": {}}}

    tofu.write()
    assert tofu.apply() == {"tracking_plan.it": "delete"}
    assert await admin.get_plan("acme") is None


def test_a_tenant_with_field_rules_is_destroyed_only_by_force(tofu):
    destination = {"it": {"name": "ads", "http": {"url": "http://127.0.0.1:9/"}}}
    tenant = {
        "destination": "${spillway_destination.it.name}",
        "name": "acme",
        "http": {"drop_fields": ["email"]},
    }
    tofu.write(destination=destination, tenant={"it": tenant})
    tofu.apply()
    [error] = tofu.errors("apply", "-auto-approve", "-destroy")
    assert "force_destroy" in error["detail"]

    tofu.write(destination=destination, tenant={"it": tenant | {"force_destroy": True}})
    tofu.apply()
    assert tofu.apply("-destroy")["tenant.it"] == "delete"

"""Runs the Terraform resource for tracking plans under OpenTofu, against a real node."""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.xdist_group("terraform")
PLAN = {"on_violation": "hold", "events": {"Zoë <paid>": {"required": ["userId"]}}}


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
    await admin.set_plan("acme", "{}")
    assert "import" in tofu.errors("apply", "-auto-approve")[0]["detail"]
    await admin.delete_plan("acme")
    assert tofu.apply() == {"tracking_plan.it": "create"}

    write(PLAN, sort_keys=True, ensure_ascii=False)
    assert tofu.plan() == {}
    assert tofu.import_again() == {}

    await admin.set_plan("acme", "{}")
    assert tofu.apply() == {"tracking_plan.it": "update"}
    assert json.loads((await admin.get_plan("acme")).document) == PLAN

    tofu.write()
    assert tofu.apply() == {"tracking_plan.it": "delete"}
    assert await admin.get_plan("acme") is None

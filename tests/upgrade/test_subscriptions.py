"""Tests subscriptions and patches of tenants against clusters that do not have them yet."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from spillway.client import (
    Destination,
    HttpTarget,
    OutcomeUnknown,
    Route,
    RouteTarget,
    Tenant,
    Unavailable,
    sync,
)

from tests.integration.cluster_process import ClusterProcesses
from tests.upgrade.conftest import PARAMETERS
from tests.upgrade.release import Release
from tests.waiting import block_until


def is_refused(call, why):
    """The client repeats such a call until its timeout, and can say why only if a response came in
    time."""
    with pytest.raises((Unavailable, OutcomeUnknown)) as raised:
        call()
    return raised.type is Unavailable and why in str(raised.value)


# The first one with tenant settings.
@pytest.mark.parametrize("previous", PARAMETERS[2:3], indirect=True)
@pytest.mark.parametrize("older", [True, False], ids=["older node", "level 4"])
def test_nothing_is_copied_to_everybody(previous: Release, older: bool, tmp_path: Path) -> None:
    """A route by subscription is refused, where an older node would store it as a plain one."""
    cluster = ClusterProcesses(
        tmp_path, 1, ["--shards", "1", *([] if older else ["--feature-level-max", "4"])]
    )
    if older:
        previous.run(cluster.nodes["n1"])
    try:
        cluster.start()
        with sync.Client(cluster.addresses) as client:
            admin, why = client.admin, "older than 0.5.0" if older else "feature level 4"
            admin.create_destination(Destination("hooks", http=HttpTarget(url_per_tenant=True)))
            route = Route("track", (RouteTarget("hooks", by_subscription=True),))
            for call in (
                lambda: admin.create_route(route, timeout=1),
                lambda: admin.update_route(route, create=True, timeout=1),
                lambda: admin.patch_tenants("hooks", [Tenant("acme", disabled=True)], timeout=1),
            ):
                block_until(partial(is_refused, call, why), why)
            assert admin.list_routes() == []
    finally:
        cluster.end()

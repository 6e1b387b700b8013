"""Checks that the world of dead endpoints notices when a rule is broken, and that its consumers
keep up."""

from __future__ import annotations

from dataclasses import replace

import pytest
from spillway.broker.core.diagnosis import tenant_health
from spillway.broker.runtime.jobs import tenant_watch
from spillway.broker.services.admin.counts import DeliveryCounts
from spillway.contract.filters import compile_filter

from tests.simulation.cluster.notices import DEAD, NoticeWorld
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import Options
from tests.simulation.dispatcher.world import world_of

QUIET = Options(nodes=1, seconds=4.0)


@pytest.mark.long
def test_a_delivery_that_is_overlooked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A tenant that works now and then must not be disabled."""

    async def never(*_: object) -> bool:
        return False

    monkeypatch.setattr(tenant_health, "with_delivery", lambda row, delivered_ms: row)
    monkeypatch.setattr(DeliveryCounts, "delivered_after", never)
    with pytest.raises(Violation, match=r"flaky.* without a delivery"):
        NoticeWorld(8, QUIET).run()


@pytest.mark.long
def test_an_outage_that_is_overlooked(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tenants of a shared URL that is down must not be told one by one."""
    monkeypatch.setattr(tenant_watch, "outages", lambda *_: {})
    with pytest.raises(Violation, match="told for each tenant"):
        NoticeWorld(8, QUIET).run()


def test_the_endpoints_keep_up_on_a_slow_network() -> None:
    """If their leases expired before they are settled, nothing would fail or be delivered, and the
    world would never come to rest."""
    assert NoticeWorld(8, replace(QUIET, delay=0.2)).run()["tenants disabled"] >= len(DEAD)


@pytest.mark.long
def test_a_seed_does_not_depend_on_those_before_it():
    """Its tenants have filters, which a process compiles once."""
    worlds = [world_of(39983093), world_of(39983093)]
    compile_filter.__self__._filters.clear()
    for world in worlds:
        world.run()
    assert worlds[0].digest == worlds[1].digest

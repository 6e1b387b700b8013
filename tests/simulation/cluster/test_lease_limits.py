"""Tests that limits on leases, and the pace of probes, hold for a simulated cluster as a whole."""

from __future__ import annotations

import asyncio
import math
from functools import partial

import pytest
from spillway.broker.core.breaker_states import PROBERS
from spillway.broker.core.scheduler.permit_pool import lending_shard
from spillway.broker.runtime.limits.permit_borrower import PermitBorrower
from spillway.client import Destination, Record

from tests.simulation.cluster.lease_limits import LimitsWorld, Load
from tests.simulation.cluster.violation import Violation


@pytest.mark.parametrize(
    ("load", "most"),
    [
        pytest.param(Load(limit=2), 2, marks=pytest.mark.long),
        (Load(limit=15), 15),
        (Load(tenant_limit=1, tenants=3, on_demand=False), 3),
        (Load(limit=2, tenant_limit=1, tenants=3), 2),
    ],
)
def test_a_limit_is_kept_and_used(load: Load, most: int) -> None:
    """It holds from the first lease on, little of it is lost between processes, and no shard waits
    until the others are done."""
    world = LimitsWorld(1, load)
    assert world.run()["leases checked against a limit"] == load.events and world.most == most
    assert world.began[-1][0] - world.began[0][0] < 1.25 * load.events * load.hold_seconds / most
    assert {run.shard for _, run in world.began[: 2 * load.events // 3]} == set(world.observers)


@pytest.mark.long
def test_the_checker_notices_a_limit_without_permits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process then takes at least one lease."""
    monkeypatch.setattr(PermitBorrower, "follow_cluster", lambda self: None)
    with pytest.raises(Violation, match="leases are out"):
        LimitsWorld(1, Load(processes=1, limit=2)).run()


def lender_of(world: LimitsWorld) -> str:
    """Returns the process that lends the destination's permits."""
    return world.nodes["n1"].node.leaders.of(lending_shard(b"a", world.options.shards))


@pytest.mark.parametrize(("fault", "lends"), [("stop", False), ("hang", True)])
def test_deliveries_go_on_without_the_holder_or_the_lender_of_a_permit(
    fault: str, lends: bool
) -> None:
    class Struck(LimitsWorld):
        def holder(self) -> str:
            return next(
                (
                    name
                    for name, node in self.nodes.items()
                    if node.node.scheduler.leases_limit(b"a")
                ),
                "",
            )

        async def play(self) -> None:
            await self.send_backlog()
            await self.until(lambda: self.holder() and (self.holder() == lender_of(self)) == lends)
            self.later(0, partial(self.strike, self.holder()))
            await asyncio.sleep(10)
            assert len(self.done) > 15 and self.counts["leases checked against a limit"] > 10

    Struck(1, Load(processes=1, limit=1, fault=fault)).run()


def test_a_process_that_cannot_call_the_lender_delivers_in_the_end() -> None:
    """Raft still works between the two, so no leader changes."""

    class CutOff(LimitsWorld):
        async def play(self) -> None:
            self.unsettled_until = math.inf
            self.rpc.block(
                lender_of(self), next(name for name in self.names if name != lender_of(self))
            )
            await super().play()

    world = CutOff(1, Load(processes=1, limit=1, events=18, hold_seconds=0.05))
    world.run()
    assert len(world.done) == 18 and world.began[-1][0] - world.began[0][0] < 12


def test_a_quiet_tenant_overtakes_the_backlogs_of_other_processes() -> None:
    """Afterwards the limit is lifted, which frees the backlog and leaves nothing behind."""

    class Beside(LimitsWorld):
        async def play(self) -> None:
            await self.send_backlog()
            # Until each process has had a turn, none knows that its work is a backlog.
            await asyncio.sleep(1)
            for number in range(6):
                await asyncio.sleep(0.4)
                await self.send([Record("a", b"{}", f"quiet{number}", "k")])
                before = len(self.began)
                await self.until(partial(self.done.__contains__, (f"quiet{number}", "k")))
                assert f"quiet{number}" in [
                    run.tenant for _, run in self.began[before - 1 : before + 3]
                ]

            self.unsettled_until = math.inf
            await self.client.admin.update_destination(Destination("a"))
            await asyncio.sleep(2)
            assert len(self.done) == self.load.events + 6
            assert not any(
                one.node.lender._pools or one.node.borrower._sessions for one in self.nodes.values()
            )

    Beside(1, Load(limit=1, events=120, hold_seconds=0.15)).run()


def test_twelve_processes_probe_as_often_as_three() -> None:
    """All of them deliver again within the longest pause after the receiver is back, and the time
    for the news to spread."""

    class Down(LimitsWorld):
        async def play(self) -> None:
            self.down = True
            await self.send_backlog()
            await asyncio.sleep(4)
            before = len(self.began)
            await asyncio.sleep(15)
            of_one_process = 15 / 1.5  # A pause takes between 1 s and 2 s.
            assert of_one_process <= len(self.began) - before < 1.5 * PROBERS * of_one_process

            self.down = False
            await asyncio.sleep(3.5)
            assert len(self.done) == self.load.events

    Down(1, Load(processes=4, hold_seconds=0.05)).run()

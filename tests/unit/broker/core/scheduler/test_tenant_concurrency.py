"""With a URL for each tenant and concurrency_max = "auto", the scheduler finds how many leases each
tenant's receiver bears."""

from __future__ import annotations

import pytest
from spillway.broker.core.scheduler import Consumer, Scheduler
from spillway.broker.core.scheduler.bursts import BURST_MS
from spillway.broker.core.tenant_settings import SOME, URLS, SettingsSource, Tenancy, TenantSettings


class OwnUrls(SettingsSource):
    def __init__(self, auto):
        self.auto = auto

    def tenancy(self, destination):
        return Tenancy(SOME | URLS, 16, self.auto)

    def of(self, subject):
        return TenantSettings(1, has_url=True)


@pytest.mark.parametrize(
    ("auto", "failed", "most"), [(True, False, 512), (True, True, 16), (False, False, 16)]
)
def test_a_tenant_gets_more_while_its_receiver_keeps_its_pace(auto, failed, most):
    scheduler, consumer = Scheduler(), Consumer("c")
    scheduler.settings = OwnUrls(auto)
    scheduler.subscribe(consumer, ["*"])
    scheduler.credit(consumer, 1 << 20, 1 << 40)
    for key in range(600):
        scheduler.add(b"d\0t\0%d" % key)
    for now in range(0, 10_000, 1000):
        out = []
        while (pick := scheduler.pick(consumer.group, now)) is not None:
            scheduler.charge(pick, 1, 0, now)
            out.append(pick)
        for pick in out:
            scheduler.settled(pick, now + 1000, failed)
            scheduler.add(pick.queue)
    assert len(out) == most


class Burst:
    """Twenty queues of one tenant, whose dispatcher is busy."""

    def __init__(self):
        self.scheduler, self.consumer = Scheduler(), Consumer("c")
        self.scheduler.settings = OwnUrls(True)
        self.scheduler.subscribe(self.consumer, ["*"])
        self.scheduler.credit(self.consumer, 1 << 20, 1 << 40)
        self.add()
        self.destination = self.scheduler.destinations[b"d"]
        self.destination.dispatcher_is_busy = True

    def add(self):
        for key in range(20):
            self.scheduler.add(b"d\0t\0%d" % key)

    def lease_all(self, now):
        self.scheduler.wake_due(now)
        picks = []
        while (pick := self.scheduler.pick(self.consumer.group, now)) is not None:
            self.scheduler.charge(pick, 1, 0, now)
            picks.append(pick)
        self.scheduler.check()
        return picks


def test_a_burst_at_a_busy_dispatcher_gets_few_leases_at_a_time_after_each_pause():
    burst = Burst()
    for begin in (60_000, 120_000):
        waves = []
        for now in range(begin, begin + 4000, 1000):
            waves.append(len(picks := burst.lease_all(now)))
            for pick in picks:
                burst.scheduler.settled(pick, now + 1000)
        assert waves == [6, 6, 6, 2]
        burst.add()


def test_requests_that_hang_do_not_make_a_burst_last():
    burst = Burst()
    assert [len(burst.lease_all(60_000 + ms)) for ms in (0, BURST_MS - 1, BURST_MS)] == [6, 0, 10]


def test_no_burst_is_limited_while_the_dispatcher_has_time_to_spare():
    burst = Burst()
    first, *_ = burst.lease_all(60_000)
    burst.destination.dispatcher_is_busy = False
    burst.scheduler.settled(first, 60_100)
    assert len(burst.lease_all(60_100)) == 11


def test_bursts_get_fewer_leases_for_as_long_as_many_tenants_wait_for_their_turn():
    burst = Burst()
    scheduler, group = burst.scheduler, burst.consumer.group
    for tenant in range(100):
        for key in range(15):
            scheduler.add(b"d\0other%d\0%d" % (tenant, key))

    def lease(leases, now):
        scheduler.wake_due(now)
        picks = []
        while len(picks) < leases:
            scheduler.charge(pick := scheduler.pick(group, now), 1, 0, now)
            picks.append(pick)
        return picks

    out = []
    for now in range(60_000, 60_000 + 2 * BURST_MS, 1000):
        for pick in out:
            scheduler.settled(pick, now)
        out = lease(110, now)
    scheduler.check()
    assert burst.destination.tenants[b"other7"].slots == 2

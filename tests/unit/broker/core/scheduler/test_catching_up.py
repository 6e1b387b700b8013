"""The time in which consumers worked for other processes counts against a tenant's lead."""

import pytest
from spillway.broker.core.scheduler import Consumer, Scheduler


@pytest.mark.parametrize(("idle_ms", "noisy_jobs"), [(0, 10), (500, 5), (1000, 1), (9000, 1)])
def test_a_tenant_waits_only_for_the_jobs_that_others_cannot_have_had(idle_ms, noisy_jobs):
    scheduler, consumer = Scheduler(), Consumer("c")
    scheduler.subscribe(consumer, ["d"])
    for key in range(50):
        scheduler.add(b"d\0noisy\0%d" % key)

    def run(now):
        scheduler.credit(consumer, 1, 1000)
        scheduler.charge(pick := scheduler.pick(consumer.group, now), 1, 0, now)
        is_quiet = pick.tenant.name == b"quiet"
        scheduler.settled(pick, now := now + (1000 if is_quiet else 100))
        return is_quiet, now

    def noisy_jobs_before_the_quiet_one(now):
        for count in range(20):
            is_quiet, now = run(now)
            if is_quiet:
                return count, now
        pytest.fail("The quiet tenant never had its turn.")

    scheduler.add(b"d\0quiet\0a")
    _, now = noisy_jobs_before_the_quiet_one(100_000)

    scheduler.add(b"d\0quiet\0b")
    scheduler.catch_up(consumer.group.newcomer, now + idle_ms)
    scheduler.check()
    count, _ = noisy_jobs_before_the_quiet_one(now + idle_ms)
    assert noisy_jobs - 1 <= count <= noisy_jobs

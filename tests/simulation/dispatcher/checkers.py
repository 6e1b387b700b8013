"""Checks a dispatcher by what its receivers saw and what the shards' logs say. Nothing here looks
into the engine."""

from __future__ import annotations

import heapq
import json
import math
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from spillway.broker.core.entry import DOWN

from tests.simulation.cluster.violation import Violation
from tests.simulation.dispatcher import mappings
from tests.simulation.dispatcher.receivers import Request
from tests.simulation.dispatcher.scenes import AUTO, HANG, TIMEOUT_SECONDS, Site, Tenant

if TYPE_CHECKING:
    from tests.simulation.dispatcher.world import DispatcherWorld

# While nothing of a tenant succeeds for t seconds, each dispatcher may give up LOST_AT_ONCE +
# LOST_LATER * sqrt(t) of its good events.
LOST_AT_ONCE, LOST_LATER, LOST_LATER_ONE_KEY = 4, 2.0, 6.0
KEPT_PART = 0.9  # the neighbour's rule
BUSY_PART = 0.9  # of the slots that could be used
BUSY_PART_AUTO = 0.5  # where the dispatcher has to find the number itself
DISPATCHER_PART = 0.5  # of a dispatcher's requests, which one destination must be able to get
WARM_SECONDS, WARM_SECONDS_AUTO = 2.0, 10.0
SAMPLES = 240  # of the slots; a few would fall in step with the rounds of a busy node
ROUNDING_SECONDS = 1e-6
PATIENCE_SECONDS = 0.5  # for a lease to come, or a gate to close
CRAWL_SECONDS = 5.0  # enough for a few waits, if the receiver names a time
RELAY_PAUSE_SECONDS = 5.0  # the longest that the manual promises
# The probes of a relay come quickly at first. After this many, its pauses are the longest.
RELAY_QUICK_PROBES = 70
UNCOUNTED_BYTES = 100  # of a message, which a bundle counts with its payload
# Failed requests of a tenant that it may take to halve a batch and find the tenant dead.
SUSPECTS_MAX = 20


def mapped(request: Request) -> None:
    """What a filter leaves out is never sent, and everything else has the shape that its tenant's
    mapping gives it."""
    for event, body in zip(request.events, request.bodies, strict=True):
        if event.unwanted or body != mappings.body_of(request.tenant, event):
            raise Violation("mapping", f"{event} of {request.tenant} is sent as {body}")


def skipped(world: DispatcherWorld) -> None:
    """The nodes count exactly the events as skipped that a filter leaves out, unless an expired
    lease made them dead letters."""
    for name, (_, event) in world.receivers.events.items():
        fate = world.fate(name)
        if (fate == "skipped") != event.unwanted and not (fate == "dead" and world.expired(name)):
            raise Violation("skipped", f"{event} is {fate or 'lost'}")


def order(world: DispatcherWorld, request: Request) -> None:
    """No event is taken before all earlier ones of its queue that pass the filter are taken or dead
    letters."""
    for event in request.events:
        before = world.before.get(event.name)
        while before is not None and event not in request.refused:
            if (
                before not in world.receivers.taken
                and world.fate(before) != "dead"
                and not world.receivers.events[before][1].unwanted
            ):
                raise Violation(
                    "order",
                    f"{event.name} is taken at {request.began:.3f} s, and {before} of its queue "
                    "is not",
                )
            before = world.before.get(before)
    keys = [(request.tenant.name, event.key) for event in request.events]
    if request.tenant.site.partial and len(set(keys)) < len(keys):
        raise Violation(
            "order", f"a batch that may be taken in part has two events of one key: {keys}"
        )


def no_loss(world: DispatcherWorld) -> None:
    """Every event that passes the filter was taken by its receiver, or is a dead letter. Receivers
    never take hopeless events, so these are dead letters."""
    for name, (_, event) in world.receivers.events.items():
        if name not in world.receivers.taken and world.fate(name) != "dead" and not event.unwanted:
            raise Violation(
                "loss", f"{name} is {world.fate(name) or 'lost'}, and its receiver has not taken it"
            )


def dead_letters(world: DispatcherWorld) -> None:
    """Only an event that failed alone or was named is given up, never a throttled one, and good
    ones only in an outage, ever more rarely. A broken mapping is an outage. A lease that expired is
    not the dispatcher's verdict."""
    requests = sorted((*world.receivers.requests, *world.unmapped()), key=lambda one: one.began)
    alone: defaultdict[str, list[Request]] = defaultdict(list)
    for request in requests:
        for event in () if request.relay_failed else request.refused:
            if (
                len(request.events) == 1
                or request.status == 207
                or (request.tenant.site.lists and event.bad)
            ):
                alone[event.name].append(request)

    lost: Counter[Tenant] = Counter()
    for name, (tenant, event) in world.receivers.events.items():
        if world.fate(name) != "dead" or world.expired(name):
            continue
        if event.violates and tenant.on_violation == "dead_letter":
            continue
        if not alone[name]:
            raise Violation(
                "dead letter", f"{name} ({tenant.kind}) is given up, and never failed alone"
            )
        if event.bad == 429:
            raise Violation("dead letter", f"{name} is given up, and was only throttled")
        if event.bad or event.unmappable:
            continue
        if not any(request.in_spell for request in alone[name]):
            raise Violation(
                "dead letter",
                f"{name} ({tenant.kind}) is good, and given up after "
                f"{[one.status for one in alone[name]]}",
            )
        lost[tenant] += not _follows_repair(requests, alone[name][-1])
    for tenant, count in (+lost).items():
        # A dispatcher judges a changed target afresh. That costs more only if the trouble is not
        # the destination's mapping, and goes on.
        goes_on = tenant.own_body or any(
            one.tenant is tenant and one.in_spell for one in world.receivers.requests
        )
        versions = 1 + goes_on * len(mappings.changes(world.scene, tenant.site))
        allowed = _may_lose(requests, tenant) * world.counts["dispatchers started"] * versions
        if count > allowed:
            raise Violation(
                "dead letter",
                f"{count} good events of {tenant.site.name}/{tenant.name} are given up; {allowed} "
                "may be",
            )


def _follows_repair(requests: list[Request], failure: Request) -> bool:
    """Returns whether a tenant's broken mapping has failed after its repaired one had succeeded.
    Nodes learn of a repair at different times, and the mixed results do not look like an outage."""
    tenant = failure.tenant
    return bool(tenant.broken) and any(
        one.tenant is tenant and one.status == 200 and tenant.broken <= one.began < failure.began
        for one in requests
    )


def _may_lose(requests: list[Request], tenant: Tenant) -> int:
    """Returns how many good events of a tenant one dispatcher may give up. It is more for as long
    as only one key has failed alone."""
    failed = [one for one in requests if one.tenant is tenant and one.in_spell]
    # A response that names the failed events of a batch can make dead letters without any probe.
    alone = [one for one in failed if len(one.events) == 1] or failed
    begin, end = alone[0].began, max(one.ended for one in failed)
    second_key = min(
        (one.ended for one in alone if one.events[0].key != alone[0].events[0].key), default=end
    )
    return LOST_AT_ONCE + int(
        max(LOST_LATER * math.sqrt(end - begin), LOST_LATER_ONE_KEY * math.sqrt(second_key - begin))
    )


def steps(world: DispatcherWorld) -> None:
    """A failed request is at most one step of a backoff, however many keys it had. After a timeout,
    a tenant's probes may be withheld to keep slots free for others, and each of those is a step,
    too. So is a mapping that fails, and a tracking plan that cannot be read."""
    unmapped = world.unmapped()
    for subject, step in world.steps.items():
        names = subject.decode().split("\0")
        requests = [
            one
            for one in world.receivers.requests
            if [one.tenant.site.name, one.tenant.name][: len(names)] == names
        ]
        failed = sum(bool(one.refused) for one in requests)
        failed += sum(world.unread_plans[tenant] for tenant in names[1:])
        failed += sum(
            [one.tenant.site.name, one.tenant.name][: len(names)] == names for one in unmapped
        )
        hung = (
            next((one for one in requests if one.status == HANG), None) if len(names) > 1 else None
        )
        withheld = 0 if hung is None else _probes(hung.tenant.site, requests[-1].began - hung.ended)
        # No receiver sees a probe without credentials.
        if world.aws is not None and world.aws.trouble_seconds:
            withheld += _probes(
                next(site for site in world.scene.sites if site.name == names[0]),
                world.aws.trouble_seconds,
            )
        if step > failed + withheld:
            raise Violation(
                "steps",
                f"{'/'.join(names)} has backed off {step} times in a row after {failed} failed "
                "requests",
            )


def relays(world: DispatcherWorld) -> None:
    """A relay's own failures cost a healthy tenant no attempt, and never park it. The failures of
    its tenants never park the destination."""
    failed = {
        event.name for one in world.receivers.requests if one.relay_failed for event in one.events
    }
    for name, outcome in world.failures():
        tenant, _ = world.receivers.events[name]
        # Without credentials there is no request, and the tenant waits for them.
        if not tenant.site.relay or (world.aws is not None and world.aws.trouble_seconds):
            continue
        if name not in failed if outcome == DOWN else tenant.healthy:
            raise Violation("relay", f"{name} ({tenant.kind}) has failed with outcome {outcome}")


def relay_resumes(world: DispatcherWorld) -> None:
    """Healthy tenants' events arrive soon after a relay is back, whatever the policy's backoff. If
    only some of its servers have died, they arrive before that."""
    for name, (tenant, event) in world.receivers.events.items():
        if tenant.site.relay and tenant.healthy:
            outage = tenant.site.outage
            back_at = outage.end if outage is not None and outage.every == 1 else 0.0
            due = max(event.at, back_at) + TIMEOUT_SECONDS + RELAY_PAUSE_SECONDS
            if (taken := world.receivers.taken.get(name, math.inf)) > due:
                raise Violation("relay", f"{name} is taken at {taken:.1f} s, not by {due:.1f} s")


def _probes(site: Site, seconds: float) -> float:
    """Returns how many probes a gate may let through in a time. A pause is at least half of its
    longest."""
    base, cap = site.backoff
    return math.log2(cap / base) + 2 * max(0.0, seconds) / cap


def _doubted_at(requests: list[Request]) -> float:
    """Returns when more events have failed than may be taken for bad ones. Until then each is
    retried with a backoff of its own."""
    failed: set[int] = set()
    for one in requests:
        failed.update(map(id, one.events))
        if len(failed) > LOST_AT_ONCE:
            return one.ended
    return 0.0


def only_probed(world: DispatcherWorld) -> None:
    """A tenant or destination for which nothing succeeds gets few requests, however many keys
    wait."""
    failed: defaultdict[tuple[Site, str], list[Request]] = defaultdict(list)
    for request in world.receivers.requests:
        site = request.tenant.site
        # Where only some servers have died, requests succeed in between.
        if request.in_spell and (site.outage is None or site.outage.every == 1):
            failed[site, "" if site.outage and not site.own_urls else request.tenant.name].append(
                request
            )
    for (site, name), requests in failed.items():
        known = min(one.ended for one in requests) + PATIENCE_SECONDS
        doubted = max(known, _doubted_at(requests))
        late = sum(one.began > doubted for one in requests)
        seconds = max(0.0, requests[-1].began - known)
        allowed = world.options.shards * _probes(site, seconds) + SUSPECTS_MAX * len(
            {one.tenant.name for one in requests}
        )
        if site.relay and not name:
            allowed = RELAY_QUICK_PROBES + seconds / RELAY_PAUSE_SECONDS
        if late > allowed:
            raise Violation(
                "hammered",
                f"{site.name}/{name or '*'} gets {late} requests in {seconds:.0f} s without a "
                f"success; {allowed:.0f} would do",
            )


def no_crawl(world: DispatcherWorld) -> None:
    """A few events that get whole batches refused hold up only their own keys."""
    for tenant in world.scene.tenants:
        if tenant.kind.startswith("culprit"):
            held = {event.key for event in tenant.events if event.bad}
            others = [event for event in tenant.events if event.key not in held]
            soon = sum(
                world.receivers.taken.get(event.name, math.inf) <= event.at + CRAWL_SECONDS
                for event in others
            )
            if soon < KEPT_PART * len(others):
                raise Violation(
                    "crawl",
                    f"only {soon} of {len(others)} events of the other keys of {tenant.name} are "
                    "taken in time",
                )


def concurrency(world: DispatcherWorld) -> None:
    """A shared URL never has more requests under way than its destination allows."""
    for site in world.scene.sites:
        ends: list[float] = []
        for request in world.receivers.requests if not site.own_urls else ():
            if request.tenant.site is site:
                while ends and ends[0] <= request.began + ROUNDING_SECONDS:
                    heapq.heappop(ends)
                heapq.heappush(ends, request.ended)
                if len(ends) > site.slots * world.scene.dispatchers:
                    raise Violation(
                        "concurrency",
                        f"{site.name} has {len(ends)} requests under way at {request.began:.3f} s",
                    )


def memory(world: DispatcherWorld) -> None:
    """What a tenant's bodies in flight have beyond the payloads that it may have leased stays
    within its share of the memory."""
    requests = world.receivers.requests if world.scene.body_bytes else []
    for request in requests:
        at = request.began + ROUNDING_SECONDS
        grown = sum(
            len(json.dumps(one.bodies))
            for one in requests
            if one.tenant is request.tenant and one.began <= at < one.ended
        )
        grown -= sum(
            len(mappings.payload_of(request.tenant, event)) + UNCOUNTED_BYTES
            for event in request.tenant.events
            if world.receivers.taken.get(event.name, math.inf) > at
        )
        if grown > world.scene.body_bytes // 4 * world.scene.dispatchers:
            raise Violation(
                "memory",
                f"the bodies of {request.tenant.name} have grown by {grown} bytes at "
                f"{request.began:.3f} s",
            )


def not_held(world: DispatcherWorld, request: Request) -> None:
    """A lease is sent soon or given back, so that the broker's fairness decides, and not a queue in
    the dispatcher."""
    name = request.events[0].name
    if (
        not request.tenant.site.batch
        and (waited := request.began - world.leased_at.get(name, request.began)) > PATIENCE_SECONDS
    ):
        raise Violation(
            "held", f"{name} is sent at {request.began:.3f} s, {waited:.3f} s after it was leased"
        )


def no_idle_slot(world: DispatcherWorld) -> None:
    """Slots are in use while queues of healthy tenants wait."""
    for site in world.scene.sites:
        adapts = site.concurrency == AUTO
        begin = WARM_SECONDS_AUTO if adapts else WARM_SECONDS
        if site.outage is not None:
            begin += site.outage.end + TIMEOUT_SECONDS + site.backoff[1]
        step = (world.scene.seconds - begin) / SAMPLES
        samples = [
            _slots_at(world, site, begin + i * step) for i in range(SAMPLES if step > 0 else 0)
        ]
        used, idle = sum(one[0] for one in samples), sum(one[1] for one in samples)
        if used < (BUSY_PART_AUTO if adapts else BUSY_PART) * (used + idle):
            raise Violation(
                "idle",
                f"{site.name} has {used / len(samples):.1f} requests under way on average, and "
                f"{idle / len(samples):.1f} more could be",
            )


def _slots_at(world: DispatcherWorld, site: Site, at: float) -> tuple[int, int]:
    """Returns how many slots are in use at a time, and how many more could be. With batches, a
    tenant needs only one."""

    def unit(tenant: Tenant, key: str) -> tuple[str, str]:
        return tenant.name, "" if site.batch else key

    under_way = [
        one
        for one in world.receivers.requests
        if one.tenant.site is site and one.began <= at < one.ended
    ]
    busy = {unit(one.tenant, one.events[0].key) for one in under_way}
    waiting = {
        unit(tenant, event.key)
        for tenant in world.scene.tenants
        if tenant.healthy and tenant.site is site
        for event in tenant.events
        if event.at + site.wait + PATIENCE_SECONDS < at < world.receivers.taken.get(event.name, 0.0)
    }
    return len(under_way), max(0, min(_slots(world, site) - len(under_way), len(waiting - busy)))


def _slots(world: DispatcherWorld, site: Site) -> int:
    """With own URLs, no healthy tenant of a scene has more keys than slots."""
    most = int(DISPATCHER_PART * world.scene.requests_max)
    return most if site.own_urls else min(most, site.capacity or site.slots)


def neighbours(world: DispatcherWorld, alone: DispatcherWorld) -> None:
    """Healthy tenants keep 90 % of what they get without the troublemakers, or of their fair share
    of the slots if that is less."""
    scene = world.scene
    # Nobody has a slot before the first lease comes.
    seconds = scene.seconds - min(one.began for one in alone.receivers.requests)
    share = (
        len(alone.scene.tenants)
        / len(scene.tenants)
        * sum(_slots(world, site) for site in scene.sites)
        * seconds
    )
    needed = sum(
        min(one.ended, scene.seconds) - one.began
        for one in alone.receivers.requests
        if one.began < scene.seconds
    )
    without, beside = (len(waits(one, "healthy")) for one in (alone, world))
    owed = without * min(1.0, share / needed)
    if beside < KEPT_PART * owed:
        raise Violation(
            "neighbour",
            f"healthy tenants get {beside} events in {scene.seconds:.0f} s, and {without} without "
            f"the troublemakers; their due is {owed:.0f}",
        )


def waits(world: DispatcherWorld, kind: str) -> list[float]:
    """Returns how long the events of a kind of tenant took that arrived during the scene, shortest
    first."""
    taken = world.receivers.taken
    return sorted(
        taken[name] - event.at
        for name, (tenant, event) in world.receivers.events.items()
        if tenant.kind == kind and taken.get(name, math.inf) <= world.scene.seconds
    )

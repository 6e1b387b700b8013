"""Tests that the checks of limits, and the model beside the scheduler, can fail: each refuses a
scheduler that is wrong in one way."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from spillway.broker.core.scheduler import Pick, Scheduler, flows
from spillway.broker.core.scheduler import limits as core_limits
from spillway.broker.core.scheduler import scheduler as sched
from spillway.broker.core.scheduler.flows import ConsumerGroup, Destination, Tenant
from spillway.broker.core.scheduler.limits import Congestion, RateLimit

from tests.properties import limits
from tests.properties.scheduler_model import at_random

pytestmark = [pytest.mark.long, pytest.mark.interpreted]

Patch = Callable[[pytest.MonkeyPatch], None]


class Unshared(Scheduler):
    """Gives each node the whole limit."""

    def set_limit_fraction(self, name: bytes, share: float) -> None:
        """Ignores this node's part."""


class ChangesSilently(Scheduler):
    """Applies a new policy, but leaves those blocked that the old one blocked."""

    def _unblock(self, who: Destination | Tenant) -> None:
        if not self._quiet:
            super()._unblock(who)

    _quiet = False

    def policy_changed(self, name: bytes) -> None:
        """Applies the policy without waking anybody."""
        self._quiet = True
        super().policy_changed(name)
        self._quiet = False


class ChangesNothing(Scheduler):
    """Keeps the first policy of everything that it knows."""

    def policy_changed(self, name: bytes) -> None:
        """Ignores the new policy."""


class SweepsHolds(Scheduler):
    """Forgets operators' gates of subjects that have nothing."""

    def sweep(self, now_ms: int = 0) -> None:
        """Removes these gates, too."""
        super().sweep(now_ms)
        self._stops = {
            subject: until
            for subject, until in self._stops.items()
            if subject.partition(b"\0")[0] in self.destinations
        }


class HoldsForEver(Scheduler):
    """Never ends an operator's gate by itself."""

    def _stopped_until(self, who: Destination | Tenant) -> int:
        return -1 if who.stopped_until else 0


class HidesOthers(Scheduler):
    """Asks nobody else while a destination has used up its limit."""

    def pick(self, subscription: ConsumerGroup, now_ms: int) -> Pick | None:
        """Picks nothing while a destination is blocked."""
        return (
            None
            if any(destination.blocked for destination in self.destinations.values())
            else super().pick(subscription, now_ms)
        )


class LosesProbers(Scheduler):
    """Does not ask again destinations that wait with their probe."""

    def _let_probe(self, subscription: ConsumerGroup) -> None:
        """Lets no probe through."""


class NoTimer(Scheduler):
    """Does not wake by time what waits for a token."""

    def _sleep(self, who: Destination | Tenant, until: int) -> None:
        """Sets no timer."""


MUTANTS: dict[str, tuple[type[Scheduler], Callable[..., None], tuple[Any, ...]]] = {
    "share, unshared rate": (Unshared, limits.a_destination_has_its_rate_and_hides_nobody, (0.25,)),
    "share, unshared leases": (Unshared, limits.leases_never_exceed_their_limits, (5, 0.5, 3)),
    "policies, silent": (ChangesSilently, limits.a_changed_policy_is_kept_at_once, ()),
    "policies, unchanged": (ChangesNothing, limits.a_changed_policy_is_kept_at_once, ()),
    "holds, swept": (SweepsHolds, limits.a_hold_ends_by_itself, (b"d\0t",)),
    "holds, for ever": (HoldsForEver, limits.a_hold_ends_by_itself, (b"d",)),
    "holds, without timer": (NoTimer, limits.a_hold_ends_by_itself, (b"d\0t",)),
    "rates, without timer": (NoTimer, limits.a_destination_has_its_rate_and_hides_nobody, (1.0,)),
    "gates, lost probes": (LosesProbers, limits.probes_take_turns, ()),
    "rates, hide others": (HidesOthers, limits.a_destination_has_its_rate_and_hides_nobody, (1.0,)),
}


@pytest.mark.parametrize("what", MUTANTS)
def test_a_scheduler_that_keeps_no_limits_is_refused(what: str) -> None:
    """Each check refuses the scheduler that breaks its limit."""
    make, check, arguments = MUTANTS[what]
    with pytest.raises(AssertionError):
        check(make, *arguments)


def bucket_ignores_time(patch: pytest.MonkeyPatch) -> None:
    """Makes tokens that were taken never come back."""
    patch.setattr(RateLimit, "available", lambda self, now_ms, share: max(0, int(self.tokens)))


def bucket_never_empties(patch: pytest.MonkeyPatch) -> None:
    """Takes no tokens."""
    patch.setattr(RateLimit, "take", lambda self, count: None)


def bucket_saves_without_bound(patch: pytest.MonkeyPatch) -> None:
    """Lets a burst grow without a limit during a rest."""
    begin = RateLimit.__init__

    def init(self: RateLimit, *arguments: Any) -> None:
        begin(self, *arguments)
        self.cluster_burst = 1e9

    patch.setattr(RateLimit, "__init__", init)


def one_lease_more(patch: pytest.MonkeyPatch) -> None:
    """Allows one lease too many."""
    patch.setattr(
        flows, "slots", lambda limit, share: limit and core_limits.slots(limit, share) + 1
    )


def one_lease_less(patch: pytest.MonkeyPatch) -> None:
    """Never grants the last lease of a limit."""
    patch.setattr(
        flows, "slots", lambda limit, share: limit and core_limits.slots(limit, share) - 1
    )


def never_increases(patch: pytest.MonkeyPatch) -> None:
    """Lets the adaptive limit only shrink."""
    settled = Congestion.settled

    def shrinks(self: Congestion, *arguments: Any) -> None:
        before = self.limit
        settled(self, *arguments)
        self.limit = min(self.limit, before)

    patch.setattr(Congestion, "settled", shrinks)


def never_decreases(patch: pytest.MonkeyPatch) -> None:
    """Ignores failures."""
    patch.setattr(core_limits, "FAILED_FRACTION", 1.0)


def a_few_failures_are_trouble(patch: pytest.MonkeyPatch) -> None:
    """Lets a few failing messages slow a destination down."""
    patch.setattr(core_limits, "FAILED_FRACTION", 0.02)


def no_floor(patch: pytest.MonkeyPatch) -> None:
    """Lets the adaptive limit shrink below its floor."""
    patch.setattr(core_limits, "max", min, raising=False)


def pinned_is_ignored(patch: pytest.MonkeyPatch) -> None:
    """Ignores the limit that an operator has pinned."""
    patch.setattr(
        Congestion,
        "slots",
        lambda self, share: 0 if self.limit == float("inf") else max(1, int(self.limit)),
    )


PARTS: list[tuple[Patch, Callable[..., None], tuple[Any, ...]]] = [
    (bucket_ignores_time, limits.a_tenant_has_its_rate_and_the_others_the_rest, (7.0,)),
    (bucket_ignores_time, limits.a_destination_has_its_rate_and_hides_nobody, (1.0,)),
    (bucket_never_empties, limits.a_tenant_has_its_rate_and_the_others_the_rest, (7.0,)),
    (bucket_saves_without_bound, limits.a_burst_is_what_has_been_saved, ()),
    (one_lease_more, limits.leases_never_exceed_their_limits, (5, 1.0, 5)),
    (one_lease_less, limits.leases_never_exceed_their_limits, (5, 1.0, 5)),
    (never_increases, limits.the_adaptive_limit_finds_what_an_endpoint_takes, (10,)),
    (never_decreases, limits.the_adaptive_limit_finds_what_an_endpoint_takes, (10,)),
    (a_few_failures_are_trouble, limits.poison_does_not_slow_a_healthy_destination, ()),
    (no_floor, limits.the_floor_and_a_pinned_limit_hold, ()),
    (pinned_is_ignored, limits.the_floor_and_a_pinned_limit_hold, ()),
]


@pytest.mark.parametrize(
    ("part", "check", "arguments"), PARTS, ids=lambda value: getattr(value, "__name__", "")
)
def test_a_wrong_part_is_refused(
    part: Patch,
    check: Callable[..., None],
    arguments: tuple[Any, ...],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each check refuses the scheduler whose part for it is wrong."""
    part(monkeypatch)
    with pytest.raises(AssertionError):
        check(Scheduler, *arguments)


# The model


class ForgetsHeadroom(Scheduler):
    """Sets no timer for the end of the headroom."""

    def _sleep(self, who: Destination | Tenant, until: int) -> None:
        if who.blocked or until <= self._now_ms + sched.NAP_MS:
            super()._sleep(who, until)


class EndsOfLeasesWakeNobody(Scheduler):
    """Does not wake those that have all their leases out when one of them ends."""

    def settled(self, pick: Pick, now_ms: int, failed: bool | None = False) -> None:
        """Settles a lease without waking anybody."""
        blocked = pick.tenant.blocked, pick.tenant.destination.blocked
        pick.tenant.blocked = pick.tenant.destination.blocked = False
        super().settled(pick, now_ms, failed)
        pick.tenant.blocked, pick.tenant.destination.blocked = blocked


class ForgetsWeights(Scheduler):
    """Keeps the weights of what has gone in its sums."""

    def sweep(self, now_ms: int = 0) -> None:
        """Sweeps, and puts the old sums back."""
        before = {subscription: subscription.weights for subscription in self.groups.values()}
        super().sweep(now_ms)
        for subscription, weights in before.items():
            subscription.weights = weights


class TakesNoTokens(Scheduler):
    """Takes only one token for a lease of several messages."""

    def charge(self, pick: Pick, messages: int, size: int, now_ms: int) -> None:
        """Gives back the other tokens."""
        super().charge(pick, messages, size, now_ms)
        for bucket in (pick.tenant.bucket, pick.tenant.destination.bucket):
            if bucket is not None:
                bucket.tokens += messages - 1


@pytest.mark.parametrize(
    "make",
    [
        ForgetsHeadroom,
        EndsOfLeasesWakeNobody,
        ForgetsWeights,
        TakesNoTokens,
        Unshared,
        ChangesSilently,
        HoldsForEver,
        NoTimer,
        SweepsHolds,
    ],
)
def test_the_model_refuses(make: type[Scheduler]) -> None:
    """The model refuses each of these schedulers within a few random orders of calls."""
    with pytest.raises(AssertionError):
        for seed in (33, 21, *range(60)):  # the first two show the defects that are hardest to see
            at_random(seed, 600, make)

"""Tests that the checks of fairness can fail: each refuses a scheduler that is unfair in the way
that it looks for."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from spillway.broker.core.breaker_states import HALF_OPEN, PASSING
from spillway.broker.core.scheduler import Pick, Scheduler, index
from spillway.broker.core.scheduler import scheduler as sched
from spillway.broker.core.scheduler.flows import ConsumerGroup, Destination, FlowAccount, Tenant

from tests.properties import fairness

pytestmark = [pytest.mark.long, pytest.mark.interpreted]

NEVER_MS = 1 << 50


class FirstComeFirstServed(Scheduler):
    """Has one line for all tenants of a destination."""

    def add(self, queue: bytes) -> None:
        """Adds a queue as if all queues belonged to one tenant."""
        destination = self._destination(queue[: queue.index(b"\0")])
        tenant = self._tenant(destination, b"all")
        tenant.ready.append(queue)
        destination.ready += 1
        if not tenant.queued:
            self._queue_tenant(tenant)


class TurnsOfKeys(Scheduler):
    """Treats each key as a tenant of its own."""

    def add(self, queue: bytes) -> None:
        """Adds a queue as if its key were the tenant."""
        destination = self._destination(queue[: queue.index(b"\0")])
        tenant = self._tenant(destination, queue)
        tenant.ready.append(queue)
        destination.ready += 1
        if not tenant.queued:
            self._queue_tenant(tenant)


class ChargesMessages(Scheduler):
    """Does not charge consumer time."""

    def settled(self, pick: Pick, now_ms: int, failed: bool | None = False) -> None:
        """Settles a lease as if no time had passed."""
        super().settled(pick, pick.since_ms, failed)


class WithoutWeights(Scheduler):
    """Gives all tenants the same weight."""

    def _tenant(self, destination: Destination, name: bytes) -> Tenant:
        tenant = super()._tenant(destination, name)
        tenant.weight = 1.0
        return tenant


class ChargesAtTheEnd(Scheduler):
    """Charges the time beyond the expected one only when a lease ends, and holds nothing back
    before."""

    def charge(self, pick: Pick, messages: int, size: int, now_ms: int) -> None:
        """Charges a lease as if it were paid for for ever."""
        super().charge(pick, messages, size, now_ms)
        pick.due_ms += NEVER_MS
        pick.tenant.due_sum += NEVER_MS
        pick.account.due_sum += NEVER_MS

    def _hangs(
        self, flow: FlowAccount, usual_ms: float, others: bool, subscription: ConsumerGroup
    ) -> bool:
        return False


class LetsThemPileUp(Scheduler):
    """Charges hanging leases, but lets their tenants take whatever is free."""

    def _hangs(
        self, flow: FlowAccount, usual_ms: float, others: bool, subscription: ConsumerGroup
    ) -> bool:
        return False


class ForgetsThatTheyHung(Scheduler):
    """Looks only at leases that are out, and forgets earlier ones that hung."""

    def _hangs(
        self, flow: FlowAccount, usual_ms: float, others: bool, subscription: ConsumerGroup
    ) -> bool:
        known, flow.proven, flow.duration_ms = (flow.proven, flow.duration_ms), True, 0.0
        hangs = super()._hangs(flow, usual_ms, others, subscription)
        flow.proven, flow.duration_ms = known
        return hangs


class HoldsBackForEver(Scheduler):
    """Gives nobody more than its share, even one that is alone."""

    def _hangs(
        self, flow: FlowAccount, usual_ms: float, others: bool, subscription: ConsumerGroup
    ) -> bool:
        return True


class ClosesNothing(Scheduler):
    """Tries destinations that are down again and again."""

    def set_breaker(self, subject: bytes, state: int) -> None:
        """Closes no gate."""


class ProbesWithAll(Scheduler):
    """Lets everything through a half-open gate."""

    def set_breaker(self, subject: bytes, state: int) -> None:
        """Opens a gate that should be half-open."""
        super().set_breaker(subject, PASSING if state == HALF_OPEN else state)


MUTANTS: dict[str, tuple[type[Scheduler], Callable[..., None], tuple[Any, ...]]] = {
    "a, first come first served": (
        FirstComeFirstServed,
        fairness.tenants_get_their_weights,
        (100, [1.0], 16),
    ),
    "a, without weights": (
        WithoutWeights,
        fairness.tenants_get_their_weights,
        (4, [1.0, 2.0, 3.0, 10.0], 16),
    ),
    "a, first come first served among many": (
        FirstComeFirstServed,
        fairness.a_hundred_thousand_tenants_take_turns,
        (),
    ),
    "a, messages instead of time": (ChargesMessages, fairness.consumer_time_is_shared, ()),
    "b, first come first served": (FirstComeFirstServed, fairness.keys_are_no_advantage, (1,)),
    "b, turns of keys": (TurnsOfKeys, fairness.keys_are_no_advantage, (2, 1000)),
    "c, first come first served": (
        FirstComeFirstServed,
        fairness.hanging_ones_have_no_more_than_their_share,
        ("tenant", 1, 1, 16),
    ),
    "c, charged at the end": (
        ChargesAtTheEnd,
        fairness.hanging_ones_have_no_more_than_their_share,
        ("tenant", 1, 1, 16),
    ),
    "c, pile up": (LetsThemPileUp, fairness.hanging_ones_do_not_pile_up, ()),
    "c, destinations pile up": (
        LetsThemPileUp,
        fairness.hanging_ones_have_no_more_than_their_share,
        ("destination", 1, 1, 16),
    ),
    "c, forgotten": (ForgetsThatTheyHung, fairness.hanging_ones_do_not_pile_up, ()),
    "work is conserved, held back for ever": (
        HoldsBackForEver,
        fairness.a_tenant_among_idle_ones_gets_everything,
        (),
    ),
    "d, nothing is closed": (ClosesNothing, fairness.dead_destinations_cost_the_others_nothing, ()),
    "d, probes with all": (ProbesWithAll, fairness.dead_destinations_cost_the_others_nothing, ()),
    "e, first come first served": (
        FirstComeFirstServed,
        fairness.a_burst_does_not_delay_others,
        (),
    ),
}


@pytest.mark.parametrize("what", MUTANTS)
def test_an_unfair_scheduler_is_refused(what: str) -> None:
    """Each check refuses the scheduler that breaks its rule."""
    make, check, arguments = MUTANTS[what]
    with pytest.raises(AssertionError):
        check(make, *arguments)


def test_a_scheduler_without_headroom_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The check of bursts refuses a scheduler that keeps no headroom: a burst that takes every slot
    makes others wait."""
    monkeypatch.setattr(sched, "HEADROOM", 1 << 40)
    with pytest.raises(AssertionError):
        fairness.a_burst_does_not_delay_others(Scheduler)


def test_a_scheduler_without_a_bound_of_probes_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The check of dead destinations refuses a scheduler without a limit of probes: hundreds of
    them that take long to fail keep the others waiting."""
    monkeypatch.setattr(ConsumerGroup, "probes_enough", lambda self: False)
    with pytest.raises(AssertionError):
        fairness.dead_destinations_cost_the_others_nothing(Scheduler)


def test_a_scheduler_in_which_each_lease_tells_what_is_usual_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The check of hanging leases refuses a scheduler in which each lease has a vote on the usual
    length. Fifty hanging leases that end at once would make their length the usual one."""
    monkeypatch.setattr(sched, "VOTE_MS", 0)
    monkeypatch.setattr(sched, "USUAL_UP", 1.1)
    monkeypatch.setattr(sched, "USUAL_DOWN", 1.1)
    with pytest.raises(AssertionError):
        fairness.hanging_ones_do_not_pile_up(Scheduler, "tenant", 100, 500.0, 3, 0.2, 7)


def test_a_scheduler_in_which_most_tell_what_is_usual_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The check of hanging leases refuses a scheduler in which the majority decides on the usual
    length. If most leases hang, none would count as hanging."""
    monkeypatch.setattr(sched, "USUAL_UP", sched.USUAL_DOWN)
    with pytest.raises(AssertionError):
        fairness.hanging_ones_have_no_more_than_their_share(Scheduler, "tenant", 19, 1, 100)


def test_a_scheduler_that_leaves_what_is_used_on_average_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The check of hanging leases refuses a scheduler that keeps free only what the others use on
    average. A tenant that comes and goes sometimes needs more."""
    monkeypatch.setattr(sched, "sqrt", lambda use: 0.0)
    with pytest.raises(AssertionError):
        fairness.hanging_ones_do_not_pile_up(Scheduler, "tenant", 8, 50.0, 1, 0.3, 6)


@pytest.mark.parametrize("where", ["tenant", "destination"])
def test_a_scheduler_that_forgets_who_has_nothing_at_once_is_refused(
    monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    """The check of hanging leases refuses a scheduler that forgets a tenant or destination as soon
    as it has nothing. In that moment the share of the hanging ones would grow."""
    monkeypatch.setattr(index, "LINGER_MS", 0)
    with pytest.raises(AssertionError):
        fairness.hanging_ones_do_not_pile_up(Scheduler, where, 8, 50.0, 1, 0.3, 2)

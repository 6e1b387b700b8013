"""Verifies the invariants that the classes of `flows` state.

The scheduler updates its sums and heaps step by step. A missed update raises no error, and only
shows much later as unfairness or as a queue that is never leased. So tests and simulations count
everything again here. Nothing is changed, so a check cannot alter a simulation's trace.
"""

from __future__ import annotations

from collections import Counter
from math import isclose

from spillway.broker.core.breaker_states import PASSABLE
from spillway.broker.core.scheduler.flows import ConsumerGroup, Destination, FlowAccount, Tenant
from spillway.broker.core.scheduler.index import FlowIndex

# Weights are added and subtracted one by one, so their sums have rounding errors.
WEIGHT_TOLERANCE = 1e-6


def check_invariants(index: FlowIndex) -> None:
    """Raises AssertionError for the first invariant that is broken."""
    for destination in index.destinations.values():
        for tenant in destination.tenants.values():
            _check_tenant(tenant)
        _check_destination(destination)
    for group in (*index.groups.values(), *index.demands.values()):
        _check_group(group)
        for destination in group.accounts:
            assert index.destinations.get(destination.name) is destination, (
                f"{destination} is forgotten, but has an account"
            )
            assert group in destination.groups, f"{destination} does not list its group"


def _check_account(account: FlowAccount) -> None:
    assert account.leased >= 0 and account.taken >= 0, f"{account} has a negative count"
    if not account.leased:
        assert account.taken == account.due_sum == 0, f"{account} is charged without a lease"


def _check_tenant(tenant: Tenant) -> None:
    _check_account(tenant)
    if tenant.ready and tenant.breaker in PASSABLE:
        assert tenant.queued or tenant.blocked, f"{tenant} would never be served"
    assert tenant.prober is None or tenant.breaker not in PASSABLE, f"{tenant} has a stray probe"


def _check_destination(destination: Destination) -> None:
    tenants = destination.tenants.values()
    ready = sum(len(tenant.ready) for tenant in tenants)
    assert destination.ready == ready, f"{destination} miscounts its ready queues"
    leased = sum(tenant.leased for tenant in tenants)
    assert destination.leased == leased, f"{destination} miscounts its leases"
    assert 0 <= destination.failing_leased <= leased, f"{destination} miscounts failing leases"
    weights = sum(tenant.weight for tenant in tenants)
    assert isclose(destination.weights, weights, abs_tol=WEIGHT_TOLERANCE), (
        f"{destination} miscounts its weights"
    )

    in_heap = Counter(tenant for _, _, tenant in destination.heap)
    queued = Counter(tenant for tenant in tenants if tenant.queued)
    assert in_heap == queued, f"{destination} has the wrong tenants in its heap"
    assert destination.prober is None or destination.breaker not in PASSABLE, (
        f"{destination} has a stray probe"
    )


def _check_group(group: ConsumerGroup) -> None:
    name = f"the group {sorted(group.patterns)}"
    in_heap = Counter(destination for _, _, destination in group.heap)
    assert in_heap == Counter(group.queued), f"{name} has the wrong destinations in its heap"
    assert group.queued <= group.accounts.keys(), f"{name} lacks an account"

    accounts = group.accounts.values()
    for account in accounts:
        _check_account(account)
    taken = sum(account.taken for account in accounts)
    assert group.taken == taken, f"{name} miscounts its credit in use"
    leased = sum(account.leased for account in accounts)
    assert 0 <= group.probes <= leased, f"{name} miscounts its probes"
    weights = sum(destination.weight for destination in group.accounts)
    assert isclose(group.weights, weights, abs_tol=WEIGHT_TOLERANCE), (
        f"{name} miscounts its weights"
    )

    active = Counter(consumer for consumer in group.consumers if consumer.active)
    assert Counter(group.rotation) == active, f"{name} has the wrong consumers in its rotation"
    # A consumer on demand outlives its group, and may get credit back while it is in none.
    if not group.on_demand:
        free = sum(consumer.messages for consumer in group.consumers)
        assert group.free == free, f"{name} miscounts its free credit"

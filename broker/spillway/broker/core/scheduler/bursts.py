"""Limits a burst to a tenant's own URL to a few leases at a time, while dispatchers are busy. Pure.

Each request at a time needs a connection, and a TLS handshake costs as much as ten deliveries. So a
burst after a pause gets only a few connections, and uses each several times. The other messages
wait in their queues. In a dispatcher they would soon have to be given back and leased again,
because only nodes know whether a message is still wanted.

While many tenants wait for their turn, a burst gets even fewer leases, and its limit does not end.
Its messages wait for the dispatcher anyway, so more connections would mostly stand idle.
"""

from __future__ import annotations

from typing import Final

from spillway.broker.core.scheduler.flows import Destination, Tenant

# A tenant's first lease begins a burst if none has ended for about this long.
PAUSE_MS: Final = 5000
# Work that lasts longer is worth its connections.
BURST_MS: Final = 4000
# A burst may have this many leases, and one more for every QUEUES_PER_SLOT of its queues.
SLOTS_MIN: Final = 2
QUEUES_PER_SLOT: Final = 5
# These two replace SLOTS_MIN and QUEUES_PER_SLOT while the destination is contended.
CONTENDED_SLOTS_MIN: Final = 1
CONTENDED_QUEUES_PER_SLOT: Final = 8
# A destination is contended if more than CONTENDED_TENANTS wait for their turn, and it has fewer
# than CONTENDED_LEASES_EACH leases out for each of them.
CONTENDED_TENANTS: Final = 32
CONTENDED_LEASES_EACH: Final = 8


def limit_burst(tenant: Tenant, now_ms: int) -> None:
    """Begins or widens a burst. Call it for a lease at a busy dispatcher, once that is counted."""
    if tenant.leased == 1 and now_ms - tenant.voted_ms > PAUSE_MS:
        tenant.burst_until = now_ms + BURST_MS
        tenant.burst_slots = 0
    if now_ms < tenant.burst_until:
        queues = tenant.leased + len(tenant.ready)
        if _is_contended(tenant.destination):
            slots = CONTENDED_SLOTS_MIN + queues // CONTENDED_QUEUES_PER_SLOT
            tenant.burst_until = now_ms + BURST_MS
        else:
            slots = SLOTS_MIN + queues // QUEUES_PER_SLOT
        if slots > tenant.burst_slots:
            tenant.burst_slots = slots
            tenant.update_slots()
            tenant.limited = True


def _is_contended(destination: Destination) -> bool:
    waiting = len(destination.heap)
    return waiting > CONTENDED_TENANTS and destination.leased < waiting * CONTENDED_LEASES_EACH


def end_burst_if_over(tenant: Tenant, now_ms: int) -> None:
    """Lifts the limit of a burst that has lasted, or whose dispatcher has time to spare again."""
    if now_ms >= tenant.burst_until or not tenant.destination.dispatcher_is_busy:
        tenant.burst_slots = tenant.burst_until = 0
        tenant.update_slots()

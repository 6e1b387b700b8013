"""What a destination's policy says, as Python has it. `make policies` writes the fields from `spillway/contract/policy.py`."""
from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field


class NackPolicy(enum.Enum):
    """Says what happens to a message that was nacked."""

    BLOCK = 1  # retried for ever; its queue waits behind it
    BLOCK_UNTIL = 2  # as BLOCK up to `attempts_max` or `age_max`, then dead-lettered
    SKIP = 3  # dead-lettered at the first nack


@dataclass(frozen=True, slots=True)
class Limit:
    """Limits how fast messages are delivered, and how many leases are out at a time. None: unlimited."""

    # Deliver at most this many messages per second, on average (0.01 to 1,000,000)
    messages_per_second: float | None = None
    # Deliver at most this many at once after a quiet time. Needs a rate; by default what a second allows, at least 1
    burst: int | None = None
    # Lease at most this many runs at a time; in an ordered destination, this is the concurrency
    leases_max: int | None = None


@dataclass(frozen=True, slots=True)
class Retention:
    """Limits what may wait. Beyond it, producers are refused with ResourceExhausted. None: unlimited."""

    # Refuse new messages while this much waits or is leased
    bytes_max: int | None = None
    # Refuse new messages while the oldest one that waits or is leased is older than this (1 s to 366 days)
    age_max: float | None = None


@dataclass(frozen=True, slots=True)
class TenantPolicy:
    """Gives one tenant other rules than the other tenants of its destination. None: the same as theirs."""

    # Share of the destination, relative to other tenants (0.01 to 100, default 1)
    weight: float | None = None
    # Replace tenant_limit; an empty table is no limit
    limit: Limit | None = None
    # Replace tenant_retention; an empty table is no limit
    retention: Retention | None = None


@dataclass(frozen=True, slots=True)
class AdaptiveLimit:
    """Allows fewer leases at a time while the destination throttles or fails. None takes the broker's default."""

    # Never adapt; pinned still holds
    disabled: bool = False
    # Never allow fewer leases than this; at most pinned and limit.leases_max (1 to 1,024, default 1)
    floor: int | None = None
    # Always allow this many leases, instead of adapting; at most limit.leases_max
    pinned: int | None = None


@dataclass(frozen=True, slots=True)
class DeliveryPolicy:
    """Says how messages of a destination are kept, leased and retried. None takes the broker's default. All times are seconds."""

    # Lease at most this many messages of a queue together (1 to 1,024, default 64)
    run_messages_max: int | None = None
    # End a lease after this time unless it is extended (1 s to 12 h, default 30 s)
    lease_seconds: float | None = None
    # Wait this long before the first retry (1 ms to 1 h, default 200 ms)
    backoff_base: float | None = None
    # Wait at most this long before any retry (backoff_base to 1 day, default 1 min)
    backoff_cap: float | None = None
    # Retry a failing message for ever (block), up to attempts_max or age_max (block_until), or not at all (skip); then it becomes a dead
    # letter (default "block")
    nack_policy: NackPolicy | None = None
    # With block_until: make a message a dead letter after this many failed attempts (1 to 1,000)
    attempts_max: int | None = None
    # With block_until: make a failing message a dead letter at this age (1 ms to 366 days)
    age_max: float | None = None
    # Keep the order of each queue: lease one run of it at a time, and retry what failed before what is behind it. Otherwise lease each
    # message on its own, so that a failing one holds up no other (default true)
    ordered: bool | None = None
    # End a lease after this time at the latest, extensions included (lease_seconds to 12 h, default 12 h)
    lease_seconds_max: float | None = None
    # Keep messages that can't be delivered as dead letters. Otherwise remove them, and count them in discarded_total (default true)
    dead_letters_kept: bool | None = None
    # Make a message a dead letter at this age, or remove it if those are not kept. A message may have a shorter one (1 s to 366 days)
    ttl: float | None = None
    # Refuse messages whose id, headers and payload take more than this; by default, and at most, what the node takes
    message_bytes_max: int | None = None
    # Limit all tenants together, over all nodes
    limit: Limit | None = None
    # Limit each tenant
    tenant_limit: Limit | None = None
    # Refuse new messages while all tenants together keep too much waiting
    retention: Retention | None = None
    # Refuse new messages of a tenant that keeps too much waiting
    tenant_retention: Retention | None = None
    # Share of consumers that lease from several destinations, relative to the others (0.01 to 100, default 1)
    weight: float | None = None
    # Limits of single tenants, by name; prefer tenant settings (1 to 1,000)
    tenants: Mapping[str, TenantPolicy] = field(default_factory=dict, hash=False)
    # Allow the tenants that keep failing fewer leases at a time, together, and more again as they succeed
    adaptive_limit: AdaptiveLimit | None = None
    # Recognise a record's dedup_id in its queue for this long (1 s to 7 days, default 10 min)
    dedup_window: float | None = None
    # Multiply the wait by this from one retry to the next (1 to 10, default 2)
    backoff_factor: float | None = None
    # Draw this part of the wait at random (0 to 1, default 1)
    backoff_jitter: float | None = None
    # Keep delivered messages for this long, so that spillway replay can send them again (1 s to 366 days)
    keep_delivered: float | None = None
    # With keep_delivered: keep at most this much, by default 1 GiB. Each shard gets an equal part. The tenant with the most makes room
    keep_delivered_bytes_max: int | None = None


CLASSES: dict[str, type] = {one.__name__: one for one in (Limit, Retention, TenantPolicy, AdaptiveLimit, DeliveryPolicy)}

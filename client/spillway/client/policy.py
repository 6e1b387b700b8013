"""Defines a destination's policy in Python. `make generate` writes the fields from
`spillway/contract/policy.py`."""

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
    """A rate limit and a concurrency limit for deliveries. None means no limit."""

    # Rate limit: deliver at most this many messages per second, on average (0.01 to 1,000,000)
    messages_per_second: float | None = None
    # How many messages the rate limit allows at once after an idle period. Defaults to one second's
    # worth
    burst: int | None = None
    # Concurrency limit: allow at most this many leases at a time
    leases_max: int | None = None


@dataclass(frozen=True, slots=True)
class Retention:
    """A storage quota. While it is exceeded, producers get ResourceExhausted. None means no
    limit."""

    # Maximum size of the backlog, and of dead letters unless they have their own quota. At this
    # size, new messages are rejected from the tenants that fill the quota
    bytes_max: int | None = None
    # Reject a tenant's new messages while its oldest queued message is older than this (1 s to 366
    # days)
    age_max: float | None = None


@dataclass(frozen=True, slots=True)
class TenantPolicy:
    """Overrides a destination's policy for one tenant. Fields that are None are inherited."""

    # The tenant's share of the destination's deliveries, relative to other tenants (0.01 to 100,
    # default 1)
    weight: float | None = None
    # Overrides tenant_limit for this tenant. An empty table means no limit
    limit: Limit | None = None
    # Overrides tenant_retention for this tenant. An empty table means no limit
    retention: Retention | None = None


@dataclass(frozen=True, slots=True)
class AdaptiveLimit:
    """Allows fewer leases at a time while the destination throttles or fails. None takes the
    broker's default."""

    # Turn the adaptive limit off. pinned still applies
    disabled: bool = False
    # Never lower the limit below this many leases. Cannot exceed pinned or limit.leases_max (1 to
    # 1,024, default 1)
    floor: int | None = None
    # Fix the limit at this many leases. Cannot exceed limit.leases_max
    pinned: int | None = None


@dataclass(frozen=True, slots=True)
class NeedChoice:
    """One of the values among which tenants choose for a setting."""

    # The value that is stored for a tenant (up to 200 bytes)
    value: str = ""
    # What forms show. Defaults to the value (up to 200 bytes)
    label: str = ""


@dataclass(frozen=True, slots=True)
class Need:
    """A setting that each tenant provides for a destination, such as an API key."""

    # Label of the setting in forms. Defaults to its name (up to 100 bytes)
    label: str = ""
    # Help text that tells customers where to find the value, or how to write it (up to 500 bytes)
    help: str = ""
    # Report the setting as missing until the tenant provides it (default true)
    required: bool | None = None
    # Treat the setting as a secret. If false, anyone who may read the tenant can see it, and an
    # entry of values is not encrypted at rest (default true)
    secret: bool | None = None
    # The values among which tenants choose. A tenant with another value gets a warning. Only for
    # values.NAME and headers.NAME that are not secret (up to 300)
    choices: tuple[NeedChoice, ...] = ()
    # The value with which forms begin. It is not filled in for a tenant that has no value. Only for
    # values.NAME and headers.NAME that are not secret (up to 500 bytes)
    default: str = ""
    # The value chooses the server that gets the requests, so credentials do not follow a change of
    # it. Only for values.NAME that is not secret
    host: bool = False


@dataclass(frozen=True, slots=True)
class DeliveryPolicy:
    """Says how messages of a destination are kept, leased and retried. None takes the broker's
    default. All times are seconds."""

    # Maximum number of messages from one queue in a single lease (1 to 1,024, default 64)
    run_messages_max: int | None = None
    # Visibility timeout: a lease expires after this time unless the consumer extends it (1 s to 12
    # h, default 30 s)
    lease_seconds: float | None = None
    # Delay before the first retry (1 ms to 1 h, default 200 ms)
    backoff_base: float | None = None
    # Maximum delay between retries (backoff_base to 1 day, default 1 min)
    backoff_cap: float | None = None
    # What happens to a failing message: block retries it forever, block_until dead-letters it at
    # attempts_max or age_max, and skip dead-letters it without a retry (default "block")
    nack_policy: NackPolicy | None = None
    # With block_until: dead-letter a message after this many failed attempts (1 to 1,000)
    attempts_max: int | None = None
    # With block_until: dead-letter a failing message at this age (1 ms to 366 days)
    age_max: float | None = None
    # Deliver each queue in order (FIFO). Without ordering, messages are leased individually, which
    # avoids head-of-line blocking (default true)
    ordered: bool | None = None
    # Maximum duration of a lease, including extensions (lease_seconds to 12 h, default 12 h)
    lease_seconds_max: float | None = None
    # Keep dead letters. If false, they are discarded and counted in discarded_total (default true)
    dead_letters_kept: bool | None = None
    # Time to live: dead-letter a message that is still undelivered at this age. A message can set a
    # shorter TTL (1 s to 366 days)
    ttl: float | None = None
    # Maximum size of a message's id, headers and payload together. Defaults to the node's limit,
    # and cannot exceed it
    message_bytes_max: int | None = None
    # Rate and concurrency limits for all tenants together, across the cluster
    limit: Limit | None = None
    # Rate and concurrency limits for each tenant
    tenant_limit: Limit | None = None
    # Storage quota for all tenants together (backpressure)
    retention: Retention | None = None
    # Storage quota for each tenant
    tenant_retention: Retention | None = None
    # This destination's share of a consumer that serves several destinations, relative to the
    # others (0.01 to 100, default 1)
    weight: float | None = None
    # Limits for individual tenants, by name. Prefer tenant settings (1 to 1,000)
    tenants: Mapping[str, TenantPolicy] = field(default_factory=dict, hash=False)
    # Lower the combined concurrency of tenants that keep failing, and raise it as they recover
    adaptive_limit: AdaptiveLimit | None = None
    # Drop a record if its queue received the same dedup_id within this time. With the default,
    # routes, Segment's API, incoming webhooks and Kafka get 24 hours (1 s to 7 days, default 10
    # min)
    dedup_window: float | None = None
    # Multiply the delay by this factor after each retry (exponential backoff) (1 to 10, default 2)
    backoff_factor: float | None = None
    # Fraction of each retry delay that is randomised (0 to 1, default 1)
    backoff_jitter: float | None = None
    # Retain delivered messages for this long, so that spillway replay can send them again (1 s to
    # 366 days)
    keep_delivered: float | None = None
    # Maximum size of retained messages, split equally between shards. Defaults to 1 GiB. The
    # largest tenant's messages are evicted first
    keep_delivered_bytes_max: int | None = None
    # Maximum number of endpoints per tenant, named acme, acme#2 and so on. Each has its own
    # ordering, failures and limits. Once set, this can be lowered to 1, but not removed (1 to 32)
    tenant_endpoints_max: int | None = None
    # Disable a tenant once all its deliveries have failed for this long (1 s to 366 days)
    disable_after: float | None = None
    # What happens to the queued and new messages of a tenant that disable_after has disabled. By
    # default, they wait (wait, dead_letter, discard)
    disabled_messages: str = ""
    # Other names for this destination in the integrations object of Segment events (up to 16)
    segment_names: tuple[str, ...] = ()
    # Whether All: false in an event's integrations excludes this destination. By default it does if
    # the destination has segment_names, or an HTTP target that is not a warehouse (obey, ignore)
    segment_all: str = ""
    # Required consent categories. A Segment event with categoryPreferences is delivered only if all
    # of them are true. A tenant can override the list (up to 16)
    consent_categories: tuple[str, ...] = ()
    # Record each message's outcome in the delivery log, which spillway deliveries shows. On by
    # default for destinations with an HTTP target (on, off)
    delivery_log: str = ""
    # How long delivery log entries are retained. Defaults to 7 days (1 h to 90 days)
    delivery_log_age: float | None = None
    # Approximate size limit of each tenant's delivery log. Defaults to 64 MiB, split equally
    # between shards, and between failures and other entries. The oldest entries are evicted first
    delivery_log_bytes_max: int | None = None
    # Display name that customers see instead of the destination's name (up to 100 bytes)
    title: str = ""
    # Tell customers what the destination does (up to 500 bytes)
    description: str = ""
    # Payload for test events and previews. ${id} is replaced by the message id, and ${now} by the
    # current time (up to 4,096 bytes)
    sample_event: str = ""
    # Settings that each tenant provides, unless the destination sets them: url, oauth2, aws,
    # headers.NAME, values.NAME (1 to 32)
    needs: Mapping[str, Need] = field(default_factory=dict, hash=False)
    # Picture that customers see beside the title: the text of an SVG file, or a base64 data URL of
    # a PNG, JPEG or WebP file (up to 32,768 bytes)
    icon: str = ""
    # Group in which customers find the destination, such as Analytics (up to 100 bytes)
    category: str = ""
    # Tell customers which events the destination gets, in lines of up to 500 bytes. This is only a
    # description, and filters nothing (up to 64)
    sends: tuple[str, ...] = ()


CLASSES: dict[str, type] = {
    one.__name__: one
    for one in (Limit, Retention, TenantPolicy, AdaptiveLimit, NeedChoice, Need, DeliveryPolicy)
}

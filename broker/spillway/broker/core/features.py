"""Defines the feature levels: what every node of a cluster must be able to read before any node
writes it. Pure.

A row, a log entry or a call that an older node cannot read belongs to a level. Each node says at
which levels it can work. The meta group stores the cluster's level (`directory.Raise`), and its
leader raises it when every node can follow. The level never goes down, because what was written at
a level stays. Code asks `MetaRuntime.feature` before it writes something of a level; it reads
without asking. docs/internals/formats.md says how to add a format.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Level(NamedTuple):
    """One feature level."""

    since: str  # first version that can work at it
    brings: str  # what it adds, in words for people


LEVELS = {
    1: Level("0.1.0", "everything that was there before levels were"),
    2: Level(
        "0.2.0",
        "nodes join, drain and leave: the meta group's commands 6 to 9, and rows of nodes, homes, "
        "level and identity",
    ),
    3: Level("0.3.0", "tokens of clients: the meta group's commands 10 and 11, and their rows"),
    4: Level(
        "0.4.0",
        "operators end backoffs and dead-letter what is stuck: entries of shards of version 3; "
        "statuses and content types of HTTP targets: the meta group's command 12, and rows of "
        "destinations of version 3; destinations are deleted: its command 13; ids of producers "
        "come with their origin; nodes of several processes, more than 14 nodes, and pooled "
        "reports; settings and attempts of tenants, kept messages, batches, OAuth and the bulk "
        "lane",
    ),
    5: Level(
        "0.5.0",
        "HTTP targets that find their own concurrency, compress bodies, or withhold credentials "
        "from tenants; kept messages are shared between tenants; the limit of a tenant is divided "
        "by its own demand; nodes forward requests in parcels; erasure; dedup windows of routes; "
        "subscriptions, etags and further endpoints of tenants; their hourly counts and health; "
        "refresh tokens and signed JWTs; skipped messages",
    ),
    6: Level(
        "0.6.0",
        "one storage account for each tenant; refused batches whose other messages are stored; "
        "colocated destinations, holding queues and shared bodies; destinations in Segment's "
        "terms, and counts of opt-outs; the whole language of mappings in filters and batches, "
        "and its new variables; erasures that redact the answers to batches; the log of deliveries",
    ),
    7: Level(
        "0.7.0",
        "counts of dropped events by reason; filters of tenants for later events only; patterns "
        "among chosen events; limits on leases and probes that hold for any number of processes; "
        "consent categories of tenants; records and counts that follow a corrected clock; demoted "
        "nodes; OAuth codes that are redeemed at once, and accounts with their own hosts; "
        "tracking plans",
    ),
    8: Level(
        "0.8.0",
        "several sources for a customer; "
        "the routes and the operator's filter of a warehouse; the drops that loaders report; usage "
        "without the syncs of warehouses; tracking plans with common schemas and versions; the "
        "delivery log and retained messages in blocks; reports that have only changes; "
        "categories of destinations, what they send, and the choices and defaults of their needs; "
        "imported write keys, and names and rate limits of write keys",
    ),
    9: Level(
        "0.9.0",
        "the memory of revoked write keys; "
        "credentials that belong to an origin, or to a host among the needs; "
        "endpoints that are created, disconnected and "
        "deleted; a quota of dead letters, and their selection by reason; erasures that cover a "
        "customer's sources and wait for archives",
    ),
}
LEVEL_MIN, LEVEL_MAX = 1, 9  # the levels at which this version can work

# Each constant below is the first level at which something may be written or called. Its comment
# names that thing, or says what an older node would do wrong with it.
MEMBERS = 2  # nodes that join, drain and leave
TOKENS = 3
# Scopes to read, to manage and to resend: the meta group's command 16, and tokens of version 2.
SCOPES = 5
LINKS = 5  # portal links: the meta group's commands 17 and 18, and their rows
TEST_EVENTS = 5  # older replicas would let other attempts displace those of test events
HEADS = 4  # what operators do to the first messages of queues
DELETION = 4  # deleting destinations
PRODUCERS = 4  # the origin of a producer's id
PROCESSES = 4  # nodes with several processes
LARGE = 4  # clusters of more than 14 nodes, and pooled reports
TARGETS = 4  # statuses, content types, batches and credentials of HTTP targets
NOTES = 4  # settings and attempts of tenants
LANES = 4  # the bulk lane
RETAINED_SHARES = 5  # entries of shards of version 4, and the rows of retained messages by tenant
COUNTS = RETAINED_SHARES  # the same entries are counted for each tenant by the hour
ACCOUNTS = 6  # entries of shards of version 5, and the rows of storage accounts
# The meta group's command 19 and its rows; copy plans, expansions and placements in entries of
# shards.
COLOCATION = 6
ENDPOINT_REPLAYS = 6  # older leaders would queue the copies for the tenant itself
UID_TAGS = 6  # the tags of `uid_tags`, in entries and rows
HEALTH = 5  # rows about tenants that fail, GetHealth, and tenants that a policy disables
TENANT_LIMITS = 5  # reports of the demand of single tenants
SINGLE_LETTERS = 4  # older leaders would purge or redrive all dead letters instead of one
AUTO_CONCURRENCY = 5  # HTTP targets that find their own concurrency
# Routes with dedup windows or subscriptions: the meta group's command 14, and rows of routes of
# version 2.
ROUTES = 5
PATCHES = 5  # PatchTenants, and rows of tenant settings of version 2
SEALED = 5  # older nodes would refuse sealed secrets, or drop the ends of signing secrets
# Signing secrets for customers' new URLs. Older nodes would not return them, and would drop them
# when a change is repeated.
FIRST_SECRETS = 6
ERASURE = 5  # the operations and rows of `erasure`
# DescribeTenant, SummarizeDeadLetters, and ListAttempts of all tenants: older leaders cannot serve
# them.
OVERVIEWS = 5
SKIPS = 5  # settlements with the outcome SKIP
CODE_GRANTS = 6  # OAuth's authorization code grant: BeginLogin and FinishLogin
CODE_EXCHANGES = 7  # ExchangeLoginCodes, and the accounts and details of OAuth grants
CREDENTIAL_STATES = 5  # SwapLoginState, its operation and its rows
PARCELS = 5  # ForwardService, which carries many forwarded requests in one parcel
REDRIVE_MARKS = 6  # `Notes.marked` in entries of shards
DELIVERY_LOG = 6  # labels in entries of shards, the rows of `shard.deliveries`, and ListDeliveries
# Names of events in stored filters, SearchTenants, and the `sequence` of DeadLetterStuckQueues.
NAMES = 6
REDACTIONS = 6  # the operation `erasure.Redact`
DROPS = 7  # entries of shards of version 6, and the rows that count drops by reason
USAGE = DROPS  # the same entries are metered: the notes and rows of `shard.metering`
PATTERNS = 7  # wildcards among the names of events in stored filters
TENANT_CONSENT = 7  # `consent_categories` in rows of tenant settings of version 3, and their trait
LATER_EVENTS = 7  # rows of tenant settings of version 3, with earlier filters
WRAPPER_NOTES = 7  # the names of the values that a sealed batch wrapper reads, in HTTP targets
VIOLATIONS = 7  # the outcome HOLD, the rows of quarantined queues, and counts of violations
VIOLATION_TYPES = (
    8  # types in the rules of stored violations; older leaders would list them as rules
)
PERMITS = 7  # Borrow and WakeBorrower, and the rank of probers in reports
PLANS = 7  # the meta group's command 21 and its row, and the rows of `shard.plans`
# Tracking plans with `calls` or `common`, or with more than 2,000 names or 2 MiB.
LARGER_PLANS = 8
JOINED_PATHS = 8  # field rules that have several paths, and are no valid path as a whole
DELETION_WARNINGS = 8  # older nodes ignore `validate_only` and `purge` in DeleteTenants
LIVE_EVENTS = 7  # older leaders do not know ListLiveEvents
WRITE_KEYS = 7  # the meta group's commands 22 and 23, tokens of version 3 and links of version 2
# Imported write keys, and names and limits of write keys: the meta group's commands 24 and 25, and
# tokens of version 4.
WRITE_KEY_SETTINGS = 8
ENDED_KEYS = 9  # the directory's rows for write keys that were revoked or have expired
DEMOTIONS = 7  # the meta group's command 20, and its rows
# Page tokens of SearchMessages that name an owner in the log of deliveries; older leaders would
# skip its records.
SEARCH_BY_OWNER = 7
# The notes about warehouses in entries, and the rows of `shard.syncs` and `shard.warehouse_tables`.
SYNCS = 8
ROUTE_FIELDS = 8  # older replicas would count the field `route` of a message as usage
BLOCKS = 8  # entries of shards of version 7, and the rows that have many records each
REPORT_CHANGES = 8  # older nodes would take a report of changes for the whole list
USER_SEARCH = 8  # older leaders would take SearchUser for a search for an empty message id
SOURCES = 8  # the rows of `source_list`, the meta group's command 26, and links of version 3
EVICTIONS = 9  # `Notes.evicted` in entries of shards, and rows of counters of version 2
RETAINED_REPORTS = 9  # older nodes would not report their retained messages
SELECTORS = 9  # older leaders would ignore `reason` and `held_only`, and act on everything
# `erasure.ONE_SOURCE`, `WHOLE_SOURCE` and `UnblockSource`, and STEP_FIND_SUPPRESSIONS.
INHERITED_SUPPRESSIONS = 9
CUSTOMER_ERASURES = 9  # older nodes would ignore `by_customer`, and erase in one source
ARCHIVES = 9  # the meta group's command `PutArchive`, and its rows
# `must_not_exist`, and the steps of endpoints, which older leaders would ignore.
ENDPOINT_STEPS = 9
RANDOM_EXTERNAL_IDS = 9  # older leaders would replace the external id of an AWS role
CUSTOMER_CHOICES = 9  # rows of tenant settings of version 4
SEARCHES = 5  # older leaders do not know SearchMessages


class Range(NamedTuple):
    """The levels at which a node can work."""

    low: int
    high: int


def known(bound: int = 0) -> Range:
    """Returns the levels of this node. `bound` is its setting feature_level_max, or 0 without
    one."""
    return Range(LEVEL_MIN, min(bound, LEVEL_MAX) if bound else LEVEL_MAX)


def reported_levels(low: int, high: int) -> Range:
    """Returns the levels that another node reports. Nodes from before levels report 0, which means
    level 1."""
    return Range(low or 1, high or 1)


def next_level(current: int, nodes: Iterable[Range]) -> int:
    """Returns the highest level at which all nodes can work, or the present one if that is
    higher."""
    return max(current, min((node.high for node in nodes), default=current))


def refusal(level: int, node: Range) -> str:
    """Returns why a node cannot be in a cluster of this level, and what to do; "" if it can.

    `datadir`, `app` and `runtime.membership.feature_levels` act on this text: they refuse a data
    directory or a peer, or end the node, before it meets a format that it cannot read.
    """
    if node.low > level:
        return (
            f"the cluster is at feature level {level}, but this version needs level {node.low} or "
            "higher: first run an intermediate version on every node"
        )
    if node.high < level:
        newer = (
            f"version {LEVELS[level].since} or newer"
            if level in LEVELS
            else "a newer version, as the other nodes do"
        )
        return (
            f"the cluster is at feature level {level}; this version knows up to {node.high}, "
            f"or its setting feature_level_max is lower: run {newer}, without a lower "
            "feature_level_max"
        )
    return ""

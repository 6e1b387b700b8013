"""Defines every metric of a node. docs/reference/metrics.md has them as a table, and tests
check alert rules and dashboards against them.

The number of series is bounded. `destination` has DESTINATIONS_MAX values and `other`, and `group`
has GROUPS_MAX values and `other`. Only the TENANTS_MAX tenants with the largest backlogs are named.
All other labels have a few values that stand in the code.

A large cluster adds up the metrics of destinations for each node. A new gauge whose sum means
nothing, such as an age, needs an entry in `metrics.node_sums`.
"""

from __future__ import annotations

from spillway.system.telemetry import process
from spillway.system.telemetry.metrics import (
    COUNTER,
    GAUGE,
    HISTOGRAM,
    MICROSECOND_POWERS,
    MILLISECOND_POWERS,
    Metric,
)

DESTINATIONS_MAX = 256  # destinations with series of their own; each has about a hundred
TENANTS_MAX = 20
GROUPS_MAX = 129  # Raft groups with series of their own
OTHER = "other"  # the label of all destinations, or groups, beyond these

ALL: list[Metric] = []


def _counter(name: str, unit: str, help: str, *labels: str) -> Metric:
    return _add(Metric(name, "counter", unit, help, labels))


def _gauge(name: str, unit: str, help: str, *labels: str) -> Metric:
    return _add(Metric(name, "gauge", unit, help, labels))


def _milliseconds(name: str, help: str, *labels: str) -> Metric:
    return _add(Metric(name, "histogram", "s", help, labels, MILLISECOND_POWERS, 1_000))


def _microseconds(name: str, help: str, *labels: str) -> Metric:
    return _add(Metric(name, "histogram", "s", help, labels, MICROSECOND_POWERS, 1_000_000))


def _add(metric: Metric) -> Metric:
    # `Collector` prepares a list of samples only for these. Reporting any other metric raises
    # KeyError, and fails the whole scrape.
    ALL.append(metric)
    return metric


# Counters of destinations, on the shards that this node leads

ENQUEUED = _counter(
    "spillway_messages_enqueued_total", "{message}", "Messages stored.", "destination"
)
LEASED = _counter(
    "spillway_messages_leased_total",
    "{message}",
    "Messages leased to consumers, including redeliveries.",
    "destination",
)
ACKED = _counter(
    "spillway_messages_acked_total", "{message}", "Messages acknowledged.", "destination"
)
RETRIED = _counter(
    "spillway_messages_retried_total",
    "{message}",
    "Failed attempts, including expired leases.",
    "destination",
)
DEAD_LETTERED = _counter(
    "spillway_messages_dead_lettered_total", "{message}", "Messages dead-lettered.", "destination"
)
DISCARDED = _counter(
    "spillway_messages_discarded_total",
    "{message}",
    "Messages discarded by the policy.",
    "destination",
)
TTL_EXPIRED = _counter(
    "spillway_messages_ttl_expired_total", "{message}", "Messages whose TTL expired.", "destination"
)
DEDUPLICATED = _counter(
    "spillway_messages_deduplicated_total",
    "{message}",
    "Messages dropped for a repeated dedup_id.",
    "destination",
)
OVERFLOWED = _counter(
    "spillway_messages_overflowed_total",
    "{message}",
    "Copies that a route skipped because a storage quota was full or a filter failed.",
    "destination",
)
OPTED_OUT = _counter(
    "spillway_messages_opted_out_total",
    "{message}",
    "Segment events not stored because their integrations or consent exclude the destination.",
    "destination",
)
DROPPED = _counter(
    "spillway_messages_dropped_total",
    "{message}",
    "Events that were neither delivered nor dead-lettered, by reason.",
    "destination",
    "reason",
)
PURGED = _counter(
    "spillway_messages_purged_total", "{message}", "Messages purged by operators.", "destination"
)
REDRIVEN = _counter(
    "spillway_messages_redriven_total", "{message}", "Dead letters redriven.", "destination"
)
EVICTED = _counter(
    "spillway_dead_letters_evicted_total",
    "{message}",
    "Dead letters deleted because their quota was full.",
    "destination",
)
EXPIRATIONS = _counter(
    "spillway_lease_expirations_total", "{lease}", "Leases that expired.", "destination"
)
REDELIVERED = _counter(
    "spillway_messages_redelivered_total",
    "{message}",
    "Messages leased again after a failure.",
    "destination",
)
LEASES_ENDED = _counter(
    "spillway_leases_ended_total",
    "{lease}",
    "Leases ended, by outcome: ack, skip, hold, retry, throttled, down, reject, discard, release, "
    "expired.",
    "destination",
    "outcome",
)
PARKED_SECONDS = _counter(
    "spillway_parked_seconds_total",
    "s",
    "Time spent paused, or behind an open circuit breaker.",
    "destination",
)

# State of destinations

MESSAGES = _gauge(
    "spillway_messages",
    "{message}",
    "Messages by state: waiting (ready or delayed), leased, parked, dead.",
    "destination",
    "state",
)
QUEUES = _gauge(
    "spillway_queues",
    "{queue}",
    "Non-empty queues by state: ready, leased, delayed, parked.",
    "destination",
    "state",
)
BYTES = _gauge("spillway_message_bytes", "By", "Size of the stored messages.", "destination")
OLDEST = _gauge(
    "spillway_oldest_message_seconds",
    "s",
    "Age of the oldest ready, or oldest unsettled, message.",
    "destination",
    "state",
)
LEASES_LIMIT = _gauge(
    "spillway_leases_limit",
    "{lease}",
    "Concurrency limit on this node; 0 means none.",
    "destination",
)
CONSUMERS = _gauge(
    "spillway_consumers",
    "{consumer}",
    "Connected consumers, busy or waiting. Each is counted in every process, so take the maximum.",
    "destination",
)
PARKED = _gauge(
    "spillway_parked",
    "1",
    "1 while the destination is paused, or its circuit breaker is open or half-open.",
    "destination",
)
PARKED_TENANTS = _gauge(
    "spillway_parked_tenants",
    "{tenant}",
    "Tenants that are paused, or whose circuit breaker is open.",
    "destination",
)
STUCK = _gauge(
    "spillway_stuck_queues", "{queue}", "Queues blocked by a failing first message.", "destination"
)
LAST_FAILURE = _gauge(
    "spillway_last_failure_timestamp_seconds",
    "s",
    "Unix time of the last failed attempt.",
    "destination",
    "outcome",
)
WAIT = _milliseconds(
    "spillway_queue_wait_seconds", "Latency from storing a message to each lease.", "destination"
)
END_TO_END = _milliseconds(
    "spillway_end_to_end_seconds",
    "Latency from storing a message to its acknowledgement.",
    "destination",
)
FAIRNESS = _gauge(
    "spillway_fairness_index",
    "1",
    "Jain's fairness index of weighted service over 10 s, for up to 64 busy tenants; 1 is "
    "perfectly fair.",
    "destination",
)
TENANT_BACKLOG = _gauge(
    "spillway_tenant_backlog_messages",
    "{message}",
    "Queued messages of the tenants with the largest backlogs.",
    "destination",
    "tenant",
)
OUTBOX = _gauge(
    "spillway_outbox_messages",
    "{message}",
    "Routed messages not yet copied to all targets, including those in holding queues.",
)
FOLDED = _gauge(
    "spillway_metrics_destinations_folded", "{destination}", "Destinations aggregated as `other`."
)

# Refusals

REFUSED = _counter(
    "spillway_produce_refused_total",
    "{message}",
    "Messages refused, by spillway.v1.ErrorCode.",
    "code",
)
DUPLICATES = _counter(
    "spillway_duplicates_refused_total",
    "{message}",
    "Retries of idempotent producers that were already stored.",
)
STALE = _counter(
    "spillway_stale_settlements_total",
    "{settlement}",
    "Settlements refused because the lease had ended.",
)

# Raft, disk

RAFT_TERM = _gauge("spillway_raft_term", "1", "Raft term of a shard, or of `meta`.", "group")
RAFT_LEADING = _gauge("spillway_raft_leading", "1", "1 if this node leads the group.", "group")
RAFT_LAG = _gauge(
    "spillway_raft_applied_lag_entries",
    "{entry}",
    "Entries committed but not yet applied.",
    "group",
)
RAFT_LEADERLESS = _gauge(
    "spillway_raft_leaderless_groups", "{group}", "Shards whose leader is unknown or unreachable."
)
RAFT_CHANGES = _counter(
    "spillway_raft_leader_changes_total", "{change}", "Leader changes seen, in all groups."
)
RAFT_PEERS = _gauge("spillway_raft_peers_connected", "{node}", "Other nodes connected.")
MEMBERS = _gauge("spillway_cluster_members", "{node}", "Nodes in the cluster.")
DEMOTED = _gauge(
    "spillway_node_demoted",
    "{node}",
    "1 while this node is demoted, either automatically or by an operator.",
)
COMMIT = _microseconds("spillway_commit_seconds", "Latency from proposing an entry to applying it.")
FSYNC = _microseconds("spillway_fsync_seconds", "Latency of the log's fsync.")
ROWS_WRITTEN = _counter(
    "spillway_state_rows_written_total",
    "{row}",
    "Rows written to or deleted from the state store. A deleted range counts as one.",
)
SNAPSHOT_SENT = _counter("spillway_snapshot_sent_bytes_total", "By", "Snapshot bytes sent.")
SNAPSHOT_RECEIVED = _counter(
    "spillway_snapshot_received_bytes_total", "By", "Snapshot bytes received."
)
PEER_MESSAGES = _counter(
    "spillway_peer_sent_messages_total",
    "{message}",
    "Messages to peers: raft, pulse (liveness), report (limits and circuit breakers).",
    "kind",
)
PEER_BYTES = _counter("spillway_peer_sent_bytes_total", "By", "Bytes sent to peers.", "kind")
GRPC_MESSAGES = _counter(
    "spillway_grpc_messages_total",
    "{message}",
    "gRPC messages received and sent on the client port and the peer port, including those of "
    "streams.",
    "port",
    "direction",
)
FEATURE_LEVEL = _gauge("spillway_feature_level", "1", "The cluster's feature level.")

# Admission. Work is estimated CPU time.

ADMISSION_LOAD = _gauge(
    "spillway_admission_load",
    "1",
    "Fraction of the time in which the event loop runs or waits for a core.",
)
ADMISSION_LIMITED = _gauge(
    "spillway_admission_limited",
    "1",
    "1 while best-effort work is rate-limited to protect quiet tenants.",
)
ADMISSION_RATE = _gauge(
    "spillway_admission_rate",
    "1",
    "Seconds of best-effort work admitted per second while the rate limit applies.",
)
ADMISSION_WINDOW = _gauge(
    "spillway_admission_window_seconds",
    "s",
    "Limit on best-effort work that is admitted but not yet stored.",
)
ADMISSION_RATE_QUOTA = _gauge(
    "spillway_admission_allowance",
    "1",
    "Rate quota: the seconds of work per second that a tenant may cause without waiting.",
)
ADMISSION_WORK = _counter(
    "spillway_admission_work_seconds_total",
    "s",
    "Estimated CPU time of admitted work: prompt (high priority) or elastic (best effort).",
    "class",
)
ADMISSION_WAITED = _counter(
    "spillway_admission_waited_seconds_total",
    "s",
    "Time that calls and jobs have waited for admission.",
)
ADMISSION_REFUSED = _counter(
    "spillway_admission_refused_total",
    "{call}",
    "Send calls refused in whole or in part, counted once per tenant.",
)
ROUND_REST = _gauge(
    "spillway_round_rest_seconds",
    "s",
    "Pause between the rounds in which a busy process proposes copies and dispatchers' leases.",
)

# The process

INFO = _gauge("spillway_node_info", "1", "Always 1.", "node", "cluster", "version")
LOOP_LAG = _microseconds(
    "spillway_event_loop_lag_seconds", "Event loop lag, sampled every 100 ms under load."
)
DISK_FREE = _gauge("spillway_disk_free_bytes", "By", "Free space in the data directory.")
DISK_FULL = _gauge("spillway_disk_full", "1", "1 while free space is below disk_free_bytes_min.")
INGRESS = _gauge("spillway_ingress_bytes", "By", "Bytes accepted but not yet committed.")
INGRESS_LIMIT = _gauge(
    "spillway_ingress_limit_bytes",
    "By",
    "The setting ingress_bytes_max, above which producers get backpressure.",
)
STREAMS = _gauge("spillway_streams", "{stream}", "Open client streams.")
STREAMS_LIMIT = _gauge("spillway_streams_limit", "{stream}", "The setting streams_max.")
CERTIFICATE_END = _gauge(
    "spillway_certificate_end_timestamp_seconds",
    "s",
    "Unix time at which the certificate expires; 0 once it has expired.",
    "port",
)
SPANS = _counter(
    "spillway_spans_total",
    "{span}",
    "Spans: made, dropped (rate limit) or lost (export failed).",
    "result",
)
PROCESSES = _gauge("spillway_processes", "{process}", "Broker processes that the node should run.")
# `Collector` also reports the metrics that all of Spillway's programs share, so they must be
# listed.
ALL += process.ALL

OF_NODE = frozenset(
    (
        RAFT_LEADERLESS,
        RAFT_PEERS,
        MEMBERS,
        DEMOTED,
        FEATURE_LEVEL,
        INFO,
        DISK_FREE,
        DISK_FULL,
        CERTIFICATE_END,
        PROCESSES,
    )
)
"""What a node of several processes reports once. All other metrics then get the label `process`."""

OF_DESTINATIONS = (*[metric for metric in ALL if "destination" in metric.labels], OUTBOX, FOLDED)
"""What a node adds up over its processes, and reports without that label, in a cluster beyond
the setting metrics_labelled_processes_max."""

assert {m.kind for m in ALL} == {COUNTER, GAUGE, HISTOGRAM}
assert len({m.name for m in ALL}) == len(ALL)

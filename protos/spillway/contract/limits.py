"""Sets the limits that clients and brokers share."""
from __future__ import annotations

NAME_BYTES_MAX = 255  # for destination, tenant, key and message id, so that they fit into row keys and log lines
PRODUCER_ID_BYTES_MAX = 64
SHARDS_MAX = 1024  # every node may have a Raft group, with its log, for each
PAYLOAD_BYTES_MAX = 1 << 20  # the default; a log entry has room for at least one such message
HEADERS_BYTES_MAX = 64 << 10
HTTP_HEADERS_BYTES_MAX = 8 << 10  # names and values together; Tomcat and Jetty accept no more in all, nginx and Apache in one header
RECORDS_PER_REQUEST_MAX = 4096  # a broker takes in a whole request in one turn
SETTLEMENTS_PER_REQUEST_MAX = 8192
FRAME_BYTES_SOFT_MAX = 1 << 20  # clients and brokers end a frame when it reaches this size
FRAME_BYTES_MAX = 4 << 20  # gRPC refuses larger ones
PAYLOAD_BYTES_CEILING = FRAME_BYTES_MAX // 2  # the most that a node can be set to accept
DELAY_MS_MAX = 7 * 24 * 3600 * 1000
DEDUP_MS_MIN, DEDUP_MS_MAX = 1000, 7 * 24 * 3600 * 1000  # each dedup id takes up a row for this long
TTL_MS_MAX = 366 * 24 * 3600 * 1000
LEASE_MS_MIN = 1_000
LEASE_MS_MAX = 12 * 3600 * 1000
RUN_MESSAGES_MAX = 1024
REASON_BYTES_MAX = 1024
SUBSCRIBE_DESTINATIONS_MAX = 256
DEMAND_DESTINATIONS_MAX = 4096  # in one request; also for the patterns in a stream's first request
OTHER_DESTINATIONS_MAX = 100  # how many destinations one GetDestination returns besides the one that it names
DEMAND_LEASES_MAX = 1024  # how many leases of one destination a consumer may wait for at a time
RELEASE_AFTER_MS_MIN, RELEASE_AFTER_MS_MAX = 100, 3_600_000
CREDIT_MESSAGES_MAX = 1 << 16  # how much credit a consumer can give; anything beyond that is ignored
CREDIT_BYTES_MAX = 256 << 20
TENANTS_PER_REQUEST_MAX = 1000
DEFINITIONS_PER_REQUEST_MAX = 10_000  # destinations, and routes, that one call validates: as many routes as a cluster keeps
CONCURRENCY, CONCURRENCY_MAX = 16, 8192  # requests of one destination that a dispatcher makes at a time: the default, and the limit
BATCH_MESSAGES, BATCH_MESSAGES_MAX = 100, RUN_MESSAGES_MAX  # in one HTTP request: the default, and the limit
BATCH_BYTES, BATCH_BYTES_MAX = 500_000, 4 << 20
BATCH_WAIT_MS_MAX = 600_000
BUNDLE_BATCHES_MAX = 16
ATTEMPTS_KEPT = 20  # a tenant's last successes, and as many of its last failures
RECEIVE_WAIT_MS, RECEIVE_WAIT_MS_MAX = 20_000, 60_000

"""Names the attributes of spans, as OpenTelemetry's semantic conventions for messaging and HTTP do.

All names are here, so that a change of the conventions means a change in one place.
"""

from __future__ import annotations

SCHEMA_URL = "https://opentelemetry.io/schemas/1.38.0"
SCOPE = "spillway"
LINKS_MAX = 128  # SDKs keep no more links of a span

SYSTEM = "messaging.system"
SYSTEM_NAME = "spillway"
OPERATION_NAME = "messaging.operation.name"
OPERATION_TYPE = "messaging.operation.type"
DESTINATION = "messaging.destination.name"
PARTITION = "messaging.destination.partition.id"
BATCH_COUNT = "messaging.batch.message_count"
MESSAGE_ID = "messaging.message.id"
BODY_SIZE = "messaging.message.body.size"
CLIENT_ID = "messaging.client.id"
ERROR_TYPE = "error.type"
SERVER_ADDRESS = "server.address"
SERVER_PORT = "server.port"
METHOD = "http.request.method"
ROUTE = "http.route"
SCHEME = "url.scheme"
STATUS = "http.response.status_code"
# Our own names, where the conventions have none.
TENANT = "spillway.tenant"
KEY = "spillway.key"
SEQUENCE = "spillway.sequence"
ATTEMPT = "spillway.attempt"
OUTCOME = "spillway.outcome"
WAIT_REASON = "spillway.wait_reason"

OUTCOMES = ("", "ack", "retry", "throttled", "down", "reject", "release", "extend", "skip", "hold")
"""Names of outcomes, by their numbers in spillway.v1.Outcome."""

"""Defines test events, which SendTestEvent sends to show how a receiver responds: their key, header
and sample payload, and how programs recognize them.

A test event is exempt from tracking plans and from a tenant's choice of events. Any producer can
set its key and its header, so the node that takes such a message from a producer adds
PRODUCER_HEADER.
"""

import re
import secrets
from collections.abc import Mapping
from datetime import UTC, datetime

TEST_HEADER = "spillway-test"
TEST_KEY_PREFIX = "spillway-test-"
PRODUCER_HEADER = "spillway-from-producer"
_TEST_KEY = re.compile(TEST_KEY_PREFIX + "[0-9a-f]{16}")
TESTS_KEPT = 3  # attempts of a tenant's last test events, which its other attempts do not displace
_SAMPLE = (
    '{"type":"track","event":"Test '
    'Event","messageId":"${id}","userId":"spillway-test-user","timestamp":"${now}","properties":{"test":true},"context":{"library":{"name":"spillway"}}}'
)


def new_test_key() -> str:
    """Returns an ordering key for one test event."""
    return TEST_KEY_PREFIX + secrets.token_hex(8)


def is_test_event(key: str, headers: Mapping[str, str]) -> bool:
    """Returns whether SendTestEvent has made a stored message. Only this may exempt one from a
    check."""
    return (
        key.startswith(TEST_KEY_PREFIX)
        and TEST_HEADER in headers
        and PRODUCER_HEADER not in headers
    )


def is_test_key(key: str) -> bool:
    """Returns whether a key has the form of `new_test_key`, for logs, which keep no headers. A
    producer can imitate that form, but the key then names no user."""
    return _TEST_KEY.fullmatch(key) is not None


def sample_payload(declared: str, message_id: str, now_ms: int) -> bytes:
    """Returns the payload of a test event. `declared` is the destination's `sample_event`. Tools
    drop old events and repeated ids, so both are filled in each time."""
    time = (
        datetime.fromtimestamp(now_ms / 1000, UTC)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )
    return (declared or _SAMPLE).replace("${now}", time).replace("${id}", message_id).encode()

"""Puts failures into answers and sentences."""
from __future__ import annotations

from spillway.broker.core import entry as e
from spillway.broker.core.diagnosis.last_failures import Failure
from spillway.broker.core.outcomes import OUTCOMES
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import Outcome


def failure_proto(failure: Failure) -> pb.Failure:
    """Returns a failure as answers have it."""
    outcome = Outcome.ValueType(OUTCOMES[failure.outcome].public)
    out = pb.Failure(outcome=outcome, reason=failure.reason)
    out.fail_time.FromMilliseconds(failure.at_ms)
    return out


def later(one: pb.Failure, other: pb.Failure) -> bool:
    """Returns whether `one` is the later of two; a moment that is not set is earlier than any."""
    return one.fail_time.ToNanoseconds() > other.fail_time.ToNanoseconds()


def told(failure: Failure | None) -> str:
    """Returns the reason of a failure, or "" if none is known."""
    if failure is None:
        return ""
    return "its lease ran out" if failure.outcome == e.EXPIRED else failure.reason

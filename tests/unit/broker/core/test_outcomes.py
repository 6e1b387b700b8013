"""Tests that the table of outcomes is complete, and agrees with the public protocol."""

from __future__ import annotations

import pytest
from spillway.broker.core import entry as e
from spillway.broker.core.meter import OUTCOMES as NAMES
from spillway.broker.core.outcomes import OUTCOMES
from spillway.v1.queue_service_pb2 import Outcome


def test_every_outcome_has_rules() -> None:
    """Each outcome has rules. Their numbers follow each other, so that a list by number has them
    all."""
    assert sorted(OUTCOMES) == [*range(1, e.HOLD + 1)]
    assert [NAMES[number] for number in (e.ACK, e.DISCARD, e.EXPIRED)] == [
        "ack",
        "discard",
        "expired",
    ]


@pytest.mark.parametrize("number", OUTCOMES)
def test_clients_know_an_outcome_by_the_same_name(number: int) -> None:
    """Clients know an outcome by the same name. There are two exceptions: a discarded message was
    rejected, and a lease that expired was not settled."""
    known_as = {e.DISCARD: "reject", e.EXPIRED: "unspecified"}.get(number, OUTCOMES[number].name)
    assert Outcome.Name(OUTCOMES[number].public) == f"OUTCOME_{known_as.upper()}"  # type: ignore[arg-type]

"""A dispatcher ends up with the version of a destination that a node has told of."""
from __future__ import annotations

import pytest
from spillway.dispatcher.engine import destinations
from spillway.dispatcher.ports import Clocks

from tests.unit.dispatcher.broker_model import FakeBroker


@pytest.mark.parametrize(("answers", "told"), [(["5", "5", "14"], "14"), (["14"], "5")], ids=["the reader is behind", "the teller is"])
async def test_a_destination_is_read_until_it_is_no_older_than_a_node_has_told(monkeypatch, answers, told):
    monkeypatch.setattr(destinations, "READ_SECONDS_MIN", 0.0)
    broker, left = FakeBroker(), list(answers)

    async def target(name):
        return left.pop(0), None

    broker.target = target
    known = destinations.Destinations(broker, None, Clocks(lambda: 0.0), lambda one: None)
    known.refresh("d", told)
    await known.active["d"].reading
    assert (known.active["d"].etag, left) == ("14", [])

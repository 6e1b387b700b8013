"""The nodes' verdicts on events are true, and their actions have an effect."""

from collections import Counter
from unittest.mock import patch

import pytest
from spillway.broker.core.tenant_settings import TenantSettings
from spillway.broker.services.admin.stuck_queues import StuckQueueHandlers
from spillway.broker.services.diagnosis import explain

from tests.simulation.cluster.verdicts import VerdictWorld
from tests.simulation.cluster.violation import Violation

SEEDS = range(1, 9)


def test_every_kind_of_action_is_offered_and_has_its_effect():
    counts = sum((VerdictWorld(seed).run() for seed in SEEDS), Counter())
    for kind in "retry", "skip", "resume", "unpark", "redrive", "remove", "replay":
        assert counts[f"action {kind}"], kind


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("owner", "name", "broken", "checker"),
    [
        (StuckQueueHandlers, "_reset_breakers", lambda *_: 0, "action"),
        (TenantSettings, "with_times", lambda self, *_: self, "verdict"),
        (explain, "action_on", lambda *_: None, "verdict"),
    ],
    ids=["a retry leaves a breaker open", "subscriptions have no times", "no skip is offered"],
)
def test_a_false_verdict_or_a_useless_action_is_noticed(owner, name, broken, checker):
    with patch.object(owner, name, broken), pytest.raises(Violation, match=f"^{checker}"):
        for seed in SEEDS:
            VerdictWorld(seed).run()

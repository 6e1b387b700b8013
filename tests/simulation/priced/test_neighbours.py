"""The neighbour's rule holds where work takes time, and the checker notices when a part of
admission is broken."""

from __future__ import annotations

from contextlib import ExitStack
from unittest.mock import patch

import pytest
from spillway.broker.core.admission import controller, prices
from spillway.broker.runtime.cpu.admission import Admission
from spillway.broker.runtime.leasing import granting
from spillway.broker.runtime.replica import checkpoints
from spillway.dispatcher.engine.slots import Slots

from tests.simulation.priced.measuring import Setting, measure
from tests.simulation.priced.rows import ROWS, alone, row

# The row `all` computes for up to a minute, while other tests' nodes take the cores.
pytestmark = pytest.mark.timeout(900)

ONE, THREE = Setting(nodes=1), Setting(nodes=3)
OF_RECORDS = prices.of_records
# That a mutant gets. Some show in about half of them, and any change of timing deals them anew.
SEEDS_MAX = 5
MUTANTS = {  # each with the row that shows it
    "all live work has high priority": (
        "floods",
        THREE,
        patch.object(Admission, "is_high_priority", lambda *_: True),
    ),
    "imports have no rate or window": (
        "importers",
        THREE,
        patch.multiple(controller, RATE_MIN=1e3, WINDOW_SLICES=1000),
    ),
    "copies cost nothing": (
        "fanout",
        ONE,
        patch.object(
            prices, "of_records", lambda records, size, copies: OF_RECORDS(records, size, 0)
        ),
    ),
    "a backlog is live work": (
        "archiver",
        THREE._replace(seconds=4.0, price="message", factor=2.0),
        patch.object(granting, "BACKLOG_MS", 1 << 40),
    ),
    "shards are saved in a row, and for free": (
        "all",
        THREE._replace(cores=None, price="row", factor=2.0, seed=4),
        patch.object(checkpoints, "REST_TIMES", 0),
        patch.object(Admission, "spent"),
    ),
}


@pytest.mark.slow
def test_no_kind_of_noisy_neighbour_delays_quiet_customers_on_one_node():
    found = row("all", ONE)
    assert not found.missed, str(found)


@pytest.mark.long
@pytest.mark.parametrize("name", ROWS)
def test_no_noisy_neighbour_delays_quiet_customers(name):
    """A row has as many nodes as its mutant. The others have one, which takes half the time, and
    meet three nodes in the row `all`. `make sim-priced` runs every row with both."""
    nodes = next((setting.nodes for shown, setting, *_ in MUTANTS.values() if shown == name), 1)
    found = row(name, Setting(nodes))
    assert not found.missed, str(found)


@pytest.mark.long
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_rule_is_noticed(name):
    trouble, setting, *patches = MUTANTS[name]
    for seed in range(setting.seed, setting.seed + SEEDS_MAX):
        alone(dealt := setting._replace(seed=seed))
        with ExitStack() as stack:
            for one in patches:
                stack.enter_context(one)
            if "p99" in (found := row(trouble, dealt)).missed:
                return
    pytest.fail(str(found))


@pytest.mark.slow
def test_batches_wait_beside_free_slots_unless_demands_name_them():
    told = measure(ONE, [], rate=10, batch=20).quiet
    with patch.object(Slots, "spare", lambda *_: 0):
        untold = measure(ONE, [], rate=10, batch=20).quiet
    assert told.p50_ms < 0.55 * untold.p50_ms

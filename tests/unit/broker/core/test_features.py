"""Tests feature levels: when a cluster's level rises, and which nodes cannot be in it."""

from __future__ import annotations

import re

import pytest
from spillway.broker.core import features as f
from spillway.contract.version import VERSION

from tests.golden import golden

Range = f.Range


@pytest.mark.parametrize(
    ("now", "nodes", "level"),
    [
        (1, [Range(1, 9), Range(1, 9)], 9),
        (8, [Range(1, 9), Range(1, 8), Range(1, 10)], 8),  # one is behind
        (9, [Range(1, 8), Range(1, 10)], 9),  # it never goes down
        (8, [Range(8, 12), Range(1, 11)], 11),  # several at once
        (8, [Range(1, 9), None], 8),  # one may run any version
        (3, [Range(1, 9), None], f.BASELINE),  # but it does not keep old data from being raised
    ],
)
def test_the_level_is_one_that_all_nodes_know(now, nodes, level) -> None:
    """The level is the highest one that all nodes know, and never goes down."""
    assert f.next_level(now, nodes) == level


def test_an_operator_holds_a_node_back() -> None:
    """A setting lowers the highest level that a node offers, and never raises it above what the
    node knows."""
    assert f.known() == f.known(0) == f.known(99) == Range(f.LEVEL_MIN, f.LEVEL_MAX)
    assert f.known(1) == Range(f.LEVEL_MIN, 1)


@pytest.mark.parametrize(
    ("level", "node", "says"),
    [
        (1, Range(1, 8), ""),
        (9, Range(8, 10), ""),
        (1, Range(0, 0), "older than version 0.8.0"),  # the first release names no levels
        (7, Range(1, 7), "older than version 0.8.0.*stop all nodes"),
        (9, Range(1, 8), "level 9;.* run version 0.9.0"),
        (99, Range(1, 9), "level 99;.* a newer version"),
        (8, Range(9, 10), "level 8,.* intermediate version"),
    ],
)
def test_who_cannot_be_in_a_cluster_is_told_what_to_do(level: int, node: Range, says: str) -> None:
    """A node that is too old, too new or held back is told what to run."""
    why = f.peer_refusal(level, node)
    assert re.search(says, golden(why)) if says else why == ""


def test_the_table_is_complete() -> None:
    """Each level that this version writes has an entry, and the newest one came with this version
    or an earlier one."""
    assert [*f.SINCE] == [*range(f.BASELINE, f.LEVEL_MAX + 1)]
    since = [tuple(map(int, version.split("."))) for version in f.SINCE.values()]
    assert since == sorted(since) and since[-1] <= tuple(map(int, VERSION.split(".")))

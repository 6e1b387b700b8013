"""The bundles that several processes have of one tenant become one batch."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from spillway.client import Batch
from spillway.dispatcher.engine.bundle_merger import PAUSE_SECONDS, SECONDS_MAX, BundleMerger
from spillway.dispatcher.engine.waiting_line import Lease

SETTINGS = Batch(10, bytes_max=2000, wait=2.0)


def add(joining, node, keys, now=0.0, nodes=3, revision=1, settings=SETTINGS, **fields):
    fields = {
        "tenant": "t",
        "shard": 1,
        "lane": "live",
        "endpoint": b"",
        "count": 1,
        "bytes": 100,
        "probe": False,
    } | fields
    return joining.add(
        Lease([SimpleNamespace(key=key, **fields) for key in keys], node, now, 0, revision),
        settings,
        False,
        nodes,
    )


def keys_of(leases):
    return ["".join(run.key for run in lease.runs) for lease in leases]


def test_a_batch_leaves_once_every_process_has_added_to_it():
    joining = BundleMerger()
    assert [add(joining, "n1", "ab"), add(joining, "n2", "c")] == [False, True]
    assert not joining.remove_complete()
    add(joining, "n3", "d")
    (lease,) = joining.remove_complete()
    assert (keys_of([lease]), lease.size, lease.node, joining.waiting) == (["abcd"], 400, "n1", 0)


def test_a_batch_leaves_when_no_more_bundles_come():
    joining = BundleMerger()
    add(joining, "n1", "a")
    joining.end_waits(0.05, PAUSE_SECONDS)
    assert not joining.remove_complete()
    joining.end_waits(0.05, PAUSE_SECONDS + 0.05)
    assert keys_of(joining.remove_complete()) == ["a"]


def test_a_trickle_of_bundles_holds_no_batch_back():
    joining = BundleMerger()
    add(joining, "n1", "a")
    add(joining, "n2", "b", now=SECONDS_MAX)
    joining.end_waits(0.0, SECONDS_MAX)
    assert keys_of(joining.remove_complete()) == ["ab"]


def test_the_probes_of_several_processes_stay_single():
    joining = BundleMerger()
    add(joining, "n1", "a")
    assert not add(joining, "n2", "b", probe=True) and not add(joining, "n3", "c", probe=True)
    assert keys_of(joining.remove_complete()) == ["b", "c"]


def test_a_full_bundle_does_not_wait_and_a_backlog_needs_no_further_slots():
    joining = BundleMerger()
    assert joining.bundles_per_batch(64) == 64
    for _ in range(8):
        add(joining, "n1", "a", count=10)
    assert (len(joining.remove_complete()), joining.bundles_per_batch(64)) == (8, 1)


@pytest.mark.parametrize(
    "second",
    [
        {"tenant": "u"},
        {"endpoint": b"another URL"},
        {"revision": 2},
        {"count": 9},
        {"bytes": 1900},
        {"keys": "a"},
    ],
    ids=str,
)
def test_bundles_that_do_not_fit_together_stay_apart(second):
    joining = BundleMerger()
    add(joining, "n1", "ab")
    assert not add(joining, "n2", **{"keys": "c"} | second)
    assert keys_of(joining.remove_complete() + joining.remove_all()) == [
        "ab",
        second.get("keys", "c"),
    ]


def test_what_waits_of_a_parked_tenant_can_be_given_back():
    joining = BundleMerger()
    add(joining, "n1", "a")
    add(joining, "n1", "b", tenant="u")
    assert (keys_of(joining.remove_of("t")), joining.remove_of("t"), joining.waiting) == (
        ["a"],
        [],
        1,
    )


def test_without_a_wait_only_the_bundles_wait_that_nodes_have_marked():
    joining, settings = BundleMerger(), Batch(10)
    add(joining, "n1", "a", settings=settings, merges=True)
    add(joining, "n2", "b", settings=settings, merges=False)
    add(joining, "n2", "c", settings=settings, merges=True)
    joining.end_waits(0.0, PAUSE_SECONDS / 2)
    assert keys_of(joining.remove_complete()) == ["b"]
    joining.end_waits(0.0, PAUSE_SECONDS)
    assert keys_of(joining.remove_complete()) == ["ac"]


@pytest.mark.parametrize(("tenants", "bundles"), [(2000, 2), (1, 10)])
def test_no_more_bundles_of_a_pickup_are_asked_for_than_tend_to_merge(tenants, bundles):
    joining = BundleMerger()
    joining.has_pickups = True
    for number in range(2000):
        tenant = f"t{number % tenants}"
        add(joining, f"n{number % 64}", [f"k{number}"], nodes=64, tenant=tenant, merges=True)
    assert joining.bundles_per_batch(64) == pytest.approx(bundles, abs=1)

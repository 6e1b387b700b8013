"""Tests the hourly counts of tenants, and the history of the last day, with real nodes."""

from __future__ import annotations

import csv
import json
from collections.abc import Callable

import pytest
from spillway.client import History, Record, sync

from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import block_until


def test_counts_add_up_over_nodes_and_outlive_one(
    cluster: Callable[..., ClusterProcesses],
    monkeypatch: pytest.MonkeyPatch,
    command_line: Callable[..., tuple[int, str, str]],
) -> None:
    """What any consumer settles is counted for its tenant, whichever nodes lead its shards, and is
    the same after one of them dies. The history outlives a restart."""
    processes, run = cluster(3), command_line
    monkeypatch.setenv("SPILLWAY_ADDRESS", processes.addresses[0])
    assert run("destination", "apply", "crm")[0] == 0
    with sync.Client(processes.addresses[0]) as client:
        assert not list(client.admin.delivery_counts("crm"))  # waits for the feature level
        with client.producer() as producer:
            producer.send_many(
                [
                    Record("crm", b"{}", tenant, f"k{i}")
                    for tenant in ("acme", "bolt")
                    for i in range(20)
                ]
            )
        with client.consumer("crm") as consumer:
            for _, message in zip(range(40), consumer, strict=False):
                message.reject("no") if (message.tenant, message.key) == (
                    "bolt",
                    "k0",
                ) else message.ack()

    # these, too, add up what all leaders have.
    code, out, err = run("tenant", "overview", "bolt", "-o", "json")
    assert code == 0 and [
        (one["destination"], one["dead_letters"]) for one in json.loads(out)["destinations"]
    ] == [("crm", 1)], err
    assert (
        "crm" in run("tenant", "overview", "acme")[1]
        and "not found in any destination" in run("tenant", "overview", "nobody")[1]
    )
    code, out, err = run("dead-letter", "reasons", "crm", "-o", "json")
    assert code == 0 and [
        (one["reason"], one["dead_letters"]) for one in json.loads(out)["groups"]
    ] == [("no", 1)], err

    def totals() -> list[tuple[object, ...]]:
        code, out, err = run("counts", "crm", "--total", "--since", "2h", "-o", "json")
        assert code == 0, err
        return [
            (one["tenant"], one["delivered"], one["failed"], one["dead_lettered"])
            for one in json.loads(out)
        ]

    def history() -> History:
        """Returns that of "crm", after checking its numbers and those of a tenant if all nodes
        respond."""
        with sync.Client(processes.addresses[0]) as client:
            whole, bolt = (
                client.admin.history("crm"),
                client.admin.history(["crm"], "bolt", day=True),
            )
        if not whole.nodes_missing and not bolt.nodes_missing:
            assert [
                (one.accepted, one.delivered, one.failed, one.dead_lettered, one.waiting)
                for one in (whole.total, bolt.total)
            ] == [(40, 39, 1, 1, 0), (20, 19, 1, 1, None)]
            assert 0 < whole.total.latency_mean <= whole.total.latency_max
        return whole

    def whole_history() -> History:
        return block_until(lambda: not (found := history()).nodes_missing and found)

    assert totals() == [("acme", 20, 0, 0), ("bolt", 19, 1, 1)]
    since, last = whole_history().complete_since_time, list(processes.nodes.values())[-1]
    assert last.stop() == 0  # its shards get other leaders, and it applies their entries again
    assert "n3" in history().nodes_missing
    last.start()
    processes.wait_ready()
    assert whole_history().complete_since_time == since

    last.kill()
    processes.wait_ready()
    assert totals() == [("acme", 20, 0, 0), ("bolt", 19, 1, 1)]
    out = run("counts", "crm", "bolt")[1]
    assert "bolt" in out and "acme" not in out
    assert "has no counts" in run("counts", "crm", "--until", "2h")[1]

    assert [
        (used["tenant"], period["events"], period["event_bytes"], period["deliveries"])
        for used in json.loads(run("usage", "--total", "--json")[1])
        for period in used["periods"]
    ] == [("acme", 20, 80, 20), ("bolt", 20, 80, 19)]
    (row,) = csv.DictReader(run("usage", "bolt", "--total", "-o", "csv")[1].splitlines())
    assert (row["tenant"], row["events"], row["deliveries"]) == ("bolt", "20", "19")
    out = run("usage", "bolt", "--hourly")[1]
    assert "bolt" in out and "acme" not in out
    code, out, err = run("usage", "--since", "71d")
    assert code and not out and "70 days" in err

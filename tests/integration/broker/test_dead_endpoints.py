"""Tests that a dead endpoint is told of and disabled. Nodes, dispatcher and receiver are real."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from spillway.client import Record, sync

from tests.integration.broker.test_events import FLAGS, Make, Receiver, Run, dispatching, receiver
from tests.waiting import block_until

__all__ = ["receiver"]


def test_dead_endpoints_are_disabled_and_can_be_enabled(
    cluster: Make,
    receiver: Receiver,
    command_line: Run,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    """Each of five customers is told by name, though a node dies. Commands show why one is
    disabled, and its export can be applied."""
    processes = cluster(3, flags=FLAGS)
    monkeypatch.setenv("SPILLWAY_ADDRESS", processes.addresses[0])
    names = [f"kunde-ü{i}" for i in range(5)]

    def run(*words: str) -> str:
        code, out, err = command_line(*words)
        assert code == 0, err
        return out

    def told(kind: str) -> list[str]:
        return sorted(
            {
                event["id"]: event["tenant"]
                for event in list(receiver.events)
                if event["type"] == kind
            }.values()
        )

    run(
        "destination",
        "apply",
        "spillway.events",
        "--url",
        receiver.url + "/events",
        "--allow-private",
    )
    run(
        "destination",
        "apply",
        "hooks",
        "--url-per-tenant",
        "--allow-private",
        "--backoff-cap",
        "300ms",
        "--disable-after",
        "4s",
        "--disabled-messages",
        "dead_letter",
    )
    for name in names:
        run("tenant", "apply", "hooks", name, "--url", receiver.url + "/own")
    run("tenant", "apply", "hooks", "well", "--url", receiver.url + "/well")
    receiver.status = 404
    with (
        dispatching(processes.addresses[0], tmp_path / "dispatch.log"),
        sync.Client(processes.addresses[0]) as client,
    ):
        with client.producer() as producer:
            producer.send_many(
                [Record("hooks", b"{}", name, f"k{i}") for name in names for i in range(4)]
            )
            block_until(lambda: bool(told("failing")))
            list(processes.nodes.values())[-1].kill()

            def all_disabled() -> bool:
                # Shows that the fault is not the dispatcher's.
                producer.send_many([Record("hooks", b"{}", "well", "k")])
                return told("disabled") == names

            block_until(all_disabled)
        block_until(lambda: client.admin.destination_stats("hooks").dead_letters == 20)

        shown = json.loads(run("tenant", "show", "hooks", names[0], "-o", "json"))
        assert (
            shown["settings"]["disabled"]
            and shown["settings"]["disabled_time"]
            and "HTTP 404" in shown["settings"]["disabled_reason"]
        )
        assert (
            "was disabled at" in shown["explanation"]
            and "its messages become dead letters" in shown["explanation"]
        )
        assert run("tenant", "list", "hooks").count("disabled for persistent failures since") == 5
        (tmp_path / "tenants.jsonl").write_text(run("tenant", "export", "hooks"))
        assert "6 unchanged" in run(
            "tenant", "apply", "hooks", "-f", str(tmp_path / "tenants.jsonl")
        )

        receiver.status = 204
        run("tenant", "apply", "hooks", names[0], "--enable")

        # repeated, as a shard that has not yet seen the change makes dead letters again.
        def redriven() -> bool:
            code, _, err = command_line(
                "dead-letter", "redrive", "hooks", names[0], "--whole-tenant"
            )
            assert code == 0 or "no such dead letter" in err, err
            return receiver.delivered == 4

        block_until(redriven)
        block_until(lambda: told("recovered") == names[:1])
    assert told("failing") == names

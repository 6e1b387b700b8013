"""Tests a release's alerts with Prometheus' own test tool."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.helm.chart import PATH, Values, find, render

PROMTOOL = shutil.which("promtool")
RULES: Values = {
    "metrics": {
        "enabled": True,
        "serviceMonitor": {"enabled": True},
        "prometheusRule": {"enabled": True},
    }
}
needs_promtool = pytest.mark.skipif(
    PROMTOOL is None, reason="promtool is not installed: apt-get install prometheus"
)
Series = dict[str, str]
"""Series -> its values, a minute apart, as promtool writes them."""


def rules(values: Values | None = None, **release: str) -> list[dict[str, Any]]:
    """Returns the groups of a release's PrometheusRule."""
    return find(render({**RULES, **(values or {})}, **release), "PrometheusRule")["spec"]["groups"]  # type: ignore[no-any-return]


def target(name: str, namespace: str, release: str = "queue-spillway", number: int = 0) -> str:
    """Returns a series of a node as the operator's Prometheus stores it, with the chart's
    ServiceMonitor."""
    metric, _, more = name.partition("{")
    own = f'namespace="{namespace}",pod="{release}-{number}",job="{release}-nodes",instance="{release}.{namespace}:{number}"'  # noqa: E501
    return f"{metric}{{{own},{more or '}'}"


def firing(
    tmp_path: Path, groups: list[dict[str, Any]], series: Series, minute: int, *wanted: str
) -> None:
    """Checks that exactly the `wanted` alerts fire after some minutes, given as "name namespace",
    with or without a destination."""
    assert PROMTOOL is not None
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": groups}))
    samples = []
    for one in wanted:
        name, namespace, *destination = one.split()
        labels = {
            "alertname": name,
            "namespace": namespace,
            **({"destination": destination[0]} if destination else {}),
        }
        samples.append(
            {
                "labels": "{" + ",".join(f'{key}="{value}"' for key, value in labels.items()) + "}",
                "value": 1,
            }
        )
    test = {
        "interval": "1m",
        "input_series": [{"series": key, "values": value} for key, value in series.items()],
        "promql_expr_test": [
            {
                "expr": (
                    'count by (alertname, namespace, destination) (ALERTS{alertstate="firing"})'
                ),
                "eval_time": f"{minute}m",
                "exp_samples": samples,
            }
        ],
    }
    (tmp_path / "test.yaml").write_text(
        yaml.safe_dump({"rule_files": ["rules.yaml"], "evaluation_interval": "1m", "tests": [test]})
    )
    done = subprocess.run(
        [PROMTOOL, "test", "rules", tmp_path / "test.yaml"],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert not done.returncode, done.stdout + done.stderr


@needs_promtool
def test_a_release_that_is_gone(tmp_path: Path) -> None:
    """When a whole release is gone, Prometheus has no targets of it that could be down. An alert
    still fires, and no other release hides it, whether it has the same name in another namespace or
    another name in the same one."""
    groups = rules()
    there = {target(name, "queues"): "1x60" for name in ("up", "spillway_node_info")}
    others = {
        target(name, *where): "1x60"
        for name in ("up", "spillway_node_info")
        for where in (("elsewhere",), ("queues", "other-spillway"), ("queues", "queue-spillway-2"))
    }
    gone = dict.fromkeys(there, "1x20 _x40")
    firing(tmp_path, groups, {**there, **others}, 60)
    firing(tmp_path, groups, {**gone, **others}, 60, "SpillwayGone queues")
    firing(tmp_path, groups, {}, 60, "SpillwayGone queues")


@needs_promtool
@pytest.mark.parametrize(
    "name",
    ["prod", *(pytest.param(one, marks=pytest.mark.long) for one in ("q", "queue-spillway"))],
)
def test_a_release_of_any_name(tmp_path: Path, name: str) -> None:
    """Nodes and dispatchers that are down are reported, whatever names they and their jobs have."""
    groups = rules({"fullnameOverride": name})
    up = {target("up", "queues", name, number): "1x60" for number in (0, 1)} | {
        target("spillway_node_info", "queues", name): "1x60"
    }
    firing(tmp_path, groups, up, 60)
    firing(
        tmp_path,
        groups,
        {**up, target("up", "queues", name, 1): "0x60"},
        60,
        "SpillwayNodeDown queues",
    )
    dispatcher = (
        f'up{{namespace="queues",pod="{name}-dispatcher-5d4f-x2x",job="queues/{name}-dispatcher"}}'
    )
    firing(tmp_path, groups, {**up, dispatcher: "0x60"}, 60, "SpillwayNodeDown queues")


@needs_promtool
def test_the_first_dead_letter(tmp_path: Path) -> None:
    """The first dead letter of a destination is reported for a quarter of an hour, although its
    counter appears only then and starts at 1. This also works for a node that has just started. A
    new Prometheus, or one that could not reach the node for a while, does not report old dead
    letters."""
    groups, info = rules(), target("spillway_node_info", "queues")
    counter = target('spillway_messages_dead_lettered_total{destination="d"}', "queues")
    started = target("process_start_time_seconds", "queues")
    alert = "SpillwayDeadLetters queues d"
    node = {info: "1x90", started: "-90000x90"}
    firing(tmp_path, groups, {**node, counter: "_x30 1x60"}, 32, alert)
    firing(tmp_path, groups, {**node, counter: "_x30 1x60"}, 50)
    firing(tmp_path, groups, {**node, counter: "_x30 0x60"}, 32)
    firing(tmp_path, groups, {**node, counter: "0x30 1x60"}, 32, alert)
    firing(
        tmp_path,
        groups,
        {info: "_x30 1x60", started: "_x30 1800x60", counter: "_x30 1x60"},
        32,
        alert,
    )
    firing(
        tmp_path, groups, {info: "_x30 1x60", started: "_x30 -90000x60", counter: "_x30 57x60"}, 32
    )


@needs_promtool
def test_two_namespaces_do_not_hide_each_other(tmp_path: Path) -> None:
    """Releases of the same name in two namespaces have the same job. A consumer of one does not
    hide that the other has none."""
    series = {target("spillway_node_info", one): "1x60" for one in ("queues", "elsewhere")}
    for namespace, consumers in (("queues", 0), ("elsewhere", 1)):
        series[target('spillway_messages{destination="d",state="waiting"}', namespace)] = "5x60"
        series[target('spillway_consumers{destination="d"}', namespace)] = f"{consumers}x60"
    firing(tmp_path, rules(), series, 60, "SpillwayNoConsumers queues d")


@needs_promtool
def test_only_a_store_that_still_fails(tmp_path: Path) -> None:
    """An idle archiver's last write may have failed long ago. That counts only while the
    destination is parked, when probes may be rare."""
    groups = [one for one in rules() if one["name"] == "spillway-archive"]
    own = '{namespace="queues",pod="queue-spillway-archiver-5d4f-x2x",destination="d"}'
    series = {
        f"spillway_archive_store_failing{own}": "0x5 1x55",
        f"spillway_archive_write_failures_total{own}": "0x5 1x55",
    }
    parked = target('spillway_parked{destination="d"}', "queues")
    firing(tmp_path, groups, {**series, parked: "0x5 1x2 0x52"}, 18)
    firing(
        tmp_path, groups, {**series, parked: "0x5 1x55"}, 18, "SpillwayArchiveStoreFails queues d"
    )


@needs_promtool
def test_records_that_were_lost_before_the_first_scrape(tmp_path: Path) -> None:
    """They are reported for an hour, as is a later loss. A new Prometheus does not report an old
    one."""
    groups = [one for one in rules() if one["name"] == "spillway-ingest"]
    own = '{namespace="queues",pod="queue-spillway-ingest-5d4f-x2x",job="queues/queue-spillway-ingest",instance="a"}'  # noqa: E501
    lost, started = f"spillway_ingest_lost_records_total{own}", f"process_start_time_seconds{own}"
    firing(
        tmp_path, groups, {lost: "90x90", started: "0x90"}, 5, "SpillwayIngestLostRecords queues"
    )
    firing(tmp_path, groups, {lost: "90x90", started: "0x90"}, 70)
    firing(tmp_path, groups, {lost: "90x90", started: "-90000x90"}, 5)
    firing(
        tmp_path,
        groups,
        {lost: "0x5 90x85", started: "-90000x90"},
        10,
        "SpillwayIngestLostRecords queues",
    )


def of_loader(name: str) -> str:
    """Returns a series of the release's loader."""
    return target(name, "queues", "queue-spillway-loader")


@needs_promtool
def test_hourly_syncs_are_no_outage(tmp_path: Path) -> None:
    """A warehouse with one parked tenant and a queue of syncs raises none of the alerts that
    another destination would. It does once its syncs stop succeeding, or wait over an hour."""
    groups = [one for one in rules() if one["name"] == "spillway-destinations"]
    age = target('spillway_oldest_message_seconds{destination="d",state="ready"}', "queues")
    series = {
        age: "900x60 4000x100",
        target('spillway_parked_tenants{destination="d"}', "queues"): "1x160",
        target('spillway_messages_acked_total{destination="d"}', "queues"): "0x5 200x155",
        target('spillway_fairness_index{destination="d"}', "queues"): "0.2x160",
    }
    stalled = "SpillwayDestinationParked queues d", "SpillwayMessagesWait queues d"
    firing(tmp_path, groups, series, 55, *stalled, "SpillwayUnfair queues d")
    series[of_loader('spillway_load_syncs_total{destination="d",outcome="loaded"}')] = "0x5 200x155"
    firing(tmp_path, groups, series, 55)
    firing(tmp_path, groups, series, 155, *stalled)


@needs_promtool
def test_failures_of_a_loader(tmp_path: Path) -> None:
    """Two hourly syncs with errors raise an alert, and one does not. Errors and gaps from before
    the first scrape count."""
    groups = [one for one in rules() if one["name"] == "spillway-load"]
    errors = of_loader('spillway_load_syncs_total{destination="d",outcome="error"}')
    gaps = of_loader('spillway_load_gaps_total{destination="d"}')
    new = {of_loader("process_start_time_seconds"): "0x90"}
    firing(tmp_path, groups, new | {errors: "9x59 18x30"}, 76, "SpillwayLoadErrors queues d")
    firing(tmp_path, groups, new | {errors: "9x90"}, 76)
    firing(tmp_path, groups, new | {gaps: "1x90"}, 5, "SpillwayLoadGap queues d")


@needs_promtool
def test_an_outage_of_the_bridge_is_one_alert(tmp_path: Path) -> None:
    """It hides the alerts of the destinations behind the bridge, and of no other. A pause is no
    outage, and neither is what an idle dispatcher remembers of an earlier one."""
    names = ("spillway-destinations", "spillway-dispatcher", "spillway-bridge")
    groups = [one for one in rules() if one["name"] in names]

    def stalled(destination: str, parked: int, relay_down: int | None) -> Series:
        of_node = {
            'spillway_oldest_message_seconds{state="ready",': "0+60x50",
            'spillway_messages{state="parked",': "20000+100x50",
            "spillway_messages_enqueued_total{": "0+100x50",
            "spillway_messages_acked_total{": "0x50",
            "spillway_messages_leased_total{": "0+12x50",
            "spillway_messages_retried_total{": "0+12x50",
            "spillway_parked{": f"{parked}x50",
        }
        of_dispatcher = {
            'spillway_dispatcher_http_seconds_bucket{le="16.384",': "0x50",
            'spillway_dispatcher_http_seconds_bucket{le="+Inf",': "0+1x50",
        }
        if relay_down is not None:
            of_dispatcher["spillway_dispatcher_relay_down{"] = f"{relay_down}x50"
        return {
            target(
                f'{start}destination="{destination}"}}', "queues", f"queue-spillway{pod}"
            ): values
            for pod, series in (("", of_node), ("-dispatcher", of_dispatcher))
            for start, values in series.items()
        }

    def alerts(destination: str, *more: str) -> list[str]:
        names = ("MessagesWait", "BacklogGrows", "DeliveriesFail", "ReceiverSlow", *more)
        return [f"Spillway{name} queues {destination}" for name in names]

    outage = stalled("braze", 1, 1) | stalled("klaviyo", 1, 1) | stalled("crm", 1, None)
    down = "SpillwayBridgeDown queues"
    firing(tmp_path, groups, outage, 45, down, *alerts("crm", "DestinationParked"))
    no_outage = stalled("paused", 1, 0) | stalled("slow", 0, 1)
    firing(tmp_path, groups, no_outage, 45, *alerts("paused", "DestinationParked"), *alerts("slow"))


@needs_promtool
def test_a_bridge_without_events_is_missed(tmp_path: Path) -> None:
    """The alert needs no failed delivery, but does not fire while another replica runs."""
    groups = [one for one in rules() if one["name"] == "spillway-bridge"]
    first, second = (
        target("spillway_bridge_info", "queues", "queue-spillway-bridge", number)
        for number in (0, 1)
    )
    firing(tmp_path, groups, {first: "1x5 _x25", second: "1x30"}, 25)
    firing(tmp_path, groups, {first: "1x5 _x25", second: "1x9"}, 25, "SpillwayBridgeDown queues")


def test_links_lead_to_the_runbook() -> None:
    """Each alert links to its entry in the runbook, at the configured address. Without an address
    it only names the entry, because a broken link helps nobody."""

    def annotations(values: Values) -> list[dict[str, str]]:
        return [one["annotations"] for group in rules(values) for one in group["rules"]]

    where = "https://git.example.com/spillway/blob/main/docs/operate/runbook.md"
    linked = annotations({"metrics": {"prometheusRule": {"enabled": True, "runbookUrl": where}}})
    entries = {
        "#" + re.sub(r"[^a-z-]", "", line.strip("# \n").lower().replace(" ", "-"))
        for line in (PATH.parents[1] / "docs" / "operate/runbook.md").read_text().splitlines()
        if line.startswith("## ")
    }
    assert (
        len(linked) > 20 and {one["runbook_url"].removeprefix(where) for one in linked} <= entries
    )
    named = annotations({})
    assert [
        f"{where}{one['runbook'].removeprefix('docs/operate/runbook.md')}" for one in named
    ] == [one["runbook_url"] for one in linked]
    assert not any("runbook_url" in one for one in named)

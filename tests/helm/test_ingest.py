"""Tests the chart's `spillway ingest kafka`."""

from __future__ import annotations

import re

import helm_python
import pytest
from spillway.ingest.destinations import overflow_of
from spillway.ingest.program import GRACE_SECONDS, parser

from tests.helm.chart import find, render
from tests.helm.test_alerts import rules
from tests.helm.test_chart import CASES, SECURE
from tests.helm.test_tokens import scopes_by_secret, token_secret

NAME = "queue-spillway-ingest"
LEAST = {"enabled": True, "brokers": ["kafka:9092"], "topics": ["events"], "to": "track"}


def test_from_kafka(tmp_path):
    """The program takes the pod's arguments. It has its own token, is probed and scraped, and may
    reach only what it needs."""
    objects = render(CASES["records from Kafka"])
    template = find(objects, "Deployment", NAME)["spec"]["template"]
    pod = template["spec"]
    (container,) = pod["containers"]
    options = parser().parse_args(container["args"])
    assert (options.brokers, options.topic, options.group, options.to) == (
        "a:9092,b:9092",
        ["events", r"^app\..*"],
        "spillway",
        "track",
    )
    assert ([one.text for one in options.tenant_from], options.key_from) == (
        ["header:account", "const:a: b"],
        [],
    )
    assert (options.probe_listen, options.metrics_listen) == ("0.0.0.0:7072", "0.0.0.0:7073")
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "probe"}
    assert pod["terminationGracePeriodSeconds"] > GRACE_SECONDS

    (volume,) = (
        one["name"] for one in pod["volumes"] if one.get("secret", {}).get("secretName") == "kafka"
    )
    assert [one["mountPath"] for one in container["volumeMounts"] if one["name"] == volume] == [
        str(options.kafka_config.parent)
    ]
    overflow = overflow_of(options.group, options.to)
    assert scopes_by_secret(objects, tmp_path) == {
        token_secret(objects, "ingest"): [
            "produce track",
            "read track",
            "read kafka.*",
            f"produce {overflow}",
            f"lease {overflow}",
            f"admin {overflow}",
        ]
    }

    policy = find(objects, "NetworkPolicy", NAME)["spec"]
    others = [
        find(objects, kind, NAME)["spec"]["selector"]
        for kind in ("PodMonitor", "PodDisruptionBudget")
    ]
    for selector in (policy["podSelector"], *others):
        assert selector["matchLabels"].items() <= template["metadata"]["labels"].items()
    assert [rule["ports"][0]["port"] for rule in policy["egress"]] == ["client", 53, 9092]
    assert {port["port"] for rule in policy["ingress"] for port in rule["ports"]} == {
        "metrics",
        7073,
    }
    (down,) = (
        one["expr"]
        for group in rules()
        for one in group["rules"]
        if one["alert"] == "SpillwayNodeDown"
    )
    assert re.fullmatch(re.findall(r'pod=~"(.*?)"', down)[0], f"{NAME}-5d4f-x2x")


def test_a_token_of_ones_own(tmp_path):
    """A stored token replaces the chart's. One that is named `ingest` for a Deployment of one's own
    keeps its scopes."""
    objects = render({**SECURE, "ingest": {**LEAST, "tokenSecret": "mine"}})
    assert token_secret(objects, "ingest") == "mine" and not [
        one for one in objects if one["metadata"]["name"] == f"{NAME}-token"
    ]
    objects = render(
        {
            **SECURE,
            "auth": {
                "mode": "tokens",
                "tokens": {"ingest": {"scopes": [{"action": "produce", "destinations": "a"}]}},
            },
        }
    )
    assert scopes_by_secret(objects, tmp_path) == {f"{NAME}-token": ["produce a"]}


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({"topics": []}, "set ingest.topics"),
        ({"to": ""}, "set ingest.to"),
        ({"brokers": []}, "set ingest.brokers"),
        ({"to": "*"}, "to"),
        ({"group": "*"}, "group"),
        ({"topics": ["a,b"]}, "topics"),
        ({"tenantFrom": ["account"]}, "tenantFrom"),
        ({"topic": "a"}, "topic"),
    ],
)
def test_the_chart_refuses(values, why):
    """The chart refuses what could not read, and a token for more than its target."""
    with pytest.raises(helm_python.HelmError, match=why):
        render({"ingest": {**LEAST, **values}})

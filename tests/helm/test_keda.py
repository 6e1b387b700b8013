"""Tests the ScaledObjects for the user's workers. Their fields are those of KEDA's
apis/keda/v1alpha1/scaledobject_types.go and pkg/scalers/prometheus_scaler.go."""

from __future__ import annotations

import subprocess
from pathlib import Path

import helm_python
import pytest
import yaml

from tests.helm.chart import Object, Values, find, render
from tests.helm.test_alerts import PROMTOOL, needs_promtool, target

URL = "http://prometheus:9090"


def with_worker(keda: Values | None = None, **worker: object) -> Values:
    """Returns values that scale one Deployment."""
    workers = {"mailer": {"destinations": ["mail.out", "billing-*"], **worker}}
    return {
        "metrics": {"enabled": True},
        "keda": {"prometheusUrl": URL, "workers": workers, **(keda or {})},
    }


def scaled(values: Values) -> Object:
    """Returns the only ScaledObject."""
    return find(render(values), "ScaledObject")


def test_a_worker_gets_a_scaled_object_beside_its_deployment() -> None:
    """KEDA takes only text as a trigger's metadata, and only a Deployment of the same namespace."""
    trigger = {"authenticationRef": {"name": "reader"}, "metadata": {"authModes": "bearer"}}
    found = scaled(
        with_worker(
            {"trigger": trigger},
            namespace="shop",
            concurrency=8,
            minReplicas=2,
            spec={"cooldownPeriod": 60},
        )
    )
    assert (found["apiVersion"], found["metadata"]["namespace"]) == ("keda.sh/v1alpha1", "shop")
    del found["spec"]["triggers"][0]["metadata"]["query"]
    assert found["spec"] == {
        "scaleTargetRef": {"name": "mailer"},
        "minReplicaCount": 2,
        "maxReplicaCount": 10,
        "cooldownPeriod": 60,
        "triggers": [
            {
                "type": "prometheus",
                "authenticationRef": {"name": "reader"},
                "metadata": {
                    "serverAddress": URL,
                    "threshold": "8",
                    "ignoreNullValues": "false",
                    "authModes": "bearer",
                },
            }
        ],
    }


def queues(destination: str, state: str, namespace: str = "queues", node: int = 0) -> str:
    """Returns the series that counts some queues."""
    name = f'spillway_queues{{destination="{destination}",state="{state}"}}'
    return target(name, namespace, number=node)


UP = {target("spillway_node_info", "queues"): 1}
SITUATIONS: dict[str, tuple[dict[str, int], int | None]] = {
    "no node is scraped": ({target("spillway_node_info", "elsewhere"): 1}, None),
    "there has never been a job": (UP, 0),
    "jobs wait on two nodes": (
        UP | {queues("mail.out", "ready"): 3, queues("billing-eu", "ready", node=1): 4},
        7,
    ),
    "the last job runs": (UP | {queues("mail.out", "leased"): 1}, 1),
    "the breaker is open": (UP | {queues("mail.out", "parked"): 20}, 20),
    "no job is due": (UP | {queues("mail.out", "delayed"): 9, queues("other", "delayed"): 9}, 0),
    "the jobs are not its own": (
        UP | {queues("mail-out", "ready"): 5, queues("mail.out", "ready", "elsewhere"): 5},
        0,
    ),
    "its jobs may be among the aggregated ones": (
        UP | {queues("mail.out", "ready"): 0, queues("other", "ready", node=1): 500},
        1,
    ),
}


@needs_promtool
def test_the_query_counts_the_queues_that_need_a_handler(tmp_path: Path) -> None:
    """Prometheus evaluates the query in each situation. None stands for an empty result, at which
    KEDA keeps the number of pods."""
    assert PROMTOOL is not None
    query = scaled(with_worker())["spec"]["triggers"][0]["metadata"]["query"]
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": [{"series": key, "values": str(one)} for key, one in series.items()],
            "promql_expr_test": [
                {
                    "expr": query,
                    "eval_time": "0m",
                    "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
                }
            ],
        }
        for name, (series, value) in SITUATIONS.items()
    ]
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": tests}))
    done = subprocess.run(
        [PROMTOOL, "test", "rules", tmp_path / "test.yaml"], capture_output=True, text=True
    )
    assert not done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({**with_worker(), "metrics": {}}, "set metrics.enabled"),
        (with_worker({"prometheusUrl": ""}), "set keda.prometheusUrl"),
        (with_worker(minReplicas=11), "keda.workers.mailer.maxReplicas is less"),
        (with_worker(destinations=[]), "destinations"),
        (with_worker(concurency=2), "concurency"),
    ],
)
def test_values_that_cannot_work_are_refused(values: Values, why: str) -> None:
    with pytest.raises(helm_python.HelmError, match=why):
        render(values)

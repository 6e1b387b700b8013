"""Tests scheduled backups, their alert, and the restore. tests/pods/recovery.py runs the pods."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import helm_python
import pytest
import yaml
from spillway.broker.config import load, settings
from spillway.broker.main import restore_parser

from tests.helm.chart import PATH, Object, Values, find, golden_refusal, kinds, render
from tests.helm.test_alerts import firing, needs_promtool, rules, target
from tests.helm.test_chart import CASES, pods
from tests.helm.test_tokens import scopes_by_secret

BACKUPS, RESTORE = CASES["backups"], CASES["a restore"]
NAME = "queue-spillway-backup"


def pod_of(objects: list[Object]) -> Object:
    """Returns the pod of a scheduled backup."""
    return find(objects, "CronJob", NAME)["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def test_each_run_writes_a_folder_named_by_its_time() -> None:
    """The URL is an argument, so the shell does not interpret it."""
    (container,) = pod_of(render({"backup": {"enabled": True, "url": "s3://bucket/a b;$HOME/"}}))[
        "containers"
    ]
    command = [part.replace("/opt/spillway/bin/spillway", "echo") for part in container["command"]]
    said = subprocess.run(
        [*command, *container["args"]], capture_output=True, text=True, check=True
    ).stdout
    assert re.fullmatch(r"backup s3://bucket/a b;\$HOME/\d{8}T\d{6}Z\n", said)
    assert not {"ports", "startupProbe", "readinessProbe", "livenessProbe"} & container.keys()


def test_backups_have_a_token_and_an_account_of_their_own(tmp_path: Path) -> None:
    """No other pod gets the bucket's role. Nodes accept the token that the pod mounts, unless it is
    a stored one."""
    role = {"eks.amazonaws.com/role-arn": "arn:aws:iam::111122223333:role/bucket"}
    objects = render(
        {
            **BACKUPS,
            "dispatcher": {"enabled": True},
            "backup": {**BACKUPS["backup"], "serviceAccount": {"annotations": role}},
        }
    )
    assert find(objects, "ServiceAccount", NAME)["metadata"]["annotations"] == role
    assert [pod for pod in pods(objects) if pod.get("serviceAccountName") == NAME] == [
        pod_of(objects)
    ]

    def secret(objects: list[Object]) -> str:
        return next(
            one["secret"]["secretName"]
            for one in pod_of(objects)["volumes"]
            if one["name"] == "token"
        )

    assert secret(objects) == f"{NAME}-token" and scopes_by_secret(objects, tmp_path)[
        secret(objects)
    ] == ["admin"]
    stored = render({**BACKUPS, "backup": {**BACKUPS["backup"], "tokenSecret": "mine"}})
    assert secret(stored) == "mine" and f"{NAME}-token" not in [
        one["metadata"]["name"] for one in stored
    ]


def test_backups_reach_all_processes_and_the_bucket_and_nothing_reaches_them() -> None:
    objects = render(BACKUPS)
    policy = find(objects, "NetworkPolicy", NAME)["spec"]
    labels = find(objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["metadata"][
        "labels"
    ]
    assert (
        policy["podSelector"]["matchLabels"] == labels
        and policy["policyTypes"] == ["Ingress", "Egress"]
        and "ingress" not in policy
    )
    nodes, *others = ([port["port"] for port in rule["ports"]] for rule in policy["egress"])
    assert nodes[:2] == ["client", "client-1"] and others == [[53, 53], [443]]


def test_the_defaults_in_the_templates_are_those_of_the_values(tmp_path: Path) -> None:
    """`--reuse-values` from a release without `backup` has only the former."""
    defaults = yaml.safe_load((PATH / "values.yaml").read_text())
    for part in PATH.iterdir():
        if part.name != "values.yaml":
            subprocess.run(["cp", "-r", part, tmp_path], check=True)
    (tmp_path / "values.yaml").write_text(
        yaml.safe_dump({key: value for key, value in defaults.items() if key != "backup"})
    )
    values: Values = {
        "backup": BACKUPS["backup"],
        "networkPolicy": {"egress": True},
        "metrics": {"prometheusRule": {"enabled": True}},
    }
    with helm_python.Chart.load(tmp_path) as without:
        assert render(values, of=without) == render(values)


@needs_promtool
def test_an_alert_says_that_backups_are_overdue(tmp_path: Path) -> None:
    """It also fires if none has ever succeeded, or if nothing reports on them. Another release's
    backups do not count."""
    groups = [group for group in rules(BACKUPS) if group["name"] == "spillway-backup"]
    assert "spillway-backup" not in [group["name"] for group in rules()]
    assert (
        groups[0]["rules"][0]["annotations"]["runbook"] == "docs/operate/runbook.md#backup-overdue"
    )
    assert "\n## Backup overdue\n" in (PATH.parents[1] / "docs/operate/runbook.md").read_text()
    job = f'{{namespace="queues",cronjob="{NAME}"}}'
    created, succeeded = (
        f"kube_cronjob_created{job}",
        f"kube_cronjob_status_last_successful_time{job}",
    )
    new = {created: "0x300", succeeded.replace("queues", "elsewhere"): "0+60x300"}
    firing(tmp_path, groups, new, 170)
    firing(tmp_path, groups, new, 200, "SpillwayBackupOverdue queues")
    firing(tmp_path, groups, {**new, succeeded: "3600x300"}, 230)
    firing(tmp_path, groups, {**new, succeeded: "3600x300"}, 260, "SpillwayBackupOverdue queues")
    firing(tmp_path, groups, {target("up", "queues"): "1x30"}, 20, "SpillwayBackupOverdue queues")


def test_a_restore_fills_the_volume_of_the_first_node_while_none_runs(tmp_path: Path) -> None:
    """It makes the directory that this node's settings expect, with the credentials of backups,
    where a node may run."""
    values = {
        **RESTORE,
        "clusterName": "orders",
        "shards": 64,
        "shardReplicas": 5,
        "nodeSelector": {"disk": "fast"},
        "persistence": {"storageClass": "fast", "whenScaled": "Delete"},
        "backup": {
            **BACKUPS["backup"],
            "nodeSelector": {"cheap": "yes"},
            "extraEnv": [{"name": "AWS_REGION", "value": "eu-west-1"}],
        },
    }
    objects = render(values)
    nodes, pod = (
        find(objects, "StatefulSet")["spec"],
        find(objects, "Job", "queue-spillway-restore")["spec"]["template"]["spec"],
    )
    assert (nodes["replicas"], nodes["persistentVolumeClaimRetentionPolicy"]["whenScaled"]) == (
        0,
        "Retain",
    )
    assert (
        "CronJob" not in kinds(objects)
        and find(objects, "ServiceAccount", pod["serviceAccountName"])["metadata"]["name"] == NAME
    )

    claim = find(objects, "PersistentVolumeClaim", "data-queue-spillway-0")
    assert claim["spec"] == nodes["volumeClaimTemplates"][0]["spec"] and pod["nodeSelector"] == {
        "disk": "fast"
    }
    assert {"name": "data", "persistentVolumeClaim": {"claimName": "data-queue-spillway-0"}} in pod[
        "volumes"
    ]
    (container,) = pod["containers"]
    assert (
        nodes["template"]["spec"]["containers"][0]["volumeMounts"][0] in container["volumeMounts"]
    )
    assert (
        container["command"][1] == "restore"
        and {"name": "AWS_REGION", "value": "eu-west-1"} in container["env"]
    )

    flags = vars(restore_parser().parse_args(container["args"]))
    assert flags.pop("backup") == RESTORE["restore"]["from"] and not flags.pop("keep_links")
    (tmp_path / "0.toml").write_text(
        find(objects, "ConfigMap", "queue-spillway")["data"]["queue-spillway-0.toml"]
    )
    restored, served = settings(flags, {}), load(["--config", str(tmp_path / "0.toml")], {})
    for name in ("data_dir", "node_id", "cluster", "shards", "replicas"):
        assert getattr(restored, name) == getattr(served, name)


def test_a_restore_expects_the_shards_that_the_other_founders_would_assume() -> None:
    objects = render({**RESTORE, "processes": 4})
    pod = find(objects, "Job", "queue-spillway-restore")["spec"]["template"]["spec"]
    assert f"--shards={4 * load([], {}).shards}" in pod["containers"][0]["args"]


def test_a_restore_can_keep_portal_links() -> None:
    objects = render({**RESTORE, "restore": {**RESTORE["restore"], "keepLinks": True}})
    pod = find(objects, "Job", "queue-spillway-restore")["spec"]["template"]["spec"]
    assert restore_parser().parse_args(pod["containers"][0]["args"]).keep_links


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({"backup": {"enabled": True}}, "set backup.url"),
        ({"backup": {"url": "bucket/backups"}}, "backup/url"),
        ({**RESTORE, "founders": 0}, "creates a new cluster"),
    ],
)
def test_values_that_cannot_work_are_refused(values: Values, why: str) -> None:
    with pytest.raises(helm_python.HelmError, match=why, check=golden_refusal):
        render(values)

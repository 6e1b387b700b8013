"""Tests the expiry of the archive and of dir:// tables in the chart."""

from __future__ import annotations

from pathlib import Path

import helm_python
import pytest
from spillway.archive import program as archiver
from spillway.warehouse.program import parser

from tests.helm.chart import PATH, Object, Values, find, kinds, render
from tests.helm.test_alerts import firing, needs_promtool, rules
from tests.helm.test_chart import CASES

BOTH, ON_VOLUMES = CASES["scrubs and expiry"], CASES["warehouses on a volume"]


def template_of(objects: list[Object], name: str) -> Object:
    return find(objects, "CronJob", f"queue-spillway-{name}")["spec"]["jobTemplate"]["spec"][
        "template"
    ]


def test_nothing_is_deleted_unless_the_values_say_so() -> None:
    assert "CronJob" not in kinds(render(ON_VOLUMES))


@pytest.mark.parametrize(
    ("scrub", "seconds"),
    [
        ({"expireAfter": "365d"}, 365 * 86_400),
        # `helm upgrade --reuse-values` brings values that the chart no longer has.
        ({"enabled": True, "schedule": "20 3 * * *", "expireAfter": "2d"}, 2 * 86_400),
        ({"enabled": False, "schedule": "20 3 * * *", "expireAfter": ""}, None),
    ],
)
def test_the_archiver_itself_expires_events(scrub: Values, seconds: int | None) -> None:
    objects = render({"archiver": {"enabled": True, "url": "s3://bucket/archive", "scrub": scrub}})
    pod = find(objects, "Deployment", "queue-spillway-archiver")["spec"]["template"]["spec"]
    assert archiver.parser().parse_args(pod["containers"][0]["args"]).expire_after == seconds
    assert "CronJob" not in kinds(objects)


def test_the_job_runs_beside_the_pod_that_has_the_tables() -> None:
    objects = render(
        {**ON_VOLUMES, "loader": {**ON_VOLUMES["loader"], "expiry": {"after": "730d"}}}
    )
    pod = template_of(objects, "expiry")["spec"]
    (term,) = pod["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    deployment = find(objects, "Deployment", "queue-spillway-loader")
    assert term["labelSelector"] == deployment["spec"]["selector"]
    assert {"claimName": "tables"} in [one.get("persistentVolumeClaim") for one in pod["volumes"]]
    (container,) = template_of(objects, "expiry")["spec"]["containers"]
    options = parser().parse_args(container["args"])
    assert options.expire_tables and options.expire_after == 730 * 86_400
    assert {"name": "warehouse", "mountPath": str(options.directory)} in container["volumeMounts"]


@needs_promtool
def test_an_alert_says_that_a_run_has_not_succeeded(tmp_path: Path) -> None:
    groups = [group for group in rules(BOTH) if group["name"] == "spillway-expiry"]
    assert "\n## Expiry overdue\n" in (PATH.parents[1] / "docs/operate/runbook.md").read_text()
    job = '{namespace="queues",cronjob="queue-spillway-expiry"}'
    scheduled = {
        f"kube_cronjob_created{job}": "0x900",
        f"kube_cronjob_status_last_schedule_time{job}": "60x900",
    }
    succeeded = f"kube_cronjob_status_last_successful_time{job}"
    firing(tmp_path, groups, scheduled, 700)
    firing(tmp_path, groups, scheduled, 800, "SpillwayExpiryOverdue queues")
    firing(
        tmp_path, groups, {**scheduled, succeeded: "30x900"}, 800, "SpillwayExpiryOverdue queues"
    )
    firing(tmp_path, groups, {**scheduled, succeeded: "90x900"}, 800)


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"archiver": {"scrub": {"expireAfter": "6m"}}}, "expireAfter"),
        ({**BOTH, "loader": {**BOTH["loader"], "directoryClaim": ""}}, "loader.directoryClaim"),
    ],
)
def test_limits_that_cannot_work_are_refused(values: Values, field: str) -> None:
    with pytest.raises(helm_python.HelmError, match=field):
        render(values)

"""Runs the chart's backup and restore as pods, with S3 between them. It takes a minute, and is not
part of `make test-all`:

pytest tests/pods/recovery.py
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.helm.chart import Object, Values, find, render
from tests.integration.dispatcher.aws_server import isolated
from tests.pods.container import Image
from tests.pods.kubelet import NETWORK, Kubelet, kubelet
from tests.pods.test_pods import NAMESPACE, VALUES, done, image, status  # noqa: F401
from tests.waiting import block_until

HOST, PORT = f"{NETWORK}.0.1", 9000  # in the kubelet's own network namespace
_SERVER = f"""
from moto.s3.models import s3_backends
from moto.server import create_backend_app
from werkzeug.serving import make_server
s3_backends["123456789012"]["aws"].create_bucket("bucket", "us-east-1")
server = make_server("{HOST}", {PORT}, create_backend_app("s3"), threaded=True)
print(flush=True)
server.serve_forever()
"""
ENVIRONMENT = {
    "AWS_ENDPOINT_URL": f"http://{HOST}:{PORT}",
    "AWS_ALLOW_HTTP": "true",
    "AWS_ACCESS_KEY_ID": "a",
    "AWS_SECRET_ACCESS_KEY": "b",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextmanager
def s3(running: Kubelet) -> Iterator[None]:
    """Serves an empty bucket to the pods."""
    with subprocess.Popen(
        ["ip", "netns", "exec", running.own_namespace, sys.executable, "-c", _SERVER],
        env=isolated(running.directory),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as server:
        try:
            assert server.stdout.readline()
            yield
        finally:
            server.kill()


def run_job(running: Kubelet, name: str, job: Object) -> tuple[int, str]:
    """Runs the pod of a Job to its end."""
    template = job["spec"]["template"]
    return running.run(
        {"metadata": {**template["metadata"], "name": name}, "spec": template["spec"]}
    )


@pytest.mark.timeout(900)
def test_a_cluster_comes_back_from_its_bucket(tmp_path: Path, image: Image) -> None:  # noqa: F811
    """The CronJob's pod backs up with its own token. After all volumes are lost, three nodes have
    the messages and the stored token."""
    values: Values = {
        **VALUES,
        "auth": {"mode": "tokens"},
        "backup": {
            "enabled": True,
            "url": "s3://bucket/backups",
            "extraEnv": [{"name": k, "value": v} for k, v in ENVIRONMENT.items()],
        },
    }
    with kubelet(tmp_path, image) as running, s3(running):
        running.apply(
            render({**values, "replicas": 1, "founders": 1}, namespace=NAMESPACE), NAMESPACE
        )
        old = running.start("queue-spillway-0")
        running.await_ready(old)
        token = done(
            old, "token", "create", "shop", "--produce", "orders", "--lease", "orders"
        ).strip()
        as_shop = ["env", "-u", "SPILLWAY_TOKEN_FILE", f"SPILLWAY_TOKEN={token}", "spillway"]
        done(old, "destination", "apply", "orders")
        assert (
            old.container.execute([*as_shop, "produce", "orders"], 60, "first\nsecond\n").returncode
            == 0
        )
        code, said = run_job(
            running, "backup-1", find(running.objects, "CronJob")["spec"]["jobTemplate"]
        )
        assert code == 0, said
        running.pods.pop(old.name).container.end()
        shutil.rmtree(running.claim("data", old.name))

        url = said.partition("written: ")[2].partition(",")[0]
        running.apply(render({**values, "restore": {"from": url}}, namespace=NAMESPACE), NAMESPACE)
        assert not running.replicas()
        for expected in (0, 2):  # a second run replaces nothing
            code, said = run_job(running, "restore-1", find(running.objects, "Job"))
            assert code == expected, said

        running.apply(render(values, namespace=NAMESPACE), NAMESPACE)
        # The empty ones first.
        pods = [running.start(name) for name in reversed(running.replicas())]
        running.await_ready(*pods)
        block_until(
            lambda: {len(g["voters"]) for g in status(pods[0]).get("groups", [])} == {3},
            "every shard has three replicas",
        )
        done(pods[0], "cluster", "resume", "--yes")
        assert pods[0].container.execute(
            [*as_shop, "consume", "orders", "--idle", "5s"], 60
        ).stdout.split() == ["first", "second"]

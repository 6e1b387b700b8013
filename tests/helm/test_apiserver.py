"""Installs and upgrades the chart with Helm on a real API server, as only that can say what it
accepts.

No pods run (tests/pods runs them), and only the tests of rollouts have a controller. The tests need
the programs `etcd`, `kube-apiserver` and `kube-controller-manager`: from `make kube`, or in the
directory that SPILLWAY_KUBE_BIN names.
"""

from __future__ import annotations

import base64
import copy
import json
import os
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import helm_python
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from testkit.ports import free_ports
from tests.helm.chart import PATH, Object, Values, complete, find, render
from tests.helm.rollouts import Nodes
from tests.helm.test_chart import CASES, CUSTOM, pod_templates
from tests.upgrade.release import LAST, write_source
from tests.waiting import block_until

BIN = Path(os.environ.get("SPILLWAY_KUBE_BIN") or Path(__file__).parents[2] / "build/kube/bin")
INSTALLED = (BIN / "kube-apiserver").is_file()
TOKEN = "for-tests"
SECONDS_MAX = 120.0
NAMESPACE = "queues"

pytestmark = [
    pytest.mark.xdist_group("apiserver"),
    pytest.mark.skipif(
        not INSTALLED, reason="there is no Kubernetes API server: make kube, which needs micromamba"
    ),
]


class Api:
    """An API server with its own store, on loopback."""

    def __init__(self, directory: Path) -> None:
        ports = free_ports(3)
        self.url = f"https://127.0.0.1:{ports[2]}"
        key = directory / "accounts.key"
        key.write_bytes(
            rsa.generate_private_key(65537, 2048).private_bytes(
                Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
            )
        )
        (directory / "tokens.csv").write_text(
            f"{TOKEN},admin,1,system:masters\n"
            "controller,system:serviceaccount:kube-system:statefulset-controller,2,system:masters\n"
        )
        self._taken: set[str] = set()
        self._log = (directory / "log").open("wb")
        self._context = ssl.create_default_context()
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE  # it makes its own certificate
        client = f"http://127.0.0.1:{ports[0]}"
        self._processes = [
            self._start(
                "etcd",
                f"--data-dir={directory / 'etcd'}",
                f"--listen-client-urls={client}",
                f"--advertise-client-urls={client}",
                f"--listen-peer-urls=http://127.0.0.1:{ports[1]}",
            ),
            self._start(
                "kube-apiserver",
                f"--etcd-servers={client}",
                "--bind-address=127.0.0.1",
                f"--secure-port={ports[2]}",
                f"--cert-dir={directory / 'certificates'}",
                "--service-account-issuer=https://kubernetes.default.svc",
                f"--service-account-signing-key-file={key}",
                f"--service-account-key-file={key}",
                f"--token-auth-file={directory / 'tokens.csv'}",
                "--authorization-mode=Node,RBAC",
                "--service-cluster-ip-range=10.0.0.0/24",
                "--disable-admission-plugins=ServiceAccount",
            ),
        ]

    def _start(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen([BIN / program, *arguments], stdout=self._log, stderr=self._log)

    @contextmanager
    def controller(self) -> Iterator[None]:
        """Runs the StatefulSet controller, under the name that it has in a cluster."""
        config = Path(self._log.name).with_name("kubeconfig")
        config.write_text(
            json.dumps(
                {
                    "current-context": "test",
                    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                    "clusters": [
                        {
                            "name": "test",
                            "cluster": {"server": self.url, "insecure-skip-tls-verify": True},
                        }
                    ],
                    "users": [{"name": "test", "user": {"token": "controller"}}],
                }
            )
        )
        with self._start(
            "kube-controller-manager",
            f"--kubeconfig={config}",
            "--controllers=statefulset",
            "--leader-elect=false",
            "--secure-port=0",
        ) as process:
            try:
                yield
            finally:
                process.kill()

    def close(self) -> None:
        """Ends both programs."""
        for process in reversed(self._processes):
            process.kill()
            process.wait()
        self._log.close()

    def call(self, method: str, path: str, body: Any = None, kind: str = "application/json") -> Any:
        """Makes one request. Raises urllib.error.HTTPError."""
        request = urllib.request.Request(
            self.url + path,
            None if body is None else json.dumps(body).encode(),
            method=method,
            headers={"Authorization": f"Bearer {TOKEN}", "Content-Type": kind},
        )
        with urllib.request.urlopen(request, timeout=30, context=self._context) as response:
            return json.loads(response.read())

    def try_out(self, one: Object) -> None:
        """Has an object validated and admitted in NAMESPACE, but not stored. Most objects are the
        same in many cases, and are sent only once."""
        if (text := json.dumps(one)) in self._taken:
            return
        group = "api" if one["apiVersion"] == "v1" else "apis"
        kind = one["kind"].lower()
        plural = {"ingress": "ingresses", "networkpolicy": "networkpolicies"}.get(kind, f"{kind}s")
        path = f"/{group}/{one['apiVersion']}/namespaces/{NAMESPACE}/{plural}"
        try:
            self.call("POST", f"{path}?dryRun=All&fieldValidation=Strict", one)
        except urllib.error.HTTPError as error:
            with error:
                raise AssertionError(f"{path}: {error.read().decode()}") from None
        self._taken.add(text)

    def await_ready(self) -> None:
        """Waits until it serves and has created its first namespaces."""
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            assert all(process.poll() is None for process in self._processes), Path(
                self._log.name
            ).read_text()[-2000:]
            try:
                self.call("GET", "/api/v1/namespaces/default")
                return
            except OSError as error:
                if isinstance(error, urllib.error.HTTPError):
                    error.close()
                assert time.monotonic() < deadline, Path(self._log.name).read_text()[-2000:]
                time.sleep(0.2)  # polls another process

    def helm(self, namespace: str) -> helm_python.Config:
        """Returns Helm for one namespace."""
        return helm_python.Config(
            kube_apiserver=self.url,
            kube_token=TOKEN,
            kube_insecure_skip_tls_verify=True,
            namespace=namespace,
        )

    def restricted(self, name: str) -> str:
        """Creates a namespace that accepts only pods of the Pod Security Standard "restricted"."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        return name


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """Provides one API server for all tests of this file."""
    made = Api(tmp_path_factory.mktemp("kubernetes"))
    try:
        made.await_ready()
        made.restricted(NAMESPACE)
        priority = {"metadata": {"name": CASES["placement"]["priorityClassName"]}, "value": 1}
        made.call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", priority)
        # Once the last policy is uninstalled, the server stops watching StatefulSets for good
        # (kubernetes/kubernetes#130887).
        Nodes(made, "lasting").apply_rendered({})
        yield made
    finally:
        made.close()


@pytest.mark.parametrize("case", CASES)
def test_everything_is_taken(api: Api, case: str) -> None:
    """The API server accepts every object of the chart, and every pod that its controllers would
    create, in a namespace for restricted pods. It knows no custom resources."""
    values = CASES[case]
    if "extraContainers" in values:  # these containers are not restricted
        values = {**values, "extraContainers": []}
    objects = render(values, namespace=NAMESPACE)
    for one in objects:
        if one["kind"] not in CUSTOM:
            api.try_out(one)
    for template in pod_templates(objects):
        pod = copy.deepcopy(template)
        pod["metadata"] = {**pod["metadata"], "name": "pod"}
        pod["spec"].setdefault("volumes", [])
        if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "node":
            pod["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
        api.try_out({"apiVersion": "v1", "kind": "Pod", **pod})


def test_helm_installs_and_removes_a_whole_release(api: Api) -> None:
    namespace = api.restricted("whole")
    nodes = f"/apis/apps/v1/namespaces/{namespace}/statefulsets"
    with api.helm(namespace) as helm:
        helm.install(PATH, "queue", complete(CASES["all in one step"]), timeout=60)
        assert api.call("GET", nodes)["items"]
        helm.uninstall("queue")
        assert not api.call("GET", nodes)["items"]


def test_what_should_not_be_taken_is_not(api: Api) -> None:
    """The server really checks: it refuses pods that are not restricted, and unknown fields.
    Otherwise the test above would prove nothing."""
    pod = find(render({}, namespace=NAMESPACE), "Pod")
    pod["spec"]["containers"][0]["securityContext"]["allowPrivilegeEscalation"] = True
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "x"}}
    for wrong, why in (
        (pod, "PodSecurity"),
        ({**service, "spec": {"ports": [{"port": 0}]}}, r"spec\.ports"),
        ({**service, "spec": {"ports": [{"port": 1}], "prots": []}}, "unknown field"),
    ):
        with pytest.raises(AssertionError, match=why):
            api.try_out(wrong)


def test_an_upgrade_finds_what_is_there(api: Api) -> None:
    """An upgrade keeps the tokens of the installation, also one that is being rotated. It refuses
    to end nodes that were not removed from the cluster, and to change the founders."""
    namespace = api.restricted("upgrades")
    values: Values = {
        "allowInsecure": True,
        "auth": {"mode": "tokens"},
        "replicas": 4,
        "dispatcher": {"enabled": True},
        "bridge": {"enabled": True},
    }
    bridges = f"/api/v1/namespaces/{namespace}/secrets/queue-spillway-bridge"
    dispatchers = f"/api/v1/namespaces/{namespace}/secrets/queue-spillway-dispatcher-token"

    def token() -> str:
        found = api.call(
            "GET", f"/api/v1/namespaces/{namespace}/secrets/queue-spillway-admin-token"
        )["data"]["token"]
        return base64.b64decode(found).decode()

    with api.helm(namespace) as helm:
        helm.install(PATH, "queue", values, timeout=60)
        first = token()
        assert len(first) == 48
        of_bridges = api.call("GET", bridges)["data"]
        rotating = {
            "token": base64.b64encode(b"the new token of the dispatchers").decode(),
            "spare": api.call("GET", dispatchers)["data"]["token"],
        }
        api.call("PATCH", dispatchers, {"data": rotating}, "application/merge-patch+json")
        helm.upgrade(PATH, "queue", {**values, "log": {"level": "debug"}}, timeout=60)
        assert token() == first and api.call("GET", dispatchers)["data"] == rotating
        assert api.call("GET", bridges)["data"] == of_bridges
        with pytest.raises(
            helm_python.HelmError,
            match=r"replicas: 3 would stop node queue-spillway-3.*cluster drain queue-spillway-3",
        ):
            helm.upgrade(PATH, "queue", {**values, "replicas": 3}, timeout=60)
        with pytest.raises(
            helm_python.HelmError,
            match="founders is 1, but the cluster was created with founders: 3",
        ):
            helm.upgrade(PATH, "queue", {**values, "founders": 1}, timeout=60)
        helm.upgrade(
            PATH,
            "queue",
            {**values, "replicas": 3, "removedNodes": ["queue-spillway-3"]},
            timeout=60,
        )
        found = api.call("GET", f"/apis/apps/v1/namespaces/{namespace}/statefulsets/queue-spillway")
        assert found["spec"]["replicas"] == 3 and found["status"].get("replicas", 0) == 0
        helm.upgrade(
            PATH,
            "queue",
            {**values, "replicas": 3, "founders": 0, "removedNodes": ["queue-spillway-3"]},
            timeout=60,
        )
        helm.uninstall("queue")
        # A new installation on the old volumes has the token that its users know.
        assert token() == first


def test_a_restore_hands_its_volume_to_the_nodes(api: Api) -> None:
    """Without restore.from the nodes start, and the claim stays. A restore is refused while nodes
    or their claims exist."""
    namespace = api.restricted("restores")
    claims = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
    nodes = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/queue-spillway"
    restoring = complete({"restore": {"from": "s3://bucket/backups/1"}})
    with api.helm(namespace) as helm:
        helm.install(PATH, "queue", restoring, timeout=60)
        assert api.call("GET", nodes)["spec"]["replicas"] == 0
        helm.upgrade(PATH, "queue", complete({"restore": {"from": ""}}), timeout=60)
        (claim,) = api.call("GET", claims)["items"]
        assert (
            api.call("GET", nodes)["spec"]["replicas"] == 3
            and "deletionTimestamp" not in claim["metadata"]
        )
        with pytest.raises(helm_python.HelmError, match="this release has nodes"):
            helm.upgrade(PATH, "queue", restoring, timeout=60)
        helm.uninstall("queue")
        api.call(
            "POST", claims, {"metadata": {"name": "data-queue-spillway-2"}, "spec": claim["spec"]}
        )
        with pytest.raises(
            helm_python.HelmError, match="data-queue-spillway-2 would bring the old cluster back"
        ):
            helm.install(PATH, "queue", restoring, timeout=60)


def tagged(tag: str, **more: Any) -> Values:
    return complete({"image": {"tag": tag}, **more})


@pytest.mark.parametrize("tool", [pytest.param("helm", marks=pytest.mark.long), "rendering"])
def test_a_rollout_stops_no_node_while_another_is_down(api: Api, tool: str) -> None:
    """That holds at its start and halfway. It goes on by itself afterwards, and what a bad value or
    an old one broke can be repaired."""
    nodes = Nodes(api, tool)
    with api.controller(), api.helm(tool) as helm:

        def apply(tag: str, with_helm: Any = helm.upgrade) -> None:
            if tool == "helm":
                with_helm(PATH, "queue", tagged(tag, rollout={"guard": True}), timeout=60)
            else:
                nodes.apply_rendered(tagged(tag, rollout={"guard": True}))

        apply("old", helm.install)
        nodes.await_tags("old", "old", "old")
        nodes.set_ready(1, 2)
        block_until(lambda: nodes.is_protected(2))
        apply("bad")
        nodes.await_refusal(2)
        assert nodes.tags() == ["old", "old", "old"]

        nodes.set_ready(0)
        nodes.await_tags("old", "old", "bad")
        apply("new")
        nodes.await_tags("old", "old", "new")

        nodes.set_ready(0, ready=False)
        nodes.set_ready(2)
        nodes.await_refusal(1)
        assert nodes.tags() == ["old", "old", "new"]
        nodes.delete(0)
        nodes.await_tags("new", "old", "new")
        nodes.set_ready(0)
        nodes.await_tags("new", "new", "new")

        block_until(lambda: nodes.is_protected(2))
        nodes.annotate(2, {"spillway/may-stop": "true"})
        assert not nodes.is_protected(2) and nodes.is_protected(0)


def test_a_release_without_the_policy_is_upgraded_only_if_that_is_safe(
    api: Api, tmp_path: Path
) -> None:
    """It needs no cluster-wide rights until it asks for the policy."""
    write_source(LAST.commit, tmp_path, "helm")
    nodes = Nodes(api, "released")
    with api.controller(), api.helm("released") as helm:

        def upgrade(tag: str, **more: Any) -> None:
            helm.upgrade(PATH, "queue", tagged(tag, **more), timeout=60)

        helm.install(tmp_path / "helm/spillway", "queue", tagged("old"), timeout=60)
        nodes.await_tags("old", "old", "old")
        nodes.set_ready(1, 2)
        for guard in (False, True):  # Helm would create the policy after the rollout has begun
            with pytest.raises(helm_python.HelmError, match="queue-spillway-0 is not ready"):
                upgrade("new", rollout={"guard": guard})
        nodes.set_ready(0)
        for tag in ("bad", "new"):
            upgrade(tag)
            nodes.await_tags("old", "old", tag)
        assert "released" not in json.dumps(
            api.call("GET", "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies")
        )

        nodes.set_ready(0, ready=False)
        upgrade("forced", rollout={"force": True})
        upgrade("forced", rollout={"guard": True})  # changes no pod
        block_until(lambda: nodes.is_protected(1))

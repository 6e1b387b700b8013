"""Runs the chart's pods as rendered, from the image that the Dockerfile builds. They form a
cluster, pass their probes, are restarted and scaled, and keep their data."""

from __future__ import annotations

import base64
import fcntl
import hmac
import json
import os
import pickle
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from testkit import signals
from tests.helm.chart import Values, chart, complete, find, render
from tests.helm.test_chart import SIGNED
from tests.pods import vendors
from tests.pods.container import ROOT, Image, build, missing
from tests.pods.kubelet import Kubelet, Pod, kubelet
from tests.waiting import block_until

pytestmark = pytest.mark.timeout(900)  # a test may have to build the image first
# The tests mostly wait, and in one process they would outlast all others of their run.
with_own_cluster = pytest.mark.xdist_group("pods-own")
with_shared_cluster = pytest.mark.xdist_group("pods-shared")

NAMESPACE = "queues"
VALUES: Values = {
    "shards": 4,
    "preStop": {"waitSeconds": 15, "settleSeconds": 1},
    "config": {"replace_after_seconds": 3600},
}
SPILLWAY = "/opt/spillway/bin/spillway"
WEB: Values = {"enabled": True, "graceSeconds": 0}
WEB_HOST = f"queue-spillway-web.{NAMESPACE}.svc.cluster.local"


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> Image:
    """Builds the image, once for all processes of a run."""
    directory = tmp_path_factory.mktemp("image")
    if why := missing(directory / "try"):
        pytest.skip(f"there can be no containers here: {why}; run the tests as root on Linux")
    of_run = directory.parent if worker_id == "master" else directory.parent.parent
    with (of_run / "image.pickle").open("a+b") as built:
        fcntl.flock(built, fcntl.LOCK_EX)
        if not built.seek(0, os.SEEK_END):
            pickle.dump(build(ROOT / "Dockerfile", directory), built)
        built.seek(0)
        return pickle.load(built)


def spillway(
    pod: Pod, *arguments: str, stdin: str = "", seconds: float = 60.0
) -> subprocess.CompletedProcess[str]:
    """Runs `kubectl exec POD -- spillway ...`."""
    return pod.container.execute([SPILLWAY, *arguments], seconds, stdin)


def done(pod: Pod, *arguments: str, stdin: str = "", seconds: float = 60.0) -> str:
    """Does the same, but the command must succeed. Returns what it printed."""
    ran = spillway(pod, *arguments, stdin=stdin, seconds=seconds)
    assert ran.returncode == 0, (
        f"{arguments} in {pod.name}: {ran.returncode}\n{ran.stdout}{ran.stderr}\n"
        f"{pod.container.text()}"
    )
    return ran.stdout


def status(pod: Pod) -> Any:
    """Returns the cluster's status as one node sees it."""
    return json.loads(spillway(pod, "cluster", "status", "-o", "json").stdout or "{}")


def call(
    pod: Pod, url: str, body: str = "", headers: dict[str, str] | None = None
) -> tuple[int, str]:
    """Makes an HTTP request from inside a pod. Returns status and body."""
    script = Path(__file__).with_name("caller.py").read_text()
    ran = pod.container.execute(
        ["/opt/spillway/bin/python", "-c", script], 90, json.dumps([url, body, headers or {}])
    )
    assert ran.returncode == 0, ran.stderr
    code, text = json.loads(ran.stdout)
    return code, text


def receive(pod: Pod, url: str, destination: str, headers: dict[str, str] | None = None) -> str:
    """Receives one message over HTTP and settles it. Returns its payload."""
    code, text = call(
        pod, f"{url}/v1/receive", json.dumps({"destination": destination, "wait": "60s"}), headers
    )
    assert code == 200, text
    (got,) = json.loads(text)["messages"]
    assert (
        call(pod, f"{url}/v1/settle", json.dumps({"handles": [got["handle"]]}), headers)[0] == 200
    )
    return str(got["message"]["text"])


def all_alive(cluster: Kubelet) -> bool:
    """Checks that no liveness probe fails, whatever else is going on."""
    return all(cluster.probe(pod, "livenessProbe") == "SERVING" for pod in cluster.pods.values())


@pytest.mark.long
@with_own_cluster
def test_a_node_alone_grows(tmp_path_factory: pytest.TempPathFactory, image: Image) -> None:
    """A cluster can start as one pod, to try it out, and grow when further pods join. Each uses the
    two cores that it has, and learns the number of shards from the first."""
    values: Values = {"replicas": 1, "founders": 1, "resources": {"requests": {"cpu": 2}}}
    values = {**VALUES, **values, "shards": "auto"}
    with kubelet(tmp_path_factory.mktemp("alone"), image) as running:
        running.apply(render(values, namespace=NAMESPACE), NAMESPACE)
        first = running.start("queue-spillway-0")
        running.await_ready(first)
        assert running.run(find(running.objects, "Pod"))[0] == 0
        running.apply(render({**values, "replicas": 3}, namespace=NAMESPACE), NAMESPACE)
        running.await_ready(*[running.start(name) for name in running.replicas()[1:]])
        block_until(
            lambda: {len(g["voters"]) for g in status(first).get("groups", [])} == {3},
            "every shard has three replicas",
        )
        assert [len(node["processes"]) for node in status(first)["nodes"]] == [2, 2, 2]
        assert len(status(first)["groups"]) == 1 + 2 * 16  # with the meta group
        hook, code = running.stop("queue-spillway-0")
        assert (hook.returncode, code) == (0, 0)


@pytest.mark.long
@with_own_cluster
def test_users_of_the_platforms_choice(
    tmp_path_factory: pytest.TempPathFactory, image: Image
) -> None:
    """Pods also run under users that the platform chooses, as on OpenShift: a number that no file
    of the image knows, in group 0. This covers nodes, `helm test` and dispatchers. A dispatcher
    whose cluster is away is alive, but not ready."""
    values: Values = {
        **VALUES,
        "replicas": 1,
        "founders": 1,
        "runAsUser": None,
        "dispatcher": {"enabled": True},
    }
    with kubelet(tmp_path_factory.mktemp("openshift"), image) as running:
        running.apply(render(values, namespace=NAMESPACE), NAMESPACE)
        node = running.start("queue-spillway-0")
        running.await_ready(node)
        code, said = running.run(find(running.objects, "Pod"))
        assert code == 0, said
        dispatcher = running.deploy()
        running.await_ready(dispatcher)
        for pod in (node, dispatcher):
            look = "id -u; id -g; pwd; find /opt/spillway ! -readable; touch /tmp/x && echo written"
            tried = pod.container.execute(["sh", "-c", look], 60)
            assert tried.stdout.split() == ["1000680000", "0", "/var/lib/spillway", "written"], (
                tried
            )
        node.container.end()
        block_until(
            lambda: running.probe(dispatcher, "readinessProbe") == "NOT_SERVING", "it is not ready"
        )
        assert running.probe(dispatcher, "livenessProbe") == "SERVING"


def secret(name: str, **files: bytes) -> dict[str, Any]:
    """Returns a secret as `kubectl create secret generic` creates it."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "data": {
            file.replace("_", "."): base64.b64encode(content).decode()
            for file, content in files.items()
        },
    }


def certificate(name: str, authority: trustme.CA, *names: str) -> dict[str, Any]:
    """Returns a secret as cert-manager creates it."""
    issued = authority.issue_cert(*names)
    return secret(
        name,
        tls_crt=b"".join(one.bytes() for one in issued.cert_chain_pems),
        tls_key=issued.private_key_pem.bytes(),
        ca_crt=authority.cert_pem.bytes(),
    )


@with_own_cluster
def test_a_release_with_tls_and_tokens(
    tmp_path_factory: pytest.TempPathFactory, image: Image
) -> None:
    """A release works with TLS and tokens, as it should run in production. One installation starts
    nodes, dispatchers and web pods, and events go through them without any command in a pod. Nodes
    know each other by their certificates, and clients have certificates and tokens. The release's
    own commands, `helm test` and the stop hook work. Clients without a token or without TLS are
    refused. Web pods also work with HTTPS and a stored token. Another node can join, and a pod can
    be replaced."""
    clients, peers = trustme.CA(), trustme.CA()
    domain = f"{NAMESPACE}.svc.cluster.local"
    values: Values = {
        **VALUES,
        "allowInsecure": False,
        "auth": {
            "mode": "tokens",
            "tokens": {
                "shop": {
                    "scopes": [{"action": "produce"}, {"action": "lease", "destinations": "builds"}]
                }
            },
        },
        "dispatcher": {"enabled": True, "destinations": ["orders"]},
        "web": {**WEB, "behindProxy": True, "hooks": [SIGNED]},
        "tls": {
            "clients": {
                "enabled": True,
                "secretName": "for-clients",
                "requireClientCertificate": True,
                "clientSecretName": "client",
            },
            "peers": {"enabled": True, "secretName": "for-peers"},
        },
    }
    secrets = [
        certificate(
            "for-clients", clients, f"queue-spillway.{domain}", f"*.queue-spillway-nodes.{domain}"
        ),
        certificate("for-peers", peers, *(f"queue-spillway-{n}" for n in range(5))),
        certificate("client", clients, "a-client"),
        secret("github", secret=b"shared"),
        *(o for o in render(values, namespace=NAMESPACE) if o["kind"] == "Secret"),
    ]
    with kubelet(tmp_path_factory.mktemp("tls"), image) as running:

        def apply(values: Values) -> None:  # finds the present tokens, as an upgrade does
            running.apply(
                [
                    *(o for o in render(values, namespace=NAMESPACE) if o["kind"] != "Secret"),
                    *secrets,
                ],
                NAMESPACE,
            )

        apply(values)
        dispatcher, web = (
            running.deploy("queue-spillway-dispatcher"),
            running.deploy("queue-spillway-web"),
        )
        nodes = [running.start(name) for name in running.replicas()]
        running.await_ready(*nodes, dispatcher, web)
        check_delivery(running, dispatcher, nodes)
        dispatcher.container.end()
        check_web_with_tokens(running, web, f"http://{WEB_HOST}:8070")

        code, said = running.run(find(running.objects, "Pod"))
        assert code == 0 and "produced, leased and acknowledged" in said, said
        first = running.pods["queue-spillway-0"]
        check_placement_and_files(first)
        command = [SPILLWAY, "status"]
        for change, code in (
            ("SPILLWAY_TOKEN_FILE=", 5),
            ("SPILLWAY_TOKEN_FILE= SPILLWAY_TOKEN=wrong", 5),
            ("SPILLWAY_TLS_CA= SPILLWAY_TLS_CERT= SPILLWAY_TLS_KEY=", 4),
        ):
            refused = first.container.execute(["env", *change.split(), *command], 60)
            assert refused.returncode == code, refused

        secrets += [
            secret(
                "hooks",
                token=done(first, "token", "create", "hooks", "--produce", "builds").encode(),
            ),
            certificate("for-web", clients, WEB_HOST),
        ]
        apply(
            {
                **values,
                "web": {**WEB, "hooks": [SIGNED], "tokenSecret": "hooks", "tlsSecret": "for-web"},
            }
        )
        check_web_with_tokens(
            running, running.deploy("queue-spillway-web"), f"https://{WEB_HOST}:8070"
        )

        apply({**values, "replicas": 4})
        running.await_ready(running.start("queue-spillway-3"))
        block_until(
            lambda: (
                [
                    n["replicas"]
                    for n in status(first).get("nodes", [])
                    if n["id"] == "queue-spillway-3"
                ]
                > [0]
            ),
            "it has its share",
        )
        replace_pod(running, "queue-spillway-1")


@pytest.mark.long
@with_own_cluster
def test_an_event_goes_through_the_bridge(
    tmp_path_factory: pytest.TempPathFactory, image: Image
) -> None:
    """The bridge's image has only what it runs. After the commands of Helm's notes, a dispatcher
    delivers through it, over TLS and with the generated token. It works as any user."""
    if not (node_js := ROOT / "build/node").is_dir():
        pytest.skip("there is no Node.js for the bridge's base image: make node")
    base = {"/usr/local": node_js.resolve()}
    bridge_image = build(ROOT / "bridge/Dockerfile", tmp_path_factory.mktemp("bridge-image"), base)
    (files,) = bridge_image.copies.values()
    assert bridge_image.user == image.user
    assert (files / "NOTICE").is_file() and (files / "LICENSE").is_file()
    assert not (files / "src").exists() and not (files / "node_modules/typescript").exists()

    mock = f"--mock=http://127.0.0.1:{vendors.PORT}"
    values: Values = {
        **VALUES,
        "replicas": 1,
        "founders": 1,
        "runAsUser": None,
        "auth": {"mode": "tokens"},
        "dispatcher": {"enabled": True},
        "bridge": {"enabled": True, "tlsSecret": "tls", "graceSeconds": 0, "extraArgs": [mock]},
    }
    tls = certificate("tls", trustme.CA(), f"queue-spillway-bridge.{NAMESPACE}.svc.cluster.local")
    with kubelet(tmp_path_factory.mktemp("bridge"), image) as running:
        running.apply([*render(values, namespace=NAMESPACE), tls], NAMESPACE)
        deployment = find(running.objects, "Deployment", "queue-spillway-bridge")
        (container,) = deployment["spec"]["template"]["spec"]["containers"]
        assert container["command"] == bridge_image.entrypoint
        running.other_images[container["image"]] = bridge_image
        node = running.start("queue-spillway-0")
        bridge = running.deploy("queue-spillway-bridge")
        running.await_ready(node, bridge)
        running.await_ready(running.deploy("queue-spillway-dispatcher"))

        notes = chart().render(complete(values), name="queue", namespace=NAMESPACE)
        (command,) = re.findall(
            rf"-- {SPILLWAY} (catalog .+)", notes["spillway/templates/NOTES.txt"]
        )
        ca = base64.b64decode(tls["data"]["ca.crt"]).decode()
        done(node, *command.split(), "braze", stdin=ca)
        with vendors.beside(bridge.container) as arrivals:
            done(node, "subscribe", "events", "acme", "braze", "--value", "api_key=of-acme")
            event = {"type": "track", "event": "Paid", "userId": "ada"}
            token = done(node, "token", "create", "shop", "--produce", "events").strip()
            as_shop = ["env", "SPILLWAY_TOKEN_FILE=", f"SPILLWAY_TOKEN={token}", SPILLWAY]
            produce = ["produce", "events", json.dumps(event), "--tenant", "acme"]
            sent = node.container.execute([*as_shop, *produce], 60)
            assert sent.returncode == 0, sent.stderr
            block_until(lambda: arrivals() == [["braze", "of-acme", "ada", "Paid"]])
        hook, code = running.stop(bridge.name)
        assert (hook.returncode, code) == (0, 0), bridge.container.text()


def check_placement_and_files(pod: Pod) -> None:
    """Three nodes have found each other by the pods' names, and can write only to their volumes."""
    nodes = f"queue-spillway-nodes.{NAMESPACE}.svc.cluster.local"
    assert {n["id"]: (n["zone"], n["host"], n["address"]) for n in status(pod)["nodes"]} == {
        f"queue-spillway-{i}": (f"zone-{i}", f"machine-{i}", f"queue-spillway-{i}.{nodes}:7070")
        for i in range(3)
    }
    write = "id -u; touch /opt/x /etc/x; touch /tmp/x /var/lib/spillway/x && echo written"
    tried = pod.container.execute(["sh", "-c", write], 10)
    assert tried.stdout.split() == ["10001", "written"], tried
    assert tried.stderr.count("Read-only file system") == 2, tried


def replace_pod(running: Kubelet, name: str) -> None:
    """Replaces a node's pod by one at another address, as a rolling upgrade does. The stop hook
    waits for the others, and the new pod and the others find each other by its name."""
    before = running.pods[name].address
    hook, code = running.stop(name)
    assert (hook.returncode, code) == (0, 0) and f"node {name} can be stopped" in hook.stdout, hook
    running.await_ready(pod := running.start(name))
    assert pod.address != before
    block_until(
        lambda: status(running.pods["queue-spillway-0"]).get("problems") == [], "the others see it"
    )
    assert running.probe(pod, "livenessProbe") == "SERVING"


def bearer_of(running: Kubelet, name: str) -> dict[str, str]:
    """Returns the header with a token that the chart has generated."""
    token = base64.b64decode(
        find(running.objects, "Secret", f"queue-spillway-{name}-token")["data"]["token"]
    )
    return {"Authorization": f"Bearer {token.decode()}"}


def check_delivery(running: Kubelet, dispatcher: Pod, nodes: list[Pod]) -> None:
    """Creates a destination with the admin token, as a pipeline does, and has events delivered to
    it. Its receiver is the web pod, which stores them in `builds`. Delivery goes on after the
    dispatcher's token was replaced at once, as by a new `helm template`."""
    url, other, shop = f"http://{WEB_HOST}:8070", nodes[0], bearer_of(running, "shop")
    create = json.dumps(
        {
            "destination": {
                "name": "orders",
                "http": {
                    "url": f"{url}/v1/send/builds",
                    "headers": shop,
                    "allow_private_addresses": True,
                },
            }
        }
    )
    assert (
        call(other, f"{url}/v1/admin/CreateDestination", create, bearer_of(running, "hooks"))[0]
        == 403
    )
    code, text = call(
        other, f"{url}/v1/admin/CreateDestination", create, bearer_of(running, "admin")
    )
    assert code == 200, text
    assert call(other, f"{url}/v1/send/orders", "first", shop)[0] == 200
    assert receive(other, url, "builds", shop) == "first"

    find(running.objects, "Secret", "queue-spillway-dispatcher-token").update(
        secret("queue-spillway-dispatcher-token", token=b"the-next-token-of-the-dispatchers")
    )
    running.refresh("declared-tokens", *nodes)
    block_until(
        lambda: running.probe(dispatcher, "readinessProbe") == "NOT_SERVING",
        "nodes refuse the dispatcher",
    )
    running.refresh("token", dispatcher)
    running.await_ready(dispatcher)
    assert call(other, f"{url}/v1/send/orders", "second", shop)[0] == 200
    # again, if its settlement was refused.
    while (got := receive(other, url, "builds", shop)) == "first":
        pass
    assert got == "second"


def check_web_with_tokens(running: Kubelet, web: Pod, url: str) -> None:
    """Sends messages through a web pod from another pod, and stops it. Only a token or a signature
    gets a message in."""
    other, bearer = running.pods["queue-spillway-0"], bearer_of(running, "shop")
    running.await_ready(web)
    assert call(other, f"{url}/v1/send/builds", "refused")[0] == 401
    assert call(other, f"{url}/v1/send/builds", "sent", bearer)[0] == 200
    assert receive(other, url, "builds", bearer) == "sent"

    signature = {
        "X-Hub-Signature-256": "sha256=" + hmac.digest(b"shared", b"pushed", "sha256").hex()
    }
    assert call(other, f"{url}/hooks/pushes", "changed", signature)[0] == 401
    assert call(other, f"{url}/hooks/pushes", "pushed", signature)[0] == 200
    assert receive(other, url, "builds", bearer) == "pushed"
    hook, code = running.stop(web.name)
    assert (hook.returncode, code) == (0, 0), hook


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, image: Image) -> Iterator[Kubelet]:
    """Provides three ready pods. Each test below leaves them ready."""
    with kubelet(tmp_path_factory.mktemp("cluster"), image) as running:
        running.apply(render(VALUES, namespace=NAMESPACE), NAMESPACE)
        running.await_ready(*[running.start(name) for name in running.replicas()])
        yield running


@pytest.mark.long
@with_shared_cluster
def test_a_message_goes_through_a_web_pod(cluster: Kubelet) -> None:
    """A web pod passes its probes, serves callers of its service and of `kubectl port-forward`, and
    stops cleanly. Without tokens it answers to no other name."""
    cluster.apply(render({**VALUES, "web": WEB}, namespace=NAMESPACE), NAMESPACE)
    web, other = cluster.deploy(), cluster.pods["queue-spillway-0"]
    cluster.await_ready(web)
    assert all_alive(cluster)
    # port-forward connects to loopback inside the pod.
    service, forwarded = f"http://{WEB_HOST}:8070", "http://localhost:8070"

    assert call(other, f"{service}/v1/send/mail", "refused", {"Host": "other.example"})[0] == 403
    assert call(other, f"{service}/v1/send/mail", "hello")[0] == 200
    assert receive(web, forwarded, "mail", {"Origin": forwarded}) == "hello"
    code, page = call(web, forwarded)
    assert code == 200 and "<title>" in page

    hook, code = cluster.stop(web.name)
    assert (hook.returncode, code) == (0, 0), hook


@pytest.mark.long
@with_shared_cluster
def test_each_pod_is_replaced_in_turn(cluster: Kubelet) -> None:
    """Stored messages outlast a rolling upgrade."""
    pods, numbers = cluster.pods, [str(n) for n in range(50)]
    produce = "produce", "orders", "--tenant", "acme", "--key", "k"
    done(pods["queue-spillway-0"], *produce, stdin="\n".join(numbers))
    for name in cluster.replicas():
        replace_pod(cluster, name)
    assert all_alive(cluster)
    got = done(pods["queue-spillway-1"], "consume", "orders", "--count", "50", "--idle", "30s")
    assert got.split() == numbers


@pytest.mark.long
@with_shared_cluster
def test_probes_and_the_stop_hook_while_others_are_away(cluster: Kubelet) -> None:
    """While another node is away, the stop hook waits, says what for, and gives up in time. Nodes
    without a majority are alive, but not ready. A frozen node answers no probe."""
    pods = cluster.pods
    first, second, third = (pods[name] for name in cluster.replicas())
    third.container.end()
    hook = first.container.execute(first.main["lifecycle"]["preStop"]["exec"]["command"], 60)
    assert hook.returncode == 4 and re.search(
        "not be stopped.*lose their majority.*meta group", hook.stdout
    ), hook
    second.container.end()
    block_until(
        lambda: cluster.probe(first, "readinessProbe") == "NOT_SERVING",
        "without a majority it is not ready",
    )
    assert (
        cluster.probe(first, "livenessProbe") == cluster.probe(first, "startupProbe") == "SERVING"
    )
    again = cluster.start(second.name)
    cluster.await_ready(again)
    cluster.await_ready(first)
    signals.freeze(again.container.pid)
    assert cluster.probe(again, "livenessProbe") in ("DEADLINE_EXCEEDED", "UNAVAILABLE")
    again.container.signal(signal.SIGCONT)
    cluster.await_ready(again, cluster.start(third.name))


@pytest.mark.long
@with_shared_cluster
def test_scaling_up_and_down(cluster: Kubelet) -> None:
    """One more pod joins and gets shards. It is drained, removed and ends, and cannot return with
    its old volume. Fewer replicas are rendered only if the values say that the node was removed.
    With an empty volume it joins again, and stays, as this is the last test with this cluster."""
    pods = cluster.pods
    done(pods["queue-spillway-0"], "produce", "events", "--tenant", "acme", stdin="before\n")
    cluster.apply(render({**VALUES, "replicas": 4}, namespace=NAMESPACE), NAMESPACE)
    fourth = cluster.start(cluster.replicas()[3])
    cluster.await_ready(fourth)
    assert fourth.name == "queue-spillway-3"
    block_until(
        lambda: (
            [n["replicas"] for n in status(fourth).get("nodes", []) if n["id"] == fourth.name] > [0]
            and not any(g["moving"] for g in status(fourth)["groups"])
        ),
        "it has its share",
    )
    done(pods["queue-spillway-0"], "cluster", "drain", fourth.name, "--wait", "2m", seconds=150)
    assert fourth.container.running and cluster.probe(fourth, "readinessProbe") == "SERVING"
    done(
        pods["queue-spillway-0"],
        "cluster",
        "remove",
        fourth.name,
        "--yes",
        "--wait",
        "2m",
        seconds=150,
    )
    assert fourth.container.wait(60) == 0, fourth.container.text()
    again = cluster.start(fourth.name)  # as kubelet does with a container that ended
    assert again.container.wait(60) != 0
    assert "removed" in again.container.text().splitlines()[-1], again.container.text()
    cluster.pods.pop(again.name)
    cluster.apply(
        render({**VALUES, "replicas": 3, "removedNodes": [fourth.name]}, namespace=NAMESPACE),
        NAMESPACE,
    )
    assert fourth.name not in cluster.replicas()
    block_until(
        lambda: all(
            [n["id"] for n in status(pods[name])["nodes"]] == cluster.replicas()
            for name in cluster.replicas()
        ),
        "all know",
    )
    assert (
        done(pods["queue-spillway-1"], "consume", "events", "--count", "1", "--idle", "30s")
        == "before\n"
    )
    cluster.claim("data", fourth.name).rename(cluster.directory / "deleted")  # kubectl delete pvc
    cluster.apply(render({**VALUES, "replicas": 4}, namespace=NAMESPACE), NAMESPACE)
    cluster.await_ready(cluster.start(fourth.name))
    assert all_alive(cluster)

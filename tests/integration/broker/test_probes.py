"""Tests the probes of real processes."""

from __future__ import annotations

import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import suppress

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from testkit.ports import free_ports
from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import block_until

Make = Callable[..., ClusterProcesses]
NAMES = ("startup", "readiness", "liveness")


def check(port: int, name: str, seconds: float = 5.0) -> str:
    """Returns the status of a health check, or the code of its error."""
    with grpc.insecure_channel(
        f"127.0.0.1:{port}", options=[("grpc.use_local_subchannel_pool", 1)]
    ) as channel:
        try:
            answer = health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(service=name), timeout=seconds
            )
        except grpc.RpcError as error:
            return str(error.code().name)
        return str(health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))


def until_they_say(port: int, *wanted: str) -> None:
    """Waits until the three probes give these answers."""

    def said():
        return tuple(check(port, name) for name in NAMES)

    block_until(lambda: said() == wanted, lambda: f"{wanted}, but {said()}")


def test_a_node_alone(cluster: Make) -> None:
    """A running node is started, ready and alive. A frozen node answers nobody, and nor does a node
    that has ended."""
    (port,) = free_ports(1)
    node = cluster(1, ["--probe-listen", f"127.0.0.1:{port}"]).nodes["n1"]
    until_they_say(port, "SERVING", "SERVING", "SERVING")
    with node.frozen():
        assert check(port, "liveness", seconds=2.0) in ("DEADLINE_EXCEEDED", "UNAVAILABLE")
    until_they_say(port, "SERVING", "SERVING", "SERVING")
    assert node.stop() == 0
    assert check(port, "liveness") == "UNAVAILABLE"


def test_a_node_that_waits_to_be_let_in(cluster: Make) -> None:
    """A node that waits to join counts as started, so that Kubernetes does not kill it while its
    cluster is down. It is not ready."""
    port, nobody = free_ports(2)
    waiting = cluster(1, start=False).nodes["n1"]
    waiting.argv += ["--join", f"127.0.0.1:{nobody}", "--probe-listen", f"127.0.0.1:{port}"]
    waiting.start()
    until_they_say(port, "SERVING", "NOT_SERVING", "SERVING")
    assert waiting.stop() == 0


def test_a_node_that_founds_a_cluster_whose_others_are_away(cluster: Make) -> None:
    """While the other pods of a new cluster are not scheduled yet, a node is started and alive but
    not ready. It is ready once they run."""
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    running = cluster(3, start=False)
    for name, node in running.nodes.items():
        node.argv += ["--probe-listen", f"127.0.0.1:{ports[name]}"]
    running.nodes["n1"].start()
    until_they_say(ports["n1"], "SERVING", "NOT_SERVING", "SERVING")
    for name in ("n2", "n3"):
        running.nodes[name].start()
    for port in ports.values():
        until_they_say(port, "SERVING", "SERVING", "SERVING")
    for name in ("n2", "n3"):
        running.nodes[name].kill()
    until_they_say(ports["n1"], "SERVING", "NOT_SERVING", "SERVING")
    with suppress(TimeoutError):
        running.nodes["n1"].stop()


def test_a_port_that_is_taken_ends_the_node_before_it_touches_its_data(cluster: Make) -> None:
    """A node whose probe port is taken ends before it touches its data, and names the setting."""
    running = cluster(1, start=False)
    node = running.nodes["n1"]
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        node.argv += ["--probe-listen", f"127.0.0.1:{port}"]
        node.start()
        assert node.wait() == 2
    assert (
        f"probe_listen 127.0.0.1:{port} cannot be used" in node.text()
        and not node.data_dir.exists()
    )


def asked(port: int, path: str) -> tuple[int, str]:
    """Returns status and body of a dispatcher's probe, or (0, "") if nothing answers."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=5) as response:
            return response.status, response.read().decode().strip()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode().strip()
    except OSError:
        return 0, ""


def test_a_dispatcher(cluster: Make) -> None:
    """A dispatcher is alive whatever happens to the cluster, and ready as long as a node gives it
    leases."""
    (port,) = free_ports(1)
    node = cluster(1, start=False).nodes["n1"]
    dispatcher = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "spillway.cli.main",
            "dispatch",
            "--address",
            node.address,
            "--probe-listen",
            f"127.0.0.1:{port}",
        ]
    )

    def until_ready_says(wanted: int, why: str) -> None:
        def said():
            assert dispatcher.poll() is None
            status, text = asked(port, "/readyz")
            return status == wanted and why in text and text

        golden(block_until(said, why))
        assert asked(port, "/livez") == (200, "alive")

    try:
        until_ready_says(503, "leases")
        node.start()
        until_ready_says(200, "ready")
        node.kill()
        until_ready_says(503, "leases")
        node.start()
        until_ready_says(200, "ready")
        dispatcher.terminate()
        assert dispatcher.wait(60) == 0
    finally:
        dispatcher.kill()
        dispatcher.wait()

"""Tests that protos/ works with another toolchain: a Go program made from it talks to real nodes."""
from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.cluster_process import ClusterProcesses

pytestmark = pytest.mark.xdist_group("go-client")  # one process runs all tests that share the program

ROOT = Path(__file__).resolve().parents[3]
BUILD_SECONDS = 300


def go(*argv: str, cwd: Path) -> None:
    """Runs the go command. Skips the test if modules cannot be downloaded."""
    env = dict(os.environ, PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", CGO_ENABLED="0")
    done = subprocess.run(["go", *argv], cwd=cwd, env=env, capture_output=True, text=True, timeout=BUILD_SECONDS)
    if done.returncode and any(s in done.stderr for s in ("dial tcp", "no such host", "i/o timeout", "connection refused")):
        pytest.skip(f"Go modules cannot be fetched here: {done.stderr.strip().splitlines()[-1]}")
    assert not done.returncode, done.stderr


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compiles the client in a copy of the Go example's module, so that both use the same versions and share Go's caches."""
    if shutil.which("go") is None:
        pytest.skip("go is not installed: see go.dev/doc/install")
    copy = tmp_path_factory.mktemp("go-client")
    for folder in ("protos", "examples/go"):
        shutil.copytree(ROOT / folder, copy / folder)
    source = copy / "examples" / "go"
    go("generate", cwd=source)
    shutil.copy(Path(__file__).parent / "go" / "main.go", source)
    go("build", "-o", "client", ".", cwd=source)
    return source / "client"


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_go_client_produces_leases_and_acknowledges(
        program: Path, cluster: Callable[..., ClusterProcesses], nodes: int) -> None:
    """Code that is generated for Go from protos/ can produce, lease and acknowledge through any one node, which forwards to the leaders of
    the shards."""
    address = cluster(nodes=nodes).addresses[0]
    done = subprocess.run([str(program), address], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "OK\n"), done.stderr

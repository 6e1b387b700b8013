"""Checks the Go module: its generated code, its style, its own tests with the race detector, and
its page of the docs."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

import pytest
from spillway.client import TokenScope, sync

from tests.checkout import ROOT
from tests.go.toolchain import MODULE, go
from tests.integration.certificates import ADMIN_TOKEN, SecureCluster
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.doc_page import blocks, checkout

pytestmark = pytest.mark.xdist_group("go-client")


def test_generated_code_is_what_the_protos_give():
    # The script then finds the packages in the cache, and does not compile them beside another
    # worker.
    go("build", "tool")
    done = subprocess.run(
        [sys.executable, "dev/scripts/go_code.py", "--check"],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert not done.returncode, done.stdout + done.stderr


def test_the_code_is_formatted_and_vetted():
    go("vet", "./...")
    go("mod", "tidy", "-diff")
    gofmt = go("env", "GOROOT").strip() + "/bin/gofmt"
    assert (
        subprocess.run(
            [gofmt, "-l", "go", "examples/go"], cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout
        == ""
    )


def test_the_modules_own_tests_pass_with_tls_tokens_and_the_race_detector(tmp_path, monkeypatch):
    # Unlike `go test`, this waits for other workers' builds, and reuses them.
    go("build", "-race", "./spillway", "./webhook")
    cluster = SecureCluster(tmp_path, 1)
    try:
        cluster.start()
        with sync.Client(cluster.addresses, token=ADMIN_TOKEN, **cluster.trust) as client:
            _, token = client.admin.create_token(
                "go", [TokenScope(action, "*") for action in ("produce", "lease", "admin")]
            )
        for name, value in {
            "test_node": "1",
            "address": cluster.addresses[0],
            "token": token,
            **cluster.trust,
        }.items():
            monkeypatch.setenv(f"SPILLWAY_{name.upper()}", str(value))
        output = go(
            "test", "-race", "-vet=off", "-count=1", "-parallel=16", "-timeout=4m", "-v", "./..."
        )
    finally:
        cluster.end()
    assert "--- PASS: TestErrorsAreOutcomes" in output and "--- SKIP" not in output, output


def test_the_page_works_in_a_module_of_ones_own(tmp_path):
    install, run, program = blocks(ROOT / "docs/build/go.md")
    example = (ROOT / "examples/go/main.go").read_text()
    assert (
        program.text in example and len([line for line in program.text.splitlines() if line]) <= 20
    )
    go("mod", "tidy", "-diff", cwd=ROOT / "examples/go")
    (own := tmp_path / "own").mkdir()
    (own / "main.go").write_text(example)
    go("mod", "init", "own", cwd=own)
    nodes = ClusterProcesses(tmp_path, 1)
    try:
        nodes.start()
        commands = (
            install.text.replace("PATH/TO/SPILLWAY", str(ROOT))
            + "\n"
            + run.text.replace("127.0.0.1:7070", nodes.addresses[0])
        )
        done = subprocess.run(
            ["bash", "-ec", commands], cwd=own, capture_output=True, text=True, timeout=600
        )
    finally:
        nodes.end()
    assert (done.returncode, re.findall(r"acme/order-1: (\w+)", done.stdout)) == (
        0,
        ["created", "paid", "shipped"],
    ), done.stderr


@pytest.mark.long
def test_one_line_decides_the_import_path(tmp_path):
    checkout(tmp_path)
    shutil.rmtree(tmp_path / ".git", ignore_errors=True)
    subprocess.run("git init -q && git add -A", shell=True, cwd=tmp_path, check=True)
    go("mod", "edit", "-module", "code.example/team/queue/go", cwd=tmp_path / "go")
    subprocess.run([sys.executable, "dev/scripts/go_code.py"], cwd=tmp_path, check=True)
    assert (
        subprocess.run(
            ["git", "grep", "-lF", MODULE], cwd=tmp_path, capture_output=True, text=True
        ).stdout
        == ""
    )
    assert "code.example/team/queue/go/spillwayv1" in go(
        "list", "-deps", ".", cwd=tmp_path / "examples/go"
    )

"""Runs the commands of compose.yaml as processes, with a port of loopback for each address of a container."""
from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack

import yaml
from doc_page import ROOT, blocks

from demo.ports import free_ports
from tests.web.server import Server, is_settled, until

SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]


def test_the_services_form_a_cluster_and_deliver_an_event(tmp_path):
    server = Server()
    addresses = defaultdict(lambda: f"127.0.0.1:{free_ports(1)[0]}", {"web:8070": server.address})

    def start(name, words):
        def here(text):
            return re.sub(r"\w+:\d{4}", lambda found: addresses[found[0]], re.sub(r"0\.0\.0\.0|127\.0\.0\.1", name, text))

        (tmp_path / name).mkdir(exist_ok=True)
        return subprocess.Popen([sys.executable, "-m", "spillway.client.cli", *map(here, words)], cwd=tmp_path / name,
                                env=os.environ | {key: here(value) for key, value in SERVICES[name]["environment"].items()})

    with ExitStack() as stack:
        for name, service in SERVICES.items():
            stack.callback(stack.enter_context(start(name, service["command"].split())).kill)
        until(lambda: server.answers("/readyz") and is_settled(server))
        assert start("n2", SERVICES["n2"]["healthcheck"]["test"][2:]).wait() == 0
        server.call("CreateDestination", destination={
            "name": "out", "http": {"url": f"http://{server.address}/v1/send/in", "allow_private_addresses": True}})
        server.send("out", "around")
        assert server.take("in", 1)[0]["message"]["text"] == "around"


def test_the_lines_of_the_page_start_the_same_and_ports_stay_on_loopback():
    block, = blocks(ROOT / "docs" / "docker.md")
    lines = subprocess.check_output(["bash", "-ec", f'docker() {{ echo "$@"; }}\n{block.text}'], text=True).splitlines()
    started = {re.search(r"--name (\w+)", line)[1]: (dict(re.findall(r"-e (\w+)=(\S+)", line)), line.rpartition(" spillway ")[2])
               for line in lines if line.startswith("run ")}
    assert started == {name: (one["environment"], one["command"]) for name, one in SERVICES.items()}
    assert all(port.startswith("127.0.0.1:") for one in SERVICES.values() for port in one.get("ports", ()))

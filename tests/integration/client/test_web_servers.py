"""Tests the blocking client in real web servers, with real nodes."""

from __future__ import annotations

import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from spillway.client.sync import Client

from testkit.ports import free_ports
from tests.waiting import block_until

APPLICATION = """
import asyncio, concurrent.futures, threading
from spillway.client import SendTimeout
from spillway.client.sync import Client

client = Client().open()
producer = client.producer(send_timeout=None)
waiting = []

def respond(path):
    if path == "/send":
        waiting.append(path)
        producer.send("jobs", b"job")
        waiting.pop()
    elif path == "/impatient":
        try:
            producer.send("impatient", b"job", timeout=0.01)
        except SendTimeout:
            return "timeout"
    elif path == "/cancel":
        future = producer.submit("impatient", b"job")
        future.cancel()
        return len(concurrent.futures.wait([future]).done)
    elif path == "/loop":  # Django refuses queries beside a running event loop.
        return asyncio._get_running_loop()
    elif path == "/producers":
        return len(client._client._producers_and_consumers)
    return len(waiting)

def app(environment, start_response):
    body = str(respond(environment["PATH_INFO"])).encode()
    start_response("200 OK", [])
    return [body]
"""
REQUESTS = 20


@pytest.mark.parametrize("flags", [["--preload"], pytest.param([], marks=pytest.mark.long)])
def test_under_gevent_sends_wait_without_holding_up_other_requests(cluster, tmp_path, flags):
    """With `--preload`, the client is opened before gevent patches the process."""
    nodes, [port] = cluster(1, start=False), free_ports(1)
    (tmp_path / "shop.py").write_text(APPLICATION)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(path):
        with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return response.read().decode()

    def waiting():
        with suppress(urllib.error.URLError):
            return get("/waiting")

    with (tmp_path / "log").open("w") as log:
        server = subprocess.Popen(
            [
                *(sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", f"127.0.0.1:{port}"),
                *flags,
                "shop:app",
            ],
            cwd=tmp_path,
            env={"SPILLWAY_ADDRESS": nodes.addresses[0], "HOME": str(tmp_path)},
            stderr=log,
        )
    with ThreadPoolExecutor(REQUESTS) as pool:
        try:
            block_until(waiting, "gunicorn listens")
            sends = pool.map(get, ["/send"] * REQUESTS)
            block_until(lambda: waiting() == str(REQUESTS), "all sends wait for the node")
            assert [get(path) for path in ("/impatient", "/cancel", "/loop", "/producers")] == [
                "timeout",
                "1",
                "None",
                "1",
            ]
            nodes.start()
            assert len(list(sends)) == REQUESTS
        finally:
            server.terminate()
            server.wait()
    said = (tmp_path / "log").read_text()
    assert "Traceback" not in said and "excepthook" not in said
    with Client(nodes.addresses) as client:
        assert [one.name for one in client.admin.list_destinations()] == ["jobs"]
        assert client.admin.destination_stats("jobs").messages == REQUESTS

"""Runs `spillway web` as a real process, and calls it."""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from testkit.ports import free_ports
from tests.integration import forked
from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import block_until

SECONDS_MAX = 60.0
ADMIN_TOKEN = "an-admin-token-for-the-web-tests"


class Server:
    def __init__(self, tls=None):
        self.tls = tls
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.token = ""  # for calls that name no other

    def request(self, path, body=b"", headers=None, token=None, method="POST"):
        """Returns the status, and the last line of the answer."""
        token = self.token if token is None else token
        connect = partial(HTTPSConnection, context=self.tls) if self.tls else HTTPConnection
        with closing(connect(self.address, timeout=SECONDS_MAX)) as connection:
            connection.request(
                method,
                path,
                body if isinstance(body, bytes) else json.dumps(body),
                ({"Authorization": f"Bearer {token}"} if token else {}) | (headers or {}),
            )
            response = connection.getresponse()
            return response.status, json.loads(response.read().splitlines()[-1])

    def call(self, path, /, **body):
        """Returns the answer of a call that must succeed: "send", or a name such as "Explain"."""
        status, answer = self.request(
            f"/v1/{path}" if path.islower() else f"/v1/admin/{path}", body
        )
        assert status == 200, answer
        return answer

    def send(self, destination, *texts, **fields):
        return self.call(
            "send",
            records=[
                {"destination": destination, "message": {"text": text}, **fields} for text in texts
            ],
        )

    def take(self, destination, count, outcome="ack", **fields):
        """Receives and settles `count` messages, and returns them."""
        taken = []
        while len(taken) < count:
            some = self.call(
                "receive", destination=destination, messages_max=min(1000, count - len(taken))
            )["messages"]
            self.call("settle", handles=[one["handle"] for one in some], outcome=outcome, **fields)
            taken += some
        return taken

    def stats(self, destination):
        return self.call("GetDestinationStats", name=destination)["stats"]

    def make_token(self, *actions, **scope):
        return self.call("CreateToken", scopes=[{"action": action, **scope} for action in actions])[
            "secret"
        ]

    def answers(self, path):
        with suppress(ConnectionError):
            return self.request(path, method="GET")[0] == 200
        return False


@contextmanager
def serving(nodes, *flags, tls=None, prefix=()):
    """Runs the program. It must end well, and log no traceback."""
    server = Server(tls)
    log = server.log = nodes.directory / f"web-{server.address}.log"
    command = [*prefix, Path(sys.executable).with_name("spillway"), "web"]
    command += ["--listen", server.address, "-a", ",".join(nodes.addresses), *flags]
    log.write_text("")
    process = server.process = forked.start_server([*map(str, command)], dict(os.environ), log)
    try:
        block_until(lambda: process.poll() is not None or server.answers("/livez"))
        assert process.poll() is None, log.read_text()
        yield server
    finally:
        process.terminate()
        process.wait()
    assert process.returncode == 0 and "Traceback" not in log.read_text(), log.read_text()


@contextmanager
def running(directory, count, *flags, tokens=False, web=()):
    """Runs nodes, and a server with the flags `web`. With `tokens`, the server's calls have one
    that allows everything."""
    (directory / "admin.token").write_text(ADMIN_TOKEN)
    auth = (
        ["--auth", "tokens", "--admin-token-file", str(directory / "admin.token")] if tokens else []
    )
    nodes = ClusterProcesses(directory, count, [*flags, *auth])
    try:
        for node in nodes.nodes.values():
            node.start()
        with serving(nodes, *web) as server:
            server.nodes, server.token = nodes, ADMIN_TOKEN * tokens
            block_until(lambda: is_settled(server))
            if tokens:
                server.token = server.make_token("produce", "lease", "admin")
            yield server
    finally:
        nodes.end()


def is_settled(server):
    status, cluster = server.request("/v1/admin/GetClusterStatus")
    return (
        status == 200
        and cluster["feature_level"] > 1
        and not cluster["problems"]
        and all([group["leader"]] == group["wanted"][:1] for group in cluster["groups"][1:])
    )

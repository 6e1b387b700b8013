"""Runs a small customer-data company: a production hub, and the receivers of its tools.

`crm` refuses acme's key, `analytics` rejects events without a user, `hooks` has a URL for each
customer, and nothing consumes `warehouse`.
"""

from __future__ import annotations

import json
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from tests.hub import production_hub
from tests.integration import warm_commands
from tests.waiting import block_until
from tests.web.server import SECONDS_MAX

MAPPING = {
    "body": '{"name": event.event, "user": event.?userId.orValue(""), "key": values.api_key}'
}


class Request(NamedTuple):
    path: str
    headers: dict
    body: bytes


class Tools(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(
            Request(self.path, {name.lower(): value for name, value in self.headers.items()}, body)
        )
        status, answer = 200, '{"accepted": true}'
        if self.path == "/crm" and self.headers["X-Api-Key"] == "stale-key-1":
            status, answer = 401, '{"error": "this API key was revoked"}'
        elif self.path == "/analytics" and not json.loads(body)["user"]:
            status, answer = (
                400,
                f'{{"error": "user is missing", "request": {len(self.server.requests) + 1000}}}',
            )
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer.encode())))
        self.end_headers()
        self.wfile.write(answer.encode())

    def log_message(self, *_):
        pass


class Receivers(ThreadingHTTPServer):
    request_queue_size = 64  # beyond it, a connection waits for a second


def customer(server, name, crm_key="valid"):
    server.call(
        "PatchTenants",
        destination="events",
        tenants=[
            {
                "name": name,
                "subscriptions": {
                    "crm": {"http": {"headers": {"X-Api-Key": crm_key}}},
                    "analytics": {"http": {"values": {"api_key": f"key-of-{name}"}}},
                    "hooks": {"http": {"url": f"{server.tools}/hooks/{name}"}},
                },
            }
        ],
    )


def track(server, tenant, count, anonymous=0):
    """Sends the events TENANT-0 and so on, of which the last ones are `anonymous`. Waits until
    `analytics` and `hooks` are done."""

    def event(n):
        user = {"userId": f"user-{n % 3}"} if n < count - anonymous else {}
        return json.dumps(
            {"type": "track", "event": "Order Completed", **user, "properties": {"order": n}}
        )

    server.call(
        "send",
        records=[
            {
                "destination": "events",
                "tenant": tenant,
                "key": f"user-{n % 3}",
                "message": {"id": f"{tenant}-{n}", "text": event(n)},
            }
            for n in range(count)
        ],
    )
    for tool in ("analytics", "hooks"):
        block_until(
            lambda tool=tool: (
                len(server.call("ListAttempts", destination=tool, tenant=tenant)["attempts"])
                >= count
            )
        )


def shell(server, command):
    """Runs a command as a page shows it, and returns what it prints."""
    done = subprocess.run(
        ["bash", "-c", command],
        env=warm_commands.first_in(server.environment),
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert done.returncode == 0, (command, done.stderr)
    return done.stdout


@contextmanager
def company(directory, *web_flags):
    with (
        Receivers(("127.0.0.1", 0), Tools) as tools,
        production_hub(directory, "--shards", "4", web=web_flags) as server,
    ):
        tools.requests = server.requests = []
        threading.Thread(target=tools.serve_forever, daemon=True).start()
        server.tools = f"http://127.0.0.1:{tools.server_port}"
        for name, policy, http in (
            ("crm", {}, {"url": f"{server.tools}/crm"}),
            (
                "analytics",
                {"keep_delivered": "1h"},
                {"url": f"{server.tools}/analytics", "mapping": MAPPING},
            ),
            (
                "hooks",
                {"keep_delivered": "1h", "tenant_endpoints_max": 3},
                {"url_per_tenant": True},
            ),
        ):
            http["allow_private_addresses"] = True
            server.call(
                "CreateDestination", destination={"name": name, "policy": policy, "http": http}
            )
        server.call("CreateDestination", destination={"name": "warehouse"})
        server.call(
            "CreateRoute",
            route={
                "source": "events",
                "targets": [
                    {"destination": "warehouse"},
                    *(
                        {"destination": name, "by_subscription": True}
                        for name in ("crm", "analytics", "hooks")
                    ),
                ],
            },
        )
        customer(server, "acme", crm_key="stale-key-1")
        customer(server, "globex")
        server.start("dispatcher")
        try:
            track(server, "globex", 6, anonymous=1)
            track(server, "acme", 9, anonymous=3)
            yield server
        finally:
            server.stop("dispatcher")
            tools.shutdown()

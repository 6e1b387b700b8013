"""Records what the receivers of all origins get.

A customer's URL must be public. So the URLs have names below `.example`, and the dispatcher has
this server as its egress proxy. It forwards nothing, and responds in the place of each receiver.
"""

from __future__ import annotations

import base64
import hmac
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import SimpleQueue
from threading import Thread
from typing import NamedTuple
from urllib.parse import unquote

from tests.endpoints.model import Arrival

_SECRET = re.compile(r"secret-[a-z]+-\d+-\d+")


class Request(NamedTuple):
    url: str
    headers: dict[str, str]  # with names in lower case
    body: str

    def secrets(self) -> set[str]:
        """Returns the keys, values and OAuth secrets that are anywhere in the request."""
        scheme, _, login = self.headers.get("authorization", "").partition(" ")
        basic = base64.b64decode(login).decode() if scheme == "Basic" else ""
        return set(_SECRET.findall(f"{self} {basic}"))

    def is_signed_with(self, secret: str) -> bool:
        id_, time = (self.headers.get(f"webhook-{name}") for name in ("id", "timestamp"))
        key = base64.b64decode(secret.removeprefix("whsec_"))
        digest = hmac.digest(key, f"{id_}.{time}.{self.body}".encode(), "sha256")
        return base64.b64encode(digest).decode() in self.headers.get("webhook-signature", "")

    def arrival(self, credentials: Iterable[str]) -> Arrival:
        """Returns what the model judges. The signing secrets among `credentials` are tried."""
        signing = {one for one in credentials if one[:6] == "whsec_" and self.is_signed_with(one)}
        if len(signing) < len(self.headers.get("webhook-signature", "").split()):
            signing.add("(a signing secret that nobody was shown)")
        found = frozenset(self.secrets() | signing)
        if self.url.endswith("/token"):
            return Arrival(self.url, found)
        endpoint = unquote(self.headers["spillway-tenant"])
        return Arrival(self.url, found, endpoint, json.loads(self.body)["number"])


class Receivers(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.proxy_url = f"http://127.0.0.1:{self.server_port}"
        # By the seed of the story, which is in each host's name.
        self.requests: defaultdict[int, SimpleQueue[Request]] = defaultdict(SimpleQueue)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receivers

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        request = Request(self.path, {k.lower(): v for k, v in self.headers.items()}, body)
        (seed,) = re.findall(r"\.story(\d+)\.example", self.path)
        self.server.requests[int(seed)].put(request)

        # An access token has its client's secret in it, and so counts as that credential.
        token = {"access_token": ".".join(request.secrets()), "token_type": "Bearer"}
        response = json.dumps(token).encode() if self.path.endswith("/token") else b""
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)

    def log_message(self, format: str, *arguments: object) -> None:
        """A failed story prints its own log."""


@contextmanager
def receivers() -> Iterator[Receivers]:
    with Receivers() as server:
        Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.shutdown()

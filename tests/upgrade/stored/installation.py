"""Runs the nodes and receivers of a recording, in the same way for the release and for today's
code."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict
from spillway.client import Client
from spillway.contract.http.seal_keys import new_key
from spillway.v1 import admin_service_pb2
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.oauth_server import oauth_server
from tests.upgrade.processes import SPILLWAY
from tests.upgrade.release import Known
from tests.upgrade.stored.recordings import exclusive, host_of

ADMIN_TOKEN = "the-operators-token-for-a-recording"
CALLBACK = "https://events.example/portal-callback"
PRIVATE_KEY, PUBLIC_KEY = "seal-keys.pem", "seal-key.txt"
# These are below the ports of other tests and of outgoing connections.
NODE_PORT, RECEIVER_PORT, OAUTH_PORT = 17070, 17090, 17091
SERVICE = admin_service_pb2.DESCRIPTOR.services_by_name["AdminService"]


class Installation:
    """Has one node or three, with tokens, sealed secrets and two processes if the release has
    them. `env` is the environment of all its programs."""

    def __init__(self, known: Known, directory: Path, size: int, env: dict[str, str]) -> None:
        self.level, self.directory, host = known.level, directory, host_of(known)
        self.token = ADMIN_TOKEN if self.level >= 3 else ""
        self.env = env | ({"SPILLWAY_TOKEN": self.token} if self.token else {})
        flags = ["--shards", "2"]
        if self.level >= 4:
            flags += ["--processes", "2" if size == 1 else "1"]
        if self.level >= 5:
            flags += ["--seal-public-key", (directory / PUBLIC_KEY).read_text()]
            self.env["SPILLWAY_SEAL_KEYS"] = str(directory / PRIVATE_KEY)

        addresses = [f"{host}:{NODE_PORT + number}" for number in range(2 * size)]
        self.cluster = ClusterProcesses(directory, size, flags, self.token, addresses)
        for node in self.cluster.nodes.values():
            node.env = env
        # The last node is never the one that stays dead.
        self.address = self.cluster.addresses[-1]
        self.receiver = Receiver(host, RECEIVER_PORT)
        self.url = f"http://{host}:{RECEIVER_PORT}/"
        self.oauth_address = host, OAUTH_PORT

    async def create_token(self) -> str:
        """Returns a new token that may do everything, or "" if the release has no tokens."""
        if not self.token:
            return ""
        scopes = [{"action": f"TOKEN_ACTION_{name}"} for name in ("PRODUCE", "LEASE", "ADMIN")]
        for scope in scopes:
            scope["destinations"] = "*"
        return (await self.call("CreateToken", {"name": "programs", "scopes": scopes}))["secret"]

    def use_token(self, token: str) -> None:
        """Replaces the operator's first token, which can neither produce nor lease."""
        if token:
            self.token = self.env["SPILLWAY_TOKEN"] = token

    def client(self) -> Client:
        return Client(self.address, token=self.token or None)

    async def call(self, method: str, request: dict[str, Any], token: str = "") -> dict[str, Any]:
        """Makes an administrative call. Its response has only the fields that are set, so it does
        not depend on how a version of the client presents them."""
        message = SERVICE.methods_by_name[method].input_type._concrete_class()
        token = token or self.token
        async with grpc.aio.insecure_channel(self.address) as channel:
            response = await getattr(AdminServiceStub(channel), method)(
                ParseDict(request, message),
                metadata=[("authorization", f"Bearer {token}")] if token else [],
                timeout=30,
            )
        return MessageToDict(response, preserving_proto_field_name=True)

    async def command(self, *words: object) -> None:
        """Runs a command of `spillway`, which must succeed."""
        command = [*SPILLWAY, *map(str, words)]
        await asyncio.to_thread(subprocess.run, command, env=os.environ | self.env, check=True)


def write_seal_key(directory: Path) -> None:
    """Makes the key pair of a new recording."""
    private_key, public_key = new_key()
    (directory / PRIVATE_KEY).write_text(private_key)
    (directory / PUBLIC_KEY).write_text(public_key.text)


@asynccontextmanager
async def installed(
    known: Known, directory: Path, size: int, env: dict[str, str]
) -> AsyncIterator[Installation]:
    """Starts the receiver and the OAuth server `oauth`, but no node. Kills the nodes in the end."""
    async with AsyncExitStack() as stack:
        stack.enter_context(exclusive(known))
        made = Installation(known, directory, size, env)
        stack.callback(made.cluster.end)
        await stack.enter_async_context(made.receiver.server)
        made.oauth = stack.enter_context(oauth_server(CALLBACK, address=made.oauth_address))
        yield made

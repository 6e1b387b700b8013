"""Checks a token before the server works for it. Nodes still check it in every call, so remembering one delays no revocation."""
from __future__ import annotations

import time

from spillway.client.web.nodes import Nodes

VALID_SECONDS = 30.0
TOKENS_MAX = 10_000  # as many as a cluster has


class Tokens:
    """Remembers the tokens that a node took lately; "" too, if it asks for none."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._valid_until: dict[str, float] = {}

    async def check(self, token: str) -> None:
        """Raises Refusal unless the token is valid."""
        if self._valid_until.get(token, 0.0) < time.monotonic():
            await self._nodes.call("AdminService/GetCaller", b"", token)
            if len(self._valid_until) >= TOKENS_MAX:
                self._valid_until.clear()
            self._valid_until[token] = time.monotonic() + VALID_SECONDS

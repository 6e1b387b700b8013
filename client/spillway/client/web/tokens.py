"""Checks a token before the server works for it. Nodes still check it in every call, so remembering one delays no revocation."""
from __future__ import annotations

import time

from spillway.client.web.nodes import Nodes

VALID_SECONDS = 300.0  # so that thousands of tokens need only a few checks a second
TOKENS_MAX = 10_000  # as many as a cluster has


class Tokens:
    """Remembers the tokens that a node took lately; "" too, if it asks for none."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._valid_until: dict[str, float] = {}

    def knows(self, token: str) -> bool:
        """Returns whether a token was valid lately."""
        return self._valid_until.get(token, 0.0) > time.monotonic()

    async def check(self, token: str) -> None:
        """Raises Refusal unless the token is valid."""
        if not self.knows(token):
            await self._nodes.call("AdminService/GetCaller", b"", token)
            self._valid_until.pop(token, None)
            if len(self._valid_until) >= TOKENS_MAX:
                del self._valid_until[next(iter(self._valid_until))]
            self._valid_until[token] = time.monotonic() + VALID_SECONDS

"""Makes calls at one node that answers, and moves on to another when it stops."""
from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Any

import grpc
from spillway.client.connection import Channels
from spillway.client.web.refusals import Refusal, of_call
from spillway.contract.limits import FRAME_BYTES_MAX

log = logging.getLogger("spillway.web")

CALL_SECONDS = 30.0
PATIENCE_SECONDS = 5.0  # for which a request waits while no node answers
PROBE_SECONDS = 2.0  # between probes of the node in use, and for its answer
AGAIN_SECONDS = 0.1
_HEALTH = "/grpc.health.v1.Health/Check"
_SERVING = b"\x08\x01"


class Nodes:
    """Passes serialized requests on. It never repeats one, as only its caller knows whether that is safe."""

    def __init__(self, addresses: Sequence[str], channels: Channels, needs_tokens: bool) -> None:
        """With `needs_tokens`, it does not use a node that lets callers in without a token."""
        self._addresses = random.sample(addresses, len(addresses))  # so that several programs spread over the nodes
        self._channels = channels
        self._needs_tokens = needs_tokens
        self._channel: Any = None
        self._found = asyncio.Event()
        self._trouble = self._no_answer = f"no node answers at {', '.join(addresses)}"

    @property
    def trouble(self) -> str:
        """Why no call can be made now, or ""."""
        return "" if self._found.is_set() else self._trouble

    async def watch(self) -> None:
        """Chooses a node, for ever."""
        for address in itertools.cycle(self._addresses):
            channel = self._channels.get(address, "control")
            if await self._serves(channel) and await self._is_safe(address, channel):
                self._channel, self._trouble = channel, self._no_answer
                self._found.set()
                log.info("passes calls on to %s", address)
                await self._while_it_serves(channel)
                self._found.clear()
                log.warning("%s no longer answers", address)
            await asyncio.sleep(AGAIN_SECONDS)

    async def _while_it_serves(self, channel: Any) -> None:
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(channel.wait_for_state_change(grpc.ChannelConnectivity.READY), PROBE_SECONDS)
                return
            if not await self._serves(channel):
                return

    async def _serves(self, channel: Any) -> bool:
        try:
            return bool(await channel.unary_unary(_HEALTH)(b"", timeout=PROBE_SECONDS) == _SERVING)
        except grpc.aio.AioRpcError:
            return False

    async def _is_safe(self, address: str, channel: Any) -> bool:
        if not self._needs_tokens:
            return True
        try:
            await channel.unary_unary("/spillway.v1.ClusterService/GetTopology")(b"", timeout=PROBE_SECONDS)
        except grpc.aio.AioRpcError as error:
            return error.code() is grpc.StatusCode.UNAUTHENTICATED
        trouble = "the nodes ask for no tokens, so anybody could do anything here; start them with --auth tokens, or say --allow-insecure"
        if trouble != self._trouble:
            self._trouble = trouble
            log.error("%s: %s", address, trouble)
        return False

    async def _ready(self, request: bytes) -> Any:
        if len(request) > FRAME_BYTES_MAX:
            raise Refusal("TOO_LARGE", f"the request takes {len(request)} bytes, and at most {FRAME_BYTES_MAX} fit; split it")
        if not self._found.is_set():
            try:
                await asyncio.wait_for(self._found.wait(), PATIENCE_SECONDS)
            except TimeoutError:
                raise Refusal("UNAVAILABLE", self._trouble) from None
        return self._channel

    async def call(self, method: str, request: bytes, token: str, seconds: float = CALL_SECONDS) -> bytes:
        """Returns the response of a method such as "AdminService/Explain". Raises Refusal."""
        call = (await self._ready(request)).unary_unary(f"/spillway.v1.{method}")
        try:
            response: bytes = await call(request, metadata=_metadata(token), timeout=seconds)
        except grpc.aio.AioRpcError as error:
            raise of_call(error) from None
        return response

    async def stream(self, method: str, request: bytes, token: str) -> AsyncGenerator[bytes, None]:
        """Yields the responses of a method that has many. Raises Refusal."""
        call = (await self._ready(request)).unary_stream(f"/spillway.v1.{method}")(request, metadata=_metadata(token))
        try:
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            raise of_call(error) from None
        finally:
            call.cancel()


def _metadata(token: str) -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {token}"),) if token else ()

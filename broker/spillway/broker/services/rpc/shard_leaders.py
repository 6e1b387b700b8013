"""Asks the leaders of shards, as what operators want to see or do is spread over them.

A call on the clients' port asks every leader. On the peers' port, a node answers only for the shards that it leads, and passes nothing on.
"""
from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, TypeVar

import grpc
from spillway.broker.errors import RequestError, TooMuch, Unavailable
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.services.rpc.unhurried import UNHURRIED, passed_on, take_over
from spillway.broker.services.rpc.visible_tenants import Seen

CALL_SECONDS = 5.0
SHOW_SECONDS = 2.0
LONG_CALL_SECONDS = 3600.0  # a purge of a million queues takes its time
SHARDS_METADATA = "spillway-shards"  # metadata of a call between nodes: the numbers of the shards that it is for, with commas
RETRY_SECONDS, RETRY_SECONDS_MAX = 0.2, 20.0  # while leaders change

Part = TypeVar("Part")
Plan = dict[str, list[int]]
"""Node id -> the shards that it leads."""


class ShardLeaders:
    """Finds the leaders of shards, and calls their AdminService."""

    def __init__(self, context: Context, shards: Shards, leaders: Leaders, links: Links, peer: bool) -> None:
        """With `peer`, the calls come from other nodes."""
        self.own = leaders.own
        self.count = context.config.shards
        self.shards = shards
        self.wake = context.wake
        self.shard_of = context.shard_of
        self._searches = context.searches
        self.peer = peer
        self._leaders = leaders
        self._links = links
        self._begin = context.searches.begin

    def page(self) -> AbstractAsyncContextManager[None]:
        """Gives a scan its turn; see `SpareTime.page`. A customer's yields to traffic."""
        return self._searches.page(patient=UNHURRIED.get())

    async def show_held(self, led: list[ShardRuntime], subject: tuple[str, str | None, str | None],
                        seconds: float | None = SHOW_SECONDS) -> None:
        """Brings the held messages of a destination, tenant or key into their queues, for at most `seconds`. Raises Unavailable."""
        destination, tenant, key = (None if name is None else name.encode() for name in subject)
        if led := [one for one in led if one.state.holdings]:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    for runtime in led:
                        await runtime.holding.flush(destination, tenant, key)

    # Who leads what

    def of(self, shard: int) -> str | None:
        """Returns the node id of a shard's leader, if it is known."""
        return self._leaders.of(shard)

    def in_touch(self, shard: int) -> str | None:
        """Returns the node id of a shard's leader, if it is known and this node is in touch with it."""
        return self._leaders.in_touch(shard)

    async def find(self, shard: int) -> str:
        """Returns the node id of a shard's leader as soon as there is one. Raises Unavailable if that takes too long. Also does so if
        another node calls and this one does not lead."""
        leader = await self._leaders.find(shard)
        self.check_own(shard, leader)
        return leader

    def check_own(self, shard: int, leader: str) -> None:
        """Raises Unavailable if another node calls and this one does not lead the shard."""
        if self.peer and leader != self.own:
            raise Unavailable(f"this node does not lead shard {shard}", leader)

    def others(self) -> list[str]:
        """Returns the other nodes that lead shards. Returns none if another node calls."""
        return [] if self.peer else sorted(self.led_elsewhere())

    def led_elsewhere(self) -> Plan:
        """Returns the other nodes that lead shards, each with its shards."""
        plan: Plan = {}
        for shard in range(1, self.count + 1):
            if (leader := self.of(shard)) is not None and leader != self.own:
                plan.setdefault(leader, []).append(shard)
        return plan

    def led_by(self, node_id: str | None) -> list[int]:
        """Returns the shards that a node leads."""
        return [shard for shard in range(1, self.count + 1) if self.of(shard) == node_id]

    def leaderless(self) -> list[int]:
        """Returns the shards whose leader cannot be reached."""
        return [shard for shard in range(1, self.count + 1) if self.in_touch(shard) is None]

    def note_silent(self, node_id: str | None, response: Any) -> None:
        """Adds the shards of a node that did not answer to a response's `shards_missing`, which may have them as leaderless already."""
        response.shards_missing[:] = sorted({*response.shards_missing, *self.led_by(node_id)})

    # Asking them

    async def at(self, node_id: str, method: str, request: Any, **options: Any) -> Any:
        """Returns the answer of another node's AdminService. Raises what that answers, or Unavailable if it cannot be reached."""
        return await getattr(self._links.to(node_id).admin, method)(request, **passed_on(options))

    def stream_at(self, node_id: str, method: str, request: Any, **options: Any) -> Any:
        """Returns a call whose answers are a stream. Raises Unavailable."""
        return getattr(self._links.to(node_id).admin, method)(request, **passed_on(options))

    async def plan(self, context: Any) -> Plan:
        """Returns who leads which shards, with each shard once. If another node calls, returns those shards of this node that it asks for.
        Raises RequestError if it asks for none. Raises Unavailable if this node does not lead one of them, or if a shard has no leader for
        long."""
        plan: Plan = {}
        if not self.peer:
            for shard in range(1, self.count + 1):
                plan.setdefault(await self._leaders.find(shard), []).append(shard)
            return plan
        take_over(context)
        plan[self.own] = parse_shards(dict(context.invocation_metadata()).get(SHARDS_METADATA, ""))
        self.own_part(plan)
        return plan

    def own_part(self, plan: Plan) -> list[ShardRuntime]:
        """Returns this node's part of a plan. Raises Unavailable if it no longer leads one of the shards."""
        return [self.led_here(shard) for shard in plan.get(self.own, [])]

    def led_here(self, shard: int) -> ShardRuntime:
        """Returns a shard of this node. Raises Unavailable if it no longer leads that."""
        runtime = self.shards.leading(shard)
        if runtime is None:
            raise Unavailable(f"this node does not lead shard {shard}")
        return runtime

    async def others_of(self, plan: Plan, method: str, request: Any) -> AsyncIterator[Any]:
        """Yields the answers of the other nodes of a plan, one after the other."""
        for node_id, shards in plan.items():
            if node_id != self.own:
                yield await self.at(node_id, method, request, timeout=LONG_CALL_SECONDS, metadata=metadata_of(shards))

    async def ask_all(self, method: str, request: Any, context: Any, here: Callable[[list[ShardRuntime]], Awaitable[Part]],
                      timeout: float = CALL_SECONDS, metadata: tuple[tuple[str, Any], ...] = ()) -> tuple[list[Part], list[int]]:
        """Returns the responses of all leaders at once, and the shards that did not respond. `here` responds for shards of this node. If
        another node calls, there is only that response, for the shards that it asks for."""
        plan: dict[str | None, list[int]] = {self.own: []}
        if self.peer:
            plan[self.own] = parse_shards(dict(context.invocation_metadata()).get(SHARDS_METADATA, ""))
        else:
            for shard in range(1, self.count + 1):
                plan.setdefault(self.in_touch(shard), []).append(shard)
        led = [runtime for shard in plan[self.own] if (runtime := self.shards.leading(shard)) is not None]
        missing = set(plan.pop(self.own)) - {runtime.number for runtime in led}

        async def there(leader: str | None, shards: list[int]) -> Any:
            with suppress(Unavailable, grpc.aio.AioRpcError):
                if leader is not None:
                    return await self.at(leader, method, request, timeout=timeout, metadata=metadata_of(shards) + metadata)
            missing.update(shards)
            return None

        parts: list[Any] = [part for part in await asyncio.gather(*(there(*one) for one in plan.items()), here(led)) if part is not None]
        return parts, sorted(missing.union(*(part.shards_missing for part in parts)))

    async def look(self, steps: Iterator[None], seconds: float, patient: bool = False) -> bool:
        """Runs the steps of a scan, until about `seconds` have passed. Returns whether all are done."""
        deadline = asyncio.get_running_loop().time() + seconds
        while True:
            async with self._searches.page(patient):
                done = self._begin(steps)
            if done or asyncio.get_running_loop().time() > deadline:
                return done

    async def insist(self, once: Callable[[], Awaitable[None]]) -> None:
        """Calls `once`, and for a time calls it again while it fails because leaders change. Raises its last error, at once if that is not
        UNAVAILABLE."""
        deadline = asyncio.get_running_loop().time() + RETRY_SECONDS_MAX
        while True:
            try:
                await once()
                return
            except (Unavailable, grpc.aio.AioRpcError) as error:
                if self.peer or not is_unavailable(error) or asyncio.get_running_loop().time() > deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def list_elsewhere(self, method: str, request: Any, response: Any, timeout: float, seen: Seen) -> tuple[list[Any], bool]:
        """Returns the queues that other leaders list on a page, and whether they have more. Adds the shards that did not answer to the
        response."""
        found: list[Any] = []
        more = False
        if self.peer:
            return found, more
        response.shards_missing.extend(self.leaderless())
        leaders = self.others()
        answers = await asyncio.gather(*(self.at(node, method, request, timeout=timeout, metadata=seen.metadata) for node in leaders),
                                       return_exceptions=True)
        for leader, answer in zip(leaders, answers, strict=True):
            if isinstance(answer, type(response)):
                found += answer.queues
                more = more or bool(answer.next_page_token)
            elif isinstance(answer, grpc.aio.AioRpcError | Unavailable):
                self.note_silent(leader, response)
            else:
                raise answer
        return found, more


def metadata_of(shards: list[int]) -> tuple[tuple[str, str], ...]:
    """Returns the metadata of a call to another node, which names the shards that the call is for."""
    return ((SHARDS_METADATA, ",".join(map(str, shards))),)


def parse_shards(asked: object) -> list[int]:
    """Returns the shards that `metadata_of` has named. Raises RequestError."""
    numbers = asked.split(",") if isinstance(asked, str) else []
    if not all(number.isascii() and number.isdigit() and len(number) < 10 for number in numbers) or not numbers:
        raise RequestError(SHARDS_METADATA, "must name shards by number, with commas, in the call's metadata")
    return [int(number) for number in numbers]


def is_exhausted(error: Exception) -> bool:
    """Returns whether this node or another one has refused something as too much."""
    return isinstance(error, TooMuch) or (isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED)


def is_unavailable(error: Exception) -> bool:
    """Returns whether it may help to ask again."""
    return isinstance(error, Unavailable) or (
        isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.UNAVAILABLE)

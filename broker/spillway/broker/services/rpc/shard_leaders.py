"""Asks the leaders of shards for administrative calls, because a destination's queues are spread
over all shards.

Such a call has two handlers. `ListThings` serves the client: it checks the request, asks with
`ask_all`, and merges the responses. `ListThingsHere` responds for some shards of this process, and
passes nothing on. It serves the call on the peers' port.

During a rolling upgrade, an older leader may not know a new call. Its shards are then missing, or
the call fails, as `RequiredShards` says.

Throughout, `here` is such a second handler, a part is one leader's response, and `seen` has the
tenants that the client may see.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from copy import deepcopy
from typing import Any, cast

from spillway.broker.core.queue_names import encode_destination
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.peers.all_leaders import Ask, RequiredShards, ask_leaders, response_of
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.services.rpc.fields import check_subject_names
from spillway.broker.services.rpc.local_shards import LocalShards, Metadata, metadata_of, shards_in
from spillway.broker.services.rpc.pages import Pager, shard_position
from spillway.broker.services.rpc.unhurried import UNHURRIED, passed_on, take_over
from spillway.broker.services.rpc.visible_tenants import EVERY_TENANT, VisibleTenants, seen_by_peer
from spillway.v1.admin_service_pb2 import PatchTenantsRequest, SearchMessagesRequest

# The usual timeout of a call to another process.
CALL_SECONDS = 5.0
# A call waits this long for held messages to be expanded, and so to show in their queues. It must
# leave time within CALL_SECONDS.
SHOW_SECONDS = 2.0
LONG_CALL_SECONDS = 3600.0  # a purge of a million queues takes its time
# A handler's name without this suffix is the gRPC method that reaches it in another process.
HERE = "Here"

type Here[Part] = Callable[[Any, LocalShards], Awaitable[Part]]


class ShardLeaders:
    """Finds the leaders of shards, and calls their AdminService."""

    def __init__(
        self, context: Context, shards: Shards, leaders: Leaders, links: Links, peer: bool
    ) -> None:
        """With `peer`, the calls come from other nodes."""
        self.own = leaders.own
        self.count = context.config.shards
        self.shards = shards
        self.wake = context.wake
        self.shard_of = context.shard_of
        self.spare_time = context.spare_time
        self.sliced = context.spare_time.sliced
        self.peer = peer
        self.leaders = leaders
        self._links = links

    def page(self) -> AbstractAsyncContextManager[None]:
        """Returns a context that waits until admission lets a scan read one page, and charges the
        time for that. A customer's scan, which `UNHURRIED` marks, is patient: it yields to
        traffic."""
        return self.spare_time.page(patient=UNHURRIED.get())

    async def scan_for(self, steps: Iterator[None], seconds: float, patient: bool = False) -> bool:
        """Runs the steps of a scan, until about `seconds` have passed. Returns whether all are
        done. A `patient` scan gets only a small share of a busy process's time."""
        deadline = asyncio.get_running_loop().time() + seconds
        while True:
            async with self.spare_time.page(patient):
                done = self.spare_time.begin(steps)
            if done or asyncio.get_running_loop().time() > deadline:
                return done

    async def scan(self, steps: Iterator[None], leader: Leader | None = None) -> None:
        """Runs all steps of a scan. Stops early if this process no longer leads the given shard, as
        its rows may then be replaced."""
        done = False
        while not done:
            async with self.page():
                done = (leader is not None and not leader.leading) or self.spare_time.begin(steps)

    async def expand_held(
        self,
        led: list[Leader],
        subject: tuple[str, str | None, str | None],
        seconds: float | None = SHOW_SECONDS,
    ) -> None:
        """Expands the held messages of a destination, tenant or key, for at most `seconds`.

        They are in no queue of their destination yet, so a call that reads or changes queues would
        miss them. Raises Unavailable.

        A purge passes None for `seconds`, because what stayed held would be delivered after it.
        """
        destination = encode_destination(subject[0])
        tenant, key = (None if name is None else name.encode() for name in subject[1:])
        led = [leader for leader in led if leader.state.holdings]
        if led:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    for leader in led:
                        await leader.holding.flush(destination, tenant, key)

    # Who leads what

    async def find(self, shard: int) -> str:
        """Returns the process id of a shard's leader as soon as there is one. Raises Unavailable if
        that takes too long. Also does so if another node calls and this one does not lead."""
        leader = await self.leaders.find(shard)
        # Callers forward to the result. Processes that disagree on the leader could send a call in
        # a circle.
        if self.peer and leader != self.own:
            raise Unavailable(f"this node does not lead shard {shard}", leader)
        return leader

    def leads_alone(self) -> bool:
        """Returns whether no other process is known to lead a shard.

        If so, `admin.tenant_store` need not wait for others to hear of a destination's new
        traits.
        """
        return all(self.leaders.of(shard) in (None, self.own) for shard in range(1, self.count + 1))

    def leaderless(self) -> list[int]:
        """Returns the shards whose leader cannot be reached."""
        return [shard for shard in range(1, self.count + 1) if self.leaders.in_touch(shard) is None]

    def led_here(self, shard: int) -> Leader:
        """Returns a shard's leader in this process. Raises Unavailable if it no longer leads.

        Handlers call it again after a wait, so that they do not read from or propose to a former
        leader.
        """
        return self.shards.leader_of(shard)

    # Asking all of them

    async def ask_all[Part](
        self,
        here: Here[Part],
        request: Any,
        need: RequiredShards,
        seconds: float = CALL_SECONDS,
        seen: VisibleTenants = EVERY_TENANT,
        metadata: Metadata = (),
    ) -> tuple[list[Part], list[int]]:
        """Returns what `here` responds at each leader, and the shards that are missing; see
        `ask_leaders`. This process responds first, even if it leads none, as it knows of circuit
        breakers and consumers. `seconds` is the timeout for each other process."""
        return await self.ask_each(
            lambda leader, shards: self.ask(leader, shards, here, request, seconds, seen, metadata),
            need,
        )

    async def ask_each[Part](
        self, ask: Ask[Part], need: RequiredShards, shards: Iterable[int] | None = None
    ) -> tuple[list[Part], list[int]]:
        """Is like `ask_all`, for a call that asks each leader in its own way, or only the leaders
        of some `shards`."""
        return await ask_leaders(
            self.leaders,
            range(1, self.count + 1) if shards is None else shards,
            ask,
            need,
            with_own=shards is None,
        )

    async def list_all(
        self,
        here: Here[Any],
        request: Any,
        response: Any,
        pager: Pager,
        seconds: float = CALL_SECONDS,
        further: Callable[[Any], Awaitable[Iterable[Any]]] | None = None,
    ) -> list[int]:
        """Fills a response with a page of a list in key order, from all leaders. `further` returns
        the entries for a request that no leader has. Returns the shards that are missing."""
        while True:
            # With PART, a shard without a leader is reported as missing, and does not fail the
            # call.
            parts, missing = await self.ask_all(
                here, request, RequiredShards.PART, seconds, pager.seen
            )
            entries = () if further is None else await further(request)
            skipped_to = await pager.fill(self.spare_time, response, entries, parts)
            if not skipped_to:
                return missing
            # Nothing on these pages was for the caller. Their token may name another tenant, so it
            # is followed here and not returned.
            request.page_token = skipped_to

    async def list_in_turn[Part](
        self, here: Here[Part], request: Any, field: str, seen: VisibleTenants = EVERY_TENANT
    ) -> Part:
        """Returns the next page whose `field` has entries, or the last one, of a list that goes
        through the shards one after the other. Raises Unavailable."""
        request = deepcopy(request)
        while True:
            shard, _ = shard_position(request.page_token, self.count)
            page: Any = await self.ask(await self.find(shard), [shard], here, request, seen=seen)
            if getattr(page, field) or not page.next_page_token:
                return cast(Part, page)
            request.page_token = page.next_page_token
            await asyncio.sleep(0)  # This process may lead hundreds of shards that have nothing.

    # Asking one

    async def ask[Part](
        self,
        leader: str,
        shards: list[int],
        here: Here[Part],
        request: Any,
        seconds: float = CALL_SECONDS,
        seen: VisibleTenants = EVERY_TENANT,
        metadata: Metadata = (),
    ) -> Part:
        """Returns what `here` responds at one leader. Raises as `at`."""
        if leader == self.own:
            return await _respond(
                here, request, LocalShards(self.shards, self.count, shards, seen, metadata)
            )
        part: Part = await self.at(
            leader,
            here.__name__.removesuffix(HERE),
            request,
            timeout=seconds,
            metadata=metadata_of(shards) + seen.metadata + metadata,
        )
        return part

    def stream[Part](
        self,
        leader: str,
        shards: list[int],
        here: Callable[[Any, LocalShards], AsyncIterator[Part]],
        request: Any,
        metadata: Metadata = (),
    ) -> AsyncIterator[Part]:
        """Is like `ask`, for a call whose responses are a stream."""
        if leader == self.own:
            return here(
                request, LocalShards(self.shards, self.count, shards, EVERY_TENANT, metadata)
            )
        responses: AsyncIterator[Part] = self._call(
            leader,
            here.__name__.removesuffix(HERE),
            request,
            timeout=LONG_CALL_SECONDS,
            metadata=metadata_of(shards) + metadata,
        )
        return responses

    async def forward[Part](
        self,
        shard: int,
        request: Any,
        kind: type[Part],
        seconds: float = CALL_SECONDS,
        **options: Any,
    ) -> Part | None:
        """Forwards a request to a shard's leader, and returns its response, which has the type
        `kind`.

        Returns None if this process leads. Raises as `find` and `at`.
        """
        leader = await self.find(shard)
        return (
            None
            if leader == self.own
            else await self.at(leader, method_of(request), request, timeout=seconds, **options)
        )

    async def at(self, node_id: str, method: str, request: Any, **options: Any) -> Any:
        """Calls another node's AdminService. Raises its error, or Unavailable if it cannot be
        reached."""
        return await response_of(node_id, self._call(node_id, method, request, **options))

    def _call(self, node_id: str, method: str, request: Any, **options: Any) -> Any:
        # `passed_on` adds the mark `UNHURRIED` to the metadata, if the present call has it.
        return getattr(self._links.to(node_id).admin, method)(request, **passed_on(options))

    # Being asked

    def for_peers(self, here: Any) -> Any:
        """Returns the gRPC handler by which other nodes reach `here`."""

        async def respond(request: Any, context: Any) -> Any:
            return await _respond(here, request, self._asked(request, context))

        async def respond_with_stream(request: Any, context: Any) -> AsyncIterator[Any]:
            async with aclosing(here(request, self._asked(request, context))) as responses:
                async for response in responses:
                    yield response

        return respond_with_stream if inspect.isasyncgenfunction(here) else respond

    def _asked(self, request: Any, context: Any) -> LocalShards:
        """Checks the names in a peer's request, and returns what its metadata asks for. Raises
        RequestError.

        The peer has checked that the destination exists. That is not repeated, as this process may
        not have heard of it yet.
        """
        # These two kinds of requests may leave the destination empty.
        if hasattr(request, "destination") and not isinstance(
            request, SearchMessagesRequest | PatchTenantsRequest
        ):
            given = {field.name: value for field, value in request.ListFields()}
            check_subject_names(request.destination, given.get("tenant"), given.get("key"))
        # This sets `UNHURRIED` here if the peer has sent that mark. A customer's scan would
        # otherwise yield to traffic only in the process that the customer has called.
        take_over(context)
        metadata = dict(context.invocation_metadata() or ())
        return LocalShards(
            self.shards,
            self.count,
            shards_in(metadata),
            seen_by_peer(metadata),
            metadata.items(),
            context,
        )


async def _respond[Part](here: Here[Part], request: Any, local: LocalShards) -> Part:
    """Runs a handler, and adds the shards that this process does not lead to `shards_missing`.
    Without that, a partial response would look complete."""
    response = await here(request, local)
    if (
        local.named is not None
        and (missing := getattr(response, "shards_missing", None)) is not None
    ):
        missing[:] = sorted({*missing, *local.missing()})
    return response


def method_of(request: Any) -> str:
    """Returns the name of the call that takes a request."""
    return type(request).__name__.removesuffix("Request")


def copy_with[Part](request: Part, **fields: object) -> Part:
    """Returns a copy of a request in which some scalar fields have other values.

    Replays, redrives and rotations of secrets make their dry runs with it, by setting
    `validate_only`. Searches use it to set a page token or a tenant.
    """
    copy = deepcopy(request)
    for name, value in fields.items():
        # Without this, those dry runs would make real changes.
        setattr(copy, name, value)
    return copy

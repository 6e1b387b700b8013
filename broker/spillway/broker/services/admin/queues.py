"""Serves AdminService.ListQueues: lists queues by name, or by how long their first message has waited.

Each leader answers for its shards. A queue exists only while it has messages, so nothing keeps a list of queues: all are looked at, page by
page.
"""
from __future__ import annotations

from typing import Any

from spillway.broker.runtime.base.spare_time import SCAN_PAGE
from spillway.broker.runtime.replica.held_queues import held_for
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.broker.services.admin.messages import PEEK_PARTS_MAX
from spillway.broker.services.rpc.held_places import AFTER_PARTS, HeldPlaces, Place, merged
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import Pager, page_size, place_token, token_place
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.subjects import parts_of, subject_of_request
from spillway.broker.services.rpc.visible_tenants import Seen, seen_in
from spillway.contract.hashing import PART, queue_key
from spillway.v1 import admin_service_pb2 as pb

LIST_SECONDS = 120.0  # for another node's answer: a million queues take most of a minute, with the pauses
LAYOUT = ">Q"  # of page tokens: when the first message came; then the queue


class Queues:
    """Handles the call."""

    def __init__(self, leader: MetaLeader, shards: ShardLeaders) -> None:
        self._leader = leader
        self._shards = shards

    async def ListQueues(self, request: pb.ListQueuesRequest, context: Any) -> pb.ListQueuesResponse:
        """See admin_service.proto."""
        await self._leader.check_subject(*subject_of_request(request))
        response, pager = pb.ListQueuesResponse(), _pager(request, seen_in(request.destination))
        response.shards_missing[:] = await self._shards.list_all(self.ListQueuesHere, request, response, pager, LIST_SECONDS)
        return response

    async def ListQueuesHere(self, request: pb.ListQueuesRequest, local: LocalShards) -> pb.ListQueuesResponse:
        """Lists the queues of this node's shards."""
        response, pager, after = pb.ListQueuesResponse(), _pager(request, local.seen), token_place(LAYOUT, request.page_token)
        found: list[pb.WaitingQueue] = []
        for runtime in await self._with_messages(request, local.part):
            found += await self._listed(runtime, request, local.seen, after, pager.size + 1)  # one more tells whether there are others
        pager.fill(response, found)
        return response

    async def _with_messages(self, request: pb.ListQueuesRequest, led: list[ShardRuntime]) -> list[ShardRuntime]:
        """Returns the shards that are worth a scan: a tenant is in few, and each page waits for its turn."""
        if not request.HasField("tenant"):
            return led
        subject, found = f"{request.destination}\0{request.tenant}".encode(), []
        for i in range(0, len(led), SCAN_PAGE):
            async with self._shards.page():
                found += [runtime for runtime in led[i:i + SCAN_PAGE] if runtime.leading and runtime.state.tenant(subject)[0]]
        return found

    async def _listed(self, runtime: ShardRuntime, request: pb.ListQueuesRequest, seen: Seen, after: Place,
                      size: int) -> list[pb.WaitingQueue]:
        """Returns the first `size` queues of a shard after a place. Returns fewer only if there are no more, though some may become empty
        meanwhile."""
        found: list[pb.WaitingQueue] = []
        while len(found) < size and (places := await self._places(runtime, request, seen, after, size - len(found))):
            for i in range(0, len(places), SCAN_PAGE):
                async with self._shards.page():
                    if runtime.leading:
                        found += [one for since, name in places[i:i + SCAN_PAGE] if (one := _described(runtime, name, since)) is not None]
            after = places[-1]
        return found

    async def _places(self, runtime: ShardRuntime, request: pb.ListQueuesRequest, seen: Seen, after: Place, size: int) -> list[Place]:
        """Returns up to `size` places after a given one, in the order of the request."""
        counters = runtime.state.counters.get(request.destination.encode())
        holds = counters is not None and counters.held
        found = await self._of_copies(runtime, request, seen, after, size)
        if not holds:
            return found
        found = await HeldPlaces(self._shards, runtime, request, after, size).among(found, seen)
        return merged(found, await self._of_copies(runtime, request, seen, after, size), size)  # with those released meanwhile

    async def _of_copies(self, runtime: ShardRuntime, request: pb.ListQueuesRequest, seen: Seen, after: Place, size: int) -> list[Place]:
        """Does the same without held messages."""
        prefix = request.destination.encode() + b"\0" + (request.tenant.encode() + b"\0" if request.HasField("tenant") else b"")
        by_age = request.longest_waiting_first
        start = after[1] + AFTER_PARTS if after[1] and not by_age else b""
        found: list[Place] = []
        while by_age or len(found) < size:
            async with self._shards.page():
                page: dict[bytes, bytes] = {}  # name -> name of the first part
                for name in runtime.state.queue_names(prefix, start, SCAN_PAGE) if runtime.leading else ():
                    page.setdefault(name.partition(PART)[0], name)
                places = ((runtime.state.head_ms(first) if by_age else 0, whole) for whole, first in page.items() if seen.has(whole))
                found += [place for place in places if not by_age or place > after]
                found.sort()
                del found[size:]
            if not page:
                break
            last = next(reversed(page))
            if (following := last + AFTER_PARTS if seen.has(last) else seen.next_from(last)) is None:
                break
            start = following
        return found


def _described(runtime: ShardRuntime, name: bytes, since: int) -> pb.WaitingQueue | None:
    """Returns a queue as clients see it; None if it is empty by now. `since` is when its first message came, or 0 if that is not known
    yet."""
    state = runtime.state
    parts = [queue for part in parts_of(runtime, name, PEEK_PARTS_MAX) if (queue := state.open(part)) is not None]
    held = held_for(runtime, name)
    if not parts and not held.messages:
        return None
    _, tenant, key = name.decode().split("\0")
    one = pb.WaitingQueue(tenant=tenant, key=key, messages=held.messages + sum(part.count for part in parts),
                          message_bytes=held.size + sum(part.size for part in parts))
    # The names of parts do not sort by age.
    one.enqueue_time.FromMilliseconds(since or min(filter(None, [held.since_ms, *(state.head_ms(part.key) for part in parts)]), default=0))
    return one


def _pager(request: pb.ListQueuesRequest, seen: Seen) -> Pager:
    def place(one: pb.WaitingQueue) -> Place:
        since = one.enqueue_time.ToMilliseconds() if request.longest_waiting_first else 0
        return since, queue_key(request.destination, one.tenant, one.key)

    return Pager("queues", page_size(request.page_size), place, lambda at: place_token(LAYOUT, at[0], name=at[1]), seen)

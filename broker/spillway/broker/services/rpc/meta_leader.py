"""Lets a handler in any process read and change the directory as the meta group's leader has it.

Only that leader makes changes, and followers learn of them a moment later. A client must still find
its own change in its next call. So a forwarded change is confirmed once this process has applied it
too, and a name counts as missing only if the leader says so.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

import grpc
from spillway.broker.core.directory import Destination, Route, destination
from spillway.broker.core.policy import Policy
from spillway.broker.errors import AlreadyExists, NotFound, RequestError, Unavailable
from spillway.broker.runtime.peers.leaders import POLL_SECONDS, WAIT_SECONDS, Leaders
from spillway.broker.runtime.peers.links import Links, PeerLink
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.services.rpc.fields import check_destination, check_subject_names
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, method_of
from spillway.primitives.waiting import wait_until
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.token_pb2 import RevokeTokenRequest, RevokeTokenResponse

# Metadata between nodes: the index in the meta group's log up to which the sender has applied it.
INDEX = "spillway-meta-index"
# A call waits at most this long for this process to reach that index, and then goes on without it.
BEHIND_SECONDS = 1.0
BEHIND_POLL_SECONDS = 0.01


class MetaLeader:
    """Finds the leader of the meta group, and has it make changes."""

    def __init__(self, meta: MetaRuntime, leaders: Leaders, links: Links, peer: bool) -> None:
        """With `peer`, the calls come from other nodes."""
        self.meta = meta
        self.peer = peer
        self._leaders = leaders
        self._links = links

    async def link(self) -> PeerLink | None:
        """Returns the connection to the leader, or None if this process leads. Raises Unavailable
        if there is no leader. Also does so if another node calls and this one does not lead."""
        leader = await self._leaders.find_meta()
        if leader == self._leaders.own:
            return None
        if self.peer:
            # A call is forwarded only once, or processes that disagree on the leader could send it
            # in a circle.
            raise Unavailable("this node does not lead the meta group", leader)
        return self._links.to(leader)

    async def stub(self) -> Any:
        """Returns the leader's AdminService, or None if it is this node. Raises as `link`."""
        link = await self.link()
        return None if link is None else link.admin

    async def _stub_for_lookups(self) -> Any:
        """Is like `stub`, but also serves a call that another node has forwarded.

        A shard's leader may lag behind that node, and then needs to ask, too. This makes no circle,
        because the handlers of GetDestination and GetRoute do not pass another node's call on.
        """
        leader = await self._leaders.find_meta()
        return None if leader == self._leaders.own else self._links.to(leader).admin

    async def forward[Response](
        self,
        request: Any,
        kind: type[Response],
        seconds: float = CALL_SECONDS,
        service: str = "admin",
        **options: Any,
    ) -> Response | None:
        """Forwards a request to the leader, and returns its response, which has the type `kind`.

        Returns None if this process leads. The caller then makes the change itself. Raises as
        `link`, or the leader's error.
        """
        if (link := await self.link()) is None:
            return None
        call = getattr(getattr(link, service), method_of(request))(
            request, timeout=seconds, **options
        )
        response: Response = await call
        await self.catch_up(await call.trailing_metadata() or ())
        return response

    def applied_metadata(self) -> tuple[tuple[str, str]]:
        """Returns the metadata with which another process can `catch_up` with this one."""
        return ((INDEX, str(self.meta.applied_index)),)

    async def catch_up(self, metadata: Iterable[tuple[str, str]]) -> bool:
        """Waits briefly until the directory is as new here as at the sender of some metadata, and
        returns whether it is."""
        index = next((int(value) for key, value in metadata if key == INDEX), 0)
        return await wait_until(
            lambda: self.meta.applied_index >= index, BEHIND_SECONDS, BEHIND_POLL_SECONDS
        )

    def report_applied(self, context: Any) -> None:
        """Reports to a forwarding process which entry it has to wait for. Call it after each
        change.

        Without it, `forward` there returns at once, and the client's next call may not find its
        change.
        """
        if self.peer:
            context.set_trailing_metadata(self.applied_metadata())

    async def revoke(self, token_id: str) -> None:
        """Revokes a token or a portal link. Raises NotFound, Unavailable, or what the leader
        raises.

        RevokeToken uses it, and so does the erasure of a tenant, to end that tenant's links.
        """
        if await self.forward(RevokeTokenRequest(token_id=token_id), RevokeTokenResponse) is None:
            await self.meta.drop_token(token_id)

    # Destinations

    async def known(self, field: str, name: str) -> Destination:
        """Returns a destination, and waits for it if only the leader knows it so far.

        The client may just have created it through another node. Raises RequestError, NotFound,
        Unavailable, or the leader's error.
        """
        # Many handlers have no other check of the name before they build subjects from it.
        check_destination(field, name)
        deadline = asyncio.get_running_loop().time() + CALL_SECONDS
        while (definition := self.meta.get(name)) is None:
            if asyncio.get_running_loop().time() > deadline:
                raise Unavailable("this node has not caught up with the meta group")

            stub = await self._stub_for_lookups()
            if stub is None:
                # This process leads. It may have applied more entries while it waited for an
                # election.
                if self.meta.get(name) is None:
                    raise self._missing(field, name)
                continue

            try:
                await stub.GetDestination(pb.GetDestinationRequest(name=name), timeout=CALL_SECONDS)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.NOT_FOUND:
                    raise self._missing(field, name) from None
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
            await asyncio.sleep(POLL_SECONDS)
        return definition

    async def catch_up_with_leader(self, missing: str) -> None:
        """Waits until the directory is as new here as at the leader, after which a name that it
        lacks does not exist. `missing` is one such name. Raises Unavailable."""
        if (stub := await self._stub_for_lookups()) is None:
            return
        request = pb.GetDestinationRequest(name=missing, allow_missing=True)
        call = stub.GetDestination(request, timeout=CALL_SECONDS)
        try:
            await call
        except grpc.aio.AioRpcError as error:
            raise Unavailable(
                f"the meta group's leader does not respond: {error.details()}"
            ) from None
        if not await self.catch_up(await call.trailing_metadata() or ()):
            raise Unavailable("this node has not caught up with the meta group")

    def _missing(self, field: str, name: str) -> NotFound:
        hint = (
            "; that is the source of a route, so name one of its targets"
            if name in self.meta.directory.routes
            else ""
        )
        return NotFound(field, f"destination {name!r} does not exist{hint}")

    async def destination_or_route(self, field: str, name: str) -> Destination | Route:
        """Returns a destination, or the route of a source. Raises as `known`."""
        if (route := self.meta.directory.routes.get(name)) is not None:
            return route
        try:
            return await self.known(field, name)
        except NotFound:
            if (route := await self.current_route(name)) is None:
                raise
            return route

    async def current_route(self, source: str) -> Route | None:
        """Returns a route once this node knows it as the meta group's leader does; None if it does
        not exist. Raises Unavailable, or what the leader raises."""
        revision = 0
        if (stub := await self._stub_for_lookups()) is not None:
            try:
                revision = int(
                    (
                        await stub.GetRoute(pb.GetRouteRequest(source=source), timeout=CALL_SECONDS)
                    ).route.etag
                )
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.NOT_FOUND:
                    return None
                raise
        # A route's etag is the index of the entry that last changed it. `admin.tenant_changes`
        # checks subscriptions and scopes against the result. With an older route, it would refuse a
        # new target, or miss that one needs a scope.
        if not await wait_until(
            lambda: self.meta.applied_index >= revision, CALL_SECONDS, POLL_SECONDS
        ):
            raise Unavailable("this node has not caught up with the meta group")
        return self.meta.directory.routes.get(source)

    async def check_subject(
        self, destination: str, tenant: str | None = None, key: str | None = None
    ) -> None:
        """Checks the names of a destination, a tenant or a queue, and whether the destination
        exists. Raises as `known`."""
        # Handlers build the prefixes that they list or purge from these names. A control character,
        # or a key without a tenant, would select other queues.
        check_subject_names(destination, tenant, key)
        # A process that forwards a call has checked this already.
        if not self.peer:
            # Shards do not check this, so a misspelt name would get an empty result and no error.
            await self.known("destination", destination)

    async def ensure_destination(self, name: str) -> Destination | None:
        """Returns a destination once this node knows it, and creates it with defaults if it does
        not exist. Returns None if the name turns out to be the source of a route. Raises
        Unavailable or RequestError."""
        deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
        while True:
            definition = self.meta.get(name)
            if definition is not None or name in self.meta.directory.routes:
                return definition

            try:
                leader = self._leaders.of_meta()
                if leader == self._leaders.own:
                    return await self.meta.put(
                        destination(name, Policy()), create=True, replace=False, etag=0
                    )
                await self._links.to(leader).admin.CreateDestination(
                    pb.CreateDestinationRequest(destination=pb.Destination(name=name)),
                    timeout=WAIT_SECONDS,
                )
            except AlreadyExists:
                pass  # Another call has created it meanwhile.
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.INVALID_ARGUMENT:
                    # `auto_create` refuses only this name's records for a RequestError. After
                    # Unavailable, it gives up on all remaining names.
                    raise RequestError("destination.name", error.details() or "refused") from None
                if (
                    error.code() is not grpc.StatusCode.ALREADY_EXISTS
                    and asyncio.get_running_loop().time() > deadline
                ):
                    raise Unavailable(
                        f"the meta group's leader does not respond: {error.details()}"
                    ) from None
            except Unavailable:
                if asyncio.get_running_loop().time() > deadline:
                    raise

            if asyncio.get_running_loop().time() > deadline:
                raise Unavailable("this node has not caught up with the meta group")
            await asyncio.sleep(POLL_SECONDS)

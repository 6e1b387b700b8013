"""Runs the loop that keeps the cluster's members, feature level and placement of shards up to date.

`presence`, `feature_levels`, `placement` and `joining` have no loops of their own. This one, which
`runtime.node` starts in every process, has each take a small step again and again. So a step that
fails needs no handling: the next one starts from the state that it finds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable

import grpc
from spillway.broker.errors import BrokerError, RequestError
from spillway.broker.runtime.membership.feature_levels import Levels
from spillway.broker.runtime.membership.joining import JoinCoordinator
from spillway.broker.runtime.membership.placement import Placement
from spillway.broker.runtime.membership.presence import Presence
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.shards import Shards

log = logging.getLogger(__name__)

STEP_SECONDS = 0.25
# An idle process checks its groups only this often, unless the members or the placement change.
IDLE_SECONDS = 10.0
# The work that calls other nodes runs less often than a step.
ASK_SECONDS = 2.0


class Balance:
    """Schedules one process's part of the membership work, and logs its failures."""

    def __init__(
        self,
        context: Context,
        meta: MetaRuntime,
        members: Members,
        presence: Presence,
        levels: Levels,
        placement: Placement,
        joining: JoinCoordinator,
        shards: Shards,
    ) -> None:
        self._clock = context.clock
        self._idle_timer = context.idle_timer
        self._meta = meta
        self._members = members
        self._presence = presence
        self._levels = levels
        self._placement = placement
        self._joining = joining
        self._shards = shards
        self._asked_at = -1e9
        # The revision of the members, and the time, at the last check of the groups.
        self._last_check = (-1, 0.0)
        # Why each part of the work was last refused.
        self._warned: dict[str, str] = {}

    async def run(self) -> None:
        """Calls `step` again and again. Calls `ask`, which needs the responses of other nodes,
        beside it and once at a time: a silent node must not hold up groups that have nothing to do
        with it."""
        asking: asyncio.Task[None] | None = None
        try:
            while True:
                # Steps come faster while nodes enter the meta group or a new cluster raises its
                # level, because clients wait for both.
                hurried = self._placement.admitting or (
                    self._shards.outdated and self._levels.rising()
                )
                await self._idle_timer.pause(STEP_SECONDS / 5 if hurried else STEP_SECONDS)
                await self.step()
                if asking is not None and asking.done():
                    # `ask` handles the expected errors. Any other is a bug, which is raised here to
                    # end the node.
                    asking.result()
                    asking = None
                now = self._clock.monotonic()
                if (
                    asking is None
                    and now - self._asked_at >= ASK_SECONDS
                    and not self._shards.stopping
                ):
                    self._asked_at = now
                    asking = asyncio.get_running_loop().create_task(self.ask())
        finally:
            if asking is not None:
                asking.cancel()

    async def step(self) -> None:
        """Does everything that may be done now without asking other nodes."""
        now = self._clock.monotonic()
        # Without this, every node would count as away after `replace_after_seconds`, and
        # `placement` could no longer distinguish a dead node from the others.
        self._presence.refresh(now)
        # This takes new nodes and addresses from the directory to Raft's transport, the links and
        # the clients' topology.
        self._members.follow()
        if self._meta.leading and not self._shards.stopping:
            await self._attempt("raise the feature level", self._levels.raise_level())
        # An outdated directory could move replicas to where they no longer belong.
        if self._shards.stopping or self._shards.outdated:
            return
        revision, checked_at = self._last_check
        if (
            not self._idle_timer.idle()
            or revision != self._meta.directory.nodes_revision
            or now - checked_at >= IDLE_SECONDS
        ):
            self._last_check = self._meta.directory.nodes_revision, now
            self._placement.make_replicas()
            self._placement.lead_groups(now)
        if self._meta.leading:
            await self._attempt("place shards", self._placement.settle(now))
        else:
            # What this node found as leader must not count in a later term. The set is replaced,
            # not cleared, because a running `let_go` may still add to the old one.
            self._placement.freed = set()

    async def ask(self) -> None:
        """Does everything that needs the responses of other nodes."""
        if self._members.process.first:
            # This stores the node's new address or version in the directory. It is also how a node
            # without contact finds the others again, or learns that it was removed.
            await self._attempt("introduce this node", self._joining.introduce())
        await self._attempt("remove replicas", self._placement.end_replicas())
        if self._meta.leading:
            # A node that is being removed stays in the meta group and in the directory until this
            # has found it without shards.
            await self._attempt("remove nodes", self._joining.let_go())

    async def _attempt(self, what: str, work: Awaitable[None]) -> None:
        """Does a part of the work that no other part depends on. What is refused once will be
        refused again, so only the first refusal is logged as a warning."""
        try:
            await work
        except (BrokerError, grpc.aio.AioRpcError) as error:
            why = str(error)
            if isinstance(error, grpc.aio.AioRpcError):
                why = f"{error.code().name}: {error.details()}"
            refused = isinstance(error, RequestError) or (
                isinstance(error, grpc.aio.AioRpcError)
                and error.code() is grpc.StatusCode.INVALID_ARGUMENT
            )
            log.log(
                logging.WARNING if refused and self._warned.get(what) != why else logging.DEBUG,
                "cannot %s: %s",
                what,
                why,
            )
            if refused:
                self._warned[what] = why

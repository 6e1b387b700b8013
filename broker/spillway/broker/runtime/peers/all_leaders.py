"""Asks the leaders of shards, all at once. Administrative calls and jobs do that here, so that
failures mean the same to all of them.

If a leader fails and one of its shards has another by then, that one is asked right away.
`RequiredShards` says what happens to the rest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from enum import Enum, auto

import grpc
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.primitives.cancelling import raise_own_cancellation

# The pause between attempts while leaders change, and how long they go on. That outlasts several
# elections.
RETRY_SECONDS, RETRY_SECONDS_MAX = 0.2, 20.0

type Ask[Part] = Callable[[str, list[int]], Awaitable[Part]]
"""Returns the response of a process, this one or another, for some shards that it leads."""


class RequiredShards(Enum):
    """Says which shards must respond."""

    PART = auto()
    """Shards may be missing, and nothing waits for an election. Use it only for reads: after a
    change of leader, all are asked again, as a response may cover a whole process and would then
    count twice."""
    ALL = auto()
    """All must respond, and nobody is asked before each has a leader. It suits callers that retry
    by themselves."""
    INSIST = auto()
    """Like ALL, but shards that fail are asked again for up to RETRY_SECONDS_MAX."""


async def ask_leaders[Part](
    leaders: Leaders,
    shards: Iterable[int],
    ask: Ask[Part],
    need: RequiredShards,
    with_own: bool = False,
) -> tuple[list[Part], list[int]]:
    """Calls `ask` for each leader of some shards. Returns the responses, and the shards that are
    missing in them.

    `with_own` asks this process first, even if it leads none of them. A leader's error is raised
    once all calls have ended. With PART, Unavailable and the errors of other processes only make
    their shards count as missing.
    """
    parts: list[Part] = []
    missing = list(shards)

    async def ask_leader(leader: str | None, its_shards: list[int]) -> Part:
        if leader is None:
            raise Unavailable(f"shards {its_shards} have no leader")
        return await ask(leader, its_shards)

    async def attempt(may_repeat: bool = True) -> None:
        by_leader: dict[str | None, list[int]] = {leaders.own: []} if with_own else {}
        for shard in missing:
            by_leader.setdefault(
                leaders.in_touch(shard)
                if need is RequiredShards.PART
                else await leaders.find(shard),
                [],
            ).append(shard)
        responses = await asyncio.gather(
            *(ask_leader(leader, its_shards) for leader, its_shards in by_leader.items()),
            return_exceptions=True,
        )

        # The process that was asked in vain for each shard.
        failed: dict[int, str | None] = {}
        errors = [response for response in responses if isinstance(response, BaseException)]
        for (leader, its_shards), response in zip(by_leader.items(), responses, strict=True):
            if not isinstance(response, BaseException):
                parts.append(response)
                # A response may itself list missing shards, also some that it was not asked for.
                if need is RequiredShards.PART:
                    failed |= dict.fromkeys(
                        set(getattr(response, "shards_missing", ())).intersection(its_shards),
                        leader,
                    )
            elif is_unavailable(response) or (
                need is RequiredShards.PART and isinstance(response, grpc.aio.AioRpcError)
            ):
                failed |= dict.fromkeys(its_shards, leader)
            else:
                raise response

        repeats = may_repeat and any(
            leaders.in_touch(shard) not in (None, leader) for shard, leader in failed.items()
        )
        if repeats and need is RequiredShards.PART:
            # The new leader may have responded already, for its whole process, and must not count
            # twice.
            parts.clear()
        else:
            missing[:] = sorted(failed)
        if repeats:
            await attempt(may_repeat=False)
        elif errors and need is not RequiredShards.PART:
            # Callers such as erasures and moves ignore the list of missing shards. They would take
            # a step for done that some shard has not taken.
            raise errors[0]

    await (insist(attempt) if need is RequiredShards.INSIST else attempt())
    return parts, missing


async def insist[Part](
    attempt: Callable[[], Awaitable[Part]], seconds: float | None = None
) -> Part:
    """Calls `attempt`, and calls it again while it fails because leaders change, for `seconds` or
    RETRY_SECONDS_MAX. Raises its last error, at once if that is not UNAVAILABLE."""
    deadline = asyncio.get_running_loop().time() + (seconds or RETRY_SECONDS_MAX)
    while True:
        try:
            return await attempt()
        except (Unavailable, grpc.aio.AioRpcError) as error:
            if not is_unavailable(error) or asyncio.get_running_loop().time() > deadline:
                raise
        await asyncio.sleep(RETRY_SECONDS)


async def response_of[Part](process: str, call: Awaitable[Part]) -> Part:
    """Waits for a call to another process. Raises its error, or Unavailable if the link
    closes."""
    try:
        return await call
    except asyncio.CancelledError:
        # gRPC cancels the calls of a channel that closes. That must not pass for a cancellation of
        # this task.
        raise_own_cancellation()
        raise Unavailable(f"the link to {process} has closed; retry") from None


def is_unavailable(error: BaseException) -> bool:
    """Returns whether it may help to ask again."""
    return isinstance(error, Unavailable) or (
        isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.UNAVAILABLE
    )

"""Serves RecordScrub, and names the archives that lack an erasure.

The meta group has one `ArchiveState` for each archived destination. It has two jobs:

- It is a lease. Two scrubs that replaced the same object would each leave a copy, and one copy
  could bring back a user whom the other scrub has removed.
- It says up to which time the archive has applied erasures.

The meta group's leader decides each step, and stores it only if the state is still the one that it
has read. The state goes when its destination is deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace
from spillway.broker.core import features
from spillway.broker.core.access import ADMIN, LEASE
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.directory import ArchiveState, Directory
from spillway.broker.errors import RequestError
from spillway.broker.runtime.process.context import Context
from spillway.broker.services.auth.access import denied, visible
from spillway.broker.services.rpc.fields import check_name, check_size
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import current
from spillway.contract.limits import SCRUB_LEASE_SECONDS, SCRUB_PAUSE_SECONDS_MAX, SCRUB_TEXT_MAX
from spillway.v1 import archives_pb2 as pb
from spillway.v1.erasure_pb2 import Erasure

_STEPS = pb.SCRUB_STEP_BEGIN, pb.SCRUB_STEP_EXTEND, pb.SCRUB_STEP_END


class ArchiveHandlers:
    """Gives out the leases of scrubs, and stores their results."""

    def __init__(self, context: Context, meta_leader: MetaLeader) -> None:
        self._context = context
        self._meta_leader = meta_leader
        self._meta = meta_leader.meta

    async def RecordScrub(
        self, request: pb.RecordScrubRequest, context: Any
    ) -> pb.RecordScrubResponse:
        """See admin_service.proto."""
        name = request.destination
        if not (visible(name, LEASE) or visible(name, ADMIN)):
            raise denied(current(), "lease", name)
        _check(request)
        await self._meta_leader.known("destination", name)
        if not self._meta.feature(features.ARCHIVES):
            return pb.RecordScrubResponse()
        if (response := await self._meta_leader.forward(request, pb.RecordScrubResponse)) is None:
            now_ms = self._context.now_ms()
            old = self._meta.directory.archives.get(name) or ArchiveState(name, 0, request.location)
            new, is_granted = after_step(old, request, now_ms)
            if new != old:
                await self._meta.put_archive(new)
            self._meta_leader.report_applied(context)
            grant = pb.SCRUB_GRANT_GRANTED if is_granted else pb.SCRUB_GRANT_REFUSED
            response = pb.RecordScrubResponse(grant=grant, now_unix_ms=now_ms)
        return response


def after_step(
    state: ArchiveState, request: pb.RecordScrubRequest, now_ms: int
) -> tuple[ArchiveState, bool]:
    """Returns the state after a step, and whether the step is granted. A step can be repeated."""
    if request.by_archiver and request.location != state.location:
        # The results of earlier scrubs say nothing about another store.
        state = replace(
            state, location=request.location, scrubbed_until_ms=0, failure="", paused_until_ms=0
        )
    if request.scrub_id != state.scrub_id:
        is_leased = _is_ahead(state.leased_until_ms, now_ms, SCRUB_LEASE_SECONDS)
        is_paused = _is_ahead(state.paused_until_ms, now_ms, SCRUB_PAUSE_SECONDS_MAX)
        if request.step != pb.SCRUB_STEP_BEGIN or is_leased or (is_paused and request.by_archiver):
            return state, False
    if request.step != pb.SCRUB_STEP_END:
        leased_until_ms = now_ms + SCRUB_LEASE_SECONDS * 1000
        return replace(state, scrub_id=request.scrub_id, leased_until_ms=leased_until_ms), True

    if not request.may_still_write:
        state = replace(state, leased_until_ms=0)
    if request.location == state.location and (request.scrubbed_until_unix_ms or request.failure):
        state = replace(
            state,
            scrubbed_until_ms=request.scrubbed_until_unix_ms or state.scrubbed_until_ms,
            failure=request.failure,
            paused_until_ms=now_ms + request.pause_seconds * 1000,
        )
    return state, True


def _is_ahead(until_ms: int, now_ms: int, seconds_max: int) -> bool:
    """A time that is much too far ahead comes from a wrong clock, and must not stop all scrubs."""
    return now_ms < until_ms <= now_ms + 2 * seconds_max * 1000


def add_archives(erasures: Sequence[Erasure], directory: Directory, *, is_dry_run: bool) -> None:
    """Adds to each erasure the archives that no scrub has applied it to."""
    for _, state in sorted(directory.archives.items()):
        remains = _remains_of(state)
        for erasure in erasures:
            if erasure.HasField("erase_time"):
                is_lacking = erasure.erase_time.ToMilliseconds() > state.scrubbed_until_ms
            else:
                is_lacking = is_dry_run or erasure.HasField("request_time")
            if is_lacking:
                erasure.archives.append(remains)


def _remains_of(state: ArchiveState) -> pb.ArchiveRemains:
    is_admin = visible(state.destination, ADMIN)
    remains = pb.ArchiveRemains(
        destination=state.destination,
        location=state.location if is_admin else "",
        in_progress=not state.failure,
        explanation="it waits for a scrub",
        remedy="keep an archiver running, which usually scrubs within an hour",
    )
    if state.failure:
        # The failure names the store.
        remains.explanation = "its last scrub has failed" + f" ({state.failure})" * is_admin
        remains.remedy = "fix the cause, and a later scrub will remove the events"
    return remains


def _check(request: pb.RecordScrubRequest) -> None:
    check_name("destination", request.destination)
    check_name("scrub_id", request.scrub_id)
    check_size("location", len(request.location), SCRUB_TEXT_MAX, "characters")
    check_size("failure", len(request.failure), SCRUB_TEXT_MAX, "characters")
    check_size("pause_seconds", request.pause_seconds, SCRUB_PAUSE_SECONDS_MAX, "seconds")
    if request.step not in _STEPS:
        raise RequestError("step", "must be BEGIN, EXTEND or END")
    if request.scrubbed_until_unix_ms > TIME_MS_MAX:
        raise RequestError("scrubbed_until_unix_ms", "is after the year 9999")

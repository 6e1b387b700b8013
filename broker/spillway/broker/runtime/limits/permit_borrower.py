"""Borrows the permits that this process needs for leases under a `leases_max`; see
`core.scheduler.permit_claims`.

A claim is this process's need for the permits of one subject. Its lender is the leader of the shard
that the subject hashes to; see `permit_lender`.

Calls carry only what has changed, and any call renews all permits from that lender. After a call
has failed, the borrower stops using those permits and asks for them anew. A process without work
under such a limit makes no calls.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

import grpc
from spillway.broker.core.queue_names import Subject, join_subject
from spillway.broker.core.scheduler import Scheduler, Tenant
from spillway.broker.core.scheduler.permit_claims import Claim
from spillway.broker.core.scheduler.permit_pool import ENOUGH, PermitLoan, lending_shard
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.limits.permit_lender import (
    CALL_SECONDS,
    PAGE,
    RENEW_SECONDS,
    TICK_SECONDS,
    PermitLender,
)
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.peer.v1.share_service_pb2 import BorrowRequest, BorrowResponse

# After this long without a lender, claims go on without one. No election takes this long, and it is
# better to exceed a limit than to deliver nothing.
CUT_OFF_SECONDS = 10.0
# The pause after a failed call, so that an unreachable lender is not called in a tight loop.
RETRY_SECONDS = 0.25
# Calls for which no other process waits are this far apart for each process of the cluster, so that
# all together cannot flood a lender.
REST_SECONDS = 0.002
REST_SECONDS_MAX = 0.1


@dataclass(slots=True, eq=False)
class _Session:
    """The state of the calls to one lender, which may lead several shards."""

    process: str
    # The number of the last call if that succeeded. With 0, the next call starts anew.
    number: int = 0
    due: dict[Subject, None] = field(default_factory=dict)  # the subjects of the next call
    wanted: asyncio.Event = field(default_factory=asyncio.Event)  # There is a reason to call.
    # Is set if another process may wait for that call, which shortens the pause before it.
    hurried: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True, eq=False)
class _LendingShard:
    """The source of some claims' permits: the shard that their subjects hash to."""

    # When a lender last confirmed that it lends for this shard.
    served_at: float
    session: _Session | None = None  # None while the shard has no leader
    # Whether no lender has served this shard for CUT_OFF_SECONDS.
    cut_off: bool = False
    claims: dict[Subject, Claim] = field(default_factory=dict)


class PermitBorrower:
    """Gets permits for the scheduler of this process."""

    def __init__(
        self,
        context: Context,
        scheduler: Scheduler,
        members: Members,
        leaders: Leaders,
        links: Links,
        lender: PermitLender,
        take_turn: Callable[[], None],
    ) -> None:
        """`lender` is that of this process. `take_turn` has the process check for leases to
        grant."""
        self._context = context
        self._now = context.clock.monotonic
        self._scheduler = scheduler
        self._members = members
        self._leaders = leaders
        self._links = links
        self._lender = lender
        self._take_turn = take_turn
        # The lender wakes other borrowers by a call. Without this, the one in its own process would
        # learn of free or withdrawn permits only at its next renewal.
        lender.wake_own_borrower = lambda: self.wake(members.process_id)

        self._sources: dict[int, _LendingShard] = {}  # by shard
        # By subject, in the order of their next regular review.
        self._source_of: OrderedDict[Subject, _LendingShard] = OrderedDict()
        self._sessions: dict[str, _Session] = {}
        # Lenders refuse a call with a lower number than the last. Starting from the clock keeps the
        # numbers growing across a restart.
        self._number = context.now_ms() * 1000
        self._needed = asyncio.Event()
        self._running = False

    def follow_cluster(self) -> None:
        """Switches permits on once there are several processes."""
        # `runtime.node` calls this at every change of the directory, even before `run` has set
        # `on_permit_change`. A flow that asked for permits then would never get a claim. Without
        # permits, the scheduler divides `leases_max` like a rate, with at least one lease for each
        # process.
        if self._running:
            self._scheduler.use_permits(len(self._members.processes) > 1)

    def wake(self, process: str) -> None:
        """Calls a lender at once, because it has news."""
        if (session := self._sessions.get(process)) is not None:
            session.wanted.set()
            session.hurried.set()

    async def run(self) -> None:
        """Follows changes of leaders, and reviews some claims in each tick, as pauses, purges and
        time change them without notice."""
        loop = asyncio.get_running_loop()
        # This is how claims begin. Without one, a flow under a `leases_max` gets no lease.
        self._scheduler.on_permit_change = lambda: loop.call_soon(self._follow_scheduler)
        self._members.on_change.append(self.follow_cluster)
        self._running = True
        self.follow_cluster()
        while True:
            if not self._sources:
                self._needed.clear()
                await self._needed.wait()
            await asyncio.sleep(TICK_SECONDS)
            self._sources = {
                shard: source for shard, source in self._sources.items() if source.claims
            }
            for shard, source in self._sources.items():
                self._follow_leader(shard, source)
                # When it is cut off, `Claim.review` takes an equal part of the limit without a
                # lender.
                source.cut_off = self._now() - source.served_at > CUT_OFF_SECONDS
            for subject in list(islice(self._source_of, PAGE)):
                self._source_of.move_to_end(subject)
                self._review(subject)

    # Claims

    def _follow_scheduler(self) -> None:
        """Creates or reviews the claims of the flows whose need has changed, a page at a time."""
        changes = self._scheduler.permit_changes
        for flow in list(islice(changes, PAGE)):
            del changes[flow]
            subject = (
                join_subject(flow.destination.name, flow.name)
                if isinstance(flow, Tenant)
                else Subject(flow.name)
            )
            if subject not in self._source_of:
                source = self._source_of[subject] = self._source(
                    lending_shard(subject, self._context.config.shards)
                )
                source.claims[subject] = Claim(self._scheduler, flow, self._now())
            self._review(subject)
        if changes:
            # The scheduler calls this only when `permit_changes` was empty. Without a call for the
            # next page, neither these flows nor any later one would get a claim.
            self._scheduler.on_permit_change()

    def _source(self, shard: int) -> _LendingShard:
        source = self._sources.get(shard)
        if source is None:
            source = self._sources[shard] = _LendingShard(self._now())
            self._follow_leader(shard, source)
            self._needed.set()
        return source

    def _review(self, subject: Subject) -> None:
        """Puts a claim into the next call if its lender should hear of it, and drops it if it is
        over."""
        source = self._source_of[subject]
        claim, session = source.claims[subject], source.session
        if (
            claim.review(self._now(), len(self._members.processes), source.cut_off)
            and session is not None
        ):
            session.due[subject] = None
            session.wanted.set()
            if claim.scarcity != ENOUGH:
                session.hurried.set()
        if claim.is_over():
            # The scheduler never forgets a flow that is marked as claimed, so its memory would
            # leak.
            claim.end()
            del source.claims[subject], self._source_of[subject]
        elif source.cut_off:
            # `Claim.review` may just have taken permits, which only a turn of the granter uses.
            self._take_turn()

    def _follow_leader(self, shard: int, source: _LendingShard) -> None:
        """Moves a shard's claims to its new leader, if that has changed."""
        leader = self._leaders.of(shard)
        former = source.session
        if leader == (former and former.process) or self._links.closed:
            return
        if former is not None:
            # The next call to the former lender gives these permits back.
            former.due.update(dict.fromkeys(source.claims))
        if leader is not None and leader not in self._sessions:
            session = self._sessions[leader] = _Session(leader)
            # `Links.start` ignores errors. `task_done` ends the node on one, as this lender's flows
            # would otherwise be left without permits.
            self._links.start(self._keep_calling(session)).add_done_callback(
                self._context.task_done
            )
        source.session = None if leader is None else self._sessions[leader]
        self._ask_anew(source)

    def _ask_anew(self, source: _LendingShard) -> None:
        """Stops using a shard's permits, which its lender may not know of, and requests them
        again."""
        for claim in source.claims.values():
            # This stops only new leases. Those that are out run on, and the next request reports
            # them.
            claim.revoke()
        if source.session is not None:
            source.session.due.update(dict.fromkeys(source.claims))
            source.session.wanted.set()

    # Calls

    async def _keep_calling(self, session: _Session) -> None:
        """Calls one lender, one call at a time, until no claim is left with it."""
        while session.due or self._sources_at(session):
            call = self._next_call(session)
            response = await self._call(session.process, call)
            if response is None or response.out_of_step:
                session.number = 0
                session.due = {}
                for source in self._sources_at(session):
                    self._ask_anew(source)
                await asyncio.sleep(RETRY_SECONDS)
                continue

            session.number = call.number
            self._apply(session, response)
            rest = min(REST_SECONDS_MAX, REST_SECONDS * len(self._members.processes))
            await asyncio.sleep(REST_SECONDS)
            # After a full page, more subjects may be due, so the next call does not wait.
            if len(call.requests) < PAGE:
                await _wait(session.hurried, rest - REST_SECONDS)
                await _wait(session.wanted, RENEW_SECONDS - rest)
        del self._sessions[session.process]

    def _sources_at(self, session: _Session) -> list[_LendingShard]:
        return [source for source in self._sources.values() if source.session is session]

    def _claim_at(self, session: _Session, subject: Subject) -> Claim | None:
        source = self._source_of.get(subject)
        return source.claims[subject] if source is not None and source.session is session else None

    def _next_call(self, session: _Session) -> BorrowRequest:
        self._number += 1
        call = BorrowRequest(
            process_id=self._members.process_id, number=self._number, follows=session.number
        )
        for subject in list(islice(session.due, PAGE)):
            if subject in self._source_of:
                self._review(subject)
            del session.due[subject]
            # Without a claim the request stays empty, which returns all permits.
            request = call.requests.add(subject=subject)
            if (claim := self._claim_at(session, subject)) is not None:
                request.limit, request.kept, request.wanted, request.urgent = claim.request()
        session.wanted.clear()
        session.hurried.clear()
        return call

    async def _call(self, process: str, call: BorrowRequest) -> BorrowResponse | None:
        if process == self._members.process_id:
            return self._lender.borrow(call)
        try:
            response: BorrowResponse = await self._links.to(process).share.Borrow(
                call, timeout=CALL_SECONDS
            )
        except grpc.aio.AioRpcError, Unavailable:
            return None
        return response

    def _apply(self, session: _Session, response: BorrowResponse) -> None:
        now = self._now()
        for shard in response.shards:
            if (source := self._sources.get(shard)) is not None and source.session is session:
                if source.cut_off:
                    self._ask_anew(source)
                source.served_at = now
                source.cut_off = False
        for loan in response.grants:
            subject = Subject(loan.subject)
            if (claim := self._claim_at(session, subject)) is not None:
                # This sets how many leases the scheduler may have out for the flow, be that more or
                # fewer.
                claim.take_loan(
                    PermitLoan(loan.permits, loan.scarcity), now, self._context.now_ms()
                )
                self._review(subject)
            elif loan.permits:
                # The claim has ended meanwhile, and another process may wait for these.
                self.wake(session.process)
        if response.grants:
            # New permits only unblock flows in the scheduler. Their leases would wait for whatever
            # causes the next turn.
            self._take_turn()


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()

"""Pools the reports of all processes along a tree, so that their number grows with the processes
and not with their pairs.

`peer_reports` makes the reports, which are about limits, storage quotas and breakers. A process
reports to the first one of its node, and that to the hub: the meta group's leader. Totals come back
the same way, each with the receiver's own report, which the receiver takes out. Only a node's own
reports go up, so nothing counts twice while nodes disagree about the hub. A cluster without limits,
storage quotas and tripped breakers sends nothing. Otherwise calls mostly have only the changes
(`report_changes`).
"""

from __future__ import annotations

import asyncio

import grpc
from spillway.broker.core.queue_names import Subject
from spillway.broker.core.scheduler import tallies
from spillway.broker.core.scheduler.tallies import Tallies, Tally
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.limits.report_changes import REPEAT_SECONDS, Receiver, Sender
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.peer.v1.share_service_pb2 import PoolRequest, PoolResponse
from spillway.system.backup import META_GROUP

# A report from below stops counting if it is not repeated within this time.
FORGET_SECONDS = 3.0
# A total from above counts for this long, which is enough to replace a hub. Without totals, each
# node would take the whole of a limit.
TOTAL_SECONDS = 10.0
# A new hub waits up to this long for reports: a total of too few would lift limits and storage
# quotas everywhere.
GATHER_SECONDS = 2.5
# The rest between exchanges grows by this for each node or process that reports to one place, so
# that together they cannot flood it.
CALL_SECONDS = 0.02
# After work on more subjects than this, other tasks may run.
PAGE = 500


class ReportTree:
    """Adds the reports from below to this process's own, sends the sum up, and passes the total
    down."""

    def __init__(
        self,
        context: Context,
        members: Members,
        leaders: Leaders,
        links: Links,
        news: asyncio.Event,
    ) -> None:
        """`news`: is set when the next exchange should come soon."""
        self._instruments = context.instruments
        self._now = context.clock.monotonic
        self._members = members
        self._leaders = leaders
        self._links = links
        self._news = news

        self._below: dict[str, Receiver] = {}
        self._above: Receiver | None = None
        self._above_sender = ""
        self._gathers_until = 0.0
        self._senders: dict[tuple[str, bool], Sender] = {}  # by (process, whether downwards)
        # Starting from the clock keeps a restarted process from repeating the number of a call.
        self._number = context.now_ms() * 1000
        # Whether a breaker or a question has changed since the last report upwards.
        self._is_urgent = False

        # These are as of the last exchange. The sum is the own report and the parts, which are the
        # reports from below that count. The total also has what the rest of the cluster reports.
        self._own: Tallies = {}
        self._parts: dict[str, Tallies] = {}
        self._sum: Tallies = {}
        self._total: Tallies = {}
        self._others: Tallies = {}
        self.changed: list[Subject] = []
        """The subjects that the last exchange has changed in the total of the other processes."""

    @property
    def silent(self) -> bool:
        """Whether nothing is being reported from here or to here."""
        return not self._below and self._above is None and not self._senders

    @property
    def rest_seconds(self) -> float:
        """How long to wait at least between two exchanges."""
        return min(REPEAT_SECONDS, CALL_SECONDS * max(len(self._members), self._members.process.of))

    def upstream(self) -> str | None:
        """Returns the process that this one reports to; None if it is the hub. Without a meta
        leader, the reachable node with the lowest id is the hub."""
        members = self._members
        own = members.own.node_id
        if not members.process.first:
            return own
        hub = self._leaders.reachable(META_GROUP)[0] or min(
            filter(self._links.in_touch, members), default=own
        )
        return None if hub == own else hub

    def receive(self, request: PoolRequest) -> PoolResponse:
        """Keeps what another process reports, for the next exchange."""
        sender = request.process_id
        if sender not in self._members.processes or (request.down and sender != self.upstream()):
            return PoolResponse(out_of_step=bool(request.follows))

        # A total from a new hub is a whole list, or else follows none of the old hub's calls.
        if request.down and request.follows and sender != self._above_sender:
            return PoolResponse(out_of_step=True)
        receiver = (self._above if request.down else self._below.get(sender)) or Receiver()
        if not receiver.take(request, self._now()):
            return PoolResponse(out_of_step=True)
        if request.down:
            self._above, self._above_sender = receiver, sender
        else:
            self._below[sender] = receiver

        only_confirms = request.follows and not request.tallies
        if request.urgent or (request.down and not only_confirms):
            # This wakes the loop of `peer_reports`. A tripped breaker or a new total would
            # otherwise wait for the next regular exchange at each level of the tree.
            self._news.set()
        return PoolResponse()

    async def exchange(self, own: Tallies) -> Tallies:
        """Passes reports up and totals down. Returns the total of all other processes, which later
        exchanges change in place.

        Only the subjects that have changed anywhere are added up again.
        """
        now = self._now()
        upstream = self.upstream()
        self._senders = {
            channel: sender
            for channel, sender in self._senders.items()
            if sender.calling or now - sender.sent_at < TOTAL_SECONDS
        }
        # This deadline keeps moving while another process is the hub. If this one becomes the hub,
        # it uses the old total until then, and sends none.
        if upstream is not None and self._above is not None and not self._above.is_withdrawn:
            self._gathers_until = now + GATHER_SECONDS
        gathers = upstream is None and now < self._gathers_until
        is_hub = upstream is None and not gathers

        members = self._members
        below = list(members.siblings) if members.process.first else []
        if is_hub:
            below += [node for node in members.others() if self._links.in_touch(node)]
        changed = dict.fromkeys(tallies.replace_all(self._own, own))
        changed.update(dict.fromkeys(self._update_above(now, is_hub=is_hub)))
        # A total that arrives during the rest of this exchange is left for the next one.
        above = self._above or Receiver()
        await self._update_parts(below, changed, now)
        await self._add_up(changed, above)

        if upstream is not None and self._send(upstream, self._sum, {}, down=False):
            self._is_urgent = False
        for receiver in () if gathers else below:
            part = self._parts.get(receiver, {})
            if self._send(receiver, self._total, part, down=True) and len(changed) > PAGE:
                await asyncio.sleep(0)
        return self._others

    def _update_above(self, now: float, *, is_hub: bool) -> list[Subject]:
        """Applies or forgets the total from above. Returns the subjects that have changed."""
        above = self._above
        if above is None:
            return []
        if is_hub or above.is_withdrawn or now - above.heard_at >= TOTAL_SECONDS:
            self._above = None
            return list(above.listed)
        return above.update()

    async def _update_parts(
        self, below: list[str], changed: dict[Subject, None], now: float
    ) -> None:
        """Applies or forgets the reports from below, and chooses those that count. Adds the
        subjects that this changes to `changed`."""
        self._below = {
            sender: receiver
            for sender, receiver in self._below.items()
            if not receiver.is_withdrawn and now - receiver.heard_at < FORGET_SECONDS
        }
        parts = {sender: self._below[sender].listed for sender in below if sender in self._below}
        for sender, part in (*self._parts.items(), *parts.items()):
            if self._parts.get(sender) is not parts.get(sender):
                changed.update(dict.fromkeys(part))
        self._parts = parts

        for sender, receiver in list(self._below.items()):
            updated = receiver.update()
            if sender in parts:
                changed.update(dict.fromkeys(updated))
            if len(updated) > PAGE:
                await asyncio.sleep(0)

    async def _add_up(self, changed: dict[Subject, None], above: Receiver) -> None:
        """Computes the sum, the total and the others' total of some subjects, and notes what must
        be passed on."""
        own = tallies.only(self._own, changed)
        total = dict(own)
        for part in self._parts.values():
            changed_part = tallies.only(part, changed)
            tallies.add(total, changed_part)
            if len(changed_part) > PAGE:
                await asyncio.sleep(0)
        self._is_urgent = self._is_urgent or any(
            _flags(self._sum.get(subject)) != _flags(total.get(subject)) for subject in changed
        )
        changed_sums = tallies.replace(self._sum, changed, total)

        # The total from above includes an earlier report from here, which must not count twice.
        tallies.add(
            total,
            tallies.without(
                tallies.only(above.listed, changed), tallies.only(above.included, changed)
            ),
        )
        tallies.replace(self._total, changed, total)
        # `storage_quotas` and `peer_reports` add this process's present figures themselves, which
        # would otherwise count twice.
        self.changed = tallies.replace(self._others, changed, tallies.without(total, own))
        for (_, down), sender in self._senders.items():
            # A receiver's part may have changed where the total has not.
            sender.note(changed if down else changed_sums)

    def _send(self, receiver: str, listed: Tallies, included: Tallies, *, down: bool) -> bool:
        """Sends a report if it is new or due again, and the last call has ended. Returns whether it
        did. With a total that goes down, `included` is the receiver's own report within that
        total."""
        now = self._now()
        sender = self._senders.get((receiver, down))
        if sender is None and listed:
            sender = self._senders[receiver, down] = Sender(now)
        if sender is None or not sender.is_due(listed, now):
            return False

        self._number += 1
        request = sender.begin(self._number, listed, included, now)
        request.process_id = self._members.process_id
        request.down = down
        request.urgent = self._is_urgent and not down
        if self._instruments.meters is not None:
            self._instruments.meters.reports.add(request.ByteSize())
        self._links.start(self._call(receiver, request, sender))
        return True

    async def _call(self, receiver: str, request: PoolRequest, sender: Sender) -> None:
        is_taken = False
        try:
            response = await self._links.to(receiver).share.Pool(request, timeout=FORGET_SECONDS)
            is_taken = not response.out_of_step
            if not is_taken:
                self._news.set()  # the receiver has nothing from here until the whole list comes
        except grpc.aio.AioRpcError, Unavailable:
            pass
        finally:
            sender.end(is_taken=is_taken)
            self._is_urgent = self._is_urgent or (request.urgent and not is_taken)


def _flags(tally: Tally | None) -> tuple[bool, bool, bool]:
    """Returns whether a subject's breaker is tripped, whether it has just reset, and whether its
    size is asked for."""
    if tally is None:
        return False, False, False
    return tally.tripped > 0, tally.reset > 0, tally.asked > 0

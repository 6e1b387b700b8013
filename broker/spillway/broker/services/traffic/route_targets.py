"""Decides for the records of one request who gets copies, by routes' filters, tenants' subscriptions, and events' opt-outs.

The node that the client is connected to does this, also for shards that others lead. So only that client waits for slow filters, for large
events, or for subscriptions that are stored elsewhere.
"""
from __future__ import annotations

from collections.abc import Iterator

from spillway.broker.core import drops
from spillway.broker.core.access import PRODUCE
from spillway.broker.core.drops import LeftOut
from spillway.broker.core.outbox import Choice
from spillway.broker.runtime.base.spare_time import SpareTime
from spillway.broker.runtime.peers.leaders import WAIT_SECONDS
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.services.traffic.by_shard import Request
from spillway.broker.services.traffic.fanout import Fanout
from spillway.broker.services.traffic.rules import UNKNOWN, Rules
from spillway.contract import opt_outs
from spillway.contract.limits import NAME_BYTES_MAX

PEER_WAIT_SECONDS = 0.5  # the requests of other clients wait behind another node's


class Choosing:
    """Fills in the `choices` of a request."""

    def __init__(self, request: Request, marked: set[int], rules: Rules, cache: TenantCache, spare_time: SpareTime) -> None:
        """`marked`: what `marked_in` returns."""
        self._request = request
        self._marked = marked
        self._rules = rules
        self._spare_time = spare_time
        self.unknown: set[str] = set()  # names that were no destination, so that nothing is decided for their records
        self._groups: dict[tuple[Fanout | None, str], list[int]] = {}  # records, by route, if any, and tenant
        grants = request.grants
        for i, record in enumerate(request.views):
            destination, tenant = record.destination, record.tenant
            if (destination not in rules.filtered and i not in marked) or i in request.choices or len(tenant) > NAME_BYTES_MAX:
                continue
            if grants is None or grants.allows(PRODUCE, destination, tenant):
                self._groups.setdefault((rules.of(destination).fanout, tenant), []).append(i)
        self._reading = cache.read({_subject(source, tenant) for fanout, tenant in self._groups if fanout is not None
                                    for source in fanout.subscribed_sources})
        self._steps = self._choose()

    def begin(self) -> bool:
        """Does what takes no time. Returns whether that was all."""
        return not self._reading.missing and self._spare_time.begin(self._steps)

    async def finish(self, peer: bool) -> None:
        """Does the rest. `peer`: the request comes from another node."""
        if self._reading.missing:
            await self._reading.wait(PEER_WAIT_SECONDS if peer else WAIT_SECONDS)
            if self._spare_time.begin(self._steps):
                return
        tenant = max(self._groups, key=lambda group: len(self._groups[group]))[1]
        await self._spare_time.finish(self._steps, tenant.encode())

    def _choose(self) -> Iterator[None]:
        request = self._request
        for (fanout, tenant), positions in self._groups.items():
            if fanout is None:
                yield from self._choose_direct(positions)
                continue
            subscriptions = {source: found.subscriptions for source in fanout.subscribed_sources
                             if (found := self._reading.settings(_subject(source, tenant))) and not fanout.is_behind(source, found)}
            if len(subscriptions) < len(fanout.subscribed_sources):
                request.undecided.update(positions)
                continue
            constant = fanout.is_constant(subscriptions)
            choice: Choice | None = None
            for i in positions:
                if choice is None or not constant:
                    choice = yield from fanout.choose(request.records[i].message, tenant, request.views[i].key, subscriptions)
                    if not constant:
                        fanout.note(tenant, len(choice[0]), subscriptions)
                if i in self._marked:
                    request.choices[i] = self._without_opted_out(i, choice)
                    yield
                else:
                    request.choices[i] = choice
            yield

    def _choose_direct(self, positions: list[int]) -> Iterator[None]:
        request = self._request
        for i in positions:
            destination = request.views[i].destination
            if (rule := self._rules.of(destination)) is UNKNOWN or rule.fanout is not None:
                self.unknown.add(destination)  # it may be a route's source, and no event can refuse that
            elif (said := opt_outs.read(request.records[i].message.payload)) is not None and (one := self._refusal(said, destination)):
                request.choices[i] = [], [one]
            yield

    def _without_opted_out(self, i: int, choice: Choice) -> Choice:
        if (said := opt_outs.read(self._request.records[i].message.payload)) is None:
            return choice
        chosen, left_out = choice
        refused = {copy.destination: one for copy in chosen if (one := self._refusal(said, copy.destination))}
        return ([copy for copy in chosen if copy.destination not in refused], [*left_out, *refused.values()]) if refused else choice

    def _refusal(self, said: opt_outs.OptOuts, target: str) -> LeftOut | None:
        """Returns why an event refuses a target, or None if it does not."""
        refusal = said.refusal(self._rules.tool(target))
        return None if refusal is None else LeftOut(target, drops.CONSENT if refusal.consent else drops.OPT_OUT, refusal.reason)


def marked_in(request: Request, rules: Rules, peer: bool) -> set[int]:
    """Returns the records that may opt out of a tool. A `peer` has decided for those that go straight to a destination."""
    return {i for i, record in enumerate(request.views)
            if i not in request.choices and opt_outs.may_opt_out(record.message) and (not peer or rules.of(record.destination).fanout)}


def _subject(source: str, tenant: str) -> bytes:
    return f"{source}\0{tenant}".encode()

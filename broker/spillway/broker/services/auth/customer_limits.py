"""Limits what one customer's token costs a process. All its calls have a rate, refused ones included, and its changes have a lower one.

Calls beyond a rate wait, so a client that sends one after the other is slowed down, and only one that does not wait is refused.

To have messages sent again is a change, too. Only RESENDS_MAX such calls run at a time, and their scans yield to traffic
(`rpc.unhurried`).
"""
from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from spillway.broker.core.access import ADMIN, LEASE, MANAGE, PRODUCE, READ, RESEND, Grants
from spillway.broker.errors import RequestError, TooMuch
from spillway.broker.services.auth.rates import Rate
from spillway.broker.services.auth.rules import Rule
from spillway.broker.services.rpc.principal import Principal
from spillway.contract.http.sealed import listed_secrets

CALLS_PER_SECOND, CALLS_MAX = 100.0, 256  # plain reads; calls that wait. A portal's page can ask for all of 100 tools at once
CHANGES_PER_SECOND, CHANGES_MAX = 5.0, 32  # small changes, each of which takes two commits; calls that run or wait
LINKS_PER_SECOND = 10.0  # made for one tenant, by whatever token: its users may reload a page that asks for one
HELD_MAX, HELD_SECONDS = 256, 1.0  # further ones get their refusal late, so that a client which retries at once does not spin
RESENDS_MAX = 2
ROWS_MAX = 16  # that one call changes: its tenants, and subscriptions with a URL or credentials
REQUEST_BYTES_MAX = 64 << 10  # of a change. In other calls, this much counts as one more read, and one more call that waits
FILTER_BYTES_MAX = 4 << 10  # in one call; nothing else runs while they are compiled
# What costs as much as a small change of one row:
SUBSCRIPTIONS, SECRETS, FILTER_BYTES, OTHER_BYTES = 4, 2, 64, 4096  # all secrets of a row are sealed in one step
STORED_FILTERS = 10  # added if a subscription has a filter, as all filters of its tenant are then compiled to sum their costs
RESENDING = 2  # a call that has messages sent, as it involves several shards or a receiver
# In plain reads:
LOOKUP, WIDE = 4, 10  # a call that scans or changes something; one that is `Rule.wide`
KEYS = 10  # users whose erasures cost one read
SWEEP_SECONDS = 10.0


class _Account:
    def __init__(self, per_second: float, clock: Callable[[], float]) -> None:
        self.open = self.held = 0
        self.rate = Rate(per_second, clock)
        self.line = asyncio.Lock()  # one at a time: calls that shared the rate would all pass at once, in a burst

    async def hold(self, places: int) -> None:
        """Delays a refusal, unless too many wait already."""
        if self.held + places <= HELD_MAX:
            self.held += places
            try:
                await asyncio.sleep(HELD_SECONDS)
            finally:
                self.held -= places


class Pace:
    """Spaces out one kind of calls, for each token."""

    def __init__(self, what: str, per_second: float, open_max: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._what = what
        self._per_second = per_second
        self._open_max = open_max
        self._clock = clock
        self._accounts: dict[str, _Account] = {}
        self._swept_at = clock()

    @asynccontextmanager
    async def turn(self, principal: Principal, cost: int, size: int = 0) -> AsyncIterator[None]:
        """Waits until a token may make a call with a request of `size` bytes. Raises TooMuch."""
        key, places = principal.account, 1 + size // REQUEST_BYTES_MAX
        if (now := self._clock()) >= self._swept_at + SWEEP_SECONDS:
            self._accounts, self._swept_at = {known: one for known, one in self._accounts.items() if one.open or one.rate.used}, now
        account = self._accounts[key] = self._accounts.get(key) or _Account(self._per_second, self._clock)
        if account.open >= self._open_max:
            await account.hold(places)
            raise TooMuch(f"{principal.name} has {self._open_max} {self._what} in flight, its limit per node; retry shortly")
        account.open += places
        try:
            async with account.line:
                await account.rate.take(cost)
            yield
        finally:
            account.open -= places


def manages_as_customer(grants: Grants) -> bool:
    """Returns whether a token manages some tenants, but in no destination all of them."""
    return grants.some(MANAGE) and not grants.whole(MANAGE)


def resends_as_customer(grants: Grants, request: Any) -> bool:
    """Returns whether only a scope to resend for some tenants allows a request."""
    tenant: str = request.tenant
    return not grants.allows(RESEND, request.destination) and not grants.allows(ADMIN, request.destination, tenant)


def is_paced(grants: Grants, rule: Rule) -> bool:
    """Returns whether a call counts towards a token's rate of calls. What producers and consumers need never does: thousands may share a
    token."""
    if (rule.traffic or rule.action is None) and (grants.some(PRODUCE) or grants.some(LEASE)):
        return False
    return not grants.whole(READ) or manages_as_customer(grants)


def cost_of_call(rule: Rule, request: Any, size: int) -> int:
    """Returns how many plain reads a request of `size` bytes counts as."""
    kind = WIDE if rule.wide else LOOKUP if rule.scans or not rule.reads else 1
    return kind + len(getattr(request, "keys", ())) // KEYS + size // REQUEST_BYTES_MAX


def cost_of_change(request: Any) -> int:
    """Returns how many small changes a request counts as. Raises RequestError if it is too large for a customer."""
    size: int = request.ByteSize()
    tenants = getattr(request, "tenants", ())
    _at_most(size, REQUEST_BYTES_MAX, "bytes")
    _at_most(len(tenants), ROWS_MAX, "tenants")
    subscriptions = [one for tenant in tenants for one in tenant.subscriptions.values()]
    rows: int = len(tenants) + sum(one.HasField("http") for one in subscriptions)
    _at_most(rows, ROWS_MAX, "tenants and subscriptions with http")
    filters: int = sum(len(one.filter.encode()) for one in (*tenants, *subscriptions))
    _at_most(filters, FILTER_BYTES_MAX, "bytes of filters")
    secrets = sum(listed_secrets(one.http) for one in (*tenants, *subscriptions))
    stored = STORED_FILTERS * sum(any(one.filter for one in tenant.subscriptions.values()) for tenant in tenants)
    return max(1, rows) + stored + len(subscriptions) // SUBSCRIPTIONS + secrets // SECRETS + filters // FILTER_BYTES + size // OTHER_BYTES


def _at_most(count: int, most: int, what: str) -> None:
    if count > most:
        raise RequestError("request", f"has {count} {what}; a customer's may have {most}: make several calls")

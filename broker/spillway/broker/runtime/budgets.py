"""Judges whether a destination, or a tenant of it, may store more: by its retention budgets, and by the room on the disk."""
from __future__ import annotations

from spillway.broker.core.access import ANY
from spillway.broker.core.covered import named, only_for
from spillway.broker.core.policy import UNBOUNDED, Policy, Retention, tenant_retention
from spillway.broker.core.settings import BUDGETS, SettingsSource
from spillway.broker.runtime.context import Context
from spillway.broker.runtime.crowding import Crowding
from spillway.broker.runtime.holdings import Holdings
from spillway.broker.runtime.peer_reports import PeerReports

USAGE_MAX = 65_536  # scopes remembered
USAGE_MS = 50  # how long a sum over the shards is used before it is made again


class _Usage:
    __slots__ = ("at_ms", "size")

    def __init__(self, at_ms: int, size: int) -> None:
        self.at_ms = at_ms
        self.size = size  # bytes that were here and on other nodes then, and those taken in since


class Budgets:
    """Judges messages on the node that leads their shard."""

    def __init__(self, context: Context, holdings: Holdings, reports: PeerReports, crowding: Crowding, settings: SettingsSource) -> None:
        self._settings = settings
        self._context = context
        self._holdings = holdings
        self._reports = reports
        self._crowding = crowding
        self._usage: dict[bytes, _Usage] = {}

    def refusal(self, policy: Policy, destination: bytes, scope: bytes, size: int) -> str | None:
        """Returns why a destination takes no more of a tenant (`scope`: `destination NUL tenant`), in words. Returns None if it takes
        `size` bytes more, which then count."""
        if (why := self._crowding.refusal(destination)) is not None:
            return why
        whole, own = policy.retention, UNBOUNDED
        if policy.tenant_retention != UNBOUNDED or policy.tenants:
            own = tenant_retention(policy, scope[len(destination) + 1:].decode())
        if self._settings.tenancy(destination).traits & BUDGETS:
            settings = self._settings.of(scope)
            own = UNBOUNDED if settings is None else settings.retention or own  # a producer does not wait while they are fetched
        if whole == UNBOUNDED and own == UNBOUNDED:
            return None

        now = self._context.now_ms()
        counted = []
        for name, budget in ((destination, whole), (scope, own)):
            if budget is not UNBOUNDED:
                why = self._exceeded(name, budget, size, now)
                if why is not None:
                    return f"{_words(name)} is over its retention budget{why}"
                counted.append(name)
        for name in counted:
            self._usage[name].size += size
        return None

    def _exceeded(self, scope: bytes, budget: Retention, size: int, now: int) -> str | None:
        usage = self._usage.get(scope)
        if usage is None or now - usage.at_ms > USAGE_MS:
            if len(self._usage) > USAGE_MAX:
                self._usage.clear()
            usage = self._usage[scope] = _Usage(now, self._holdings.size(scope) + self._reports.size(scope, now))
        if budget.bytes_max and usage.size + size > budget.bytes_max:
            return _numbers(scope, f"{usage.size} bytes wait there and {size} more do not fit into {budget.bytes_max} "
                            "(retention.bytes_max)")
        if budget.age_ms_max:
            ages = [age for age in (self._holdings.oldest.get(scope, 0), self._reports.oldest(scope, now)) if age]
            if ages and now - min(ages) > budget.age_ms_max:
                return _numbers(scope, f"its oldest message has waited for {(now - min(ages)) // 1000} s, longer than "
                                f"{budget.age_ms_max / 1000:g} s (retention.age_max)")
        return None


def _words(scope: bytes) -> str:
    destination, _, tenant = scope.decode().partition("\0")
    whose = named(destination, f"destination {destination!r}", "a destination")
    return f"tenant {tenant!r} of {whose}" if b"\0" in scope else whose


def _numbers(scope: bytes, text: str) -> str:
    """Shows what waits in a scope only to those who may use all of it."""
    destination, _, tenant = scope.decode().partition("\0")
    return only_for(destination, f": {text}", tenant=tenant if b"\0" in scope else ANY)

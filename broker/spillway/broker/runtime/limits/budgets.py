"""Judges whether a destination, or a tenant of it, may store more: by its retention budgets, and by the room on the disk."""
from __future__ import annotations

from spillway.broker.core.access import ANY
from spillway.broker.core.policy import UNBOUNDED, Policy, Retention, tenant_retention
from spillway.broker.core.redaction import named, only_for
from spillway.broker.core.tenant_settings import BUDGETS, SettingsSource
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.limits.backlog_sizes import BacklogSizes
from spillway.broker.runtime.limits.disk_share import DiskShare
from spillway.broker.runtime.limits.peer_reports import PeerReports

USAGE_MAX = 65_536  # subjects remembered
USAGE_MS = 50  # how long a sum over the shards is used before it is made again


class Usage:
    """Counts the bytes of a destination, or of a tenant of it."""

    __slots__ = ("at_ms", "size")

    def __init__(self, at_ms: int, size: int) -> None:
        self.at_ms = at_ms
        self.size = size  # bytes that were here and on other nodes then, and those taken in since


class Budgets:
    """Judges messages on the node that leads their shard."""

    def __init__(self, context: Context, backlog_sizes: BacklogSizes, reports: PeerReports, disk_share: DiskShare,
                 settings: SettingsSource) -> None:
        self._settings = settings
        self._context = context
        self._backlog_sizes = backlog_sizes
        self._reports = reports
        self._disk_share = disk_share
        self._usage: dict[bytes, Usage] = {}

    def refusal(self, policy: Policy, destination: bytes, subject: bytes, size: int, now: int = 0,
                charged: list[Usage] | None = None) -> str | None:
        """Returns why a destination takes no more of a tenant (`subject`: `destination NUL tenant`), in words. Returns None if it takes
        `size` bytes more. They then count, and `charged` is told where. What is judged with the same `now` adds up."""
        if (why := self._disk_share.refusal(destination)) is not None:
            return why
        return self._charge(self._of(policy, destination, subject), size, now or self._context.now_ms(), charged)

    def _charge(self, budgets: list[tuple[bytes, Retention]], size: int, now: int, charged: list[Usage] | None) -> str | None:
        for name, budget in budgets:
            if (why := self._exceeded(name, budget, size, now)) is not None:
                return f"{_words(name)} is over its retention budget{why}"
        for name, _ in budgets:
            usage = self._usage[name]
            usage.size += size
            if charged is not None:
                charged.append(usage)
        return None

    def never(self, policy: Policy, destination: bytes, subject: bytes, size: int) -> str | None:
        """Returns why a message would not fit even if nothing waited; None if it would."""
        for name, budget in self._of(policy, destination, subject):
            if 0 < budget.bytes_max < size:
                return (f"has {size} bytes, more than the whole retention budget of {_words(name)}{_numbers(name, str(budget.bytes_max))}; "
                        "send less, or raise retention.bytes_max")
        return None

    def _of(self, policy: Policy, destination: bytes, subject: bytes) -> list[tuple[bytes, Retention]]:
        own = UNBOUNDED
        if policy.tenant_retention != UNBOUNDED or policy.tenants:
            own = tenant_retention(policy, subject[len(destination) + 1:].decode())
        if self._settings.tenancy(destination).traits & BUDGETS:
            settings = self._settings.of(subject)
            own = UNBOUNDED if settings is None else settings.retention or own  # a producer does not wait while they are fetched
        if len(self._usage) > USAGE_MAX:
            self._usage.clear()
        return [one for one in ((destination, policy.retention), (subject, own)) if one[1] != UNBOUNDED]

    def refusal_of_copy(self, policy: Policy, destination: bytes, subject: bytes, size: int) -> str | None:
        """Does what `refusal` does for a message that is replayed or redriven. These must leave half of the destination's budget, or of its
        room on the disk, to new messages. Budgets of age do not apply: such a message starts at age 0, and makes nothing else older."""
        now = self._context.now_ms()
        if most := policy.retention.bytes_max:
            # An empty destination takes one of any size, or a large one would never fit.
            if self._exceeded(destination, Retention(max(1, most // 2)), size, now) is not None and self._usage[destination].size:
                return f"{_words(destination)} keeps half of its retention budget for new messages"
        elif not self._disk_share.takes_copy(destination, size):
            return f"{_words(destination)} keeps half of its disk share for new messages"

        budgets = [(name, Retention(budget.bytes_max)) for name, budget in self._of(policy, destination, subject)]
        return self._charge(budgets, size, now, None)

    def _exceeded(self, subject: bytes, budget: Retention, size: int, now: int) -> str | None:
        usage = self._usage.get(subject)
        if usage is None or now - usage.at_ms > USAGE_MS:
            usage = self._usage[subject] = Usage(now, self._backlog_sizes.size(subject) + self._reports.size(subject, now))
        if budget.bytes_max and usage.size + size > budget.bytes_max:
            return _numbers(subject, f"{usage.size} bytes wait there and {size} more do not fit into {budget.bytes_max} "
                            "(retention.bytes_max)")
        if budget.age_ms_max:
            ages = [age for age in (self._backlog_sizes.oldest.get(subject, 0), self._reports.oldest(subject, now)) if age]
            if ages and now - min(ages) > budget.age_ms_max:
                return _numbers(subject, f"its oldest message has waited for {(now - min(ages)) // 1000} s, longer than "
                                f"{budget.age_ms_max / 1000:g} s (retention.age_max)")
        return None


def _words(subject: bytes) -> str:
    destination, _, tenant = subject.decode().partition("\0")
    whose = named(destination, f"destination {destination!r}", "a destination")
    return f"tenant {tenant!r} of {whose}" if b"\0" in subject else whose


def _numbers(subject: bytes, text: str) -> str:
    """Shows what waits in a subject only to those who may use all of it."""
    destination, _, tenant = subject.decode().partition("\0")
    return only_for(destination, f": {text}", tenant=tenant if b"\0" in subject else ANY)

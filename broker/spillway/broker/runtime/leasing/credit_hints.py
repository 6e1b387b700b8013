"""Notifies consumers whether this process has work for them.

A consumer divides its credit among the processes of a cluster. Without hints, much of it would lie
unused at processes that are dry, which means that they have nothing ready for that consumer.
`Granter` checks for changes before and after the picks of each turn.

A busy consumer gives its credit to the processes in turn. If its jobs are slow, a quiet tenant
would thus wait for one job of a noisy tenant from every other process. So a process asks to come
first when such a newcomer waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import nsmallest

from spillway.broker.core.scheduler import Consumer, ConsumerGroup, Scheduler
from spillway.broker.core.scheduler.scheduler import FEW_QUEUES
from spillway.broker.runtime.requests.lease_buffers import LeaseBuffer

# A consumer is dry after this long with nothing ready. A busy queue is not ready while it is
# leased, so without the delay every lease would cause two hints.
DRY_MS = 50
# The two hints.
_DRY = True
_HAS_WORK = False
# Most newcomers get a lease within this time anyway.
URGENT_SECONDS = 0.03
# Only this many consumers are asked. Where there are more, one of them soon has credit.
URGED_MAX = 8


class Hints:
    """Tracks whether each consumer that asked for hints is dry or busy, and reports each change."""

    def __init__(self) -> None:
        self._notify: dict[Consumer, Callable[[bool], None]] = {}
        self._dry: dict[Consumer, None] = {}
        # For each consumer that is not dry, when something was last ready, in ms since 1970.
        self._busy: dict[Consumer, int] = {}

    def add(self, consumer: Consumer, notify: Callable[[bool], None], now_ms: int) -> None:
        """Adds a consumer that has subscribed. `notify` gets True when there is no work for it, and
        False when there is some again."""
        self._notify[consumer] = notify
        if _has_work(consumer):
            self._busy[consumer] = now_ms
        else:
            self._dry[consumer] = None
            notify(_DRY)

    def remove(self, consumer: Consumer) -> None:
        """Forgets a consumer, if it is known."""
        for consumers in (self._notify, self._dry, self._busy):
            consumers.pop(consumer, None)

    def notify_dry(self, now_ms: int) -> None:
        """Notifies consumers whose work has run out. Call it before the picks of a turn."""
        for consumer, ready_ms in list(self._busy.items()):
            if _has_work(consumer):
                self._busy[consumer] = now_ms
            elif abs(now_ms - ready_ms) >= DRY_MS:
                del self._busy[consumer]
                self._dry[consumer] = None
                self._notify[consumer](_DRY)

    def notify_busy(self, now_ms: int) -> None:
        """Notifies consumers of work that is left after the picks of a turn."""
        for consumer in [candidate for candidate in self._dry if _has_work(candidate)]:
            del self._dry[consumer]
            self._busy[consumer] = now_ms
            self._notify[consumer](_HAS_WORK)


def _has_work(consumer: Consumer) -> bool:
    return consumer.group is not None and bool(consumer.group.heap)


class Newcomers:
    """Asks consumers for credit when a tenant without a backlog waits for it."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._is_timing = False

    def welcome(self, now_ms: int) -> None:
        """Lets each newcomer catch up whose credit has come. Call it before the picks of a turn."""
        for group in self._scheduler.groups.values():
            if group.urged and group.free > 0:
                group.urged = False
                if (tenant := group.newcomer) is not None and tenant.queued and not tenant.leased:
                    self._scheduler.catch_up(tenant, now_ms)

    def watch(self) -> None:
        """Looks again soon if a newcomer is left after the picks of a turn."""
        if not self._is_timing and any(map(_is_urgent, self._scheduler.groups.values())):
            self._is_timing = True
            asyncio.get_running_loop().call_later(URGENT_SECONDS, self._urge)

    def _urge(self) -> None:
        self._is_timing = False
        for group in filter(_is_urgent, self._scheduler.groups.values()):
            group.urged = True
            for consumer in nsmallest(URGED_MAX, group.consumers, key=lambda one: one.session):
                if isinstance(consumer.sink, LeaseBuffer) and consumer.sink.on_urgent is not None:
                    consumer.sink.on_urgent()


def _is_urgent(group: ConsumerGroup) -> bool:
    tenant = group.newcomer
    return (
        tenant is not None
        and not group.urged
        and group.free <= 0
        and tenant.queued
        and 0 < len(tenant.ready) <= FEW_QUEUES
    )

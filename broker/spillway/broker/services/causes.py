"""Says in words why messages are not delivered, and what to do about it, as far as this node knows.

Operators read these texts. docs/runbook.md lists every one of them, and a test checks that it does.
"""
from __future__ import annotations

import shlex
from datetime import UTC, datetime
from typing import NamedTuple

from spillway.broker.core.access import ANY
from spillway.broker.core.covered import only_for
from spillway.broker.core.gates import CLOSED, FOR_EVER, PROBING
from spillway.broker.core.queue import Queue
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.runtime.gates import Closed, Gates, Keeper
from spillway.broker.runtime.meta import MetaRuntime
from spillway.broker.runtime.shard import ShardRuntime
from spillway.broker.runtime.shards import Shards
from spillway.broker.services.failures import told
from spillway.contract.hashing import PART
from spillway.contract.text import printable
from spillway.v1 import admin_service_pb2 as pb

ASK = "ask whoever administers the destination"


class Cause(NamedTuple):
    """Holds why something waits, and what to do about it."""

    kind: int  # a StallCause
    why: str  # follows the name of what waits, and a colon
    remedy: str = ""  # what to do; empty if it ends by itself
    until: int = 0  # ms since 1970; 0: unknown or never


class Causes:
    """Finds the causes that one node knows of."""

    def __init__(self, meta: MetaRuntime, shards: Shards, scheduler: Scheduler, gates: Gates) -> None:
        self._meta = meta
        self._shards = shards
        self._scheduler = scheduler
        self._gates = gates

    def closed_gate(self, scope: bytes) -> Cause | None:
        """Returns the pause or parking that stops a destination or a tenant, or None."""
        name = scope.split(b"\0")[0]
        for one in dict.fromkeys((name, scope)):
            if (closed := self._gates.why_closed(one)) is not None:
                return self._of_gate(one, closed)
        return self._of_settings(scope) if scope != name else None

    def _of_settings(self, scope: bytes) -> Cause | None:
        """Returns what in its settings stops a tenant, or None."""
        tenant = self._scheduler.known_tenant(scope)
        if tenant is None or not tenant.waits_until:
            return None
        if tenant.waits_until != FOR_EVER:
            return Cause(pb.STALL_CAUSE_DELAYED, "its messages wait for their batch to fill") if tenant.blocked else None
        if self._scheduler.settings.of(scope) is None:
            return Cause(pb.STALL_CAUSE_NO_QUORUM, "the shard with the tenant's settings has not answered yet",
                         "see which nodes to start: spillway cluster status")
        command = f"spillway tenant apply {command_words(scope)}"
        if tenant.settings.disabled:
            return Cause(pb.STALL_CAUSE_PAUSED, "the tenant is disabled", f"deliver again: {command} --enable")
        return Cause(pb.STALL_CAUSE_PAUSED, "the tenant has no URL", f"give it one: {command} --url URL")

    def _of_gate(self, scope: bytes, closed: Closed, called: str = "") -> Cause:
        what = called or ("the tenant" if b"\0" in scope else "the destination")
        words = command_words(scope)
        reason = _only_for(scope, _in_brackets(closed.reason))
        if closed.keeper is Keeper.PAUSE:
            return Cause(pb.STALL_CAUSE_PAUSED, f"{what} is paused by an operator{reason}",
                         _only_for(scope, f"deliver again: spillway resume {words}", ASK))
        if closed.keeper is Keeper.PARKING:
            return Cause(pb.STALL_CAUSE_PARKED, f"{what} is parked by an operator until {moment(closed.until_ms)}{reason}",
                         _only_for(scope, f"deliver at once: spillway unpark {words}", ASK), closed.until_ms)
        if closed.keeper is Keeper.OTHER_NODE:
            return Cause(pb.STALL_CAUSE_PARKED, f"{what} is parked by another node, which probes it", "", closed.until_ms)

        word = "throttled" if b"\0" in scope else "down"
        times = counted(closed.step, "time")
        failure = _only_for(scope, _in_brackets(told(self._shards.last_failure(scope))))
        remedy = _only_for(scope, f"fix its receiver, then retry now: spillway retry {words}", ASK)
        if closed.state == CLOSED:
            return Cause(pb.STALL_CAUSE_PARKED, f"{what} is parked until {moment(closed.until_ms)}, as it was {word} {times} in a row"
                         f"{failure}; then one message goes out as a probe", remedy, closed.until_ms)
        return Cause(pb.STALL_CAUSE_PARKED, f"{what} is parked, as it was {word} {times} in a row{failure}, and a probe "
                     f"{'is out' if closed.state == PROBING else 'is due'}", remedy)

    def no_turn(self, scope: bytes) -> Cause:
        """Returns why no consumer takes the messages that are ready."""
        name = scope.split(b"\0")[0]
        scheduler = self._scheduler
        waiting = scheduler.waiting(name)
        words = command_words(name)
        known = self._meta.get(name.decode())
        http = known is not None and known.http is not None

        if not waiting.consumers:
            if http:
                return Cause(pb.STALL_CAUSE_NO_CONSUMER, "no dispatcher delivers to its URL",
                             "start one: spillway dispatch; if one runs, its log says why it skips this destination")
            return Cause(pb.STALL_CAUSE_NO_CONSUMER, "no consumer subscribes to the destination",
                         f"start the program that consumes it, or deliver to a URL: spillway destination apply {words} --url URL")

        for one in dict.fromkeys((name, scope)):
            limit = scheduler.waiting(one)
            what = "the destination" if one == name else "the tenant"
            remedy = f"see its limits: spillway destination show {words}"
            if limit.rate_wait_until_ms:
                return Cause(pb.STALL_CAUSE_LIMIT, f"the rate limit of {what} is used up until {moment(limit.rate_wait_until_ms)}",
                             remedy, limit.rate_wait_until_ms)
            if limit.leases_full:
                return Cause(pb.STALL_CAUSE_LIMIT, f"{what} has {counted(limit.held, 'lease')} out, as many as it may", remedy)

        if scope == name and (cause := self._all_tenants_stopped(name)) is not None:
            return cause

        if waiting.credit <= 0:
            more = (f"allow more requests at a time: spillway destination apply {words} --concurrency-max N" if http else
                    "start more consumers, or give them more credit (credit_messages)")
            return Cause(pb.STALL_CAUSE_NO_CREDIT, f"its {counted(waiting.consumers, 'consumer')} "
                         f"{'is' if waiting.consumers == 1 else 'are'} busy: none has asked for more (credit)", more)
        return Cause(pb.STALL_CAUSE_NONE, "it is moving")

    def _all_tenants_stopped(self, name: bytes) -> Cause | None:
        """Returns what stops a destination's tenants, or None if one can be served. Names the parked tenant with the most queues."""
        flow = self._scheduler.destinations.get(name)
        if flow is None or not flow.ready:
            return None
        enabled = [tenant for tenant in flow.tenants.values() if tenant.ready and tenant.waits_until != FOR_EVER]
        if not enabled:
            return None if flow.held else Cause(pb.STALL_CAUSE_PAUSED, "its tenants with messages are disabled, or have no URL",
                                                f"see which: spillway tenant list {command_words(name)}")

        largest = max(enabled, key=lambda tenant: len(tenant.ready)).name
        scope = name + b"\0" + largest
        closed = self._gates.why_closed(scope)
        if closed is None or not all(self._gates.why_closed(name + b"\0" + tenant.name) for tenant in enabled):
            return None
        return self._of_gate(scope, closed, _only_for(scope, f"its tenant {command_words(largest)}", "a tenant"))

    def no_queue_ready(self, scope: bytes) -> Cause | None:
        """Returns what the queues of a destination or a tenant wait for; None if one of them can be leased."""
        waiting = self._scheduler.waiting(scope)
        if waiting.ready:
            return None
        if waiting.held:
            return Cause(pb.STALL_CAUSE_LEASED, f"all that can be delivered is leased ({counted(waiting.held, 'lease')})")
        name = scope.split(b"\0")[0]
        if any(shard.stuck.count(name) for shard in self._shards.led()):
            return Cause(pb.STALL_CAUSE_BACKOFF, "all its queues wait for the end of a backoff or a delay"
                         f"{_in_brackets(told(self._shards.last_failure(scope)))}",
                         f"list what fails: spillway stuck {command_words(scope)}; retry now: spillway retry {command_words(scope)}")
        return Cause(pb.STALL_CAUSE_BACKOFF, "all its queues wait for the end of a backoff or a delay")

    @staticmethod
    def waiting_head(runtime: ShardRuntime, queue: Queue, now: int) -> Cause | None:
        """Returns what the head of a queue waits for; None if it could be leased."""
        if queue.token:
            pick = runtime.picks.get(queue.token)
            who = printable((pick.consumer.name if pick is not None else "") or queue.consumer)
            by = _only_for(queue.key.partition(b"\0")[0], f" by '{who}'")
            return Cause(pb.STALL_CAUSE_LEASED, f"its head is leased{by} until {moment(queue.deadline)} unless the lease is extended",
                         until=queue.deadline)
        runtime.state.ensure(queue, 1)
        sequence, deliver = queue.front[0].sequence, queue.front[0].deliver_ms
        if queue.not_before > now:
            words = command_words(queue.key)
            return Cause(pb.STALL_CAUSE_BACKOFF, f"its head (sequence {sequence}) failed {counted(queue.attempts, 'time')}"
                         f"{_in_brackets(told(runtime.state.failures.of(queue.key)))} and is tried again at {moment(queue.not_before)}",
                         f"retry now: spillway retry {words}; or skip this message: spillway dead-letter add {words}",
                         queue.not_before)
        if deliver > now:
            return Cause(pb.STALL_CAUSE_DELAYED, f"its head (sequence {sequence}) is not to be delivered before {moment(deliver)}",
                         until=deliver)
        return None


def command_words(scope: bytes) -> str:
    """Returns a destination, tenant or queue as the arguments of a command."""
    return " ".join(shlex.quote(printable(part)) for part in scope.partition(PART)[0].decode().split("\0"))


def counted(count: int, what: str) -> str:
    """Returns a number with its noun: "1 lease", "2 leases"."""
    return f"{count} {what}" if count == 1 else f"{count} {what}s"


def moment(ms: int) -> str:
    """Returns a time in words."""
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def _only_for(scope: bytes, text: str, instead: str = "") -> str:
    """Marks a text for callers who may see all of a destination, or of a tenant. Others read `instead`."""
    destination, _, tenant = scope.decode().partition("\0")
    return only_for(destination, text, instead, tenant if b"\0" in scope else ANY) if text else ""


def _in_brackets(text: str) -> str:
    return f" ({printable(text)})" if text else ""

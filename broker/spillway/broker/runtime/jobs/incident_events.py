"""Tells people of incidents, as messages to the destination `spillway.events`. Does nothing unless that exists.

The meta group's leader decides. When it asks the other nodes how destinations stand, it also tells them what it remembers. So the next
leader goes on from there, and a node that has just started learns it from the others. If two leaders decide on the same event, both give it
the same dedup id, and it is stored once.

All events about one destination go into one queue, so they arrive in order. Destinations that receive events cause none themselves: a
failing receiver would be sent more and more of them.
"""
from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime
from heapq import nsmallest
from typing import Any

import grpc
from spillway.broker.core.diagnosis.incidents import LOSSES_MAX, Incident, Incidents, Losses, Notice, Standing
from spillway.broker.core.directory import Directory
from spillway.broker.core.redaction import told
from spillway.broker.errors import BrokerError, NotFound
from spillway.broker.runtime.base.calls import Call
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.base.meta_group import MetaRuntime
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.replica.gates import Gates
from spillway.broker.runtime.replica.shards import Shards
from spillway.contract.reasons import is_throttling
from spillway.peer.v1 import incident_service_pb2 as pb
from spillway.v1.admin_service_pb2 import ExplainResponse, Failure
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import OUTCOME_THROTTLED, Outcome, ProduceRecord, ProduceRequest

log = logging.getLogger(__name__)

EVENTS = "spillway.events"
LOOKS = 20  # within `events_after_seconds`: that bounds how late an event is
LOOK_SECONDS_MAX = 15.0
LOOKS_MAX = 1 << 62  # caps what other nodes say: more looks than there ever are, with room to count on
ASK_SECONDS = 5.0
NOTICES_PER_LOOK_MAX = 100  # if everything fails at once, the rest follows with the next looks
STANDINGS_MAX = 10_000  # in the answer of one node
QUEUES_LOOKED_AT_MAX = 1024  # of a destination in a shard, among those whose first message fails
SLICE = 10_000  # destinations whose dead letters are looked at before others get a turn
DESTINATIONS_AT_ONCE = 8  # destinations whose failing queues are looked at before others get a turn
STREAM = 0  # the number under which events are produced; clients' streams are numbered from 1


class IncidentEvents:
    """Looks at how destinations stand, and sends events if this node leads the meta group."""

    def __init__(self, context: Context, meta: MetaRuntime, shards: Shards, gates: Gates, members: Members, links: Links,
                 produce: Callable[[int, bytes], Any], explain: Callable[[str, str | None], Awaitable[ExplainResponse]]) -> None:
        """`produce`: takes in a ProduceRequest as clients send it; see Intake.ingest. `explain`: returns why a destination, or a tenant of
        it, does not move."""
        self._context = context
        self._meta = meta
        self._shards = shards
        self._gates = gates
        self._members = members
        self._links = links
        self._produce = produce
        self._explain = explain
        self._incidents = Incidents(context.config.events_after_seconds * 1000)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begins to look."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    def stop(self) -> None:
        """Stops looking."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        pause = min(self._context.config.events_after_seconds / LOOKS, LOOK_SECONDS_MAX)
        while True:
            await asyncio.sleep(pause)
            try:
                await self.look()
            except Exception:  # a bug here must not end this node, and then each one that leads after it
                log.exception("events: checking the state of destinations failed; retrying later")

    async def look(self) -> None:
        """Sends the events that are due, if this node leads the meta group."""
        directory, own = self._meta.directory, self._members.process_id
        if not _is_wanted(directory):
            self._incidents.clear()
            return
        if not self._meta.leading:
            return

        request = pb.GetStandingsRequest(memory=self._memory())
        others = [name for name in self._members.processes if name != own and self._links.in_touch(name)]
        answers = [answer for answer in await asyncio.gather(self._own(request), *(self._ask(name, request) for name in others)) if answer]
        latest = max((answer.memory for answer in answers), key=lambda memory: memory.looks)
        if self._learn(latest):  # the nodes were not asked about the incidents in there; the next look does that
            return

        standings = _joined(answers, _told_of_events(directory))
        complete = len({shard for answer in answers for shard in answer.shards}) == self._context.config.shards
        notices = self._incidents.look(standings, complete, self._context.now_ms())
        for notice in notices[:NOTICES_PER_LOOK_MAX]:
            if not await self._tell(notice):
                break

    # How destinations stand

    async def _ask(self, name: str, request: pb.GetStandingsRequest) -> pb.GetStandingsResponse | None:
        """Asks another node how destinations stand. Returns None if it does not answer, or has a version that cannot."""
        try:
            answer: pb.GetStandingsResponse = await self._links.to(name).incidents.GetStandings(request, timeout=ASK_SECONDS)
            return answer
        except (BrokerError, grpc.aio.AioRpcError):
            return None

    async def asked(self, request: pb.GetStandingsRequest) -> pb.GetStandingsResponse:
        """Answers another node, which leads the meta group and asks how destinations stand here."""
        response = await self._own(request)
        if not self._learn(request.memory) and request.memory.looks < self._incidents.looks:
            response.memory.CopyFrom(self._memory())
        return response

    def _memory(self) -> pb.Memory:
        known = self._incidents
        return pb.Memory(looks=known.looks, incidents=[pb.Incident(**one._asdict()) for one in known.incidents.values()],
                         losses=[pb.Losses(**one._asdict()) for one in known.losses.values()])

    def _learn(self, memory: pb.Memory) -> bool:
        """Takes over what another node remembers, if that is later."""
        if min(memory.looks, LOOKS_MAX) <= self._incidents.looks:
            return False
        now = self._context.now_ms()  # another node's clock may be ahead, and no time may lie in the future
        self._incidents.restore(
            min(memory.looks, LOOKS_MAX),
            (Incident(one.subject, min(one.since_ms, now), min(one.seen_ms, now), one.due, one.told, one.acked, one.delivered)
             for one in memory.incidents),
            (Losses(one.destination, one.told, min(one.told_ms, now), min(one.new_ms, now), one.steps) for one in memory.losses))
        return True

    async def _own(self, request: pb.GetStandingsRequest) -> pb.GetStandingsResponse:
        """Returns how destinations stand in the shards that this node leads. Lets others have a turn now and then."""
        wanted = {incident.subject.partition(b"\0")[0] for incident in request.memory.incidents}
        response = pb.GetStandingsResponse()
        led = self._shards.led()
        response.shards.extend(runtime.number for runtime in led)

        dead: set[bytes] = set()
        for runtime in led:
            counters = list(runtime.state.counters.values())
            for start in range(0, len(counters), SLICE):
                dead.update([c.name for c in counters[start:start + SLICE] if c.dead])
                await asyncio.sleep(0)

        found: dict[bytes, Standing] = {}
        for name in (*wanted, *nsmallest(LOSSES_MAX, dead - wanted)):
            parts = [c for runtime in led if (c := runtime.state.counters.get(name)) is not None]
            found[name] = Standing(name, acked=sum(c.acked for c in parts), dead=sum(c.dead for c in parts),
                                   dead_lettered=sum(c.dead_lettered for c in parts))

        for runtime in led:
            for i, name in enumerate(runtime.stuck.destinations()):
                if i % DESTINATIONS_AT_ONCE == 0:
                    await asyncio.sleep(0)
                for subject, since in runtime.stuck.tenants(name, QUEUES_LOOKED_AT_MAX).items():
                    _fails(found, subject, since)
        for subject in self._gates.failing():
            failure = self._shards.last_failure(subject)
            _fails(found, subject, 0 if failure is None else failure.at_ms)
        now = self._context.now_ms()
        for subject in (incident.subject for incident in request.memory.incidents):
            if subject not in found and (delivered_ms := self._shards.delivered_ms(subject, now)):
                found[subject] = Standing(subject, delivered_ms=delivered_ms)

        response.standings.extend(pb.Standing(**one._asdict()) for one in found.values())
        return response

    # Events

    async def _tell(self, notice: Notice) -> bool:
        """Stores an event. Returns False if that is not possible now."""
        now = self._context.now_ms()
        destination, is_tenant, tenant = notice.subject.decode().partition("\0")
        try:
            explained = await self._explain(destination, tenant if is_tenant else None)
        except NotFound:  # it was deleted a moment ago
            self._incidents.told(notice, now)
            return True
        except (BrokerError, grpc.aio.AioRpcError) as error:
            log.info("events: cannot explain %s now, retrying later: %s", notice.subject, error)
            return False

        body = json.dumps(event(notice, explained, now), ensure_ascii=False).encode()
        record = ProduceRecord(destination=EVENTS, tenant=destination, dedup_id=notice.id,
                               message=Message(id=notice.id, payload=body, headers={"event-type": notice.kind}))

        if not _is_wanted(self._meta.directory):  # producing to it would create it
            return False
        call = self._produce(STREAM, ProduceRequest(records=[record]).SerializeToString())
        if not isinstance(call, Call):
            call = await call
        await call.done

        if call.errors:
            log.warning("events: %r refused an event, retrying later: %s", EVENTS, call.errors[0][3])
            return False
        self._incidents.told(notice, now)
        return True


def event(notice: Notice, explained: ExplainResponse, now: int) -> dict[str, Any]:
    """Returns the payload of an event. docs/deliver/failures.md describes it."""
    destination, is_tenant, tenant = notice.subject.decode().partition("\0")
    failure = explained.last_failure
    return {
        "id": notice.id,
        "type": notice.kind,
        "time": _moment(now),
        "destination": destination,
        "tenant": tenant if is_tenant else None,
        "since": _moment(notice.since_ms),
        "last_failure": {
            "time": _moment(failure.fail_time.ToMilliseconds()),
            "outcome": _outcome(failure),
            "reason": failure.reason,
        } if explained.HasField("last_failure") else None,
        "messages": explained.messages,
        "queues_stuck": explained.queues_stuck,
        "dead_letters": notice.dead,
        "explanation": told(explained.sentence),
        "remedy": told(explained.remedy),
    }


def _outcome(failure: Failure) -> str:
    if failure.outcome == OUTCOME_THROTTLED and not is_throttling(failure.reason):
        return "parked"
    return Outcome.Name(failure.outcome).removeprefix("OUTCOME_").lower() if failure.outcome else "expired"


def _moment(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _fails(found: dict[bytes, Standing], subject: bytes, since: int) -> None:
    part = Standing(subject, True, since)
    if subject in found:
        found[subject] = found[subject].joined(part)
    elif len(found) < STANDINGS_MAX:
        found[subject] = part


def _joined(answers: Iterable[pb.GetStandingsResponse], silent: set[bytes]) -> dict[bytes, Standing]:
    """Returns how destinations and tenants stand in all shards, without the `silent` destinations."""
    total: dict[bytes, Standing] = {}
    for answer in answers:
        for one in answer.standings:
            if one.subject.partition(b"\0")[0] not in silent:
                part = Standing(one.subject, one.fails, one.since_ms, one.acked, one.dead, one.dead_lettered, one.delivered_ms)
                known = total.get(one.subject)
                total[one.subject] = part if known is None else known.joined(part)
    return total


def _is_wanted(directory: Directory) -> bool:
    """Returns whether events go anywhere."""
    return EVENTS in directory.destinations or EVENTS in directory.routes


def _told_of_events(directory: Directory) -> set[bytes]:
    """Returns the destinations that get events, or copies of them."""
    found = {EVENTS}
    if (route := directory.routes.get(EVENTS)) is not None:
        found |= {target.destination for one in directory.routes_from(route) for target in one.targets}
    return {name.encode() for name in found}

"""Knows the subscriptions of the tenants that send to routes through this process.

A message that is sent after a change of subscriptions was confirmed must follow it, also at a process that is cut off. So what is cached
has a lease (Gray and Cheriton 1989). With each answer, a shard's leader promises to confirm no later change for a time, and a change waits
until all promises have run out. A promise ends PROMISE_SECONDS after the leader last proved that it leads; a new one waits that long.

Nothing is asked while no messages come.
"""
from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, defaultdict
from contextlib import suppress
from itertools import islice

import grpc
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.rows import decode_settings
from spillway.broker.core.tenant_settings import TenantSettings
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.peers.tenant_cache import CALL_SECONDS, SUBJECTS_MAX, answer_of
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.broker.runtime.replica.shards import Shards
from spillway.contract.hashing import shard_of_tenant
from spillway.peer.v1 import settings_service_pb2 as pb

log = logging.getLogger(__name__)

PROMISE_SECONDS = 1.5
UNDER_WAY_SECONDS = 1.5  # extra wait after a promise ends, for clock drift and for messages in flight to be acknowledged
RENEW_SECONDS = 0.6  # before a promise ends
PROOF_SECONDS = 0.4  # a leader that has committed nothing for this long commits an entry before it promises
PROOF_WAIT_SECONDS = 1.0  # for that entry, as the other shards of the call wait, too
AGAIN_SECONDS = 0.1  # after a question that was not answered
CACHE_BYTES_MAX = 32 << 20
ROW_BYTES = 200  # that a row takes beside its subject and value, roughly


class _Copy:
    """Holds what this process knows of one shard's subscriptions."""

    def __init__(self) -> None:
        self.rows: OrderedDict[bytes, bytes] = OrderedDict()  # the one that was unused longest first
        self.size = 0
        self.revision = 0
        self.valid_until = float("-inf")  # for messages that arrive before this time
        self.wanted: dict[bytes, None] = {}
        self.used = False  # since it was last asked for
        self.asking = False

    def drop(self, subject: bytes) -> None:
        if (row := self.rows.pop(subject, None)) is not None:
            self.size -= ROW_BYTES + len(subject) + len(row)

    def learn(self, subjects: list[bytes], answer: pb.SettingsAnswer, bytes_max: int) -> None:
        """Takes in an answer. Room is made first, so that those who wait for its rows find them."""
        for subject in (*(self.rows if answer.all_changed else answer.changed), *subjects):
            self.drop(subject)
        while self.size > bytes_max:
            self.drop(next(iter(self.rows)))
        for subject, row in zip(subjects, answer.rows, strict=True):
            self.rows[subject] = row
            self.size += ROW_BYTES + len(subject) + len(row)
            self.wanted.pop(subject, None)
        self.revision = answer.revision


class Reading:
    """Reads the subscriptions that one request needs, each by `source NUL tenant`."""

    def __init__(self, cache: SubscriptionCache, subjects: set[bytes], arrived: float) -> None:
        self._cache = cache
        self._arrived = arrived
        self._rows: dict[bytes, bytes] = {}
        self.missing = sorted(subjects)
        self._look()

    def _look(self) -> None:
        for subject in self.missing:
            if (row := self._cache.row(subject, self._arrived)) is not None:
                self._rows[subject] = row
        self.missing = [subject for subject in self.missing if subject not in self._rows]

    def settings(self, subject: bytes) -> TenantSettings | None:
        """Returns a tenant's settings on a route; None if they could not be read."""
        try:
            return decode_settings(self._rows[subject]) if subject in self._rows else None
        except CorruptEntry as error:
            log.error("the subscriptions of %r cannot be read: %s", subject, error)
            return None

    async def wait(self, seconds: float) -> None:
        """Waits until nothing is missing, for a time at most."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                self._look()
                while self.missing:
                    await self._cache.news.wait()
                    self._look()


class SubscriptionCache:
    """Asks the leaders of shards for subscriptions, and answers for the shards that this process leads."""

    def __init__(self, context: Context, shards: Shards, members: Members, leaders: Leaders, links: Links) -> None:
        self._context = context
        self._now = context.clock.monotonic
        self._shards = shards
        self._members = members
        self._leaders = leaders
        self._links = links
        self._copies: defaultdict[int, _Copy] = defaultdict(_Copy)
        self._promised: dict[int, float] = {}  # by shard: when the last promise ends
        self._due = asyncio.Event()
        self.news = asyncio.Event()
        """Is set, and replaced, after each question."""

    # Reading

    def read(self, subjects: set[bytes]) -> Reading:
        """Begins to read subscriptions for messages that have just arrived."""
        return Reading(self, subjects, self._now())

    def row(self, subject: bytes, arrived: float) -> bytes | None:
        """Returns a tenant's row with every change that was confirmed before a time. Returns None if that must be asked for first."""
        number = shard_of_tenant(subject, self._context.config.shards)
        copy, shard = self._copies[number], self._shards.leading(number)
        if shard is not None:
            left, row = shard.proved_at + PROMISE_SECONDS - arrived, shard.state.settings.get(subject)
            self._promise(number, arrived)
        elif subject in copy.rows:
            left, row = copy.valid_until - arrived, copy.rows[subject]
            copy.rows.move_to_end(subject)
        else:
            left, row = 0.0, b""
            copy.wanted[subject] = None
        copy.used = True
        if left < RENEW_SECONDS and not copy.asking:
            self._due.set()
        return row if left > 0 else None

    async def run(self) -> None:
        """Asks when that is due. Each leader has a call of its own, so that one that hangs holds up no other."""
        async with asyncio.TaskGroup() as calls:
            while True:
                await self._due.wait()
                self._due.clear()
                led: defaultdict[str | None, dict[int, _Copy]] = defaultdict(dict)
                for number, copy in self._copies.items():
                    if copy.used and not copy.asking:
                        led[self._leaders.of(number)][number] = copy
                for leader, copies in led.items():
                    if any(self._is_due(number, copy) for number, copy in copies.items()):
                        for copy in copies.values():
                            copy.asking, copy.used = True, False
                        calls.create_task(self._ask(leader, copies))

    def _is_due(self, number: int, copy: _Copy) -> bool:
        if (shard := self._shards.leading(number)) is not None:
            return shard.proved_at + PROMISE_SECONDS < self._now() + RENEW_SECONDS
        return bool(copy.wanted) or copy.valid_until < self._now() + RENEW_SECONDS

    async def _ask(self, leader: str | None, copies: dict[int, _Copy]) -> None:
        answered = 0
        if leader == self._leaders.own:
            answered = len(await self._proven(list(copies), self._now()))
        elif leader is not None:
            with suppress(grpc.aio.AioRpcError, Unavailable):
                answered = await self._ask_other(leader, copies)
        if answered < len(copies):
            self._tell()
            await asyncio.sleep(AGAIN_SECONDS)
        for copy in copies.values():
            copy.asking = False
            copy.wanted.clear()  # those who still wait ask again
        self._tell()

    def _tell(self) -> None:
        self.news.set()
        self.news = asyncio.Event()

    async def _ask_other(self, leader: str, copies: dict[int, _Copy]) -> int:
        """Returns how many shards have answered."""
        asked = {number: list(islice(copy.wanted, max(1, SUBJECTS_MAX // len(copies)))) for number, copy in copies.items()}
        request = pb.ReadSettingsRequest(promise=True, shards=[
            pb.SettingsQuestion(shard=number, revision=copies[number].revision, subjects=subjects) for number, subjects in asked.items()])
        sent = self._now()
        response = await self._links.to(leader).settings.ReadSettings(request, timeout=CALL_SECONDS)
        for answer in response.shards:
            if answer.shard in asked and len(answer.rows) == len(asked[answer.shard]):
                copy = copies[answer.shard]
                copy.learn(asked.pop(answer.shard), answer, CACHE_BYTES_MAX // self._context.config.shards)
                copy.valid_until = sent + min(answer.valid_ms / 1000, PROMISE_SECONDS)
        return len(copies) - len(asked)

    # Leading

    async def answer(self, request: pb.ReadSettingsRequest) -> pb.ReadSettingsResponse:
        """Answers another process, with a promise."""
        asked = self._now()
        proven = await self._proven([question.shard for question in request.shards], asked)
        response = pb.ReadSettingsResponse()
        for question in request.shards:
            if (shard := proven.get(question.shard)) is not None:
                until = min(shard.proved_at, asked) + PROMISE_SECONDS
                self._promise(shard.number, until)
                response.shards.append(answer_of(shard, question))
                response.shards[-1].valid_ms = int((until - asked) * 1000)
        return response

    def _promise(self, number: int, until: float) -> None:
        self._promised[number] = max(until, self._promised.get(number, until))

    async def _proven(self, numbers: list[int], asked: float) -> dict[int, ShardRuntime]:
        """Returns those of some shards that this process can make a promise for. Commits an entry where the last one is old."""
        old = [shard for number in set(numbers) if (shard := self._shards.leading(number)) and shard.proved_at < asked - PROOF_SECONDS]
        if old:
            with suppress(TimeoutError):
                async with asyncio.timeout(PROOF_WAIT_SECONDS):
                    await asyncio.gather(*(shard.barrier() for shard in old), return_exceptions=True)
        return {number: shard for number in numbers
                if (shard := self._shards.leading(number)) and shard.proved_at + PROMISE_SECONDS > asked}

    async def outlast(self, shard: ShardRuntime) -> None:
        """Waits until no process relies on what a shard had before. Call it when the shard's leader has applied a change."""
        if len(self._members.processes) > 1:  # what the last leader has promised
            self._promise(shard.number, shard.led_since + PROMISE_SECONDS)
        elif shard.term > 1:  # it has restarted, and may yet acknowledge the repetition of a message that it stored before
            self._promise(shard.number, shard.led_since)
        if shard.number in self._promised:
            await asyncio.sleep(max(0.0, self._promised[shard.number] + UNDER_WAY_SECONDS - self._now()))

"""Tries a tenant's new filter before it is stored. A tenant's messages are in all shards, so every
leader reads some of them.

A new filter also applies to the backlog. `services.admin.warnings` uses these trials to say how
many waiting messages it would remove, and to spare them if a change is for later events only.

A trial only reads: held messages stay held, and no process reads more than MESSAGES_MAX for one
call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress

from spillway.broker.core.message import Message as Stored
from spillway.broker.core.outbox import decode_outbox_record
from spillway.broker.core.policy import owner_subject
from spillway.broker.core.queue_names import (
    QueueName,
    Subject,
    decode_queue,
    destination_of,
    just_after,
    names_of_copies,
    prefix_of,
    tenant_of,
)
from spillway.broker.core.rows import decode_settings
from spillway.broker.core.tenant_settings import TenantSettings
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.leasing.runs import name_for
from spillway.broker.runtime.peers.all_leaders import RequiredShards, response_of
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, ShardLeaders
from spillway.contract.filters import FilterError, compile_filter
from spillway.contract.hashing import shard_of_tenant
from spillway.peer.v1 import settings_service_pb2 as pb
from spillway.v1.message_pb2 import Message

# One call may have as many trials as a request may have subscriptions.
TRIALS_MAX = 20_000
MESSAGES_MAX = 10_000
# Bounds the queues that one call opens, because each may take reads from the store.
QUEUES_MAX = 2000
# These bound what is read of each queue, because that happens without yielding.
QUEUE_MESSAGES_MAX, QUEUE_BYTES_MAX = 1024, 1 << 20
NAMES_PAGE = 256
# A caller waits for the result, so after this long the messages read so far serve as a sample.
TRIAL_SECONDS = 1.5


class FilterTrials:
    """Runs trials at all leaders (`ask`), and this process's part of them (`respond`)."""

    def __init__(self, context: Context, shards: ShardLeaders, links: Links) -> None:
        self._context = context
        self._shards = shards
        self._links = links

    async def settings_of(self, subject: Subject) -> TenantSettings:
        """Returns a tenant's settings as its leader has them, as a cache may be a second behind.
        Raises Unavailable.
        """
        number = shard_of_tenant(subject, self._shards.count)
        if (leader := await self._shards.find(number)) == self._shards.own:
            return decode_settings(self._shards.led_here(number).state.settings.get(subject))
        request = pb.ReadSettingsRequest(
            shards=[pb.SettingsQuestion(shard=number, subjects=[subject])]
        )
        response = await response_of(
            leader, self._links.to(leader).settings.ReadSettings(request, timeout=CALL_SECONDS)
        )
        if not response.shards:
            raise Unavailable(f"shard {number}: the leader changed; retry")
        return decode_settings(response.shards[0].rows[0])

    async def ask(
        self, trials: Sequence[pb.FilterTrial], need: RequiredShards
    ) -> tuple[list[pb.FilterResult], bool]:
        """Returns the result of each trial over all shards, and whether some did not respond."""

        async def ask_leader(leader: str, shards: list[int]) -> pb.TryFiltersResponse:
            request = pb.TryFiltersRequest(
                shards=shards, trials=trials, exact=need is not RequiredShards.PART
            )
            if leader == self._shards.own:
                return await self.respond(request)
            return await response_of(
                leader, self._links.to(leader).settings.TryFilters(request, timeout=CALL_SECONDS)
            )

        parts, missing = await self._shards.ask_each(ask_leader, need)
        totals = [pb.FilterResult() for _ in trials]
        for part in parts:
            for total, result in zip(totals, part.results, strict=True):
                total.waiting += result.waiting
                total.examined += result.examined
                total.removed += result.removed
                # `BacklogChanges.sparing` takes this as the time up to which the old filter still
                # applies. If it were 0 or too early, the new filter would delete waiting messages.
                total.end_ms = max(total.end_ms, result.end_ms)
        return totals, bool(missing)

    async def respond(self, request: pb.TryFiltersRequest) -> pb.TryFiltersResponse:
        """Runs trials in some shards. Raises Unavailable unless this process leads them all."""
        led = [self._shards.led_here(number) for number in dict.fromkeys(request.shards)]
        # The barrier makes sure that the counts include every message whose producer has a receipt.
        # The same goes for `end_ms`, which protects those messages from the new filter.
        if request.exact:
            await asyncio.gather(*(leader.barrier() for leader in led))
        response = pb.TryFiltersResponse(results=[pb.FilterResult() for _ in request.trials])
        positions = {Subject(trial.subject): i for i, trial in enumerate(request.trials)}
        to_read: list[tuple[Leader, int]] = []
        for leader in led:
            async with self._shards.page():
                # The term may have ended during the wait, in which case this raises.
                state = self._shards.led_here(leader.number).state
                for subject, waiting in state.messages_of(list(positions)).items():
                    i = positions[subject]
                    result = response.results[i]
                    # `BacklogChanges.check` tries a filter only for a tenant with waiting
                    # messages. With 0 here, a dry run would not warn that the change deletes any.
                    result.waiting += waiting
                    # All messages that wait now were stored before this time. See `ask` for what
                    # depends on it.
                    result.end_ms = max(result.end_ms, state.now_ms + 1)
                    if request.trials[i].filter:
                        to_read.append((leader, i))
        if to_read:
            reader = _Reader(self._context)
            await self._shards.scan_for(
                (
                    step
                    for leader, i in to_read
                    for step in reader.steps(leader, request.trials[i], response.results[i])
                ),
                TRIAL_SECONDS,
            )
        return response


class _Reader:
    """Runs filters over waiting messages, within limits that all trials of one call share."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._messages_left, self._queues_left = MESSAGES_MAX, QUEUES_MAX

    def steps(
        self, leader: Leader, trial: pb.FilterTrial, result: pb.FilterResult
    ) -> Iterator[None]:
        """Runs a trial on its tenant's messages in one shard, and adds the counts to `result`. It
        yields after each message, so that other work can run."""
        current_settings = decode_settings(trial.row)
        subject = Subject(trial.subject)
        own_prefix = prefix_of(subject)
        destination = destination_of(subject)
        owner = tenant_of(owner_subject(self._context.policy(destination), subject))
        for prefix in (own_prefix, *leader.holding.prefixes(destination, owner, None)):
            for name, stored in self._messages(leader, prefix):
                queues, body = [name], stored.body
                if prefix != own_prefix:
                    # A held message counts for the copies that it is going to have at this subject.
                    held = decode_outbox_record(body)
                    queues = [
                        copy
                        for copy in names_of_copies(held.targets, held.tenant_and_key)
                        if copy.startswith(own_prefix)
                    ]
                    body = held.body
                for queue in queues:
                    # `BacklogChanges.check` warns that every waiting message which was not
                    # examined may be deleted, too.
                    result.examined += 1
                    result.removed += _is_removed(
                        current_settings,
                        trial.filter,
                        queue,
                        stored.enqueue_ms,
                        Message.FromString(body),
                    )
                yield

    def _messages(self, leader: Leader, prefix: bytes) -> Iterator[tuple[QueueName, Stored]]:
        """Yields the first messages of the queues whose names have a prefix, each with that
        name."""
        start = b""
        while leader.leading and (names := leader.state.queue_names(prefix, start, NAMES_PAGE)):
            for name in names:
                if self._messages_left <= 0 or self._queues_left <= 0 or not leader.leading:
                    return
                self._queues_left -= 1
                if (queue := leader.state.peek(name)) is not None:
                    messages = leader.state.first_messages(
                        queue, min(QUEUE_MESSAGES_MAX, self._messages_left), QUEUE_BYTES_MAX
                    )
                    self._messages_left -= len(messages)
                    yield from ((name, message) for message in messages)
            start = just_after(names[-1])


def _is_removed(
    present: TenantSettings, new_filter: str, queue: QueueName, enqueue_ms: int, message: Message
) -> bool:
    """Returns whether a waiting message would be delivered now, and not under the new filter."""
    _, tenant, key = decode_queue(queue)

    def passes(text: str) -> bool:
        if not text:
            return True
        with suppress(FilterError):
            test = compile_filter(text)
            return test.matches(
                message.headers, tenant, key, message.id, name_for(test, message, key)
            )
        return False

    # A message is also delivered if it passes an earlier filter that still covers its time.
    return not passes(new_filter) and (
        passes(present.filter)
        or any(passes(earlier.filter) for earlier in present.earlier if enqueue_ms < earlier.end_ms)
    )

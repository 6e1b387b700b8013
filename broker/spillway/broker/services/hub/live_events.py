"""Serves AdminService.ListLiveEvents: shows a sample of the events that a tenant is sending.

Leaders return all that they have sampled (`live_polls`). Only this module hides the sources,
targets, events and payloads that the caller may not see.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from spillway.broker.core import drops
from spillway.broker.core.access import READ, RESEND
from spillway.broker.core.hub.live_samples import EVENTS_MAX, SampledEvent
from spillway.broker.core.queue_names import decode_target, encode_subject
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.services.auth.access import require_somewhere, restricted, visible
from spillway.broker.services.auth.audit import note
from spillway.broker.services.diagnosis.withheld_names import (
    UNFILTERED,
    Paths,
    paths_of,
    subscribable_paths_of,
)
from spillway.broker.services.hub.live_polls import (
    LivePolls,
    Positions,
    decode_cursor,
    encode_cursor,
)
from spillway.broker.services.hub.missed_targets import READ_SECONDS
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.contract.endpoints import split_endpoint
from spillway.contract.filters import FilterError, compile_filter
from spillway.contract.uids import uid
from spillway.v1 import source_pb2 as pb
from spillway.v1.counts_pb2 import DropReason
from spillway.v1.message_pb2 import Message

RESPONSE_BYTES = 1 << 20
DISABLED = "The subscription to this destination is disabled."
SENTENCES = {
    drops.NOT_CHOSEN: "The event is not among those that are chosen for this destination.",
    drops.FILTER: "The destination's filter dropped the event.",
    drops.FILTER_ERROR: "The destination's filter failed on the event.",
    drops.CONSENT: "The user has not given the consent that this destination needs.",
    drops.OPT_OUT: "The event's `integrations` field opts out of this destination.",
    drops.OVER_QUOTA: "The event did not fit the destination's storage quota or size limit.",
}


class _Source(NamedTuple):
    """Has what all of a tenant's events to one route or destination have in common."""

    paths: Paths = UNFILTERED
    disabled: tuple[str, ...] = ()  # the names of its disabled subscriptions
    # The caller may see the content of an event that passes one of these, even without a copy.
    content_paths: Paths = UNFILTERED


class LiveEvents:
    """Merges the samples of all leaders for one caller."""

    def __init__(
        self, context: Context, meta: MetaRuntime, shards: ShardLeaders, settings: TenantCache
    ) -> None:
        self._meta = meta
        self._settings = settings
        self._sliced = shards.sliced
        self._polls = LivePolls(context, shards)
        self.ListLiveEventsHere = self._polls.ListLiveEventsHere

    async def ListLiveEvents(
        self, request: pb.ListLiveEventsRequest, context: Any
    ) -> pb.ListLiveEventsResponse:
        """See admin_service.proto."""
        tenant = request.tenant
        check_name("tenant", tenant, empty=True)
        require_somewhere(READ, tenant)
        before = decode_cursor(Positions, request.cursor) if request.cursor else {}

        excerpts, missing = await self._polls.gather(tenant, current().account, before)
        positions = {process: excerpt.position for process, excerpt in excerpts.items()}
        response = pb.ListLiveEventsResponse(
            # A process that is silent now must not repeat its events later.
            cursor=encode_cursor(before | positions if missing else positions),
            shards_missing=missing,
            routes_hidden=not request.cursor and await self._hides_routes(tenant),
        )
        has_new_leader = bool(before) and not positions.keys() <= before.keys()
        has_lost_leader = not missing and not before.keys() <= positions.keys()
        response.left_out = has_new_leader or has_lost_leader
        events: list[SampledEvent] = []
        async for excerpt in self._sliced(excerpts.values()):
            events += [
                event for event in excerpt.events if visible(event.source, READ, event.tenant)
            ]
            response.left_out |= excerpt.interrupted or any(
                visible(source, READ, tenant) for source in excerpt.left_out_sources
            )
        await self._fill(response, tenant, events)
        # The note also makes `AuthorizationGuard` withhold payloads from a token that may have been
        # revoked.
        if shown := {event.source for event in response.events if event.HasField("message")}:
            note(payloads_of=sorted(shown))
        return response

    async def _hides_routes(self, tenant: str) -> bool:
        """Returns whether the caller may read a destination, but no route that leads there."""
        directory, shown, hidden = self._meta.directory, set[str](), set[str]()
        async for source in self._sliced(directory.entry_routes() if restricted(READ) else ()):
            if source in directory.routes:
                (shown if visible(source, READ, tenant) else hidden).update(
                    directory.ends_of(source)
                )
        return any([visible(name, READ, tenant) async for name in self._sliced(hidden - shown)])

    async def _fill(
        self, response: pb.ListLiveEventsResponse, tenant: str, events: list[SampledEvent]
    ) -> None:
        """Adds as many events as fit, except those that an operator's filter withholds."""
        events.sort(key=lambda event: event.stored_ms)
        sources: dict[str, _Source] = {}
        room = RESPONSE_BYTES
        async for count, event in self._sliced(enumerate(events)):
            if count >= EVENTS_MAX or room <= 0:
                response.left_out = True
                return
            if event.source not in sources:
                sources[event.source] = await self._source(event.source, tenant)
            source = sources[event.source]
            message = Message.FromString(event.message)
            if await self._passes_any(source.paths, event, message):
                shown = message if await self._shows_content(source, event, message) else None
                response.events.append(_event_proto(event, message.id, shown, source))
                room -= event.size

    async def _shows_content(self, source: _Source, event: SampledEvent, message: Message) -> bool:
        """Tokens name a route's source in order to subscribe. That alone must not reveal payloads
        that they could not read at any of its targets."""
        if event.too_large or not visible(event.source, RESEND, event.tenant):
            return False
        copies = (decode_target(target.name) for target in event.targets if not target.reason)
        if any(
            visible(destination, RESEND, event.tenant + suffix) for destination, suffix in copies
        ):
            return True
        return await self._passes_any(source.content_paths, event, message)

    async def _passes_any(self, paths: Paths, event: SampledEvent, message: Message) -> bool:
        async for filters in self._sliced(paths):
            if _passes(filters, event, message):
                return True
        return False

    async def _source(self, name: str, tenant: str) -> _Source:
        directory = self._meta.directory
        if name not in directory.routes:
            # If the route was deleted, it is no longer known what its filters withheld.
            return _Source(UNFILTERED if name in directory.destinations else frozenset())
        paths = paths_of(directory, name, tenant, restricted(READ))
        content_paths = UNFILTERED
        if (permissions := restricted(RESEND)) and not current().may_issue_keys(name, tenant):
            content_paths = subscribable_paths_of(directory, name, tenant, permissions)
        subjects = {
            encode_subject(route.source, tenant)
            for route in directory.routes_from(directory.routes[name])
            if any(target.by_subscription for target in route.targets)
        }
        lookup = self._settings.read(subjects)
        await lookup.wait(READ_SECONDS)
        disabled = {
            subscription.target
            for subject in subjects
            if (settings := lookup.settings(subject))
            for subscription in settings.subscriptions
            if subscription.disabled
        }
        return _Source(paths, tuple(disabled), content_paths)


def _passes(filters: tuple[str, ...], event: SampledEvent, message: Message) -> bool:
    try:
        return all(
            compile_filter(text).matches(dict(message.headers), event.tenant, event.key, message.id)
            for text in filters
        )
    except FilterError:
        return False


def _event_proto(
    event: SampledEvent, message_id: str, content: Message | None, source: _Source
) -> pb.LiveEvent:
    proto = pb.LiveEvent(
        source=event.source,
        key=event.key,
        message_id=message_id,
        event_name=event.name,
        shard=event.shard,
        sequence=event.sequence,
        payload_bytes=event.payload_bytes,
        too_large=event.too_large,
        message=content,
    )
    proto.time.FromMilliseconds(event.stored_ms)

    targets = {split_endpoint(name): pb.LiveTarget(sentence=DISABLED) for name in source.disabled}
    for name, reason, sequence in event.targets:
        search_id = message_id or (uid(event.shard, sequence, "") if sequence else "")
        targets[decode_target(name)] = (
            pb.LiveTarget(reason=DropReason.ValueType(reason), sentence=SENTENCES.get(reason, ""))
            if reason
            else pb.LiveTarget(copied=True, search_id=search_id)
        )
    for (destination, suffix), target in sorted(targets.items()):
        target.destination, target.tenant = destination, event.tenant + suffix
        if visible(destination, READ, target.tenant):
            proto.targets.append(target)
    return proto

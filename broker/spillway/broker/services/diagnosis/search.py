"""Serves AdminService.SearchMessages: finds the copies of a message by its id.

A page is made in two phases, and in both all leaders work at once (`search_leader`). First they
sweep (scan) their shards for a short time, and name the copies that they find. Then each copy is
described as it is now: its state and its last record by the leader of its shard, and its attempts
by the leader of its tenant's home shard. So a result is complete, wherever the copy was found.

The copies of an event have the same tenant and key. If an unfinished sweep has found one, a sweep
for that user finds the rest. It is quick, as it reads only that user's rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from spillway.broker.core.access import ANY, READ, Permissions, Scope
from spillway.broker.core.queue_names import encode_destination
from spillway.broker.errors import RequestError
from spillway.broker.runtime.peers.all_leaders import RETRY_SECONDS, RequiredShards
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.runtime.process.context import Context
from spillway.broker.services.auth.access import denied
from spillway.broker.services.auth.audit import note
from spillway.broker.services.diagnosis.copy_verdicts import judge
from spillway.broker.services.diagnosis.explain import Explainer
from spillway.broker.services.diagnosis.found import STORED
from spillway.broker.services.diagnosis.search_criteria import SearchCriteria
from spillway.broker.services.diagnosis.search_leader import PAYLOAD_BYTES, LeaderSearch
from spillway.broker.services.diagnosis.search_token import (
    DONE,
    USERS_MAX,
    Copy,
    Cursor,
    Order,
    Report,
    SweepProgress,
    cursor_of,
    decode_token,
    encode_token,
)
from spillway.broker.services.diagnosis.unfound_events import (
    SUPPRESSED,
    GetErasures,
    verdict_on_unfound,
)
from spillway.broker.services.rpc.fields import check_destination, check_name
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.readable_destinations import destinations_of
from spillway.broker.services.rpc.shard_leaders import ShardLeaders, copy_with
from spillway.contract.endpoints import owner_of
from spillway.contract.hashing import shard_of_tenant
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import deliveries_pb2
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, OUTCOME_HOLD

# The time for the two phases of a page. Together they take a tenth of a second.
SWEEP_SECONDS, DESCRIBE_SECONDS = 0.085, 0.015
# A page has at most this many copies.
COPIES_MAX = 64
# The copies of a page share this much room for their attempts.
ATTEMPTS_BYTES = 512 << 10
# Each leader may leave one shard half done, which puts a row's key into the page token. To keep the
# token small, no more than this many leaders sweep at once.
HALF_DONE_MAX = 16
# The outcomes in the delivery log that decide the fate of a copy.
_FINAL_FATES = {
    deliveries_pb2.DELIVERY_OUTCOME_DELIVERED: pb.MESSAGE_FATE_DELIVERED,
    deliveries_pb2.DELIVERY_OUTCOME_SKIPPED: pb.MESSAGE_FATE_SKIPPED,
    deliveries_pb2.DELIVERY_OUTCOME_DISCARDED: pb.MESSAGE_FATE_DISCARDED,
}


class LeaderResult(NamedTuple):
    """Holds what a leader has done for some shards."""

    shards: list[int]
    response: pb.SearchMessagesResponse
    report: Report


class MissingCopies(Protocol):
    """Says which of a tenant's destinations have no copy of an event, and why. It returns only
    those that the permissions let the caller read."""

    async def of(
        self,
        request: pb.SearchMessagesRequest,
        copies: Iterable[pb.FoundMessage],
        permissions: Permissions | None,
    ) -> list[pb.MissedTarget]:
        """Returns the destinations that are missing among some copies."""

    async def without_copies(
        self, request: pb.SearchMessagesRequest, permissions: Permissions | None
    ) -> list[pb.MissedTarget]:
        """Returns the destinations that may have an event of which no copy was found."""


class MessageIdSearch:
    """Serves `SearchMessages` to clients, and `SearchMessagesHere` to the node that a client has
    asked."""

    def __init__(
        self,
        context: Context,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        explain: Explainer,
        missed: MissingCopies,
        settings: TenantCache,
        get_erasures: GetErasures,
    ) -> None:
        self.settings = settings
        self.get_erasures = get_erasures
        self.context = context
        self.shards = shards
        self._meta_leader = meta_leader
        self._explain = explain
        self._missed = missed

    async def SearchMessages(
        self, request: pb.SearchMessagesRequest, context: Any
    ) -> pb.SearchMessagesResponse:
        """See admin_service.proto."""
        await self._check(request)
        cursor = cursor_of(request.page_token, self.shards.count)
        page = Page(self, request, cursor)
        await page.sweep()
        response = await page.finish()
        # The cursor has the users whose copies were on earlier pages.
        found_nothing = not (response.next_page_token or response.messages or cursor.users)
        if found_nothing:
            response.verdict.CopyFrom(
                await verdict_on_unfound(request, not response.shards_missing, self.get_erasures)
            )
        if (
            not request.destination
            or request.destination in self._meta_leader.meta.directory.routes
        ):
            permissions = current().permissions
            response.missed.extend(await self._missed.of(request, response.messages, permissions))
            # A customer cannot see the archive's copy of an event that went only to its warehouse.
            if (
                found_nothing
                and request.HasField("tenant")
                and response.verdict.state != SUPPRESSED
            ):
                response.missed.extend(await self._missed.without_copies(request, permissions))
        # The audit log records whose payloads the caller has read. The note also makes
        # `AuthorizationGuard` withhold them from a token that may have been revoked.
        if shown := sorted(
            {copy.destination for copy in response.messages if copy.HasField("message")}
        ):
            note(message_id=request.message_id, payloads_of=shown)
        return response

    async def _check(self, request: pb.SearchMessagesRequest) -> None:
        """Raises RequestError, PermissionDenied, NotFound or Unavailable."""
        check_name("message_id", request.message_id)
        check_name("tenant", request.tenant, empty=True)
        check_name("key", request.key, empty=True)
        # `SearchCriteria` can narrow its spans to an ordering key only within a tenant.
        if request.HasField("key") and not request.HasField("tenant"):
            raise RequestError("tenant", "is required when an ordering key is given")
        if name := request.destination:
            check_destination("destination", name)

        meta, caller = self._meta_leader.meta, current()
        if (permissions := caller.permissions) is not None:
            covered = await destinations_of(
                self.shards.spare_time, meta.directory, name, permissions
            )
            if name and permissions.touches(name, READ):
                covered.append(name)
            allowed = covered
            if request.HasField("tenant"):
                allowed = await self.shards.spare_time.select(
                    covered,
                    lambda destination: permissions.allows(READ, destination, request.tenant),
                )
            if (name or covered) and not allowed:
                raise denied(
                    caller,
                    "read or admin",
                    name or ANY,
                    request.tenant if request.HasField("tenant") else ANY,
                )
        # This is called only to raise NotFound. It comes after the check of scopes, so that a
        # caller cannot find out which other names exist.
        if name:
            await self._meta_leader.destination_or_route("destination", name)

    async def SearchMessagesHere(
        self, request: pb.SearchMessagesRequest, local: LocalShards
    ) -> pb.SearchMessagesResponse:
        """Carries out an Order, which is encoded in the request's page token. The response's page
        token has the Report."""
        order = decode_token(Order, request.page_token)
        directory = self._meta_leader.meta.directory
        # `inform` lets the rebuilt permissions read the directory. Without it, they would cover
        # neither a tenant's additional endpoints nor the destinations that are offered to a portal
        # link.
        permissions = (
            None
            if order.scopes is None
            else directory.inform(Permissions([Scope(*scope) for scope in order.scopes]))
        )
        destinations = await destinations_of(
            self.shards.spare_time, directory, request.destination, permissions
        )
        context, shards = self.context, self.shards
        criteria = SearchCriteria(
            request, destinations, permissions, context.policy, shards.count, order.among
        )
        search = LeaderSearch(context, shards, self._explain, criteria, order)
        await search.run()
        search.response.next_page_token = encode_token(search.report)
        return search.response

    async def ask(
        self, leader_id: str, shards: list[int], request: pb.SearchMessagesRequest, order: Order
    ) -> LeaderResult:
        """Has a leader carry out an order. Raises as `ShardLeaders.ask`."""
        response = await self.shards.ask(
            leader_id,
            shards,
            self.SearchMessagesHere,
            copy_with(request, page_token=encode_token(order)),
        )
        return LeaderResult(shards, response, decode_token(Report, response.next_page_token))


class Page:
    """Makes one page, and moves the cursor on."""

    def __init__(
        self,
        search: MessageIdSearch,
        request: pb.SearchMessagesRequest,
        cursor: Cursor,
        among: Sequence[str] = (),
    ) -> None:
        """A request without a message id comes from `user_search`, as does `among`."""
        self.truncated = False
        self._among = list(among)
        self._ask = search.ask
        self._context = search.context
        self._settings = search.settings
        self._shards = search.shards
        self._request = request
        self._cursor = cursor
        permissions = current().permissions
        # Each order carries these, as other processes do not know the caller. Leaders choose by
        # them which copies and payloads to return, and this node does not check that again.
        self._scopes = (
            None
            if permissions is None
            else [(scope.action, scope.destinations, scope.tenants) for scope in permissions.scopes]
        )
        self._until = self._context.clock.monotonic() + SWEEP_SECONDS
        self._response = pb.SearchMessagesResponse()
        self._missing: set[int] = set()
        self._added: set[Copy] = set()
        self._retried = False

    async def sweep(self) -> None:
        """Adds copies to the cursor, unless it has some left from the last page."""
        cursor = self._cursor
        if not cursor.copies:
            while len(cursor.copies) < COPIES_MAX and (
                cursor.sweeps or cursor.progress.unfinished_shards()
            ):
                await (self._sweep_for_user() if cursor.sweeps else self._sweep_for_all())
                if self._context.clock.monotonic() >= self._until:
                    break

    async def finish(self) -> pb.SearchMessagesResponse:
        """Returns the page, which describes the cursor's first copies."""
        cursor, response = self._cursor, self._response
        await self._describe()
        await judge(response.messages, self._settings)

        unfinished = bool(cursor.progress.unfinished_shards())
        # The client library and the console may stop paging at the first event that they find. This
        # makes them go on until they have all its copies.
        response.copies_follow = bool(cursor.copies or cursor.sweeps) or (
            unfinished and self._request.HasField("key")
        )
        response.next_page_token = (
            encode_token(cursor) if unfinished or response.copies_follow else ""
        )
        response.shards_missing.extend(sorted(self._missing))
        return response

    # Which copies there are

    async def _sweep_for_all(self) -> None:
        """Continues the main sweep, and plans a sweep for each new user that it finds."""
        cursor, request = self._cursor, self._request
        follows_users = not request.HasField("key") and len(cursor.users) < USERS_MAX
        any_tenant = not request.HasField("tenant")
        # A broad search that needs more than one page may be long, so it rests while the process is
        # busy.
        patient = bool(request.page_token) and not (request.HasField("key") and request.message_id)
        found = await self._sweep(request, cursor.progress, patient)
        # These users have had a sweep of their own, so their copies would be listed twice.
        known = set(cursor.users)
        for copy in found:
            owner = (
                owner_of(self._context.policy(encode_destination(copy.destination)), copy.tenant)
                if any_tenant
                else request.tenant
            )
            if (user := (owner, copy.key)) not in known:
                self._add(copy)
                if (
                    follows_users
                    and user not in cursor.users
                    and len(cursor.users) < USERS_MAX
                    and cursor.progress.unfinished_shards()
                ):
                    # `search_token.cursor_of` refuses a token with more sweeps than users, or with
                    # more than USERS_MAX of them.
                    cursor.users.append(user)
                    cursor.sweeps.append(SweepProgress(bytearray(self._shards.count)))

    async def _sweep_for_user(self) -> None:
        """Continues the oldest unfinished sweep for a single user."""
        cursor = self._cursor
        # `sweeps` belongs to the last items of `users`.
        tenant, key = cursor.users[-len(cursor.sweeps)]
        for copy in await self._sweep(
            copy_with(self._request, tenant=tenant, key=key), cursor.sweeps[0], patient=False
        ):
            self._add(copy)
        if not cursor.sweeps[0].unfinished_shards():
            del cursor.sweeps[0]

    def _add(self, copy: Copy) -> None:
        if copy not in self._added:
            self._added.add(copy)
            self._cursor.copies.append(copy)

    async def _sweep(
        self, request: pb.SearchMessagesRequest, progress: SweepProgress, patient: bool
    ) -> list[Copy]:
        """Lets the leaders go on with a sweep, and returns the copies that they find. A shard
        without a leader waits until the others are done."""
        # The shards without a reachable leader are under None.
        shards_by_leader: dict[str | None, list[int]] = {}
        for number in progress.unfinished_shards():
            shards_by_leader.setdefault(self._shards.leaders.in_touch(number), []).append(number)
        leaders = [leader_id for leader_id in shards_by_leader if leader_id is not None]
        begun = [
            leader_id
            for leader_id in leaders
            if not progress.starts.keys().isdisjoint(shards_by_leader[leader_id])
        ]
        not_begun = [leader_id for leader_id in leaders if leader_id not in begun]
        leaders = begun + not_begun[: max(0, HALF_DONE_MAX - len(progress.starts))]

        async def ask(leader_id: str, shards: list[int]) -> LeaderResult:
            seconds = self._until - self._context.clock.monotonic()
            so_far = SweepProgress(bytearray(progress.stages), dict(progress.starts))
            return await self._ask(
                leader_id,
                shards,
                request,
                Order(
                    self._scopes, seconds, COPIES_MAX, patient, shards, so_far, among=self._among
                ),
            )

        results, missing = await self._shards.ask_each(
            ask,
            RequiredShards.PART,
            [
                number
                for leader_id in (None, *leaders)
                for number in shards_by_leader.get(leader_id, ())
            ],
        )
        if not results:
            await self._give_up(progress, missing, may_have_moved=bool(leaders))

        found: list[Copy] = []
        for shards, response, report in results:
            if (new_progress := report.progress) is None or (
                found and len(found) + len(report.copies) > COPIES_MAX
            ):
                # The page has no room for these copies. Their shards' progress is not noted, so the
                # next sweep finds them again.
                continue
            found += report.copies
            self.truncated |= report.truncated
            self._response.searched += response.searched
            for number in shards:
                progress.set(
                    number, new_progress.stages[number - 1], new_progress.starts.get(number, b"")
                )
        return found

    async def _give_up(
        self, progress: SweepProgress, numbers: list[int], may_have_moved: bool
    ) -> None:
        """Reports shards as missing, and marks them as done, so that the search ends without them.

        If their leaders may just have changed, it first lets the page try once more.
        """
        if may_have_moved and not self._retried:
            self._retried = True
            await asyncio.sleep(RETRY_SECONDS)
            self._until = self._context.clock.monotonic() + SWEEP_SECONDS
            return
        self._missing.update(numbers)
        for number in numbers:
            progress.set(number, DONE)
        # Only a forged token has starts for no unfinished shard. They would use up HALF_DONE_MAX
        # for ever, so that no leader is asked.
        if not numbers:
            progress.starts.clear()

    # What has become of them

    async def _describe(self) -> None:
        """Moves copies from the cursor to the page, with all that the leaders know of them."""
        cursor, shard_count = self._cursor, self._shards.count
        copies, later = cursor.copies[:COPIES_MAX], cursor.copies[COPIES_MAX:]
        # A copy's attempts are stored in its tenant's home shard, which may not be the copy's
        # shard.
        homes = {copy: shard_of_tenant(copy.subject, shard_count) for copy in copies}

        async def ask(leader_id: str, shards: list[int]) -> LeaderResult:
            return await self._ask(
                leader_id,
                shards,
                self._request,
                Order(
                    self._scopes,
                    DESCRIBE_SECONDS,
                    ATTEMPTS_BYTES // len(copies),
                    copies=[copy for copy in copies if copy.shard in shards],
                    attempted=[copy for copy in copies if homes[copy] in shards],
                ),
            )

        results, missing = await self._shards.ask_each(
            ask, RequiredShards.PART, sorted({*(copy.shard for copy in copies), *homes.values()})
        )
        # The state, the attempts and the last record of a copy arrive separately, and are merged
        # here.
        descriptions = {copy: pb.FoundMessage() for copy in copies}
        undescribed = {copy for result in results for copy in result.report.copies}
        for part in (part for result in results for part in result.response.messages):
            descriptions[
                Copy(part.destination, part.tenant, part.key, part.shard, part.sequence)
            ].MergeFrom(part)

        size, cursor.copies = 0, []
        async for copy, description in self._shards.sliced(descriptions.items()):
            if copy in undescribed or size >= PAYLOAD_BYTES:
                cursor.copies.append(copy)
            elif description.fate or description.attempts or description.HasField("delivery"):
                self._response.messages.append(
                    _finished(description, shard_missing=copy.shard in missing)
                )
                size += description.message.ByteSize()
        cursor.copies += later
        self._missing.update(missing)


def _finished(description: pb.FoundMessage, shard_missing: bool) -> pb.FoundMessage:
    """Concludes from the log and the attempts what became of a copy that has left its queue."""
    last = description.delivery
    description.fate = _FINAL_FATES.get(last.outcome, description.fate)
    description.event_name = description.event_name or last.event_name
    if not description.fate and shard_missing:
        # Even after a successful attempt, the acknowledgement may not have reached the shard.
        description.fate = pb.MESSAGE_FATE_NO_QUORUM
    elif not description.fate:
        delivered = any(attempt.outcome == OUTCOME_ACK for attempt in description.attempts)
        description.fate = pb.MESSAGE_FATE_DELIVERED if delivered else pb.MESSAGE_FATE_GONE
    if description.fate not in STORED:
        # The attempt that delivered the copy is not a failed one.
        logged = last.attempts - (last.outcome == deliveries_pb2.DELIVERY_OUTCOME_DELIVERED)
        failed = [
            one for one in description.attempts if one.outcome not in (OUTCOME_ACK, OUTCOME_HOLD)
        ]
        description.failed_attempts = max(logged, len(failed))
    return description

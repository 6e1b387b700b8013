"""Searches one shard's rows for the messages with an id, for SearchMessages. Pure.

Rows are not sorted by id, so this is a scan, which three things narrow. `SearchCriteria` turns the
request and the caller's scopes into spans of keys. The leader's `IdIndex` rules out most of those.
Of the remaining rows, only those are parsed that contain the id's bytes.

`search_leader` takes a `Sweep` through the stages that `search_token` lists. A message keeps its
row until it is gone, and one without a row is in memory. So each stage reads memory first, and the
index and the store after that: a checkpoint in between then hides nothing. What it finds may be
gone by now, as rows are deleted only with the next checkpoint.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import NamedTuple

from spillway.broker.core import outbox, rows
from spillway.broker.core.access import ANY, READ, Pattern, Permissions
from spillway.broker.core.bounds import NUMBER_MAX
from spillway.broker.core.directory.colocation import Colocation
from spillway.broker.core.policy import Policy, endpoints_of, owner_of
from spillway.broker.core.queue_names import (
    INTERNAL_DESTINATION,
    OUTBOX,
    DestinationName,
    QueueName,
    Subject,
    as_unnumbered,
    decode_queue,
    decode_target,
    destination_of,
    encode_destination,
    encode_subject,
    is_holding,
    is_internal,
    join_queue,
    join_subject,
    just_after,
    prefix_of,
    queue_at,
    tenant_of,
    without_endpoint,
)
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.deliveries.reading import LAST_OWNER
from spillway.broker.runtime.replica.id_index import IdIndex
from spillway.broker.services.diagnosis import search_token as stages
from spillway.broker.services.diagnosis.search_log import LogSearch
from spillway.broker.services.diagnosis.search_token import Copy
from spillway.contract.hashing import shard_of_tenant
from spillway.contract.limits import NAME_BYTES_MAX
from spillway.contract.uids import UID
from spillway.primitives.chunks import chunks
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import Attempt
from spillway.v1.message_pb2 import Message

# Other work can run only between steps, so these limits keep a step short. It reads STEP_BYTES, and
# each row counts as ROW_BYTES more than its value.
STEP_BYTES, ROW_BYTES = 128 << 10, 1 << 10
# One step plans or tests this many spans.
STEP_SPANS = 64
# One step finds the spans for this many ranges of the index.
STEP_RANGES = 16
# The kind of rows that each stage reads.
_KINDS = {
    stages.OUTBOX: rows.MESSAGE,
    stages.ATTEMPTS: rows.ATTEMPTS,
    stages.DEAD: rows.DEAD,
    stages.QUEUES: rows.MESSAGE,
    stages.DEAD_AGAIN: rows.DEAD,
    stages.RETAINED: rows.RETAINED,
    stages.ATTEMPTS_AGAIN: rows.ATTEMPTS,
}

Row = tuple[bytes, bytes]
# The first key of a range, and the key before which it ends.
Range = tuple[bytes, bytes]


class Place(NamedTuple):
    """The shard and sequence in a uid. Both are 0 if the id that is searched for is no uid."""

    shard: int
    sequence: int


class Span(NamedTuple):
    """The rows whose keys have a common prefix behind their first byte, which is the kind of
    row."""

    prefix: bytes
    destination: DestinationName
    # This is empty unless all the rows are of one tenant.
    subject: Subject = Subject(b"")
    # Some rows may be of tenants that are not wanted, so each one must be checked.
    mixed: bool = False


class SearchCriteria:
    """Says which messages a request asks for, as far as its caller may see them, and where they can
    be."""

    def __init__(
        self,
        request: pb.SearchMessagesRequest,
        destinations: Iterable[str],
        permissions: Permissions | None,
        policy: Callable[[DestinationName], Policy],
        shards: int,
        colocation: Colocation,
    ) -> None:
        self._colocation = colocation
        self.message_id = request.message_id
        self.tenant = request.tenant if request.HasField("tenant") else None
        self.key = request.key if request.HasField("key") else None
        self.shards = shards
        uid_match = UID.fullmatch(request.message_id)
        self.place = Place(int(uid_match[1]), int(uid_match[2])) if uid_match else Place(0, 0)
        """The shard and sequence that the id may stand for."""
        # A uid's optional last part distinguishes messages of different clusters that have the same
        # shard and sequence.
        self._tag = uid_match[3] if uid_match else None
        # The id's length and bytes, without protobuf's field tag. An encoded Message and an encoded
        # Attempt both contain this, so a row without it need not be parsed.
        self.needle = Message(id=request.message_id).SerializeToString()[1:]
        self.tenants: set[str] = set()
        """The tenants whose messages are wanted, after `plan`; empty for all."""
        self.indexed = True
        """Whether the index may be asked. Unless the caller sees everything, it must be asked about
        named tenants."""
        self._sees_all = permissions is None or permissions.everything[READ]
        self._destinations = dict.fromkeys(destinations)
        self._permissions = permissions
        self._policy = policy
        self._everything = not request.destination and self.tenant is None and self._sees_all
        # The spans by shard. Those under 0 apply to every shard.
        self._messages: defaultdict[int, list[Span]] = defaultdict(list)
        self._attempts: defaultdict[int, list[Span]] = defaultdict(list)

    def covers(self, destination: str, tenant: str, key: str | None = None) -> bool:
        """Returns whether messages of a tenant, or of a queue, are wanted.

        This is the search's check of permissions, also for `search_log` and `search_leader`. The
        node that the client has asked does not filter the copies again.
        """
        return (
            destination in self._destinations
            and (key is None or self.key in (None, key))
            and (
                self.tenant in (None, tenant)
                or self.tenant == owner_of(self._policy(encode_destination(destination)), tenant)
            )
            and (self._permissions is None or self._permissions.allows(READ, destination, tenant))
        )

    def searches(self, destination: str) -> bool:
        """Returns whether `covers` may be true for some tenant of a destination."""
        return destination in self._destinations

    def check_tag(self, shard: int, state: Shard) -> None:
        """Forgets the place if the id is the uid of another cluster's message. Call it before a
        shard is searched."""
        if (
            self._tag
            and shard == self.place.shard
            and state.uid_tags.of(self.place.sequence) != self._tag
        ):
            self.place = Place(0, 0)

    def logged(self, shard: int, state: Shard, now_ms: int) -> LogSearch:
        """Returns what reads the wanted records of a shard's delivery log."""
        return LogSearch(shard, state, self.covers, self._policy, now_ms)

    def sequence_in(self, shard: int) -> int:
        """Returns the sequence that the id may stand for in a shard, or 0."""
        return self.place.sequence if shard == self.place.shard else 0

    def matches_message(self, shard: int, sequence: int, body: bytes) -> bool:
        """Returns whether a message has the id."""
        return (shard, sequence) == self.place or Message.FromString(body).id == self.message_id

    def matches_attempt(self, attempt: Attempt) -> bool:
        """Returns whether an attempt names a message with the id. Attempts are stored unchecked, so
        it may name none at all."""
        # These fields become a `Copy`. If `search_token` refused to decode that, one bad attempt
        # would fail the whole search.
        possible = (
            0 < attempt.shard <= self.shards
            and attempt.sequence <= NUMBER_MAX
            and len(attempt.key) <= NAME_BYTES_MAX
            # The key has no control character.
            and min(attempt.key, default=" ") >= " "
        )
        return possible and (
            (attempt.shard, attempt.sequence) == self.place or attempt.message_id == self.message_id
        )

    def plan(self) -> Generator[None]:
        """Works out the spans, a little with each step."""
        work, messages, attempts = 0, self._messages, self._attempts
        for destination in self._destinations:
            name = encode_destination(destination)
            tenants, prefixes = self._tenants_in(destination, name)
            self.tenants.update(tenants)
            self.indexed &= not prefixes
            # This is a shortcut for the usual case, as each page plans anew.
            if len(tenants) == 1 and not prefixes:
                subject = encode_subject(destination, tenants[0])
                span = Span(prefix_of(subject), name, subject)
                attempts[shard_of_tenant(subject, self.shards)].append(span)
                messages[self._shard_of(span)].append(span)
            elif tenants or prefixes:
                self._add(
                    name,
                    [encode_subject(destination, tenant) for tenant in tenants],
                    [encode_subject(destination, prefix) for prefix in prefixes],
                )
            elif self.tenant is None and self.covers(destination, ANY):
                span = Span(prefix_of(name), name)
                messages[0].append(span)
                attempts[0].append(span)
                self.indexed &= self._sees_all
            work += 1 + len(tenants)
            if work >= STEP_SPANS:
                work = 0
                yield
        # No counter says which destinations have attempts, so this saves a seek for each.
        if self._everything:
            self._attempts[0] = [Span(b"", encode_destination(""))]

    def _shard_of(self, span: Span) -> int:
        """Returns the only shard that can have wanted messages of a tenant, or 0."""
        # During a move, a queue may be in its old shard or in its new one.
        if self.key is None or self._colocation.moves_of(span.destination):
            return 0
        return self._colocation.shard_of(join_queue(span.subject, self.key.encode()), self.shards)

    def owners(self) -> set[str]:
        """Returns the wanted tenants without the suffixes of additional endpoints, as holding
        queues name them. An empty set means all."""
        named = self.tenant is not None or self.indexed
        return (
            {without_endpoint(tenant.encode()).decode() for tenant in self.tenants}
            if named
            else set()
        )

    def spans(self, kind: bytes, shard: int) -> list[Span]:
        """Returns where a shard may have wanted rows of a kind, in the order of their keys."""
        spans = self._attempts if kind == rows.ATTEMPTS else self._messages
        return sorted(spans[0] + spans[shard])

    def _tenants_in(self, destination: str, name: DestinationName) -> tuple[list[str], list[str]]:
        """Returns the names of the wanted tenants, and what the names of further ones begin with.
        Both are empty for all, and for none."""
        if self.tenant is not None:
            names = [self.tenant, *endpoints_of(self._policy(name), self.tenant)]
            if self._permissions is not None:
                names = [
                    tenant
                    for tenant in names
                    if self._permissions.allows(READ, destination, tenant)
                ]
            return names, []
        if self._permissions is None or self._permissions.allows(READ, destination):
            return [], []
        patterns = self._permissions.tenants(READ, destination)
        names = [text for text in patterns if "*" not in text]
        prefixes = [Pattern(text).prefix for text in patterns if "*" in text]
        return names, prefixes

    def _add(
        self, destination: DestinationName, subjects: list[Subject], prefixes: list[bytes]
    ) -> None:
        """Adds the spans of a destination in which several tenants, or prefixes of their names, are
        wanted."""
        for span in _spans(destination, subjects, prefixes):
            self._attempts[
                shard_of_tenant(span.subject, self.shards) if span.subject else 0
            ].append(span)
        # Without a key, every shard has to search. So a tenant's additional endpoints share one
        # span.
        if self.key is None:
            endpoints = [
                subject[: at + 1]
                for subject in subjects
                if (at := subject.rfind(b"#", len(destination))) > 0
            ]
            self._messages[0] += _spans(destination, subjects, prefixes + endpoints)
        else:
            for span in _spans(destination, subjects, []):
                self._messages[self._shard_of(span)].append(span)


def _spans(
    destination: DestinationName, subjects: list[Subject], prefixes: list[bytes]
) -> list[Span]:
    """Returns spans that do not overlap."""
    outer: tuple[bytes, ...] = ()
    for prefix in sorted(prefixes):
        if not prefix.startswith(outer):
            outer += (prefix,)
    return [Span(prefix, destination, mixed=True) for prefix in outer] + [
        Span(prefix_of(subject), destination, subject)
        for subject in subjects
        if not subject.startswith(outer)
    ]


class Sweep:
    """Searches one shard, stage by stage. Entries may be applied between two steps."""

    def __init__(
        self,
        criteria: SearchCriteria,
        number: int,
        state: Shard,
        ids: IdIndex,
        now_ms: int,
        found: dict[Copy, None],
    ) -> None:
        """Adds to `found`. The steps of `criteria.plan` must have been taken."""
        self.searched = 0
        """Rows of wanted tenants that were checked."""
        criteria.check_tag(number, state)
        self._criteria = criteria
        self._number = number
        self._state = state
        self._ids = ids
        self._now_ms = now_ms
        # `search_leader` shares this dictionary among the sweeps of all its shards. It stops them
        # by its size, and reports its keys as the result.
        self._found = found

        # The kind of rows that the present stage reads.
        self._kind = b""
        # A uid's sequence as those rows encode it, or empty if they cannot have it.
        self._sequence = b""
        # The rows of this stage that are only in memory so far, sorted.
        self._unsaved: list[Row] = []
        # The sorted ranges in which the store may have the id.
        self._ranges: list[Range] = []
        # Each destination's count of dead letters made, when this object began to read them. Where
        # it has not changed since, the second pass over dead letters is skipped.
        self._dead_lettered: dict[DestinationName, int] | None = None
        # Whether this object has read the attempts from their start. Then the second pass over them
        # is skipped.
        self._saw_attempts = False

    def steps(self, stage: int, start: bytes) -> Generator[bytes]:
        """Searches one stage from the key `start` on, a little with each step.

        Each step yields the key at which another Sweep could go on, or b"" if the search cannot
        stop here. That key goes to the client in the page token, so it must never name a tenant
        that the caller may not see. Close the generator if you give up: it may have an open
        iterator of the store.
        """
        shard, sequence = self._criteria.place
        self._kind = kind = _KINDS[stage]
        # A stage of attempts begins with the delivery log. A start inside that consists of LOG_IDS,
        # an owner and eight bytes of sequence.
        if kind == rows.ATTEMPTS and start[:1] in (b"", rows.LOG_IDS):
            yield from self._search_log(start[1:-8], int.from_bytes(start[1:][-8:], "big"))
            start = b""
        if shard and kind == rows.ATTEMPTS:
            # Attempts lie in the tenant's home shard, whichever shard the uid names.
            self._sequence = sequence.to_bytes(8, "little")
        elif shard == self._number:
            self._sequence = sequence.to_bytes(8, "big")
        else:
            self._sequence = b""
        spans = yield from self._spans(stage, anew=not start)
        spans = spans[bisect_right(spans, start, key=self._end_of) :]
        if not spans:
            return

        self._unsaved = sorted(self._only_in_memory())
        begin = max(start, kind + (spans[0].subject or spans[0].prefix))
        end = self._end_of(spans[-1])
        # The index knows no sequences, so it cannot help to find a uid.
        if self._sequence or not self._criteria.indexed:
            self._ranges = [(begin, end)]
        else:
            self._ranges = []
            tenants = self._criteria.owners() if stage == stages.OUTBOX else self._criteria.tenants
            for found in self._ids.ranges(self._criteria.message_id, tenants, begin, end):
                self._ranges += found
                yield b""
            spans = yield from self._overlapping(
                spans, [*self._ranges, *((key, just_after(key)) for key, _ in self._unsaved)]
            )

        for at in range(0, len(spans), STEP_SPANS):
            chunk = spans[at : at + STEP_SPANS]
            for span in self._in_use(chunk):
                if kind == rows.ATTEMPTS and span.subject:
                    self.searched += self._search_attempts(span.subject)
                else:
                    yield from self._search_span(span, start)
                yield self._end_of(span)
            yield self._end_of(chunk[-1])

    def _search_log(self, first_owner: bytes, first_sequence: int) -> Iterator[bytes]:
        """Adds the copies from an owner and a sequence on. In place of a row, it yields the owner
        (the hash of the tenant) of a wanted copy and the next sequence."""
        criteria, number = self._criteria, self._number
        logged = criteria.logged(number, self._state, self._now_ms)
        ids = (criteria.message_id, criteria.sequence_in(number))
        owners = logged.owners(
            *ids, criteria.tenants if criteria.owners() else (), first_owner or LAST_OWNER
        )
        for owner in owners:
            for _ in logged.steps(*ids, [owner]):
                yield b""
            copies = [
                copy
                for copy in logged.last
                if owner != first_owner or copy.sequence >= first_sequence
            ]
            # `LogSearch` only adds to `last`, so the next owner would get these copies again.
            logged.last.clear()
            for sequence, same_sequence in groupby(
                sorted(copies, key=attrgetter("sequence")), attrgetter("sequence")
            ):
                self._found.update(dict.fromkeys(same_sequence))
                self.searched += 1
                yield rows.LOG_IDS + owner + (sequence + 1).to_bytes(8, "big")

    def _end_of(self, span: Span) -> bytes:
        return rows.prefix_end(self._kind + span.prefix)

    def _overlapping(
        self, spans: list[Span], ranges: list[Range]
    ) -> Generator[bytes, None, list[Span]]:
        """Returns the spans that may have a row in one of some ranges. A tenant's attempts come
        just before the prefix of its span."""
        overlapping: set[int] = set()
        for count, (start, end) in enumerate(ranges, 1):
            stop = bisect_left(
                spans, end, key=lambda span: self._kind + (span.subject or span.prefix)
            )
            overlapping.update(range(bisect_right(spans, start, key=self._end_of), stop))
            if not count % STEP_RANGES:
                yield b""
        return [spans[at] for at in sorted(overlapping)]

    def _spans(self, stage: int, anew: bool) -> Generator[bytes, None, list[Span]]:
        """Returns the spans of a stage, without those in which counters or an earlier stage show
        that there is nothing. `anew` says that the stage begins at its first row."""
        counters = self._state.counters
        if stage == stages.OUTBOX:
            held = yield from self._holding_spans()
            waiting = counters.get(INTERNAL_DESTINATION)
            return (
                [Span(just_after(OUTBOX), INTERNAL_DESTINATION)]
                if waiting is not None and waiting.messages
                else []
            ) + held
        if stage == stages.ATTEMPTS_AGAIN and self._saw_attempts:
            return []
        if stage == stages.RETAINED and not (keeping := set(self._state.retained.destinations())):
            return []

        spans = self._criteria.spans(self._kind, self._number)
        if self._kind == rows.ATTEMPTS:
            self._saw_attempts = anew
            return spans
        if stage == stages.RETAINED:
            return (yield from _filter_spans(spans, keeping.__contains__))
        if stage == stages.QUEUES:
            return (
                yield from _filter_spans(
                    spans, lambda name: name in counters and counters[name].messages > 0
                )
            )
        before = self._dead_lettered or {}
        dead = {name: counts.dead_lettered for name, counts in counters.items() if counts.dead}
        self._dead_lettered = dead if anew else None
        return (
            yield from _filter_spans(
                spans if dead else [], lambda name: name in dead and dead[name] != before.get(name)
            )
        )

    def _holding_spans(self) -> Generator[bytes, None, list[Span]]:
        """Returns the spans of the holding queues, if any wanted destination has held messages."""
        counters = self._state.counters
        sources = [holding.name for holding in self._state.holdings if holding.messages]
        spans = self._criteria.spans(rows.MESSAGE, self._number) if sources else []
        if not (
            yield from _filter_spans(
                spans, lambda name: name in counters and counters[name].held > 0
            )
        ):
            return []
        subjects = [
            (name, join_subject(name, owner.encode()))
            for owner in self._criteria.owners()
            for name in sources
        ]
        return sorted(
            [Span(prefix_of(subject), name, subject) for name, subject in subjects]
            or [Span(prefix_of(name), name) for name in sources]
        )

    def _in_use(self, spans: list[Span]) -> list[Span]:
        """Leaves out tenants that have no rows. To ask for many at once costs far less than to read
        the rows of each."""
        state, kind = self._state, self._kind
        subjects = [span.subject for span in spans if span.subject]
        if not subjects or kind == rows.ATTEMPTS:
            return spans
        having = (
            state.messages_of(subjects)
            if kind == rows.MESSAGE
            else state.with_dead_letters(subjects)
            if kind == rows.DEAD
            else list(filter(state.retained.may_have, subjects))
        )
        return [span for span in spans if not span.subject or span.subject in having]

    def _search_span(self, span: Span, start: bytes) -> Iterator[bytes]:
        """Reads the rows of a span from `start` on. It yields as `steps` does."""
        criteria = self._criteria
        kind = self._kind
        sequence = self._sequence
        begin, end = kind + span.prefix, self._end_of(span)
        # An ordering key narrows the span to its queue, and to those that follow it directly: the
        # one in the bulk lane, and those of single messages.
        if kind == rows.MESSAGE and span.subject and criteria.key is not None:
            queue = join_queue(span.subject, criteria.key.encode())
            begin = just_after(kind + queue)
            end = rows.prefix_end(kind + as_unnumbered(queue))
        needle = criteria.needle
        mixed = span.mixed
        # The caller learns `searched`, and internal queues may have messages that it must not see.
        is_counted = not is_internal(span.destination)

        start, work = max(start, begin), 0
        while start < end:
            here, start = start, end
            for key, value in self._rows(here, end):
                if mixed:
                    subject = subject_of_row(key)
                    if not criteria.covers(
                        destination_of(subject).decode(), tenant_of(subject).decode()
                    ):
                        # A new scan begins behind all rows of this tenant.
                        start = rows.prefix_end(kind + prefix_of(subject))
                        yield b""
                        break
                self.searched += is_counted
                work += ROW_BYTES + len(value)
                if needle in value or (
                    sequence
                    and (sequence in value if kind == rows.ATTEMPTS else key.endswith(sequence))
                ):
                    self._check_row(key, value)
                    # This ends the step, so that the caller can stop once its page is full.
                    work = STEP_BYTES
                if work >= STEP_BYTES:
                    work = 0
                    yield just_after(key) if self._may_name(span, key, value) else b""

    def _may_name(self, span: Span, key: bytes, value: bytes) -> bool:
        """Returns whether a row's key may go into a page token.

        Holding queues may have messages that the caller must not know of.
        """
        return not is_holding(span.destination) or any(
            self._criteria.covers(*names)
            for names in planned_copies(
                outbox.decode_outbox_record(rows.decode_message(key, value).body)
            )
        )

    def _rows(self, start: bytes, end: bytes) -> Iterable[Row]:
        stored = self._stored(start, end)
        unsaved = self._unsaved[
            bisect_left(self._unsaved, (start,)) : bisect_left(self._unsaved, (end,))
        ]
        return merge(unsaved, stored) if unsaved else stored

    def _stored(self, start: bytes, end: bytes) -> Iterator[Row]:
        for at in range(bisect_right(self._ranges, start, key=itemgetter(1)), len(self._ranges)):
            begin, stop = self._ranges[at]
            if begin >= end:
                return
            yield from self._state.view.scan(max(start, begin), min(end, stop), cached=False)

    def _only_in_memory(self) -> list[Row]:
        """Returns the rows that the next checkpoint will write, as far as they may have the id. A
        checkpoint is due at half a MiB."""
        state = self._state
        needle = self._criteria.needle
        sequence = self._sequence
        if self._kind == rows.MESSAGE:
            number = self._criteria.place.sequence
            return [
                (rows.message_key(queue.key, message.sequence), rows.encode_message(message))
                for queue in state.queues.values()
                if queue.dirty
                for message in queue.front + queue.tail
                if needle in message.body or message.sequence == number
            ]
        changed = state.unsaved_dead_letters() if self._kind == rows.DEAD else state.unsaved_notes()
        return [
            (key, value)
            for key, value in changed
            if value
            and key.startswith(self._kind)
            and (needle in value or (sequence and (sequence in value or key.endswith(sequence))))
        ]

    def _check_row(self, key: bytes, value: bytes) -> None:
        """Parses a row that may have the id, and adds its wanted copies if it does."""
        if self._kind == rows.ATTEMPTS:
            self._search_attempts(Subject(key[1:]))
            return
        if self._kind == rows.MESSAGE:
            # The key has the kind before the queue, and a separator and the sequence behind it.
            queue = QueueName(key[1:-9])
            body = rows.decode_message(key, value).body
        else:
            row = (
                rows.decode_dead(value)
                if self._kind == rows.DEAD
                else rows.decode_row(rows.RetainedRow, value)
            )
            queue, body = row.queue, row.body
        if is_internal(queue):
            record = outbox.decode_outbox_record(body)
            queues, body = planned_copies(record), record.body
        else:
            queues = [decode_queue(queue)]
        sequence = rows.sequence_of(key)
        if self._criteria.matches_message(self._number, sequence, body):
            # The copies of a held message have consecutive sequences, in the order of its targets.
            # `search_leader` finds each copy again by that sequence.
            self._found.update(
                (Copy(*names, self._number, sequence + i * is_holding(queue)), None)
                for i, names in enumerate(queues)
                if self._criteria.covers(*names)
            )

    def _search_attempts(self, subject: Subject) -> bool:
        """Adds the wanted copies that a tenant's attempts name. Returns whether it has any
        attempts."""
        criteria, sequence = self._criteria, self._sequence
        destination, tenant = destination_of(subject).decode(), tenant_of(subject).decode()
        succeeded, failed = self._state.attempts.of(subject, self._now_ms)
        for data in failed + succeeded:
            if (
                (criteria.needle in data or (sequence and sequence in data))
                and criteria.matches_attempt(attempt := Attempt.FromString(data))
                and criteria.covers(destination, tenant, attempt.key)
            ):
                self._found[
                    Copy(destination, tenant, attempt.key, attempt.shard, attempt.sequence)
                ] = None
        return bool(succeeded or failed)


def _filter_spans(
    spans: list[Span], has_rows: Callable[[DestinationName], bool]
) -> Generator[bytes, None, list[Span]]:
    """Returns the spans whose destinations pass a test. Takes steps if there are many."""
    found: list[Span] = []
    for i, chunk in enumerate(chunks(spans)):
        if i:
            yield b""
        found += [span for span in chunk if has_rows(span.destination)]
    return found


def subject_of_row(key: bytes) -> Subject:
    """Returns the subject of a row whose key begins with its kind, a destination and a tenant."""
    name = Subject(key[1:])
    return join_subject(destination_of(name), tenant_of(name))


def planned_copies(record: outbox.OutboxRecord) -> list[tuple[str, str, str]]:
    """Returns the destination, tenant and key of each copy that a route is to make.

    They are in the order of the record's targets, on which the sequences of held copies depend.
    """
    _, tenant, key = decode_queue(queue_at(INTERNAL_DESTINATION, record.tenant_and_key))
    return [
        (destination, tenant + suffix, key)
        for destination, suffix in map(decode_target, record.targets)
    ]

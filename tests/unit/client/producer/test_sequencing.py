"""The producer's sequencing, against a shard that may answer, lose answers, refuse, forget, and
hear old copies late."""

from __future__ import annotations

import itertools
from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from spillway.client.errors import (
    DestinationNotFound,
    InvalidArgument,
    OutcomeUnknown,
    OverBudget,
    PermissionDenied,
    SpillwayError,
    Unavailable,
)
from spillway.client.model import Receipt
from spillway.client.net.retry import Verdict
from spillway.client.producer.sequencing import Entry, Refusal, Track

BAD = InvalidArgument("payload", "bad")


class Outcomes:
    """A sink that asserts that every position gets one outcome."""

    def __init__(self) -> None:
        self.receipts: dict[int, Receipt] = {}
        self.errors: dict[int, SpillwayError] = {}

    def stored(self, position: int, receipt: Receipt) -> None:
        assert position not in self.receipts and position not in self.errors
        self.receipts[position] = receipt

    def failed(self, position: int, error: SpillwayError) -> None:
        assert position not in self.receipts and position not in self.errors
        self.errors[position] = error


class Shard:
    """Stands in for a shard."""

    def __init__(self) -> None:
        self.log: list[int] = []
        self.last: dict[str, int] = {}

    def offer(self, producer: str, number: int, position: int) -> int | Refusal:
        """Stores a record only if it has the next number. Acknowledges earlier numbers again."""
        last = self.last.get(producer, 0)
        if number <= last:
            return 1
        if number != last + 1:
            return Refusal(Verdict.OUT_OF_SEQUENCE, Unavailable("gap"))
        self.last[producer] = number
        self.log.append(position)
        return (len(self.log) + 1) << 20


def make() -> tuple[Track, Outcomes, Shard]:
    """Returns a track with its sink and its shard."""
    ids = (f"p{i}" for i in itertools.count(1))
    return Track(3, "p0", lambda: next(ids)), Outcomes(), Shard()


def fill(track: Track, sink: Outcomes, count: int, start: int = 0) -> None:
    """Adds records whose bodies name their position."""
    for position in range(start, start + count):
        track.add(Entry(b"%d" % position, sink, position))


def take(track: Track, records: int) -> list[Entry]:
    """Takes a batch of at most `records`."""
    return track.take(records, 1 << 20, oversize=True)[0]


def answer(
    track: Track, shard: Shard, entries: list[Entry], bad: frozenset[int] = frozenset()
) -> None:
    """Gives a batch to the shard, and the answer to the track."""
    sequences, refusals = [], {}
    for i, entry in enumerate(entries):
        result = (
            Refusal(Verdict.REFUSED, BAD)
            if entry.position in bad
            else shard.offer(track.producer_id, entry.number, entry.position)
        )
        sequences.append(result if isinstance(result, int) else 0)
        if isinstance(result, Refusal):
            refusals[i] = result
    if refusals:
        track.mixed(entries, sequences, refusals)
    else:
        track.stored(entries, sequences)


def settle(track: Track, shard: Shard, bad: frozenset[int] = frozenset()) -> None:
    """Sends everything that the track still has, without faults."""
    for _ in range(1000):
        if track.stuck:
            track.resume()
        elif track.sendable:
            answer(track, shard, take(track, 3), bad)
        else:
            break
    assert track.idle and not track.in_flight, track
    assert track.pending_bytes == 0


def test_numbers_run_on_while_all_is_well() -> None:
    """Batches in flight carry 1, 2, 3, ... and nothing is sent twice."""
    track, sink, shard = make()
    fill(track, sink, 5)
    first, second = take(track, 2), take(track, 2)
    assert [e.number for e in first + second] == [1, 2, 3, 4]
    answer(track, shard, first)
    answer(track, shard, second)
    settle(track, shard)
    assert shard.log == [0, 1, 2, 3, 4]
    assert [sink.receipts[i].shard for i in range(5)] == [3] * 5
    assert not any(r.duplicate for r in sink.receipts.values())


def test_a_lost_answer_is_recognised_as_a_duplicate() -> None:
    """A batch that was stored but not answered is resent under its numbers and stored once."""
    track, sink, shard = make()
    fill(track, sink, 3)
    batch = take(track, 3)
    for entry in batch:
        shard.offer("p0", entry.number, entry.position)
    track.broken(batch)
    assert not track.sendable and track.stuck
    settle(track, shard)
    assert shard.log == [0, 1, 2]
    assert all(sink.receipts[i] == Receipt(3, 0, True) for i in range(3))


def test_nothing_new_goes_before_all_in_flight_is_answered() -> None:
    """After a failure, all batches in flight are waited for. Then everything is sent again in
    order."""
    track, sink, shard = make()
    fill(track, sink, 6)
    first, second = take(track, 2), take(track, 2)
    track.mixed(
        first, [0, 0], {i: Refusal(Verdict.UNKNOWN, Unavailable("moved")) for i in range(2)}
    )
    assert not track.sendable and not track.stuck
    answer(track, shard, second)  # out of sequence
    assert track.stuck
    track.resume()
    again = take(track, 10)
    assert [(e.position, e.number) for e in again] == [(0, 1), (1, 2), (2, 3), (3, 4)]
    answer(track, shard, again)
    settle(track, shard)
    assert shard.log == [0, 1, 2, 3, 4, 5]
    assert track.producer_id == "p0"


def test_a_later_answer_proves_an_earlier_record() -> None:
    """If number 3 is stored, numbers 1 and 2 are stored, too, and are not sent again."""
    track, sink, shard = make()
    fill(track, sink, 3)
    first, second = take(track, 2), take(track, 1)
    for entry in first:
        shard.offer("p0", entry.number, entry.position)
    track.mixed(
        first, [0, 0], {i: Refusal(Verdict.UNKNOWN, Unavailable("moved")) for i in range(2)}
    )
    answer(track, shard, second)
    track.resume()
    assert track.idle and sink.receipts[0].duplicate and sink.receipts[1].duplicate


def test_records_behind_a_refused_one_move_up() -> None:
    """A refused record frees its number; those in flight behind it come back and are renumbered."""
    track, sink, shard = make()
    fill(track, sink, 5)
    batches = [take(track, 2), take(track, 2)]
    for batch in batches:
        answer(track, shard, batch, frozenset({1}))
    assert track.stuck and track.impatient
    track.resume()
    again = take(track, 10)
    assert [(e.position, e.number) for e in again] == [(2, 2), (3, 3)]
    answer(track, shard, again)
    settle(track, shard)
    assert shard.log == [0, 2, 3, 4]
    assert sink.errors == {1: BAD} and track.producer_id == "p0"


def test_a_number_is_not_reused_while_an_old_copy_may_arrive() -> None:
    """Record 1 is refused, and record 2 goes out in a stream that breaks. An old copy of it may
    still arrive, so it is sent again under a new producer id."""
    track, sink, shard = make()
    fill(track, sink, 4)
    first, second = take(track, 2), take(track, 1)
    answer(track, shard, first, frozenset({1}))
    zombie = [(track.producer_id, e.number, e.position) for e in second]
    track.broken(second)
    track.resume()
    assert track.producer_id == "p1"
    answer(track, shard, take(track, 1))
    for old in zombie:
        shard.offer(*old)
    settle(track, shard)
    assert shard.log == [0, 2, 3]


def test_who_was_overtaken_is_not_forgotten() -> None:
    """While a leader changes, a later batch may reach the shard before an earlier one, and is
    refused. This does not mean that the shard has forgotten the producer, so records with an
    unknown outcome keep their numbers."""
    track, sink, shard = make()
    fill(track, sink, 4)
    first = take(track, 2)
    track.broken(first)
    track.resume()
    first, second = take(track, 1), take(track, 1)  # both may be stored, as far as anybody knows
    answer(track, shard, second)  # refused: the first one is still on its way
    answer(track, shard, first)
    settle(track, shard)
    assert shard.log == [0, 1, 2, 3] and not sink.errors and track.producer_id == "p0"


def test_a_forgotten_producer_starts_over() -> None:
    """If a shard refuses the very next number, it has forgotten the producer, which goes on with a
    new id from 1."""
    track, sink, shard = make()
    fill(track, sink, 4)
    answer(track, shard, take(track, 2))
    shard.last.clear()
    settle(track, shard)
    assert track.producer_id == "p1" and shard.log == [0, 1, 2, 3]


def test_a_forgotten_producer_with_unknown_outcomes_says_so() -> None:
    """Records that may be stored under the forgotten id are reported as unknown, and not sent
    again. The others go on."""
    track, sink, shard = make()
    fill(track, sink, 4)
    answer(track, shard, take(track, 1))
    unsure = take(track, 1)
    track.broken(unsure)
    shard.last.clear()
    settle(track, shard)
    assert isinstance(sink.errors[1], OutcomeUnknown)
    assert shard.log == [0, 2, 3]


def test_a_refusal_after_an_unknown_attempt_does_not_lose_the_next_record() -> None:
    """A record is refused, but an earlier attempt may have been stored. So its number is not given
    to another record."""
    track, sink, shard = make()
    fill(track, sink, 3)
    batch = take(track, 2)
    shard.offer("p0", 1, 0)  # stored, unanswered
    track.broken(batch)
    track.resume()
    answer(track, shard, take(track, 1), frozenset({0}))  # now it is refused
    settle(track, shard, frozenset({0}))
    assert sink.errors.keys() >= {0}
    assert 2 in shard.log and shard.log.count(2) == 1
    assert isinstance(sink.errors.get(1), OutcomeUnknown)


@pytest.mark.parametrize("kind", [OverBudget, PermissionDenied, DestinationNotFound])
def test_a_refusal_says_whether_an_earlier_attempt_may_be_stored(kind) -> None:
    track, sink, _ = make()
    fill(track, sink, 2)
    track.broken(take(track, 1))
    track.resume()
    for batch in [take(track, 1), take(track, 1)]:
        track.mixed(batch, [0], {0: Refusal(Verdict.REFUSED, kind("no"))})
    assert [
        (isinstance(one, kind), isinstance(one, OutcomeUnknown)) for one in sink.errors.values()
    ] == [(True, True), (True, False)]


def test_a_record_that_never_went_out_can_be_dropped() -> None:
    """Dropping keeps numbers without gaps; what went out cannot be dropped."""
    track, sink, shard = make()
    entries = [Entry(b"x", sink, i) for i in range(3)]
    for entry in entries:
        track.add(entry)
    batch = take(track, 1)
    assert not track.drop(entries[0], BAD)
    assert track.drop(entries[1], BAD) and not track.drop(entries[1], BAD)
    answer(track, shard, batch)
    settle(track, shard)
    assert shard.log == [0, 2] and sink.errors == {1: BAD}


def test_closing_says_what_may_be_stored() -> None:
    """`fail_all` reports records that were sent as unknown, and the others as not sent. Nothing is
    left."""
    track, sink, _ = make()
    fill(track, sink, 3)
    track.broken(take(track, 1))
    told: list[bool] = []

    def error(sent: bool) -> SpillwayError:
        told.append(sent)
        return BAD

    track.fail_all(error)
    assert told == [True, False, False] and track.idle


@settings(max_examples=400, deadline=None)
@given(st.data())
@pytest.mark.slow
def test_exactly_once_in_order_whatever_happens(data: st.DataObject) -> None:
    """Under every mix of faults each acknowledged record is stored once, order is kept, and nothing
    refused is stored."""
    track, sink, shard = make()
    total = data.draw(st.integers(1, 12))
    bad = data.draw(st.frozensets(st.integers(0, total - 1), max_size=3))
    flight: deque[list[Entry]] = deque()
    zombies: list[tuple[str, int, int]] = []
    added = 0
    for _ in range(data.draw(st.integers(0, 40))):
        step = data.draw(
            st.sampled_from(
                [
                    "add",
                    "take",
                    "answer",
                    "lose",
                    "break",
                    "late",
                    "unavailable",
                    "full",
                    "resume",
                    "forget",
                ]
            )
        )
        if step == "add" and added < total:
            fill(track, sink, 1, added)
            added += 1
        elif step == "take" and track.sendable:
            batch = take(track, data.draw(st.integers(1, 4)))
            if batch:
                flight.append(batch)
        elif step == "answer" and flight:
            answer(track, shard, flight.popleft(), bad)
        elif step in ("lose", "break") and flight:
            while flight:  # the stream takes all with it
                batch = flight.popleft()
                copies = [
                    (track.producer_id, e.number, e.position)
                    for e in batch
                    if e.position not in bad
                ]
                if step == "lose":
                    for copy in copies:
                        shard.offer(*copy)
                else:
                    zombies += copies
                track.broken(batch)
        elif step == "late" and zombies:
            shard.offer(*zombies.pop(data.draw(st.integers(0, len(zombies) - 1))))
        elif step == "unavailable" and flight:
            batch = flight.popleft()
            if data.draw(st.booleans()):
                for e in batch:
                    if e.position not in bad:
                        shard.offer(track.producer_id, e.number, e.position)
            track.mixed(
                batch,
                [0] * len(batch),
                {i: Refusal(Verdict.UNKNOWN, Unavailable("")) for i in range(len(batch))},
            )
        elif step == "full" and flight:
            batch = flight.popleft()
            track.mixed(
                batch,
                [0] * len(batch),
                {i: Refusal(Verdict.NOT_STORED, Unavailable("")) for i in range(len(batch))},
            )
        elif step == "resume" and track.stuck:
            track.resume()
        elif (
            step == "forget"
            and not flight
            and (track.acked or set(shard.log) <= sink.receipts.keys())
        ):
            # Else number 1 is stored, unanswered and forgotten: no protocol with these messages
            # could know it again.
            shard.last.clear()
            zombies.clear()
    while flight:
        answer(track, shard, flight.popleft(), bad)
    fill(track, sink, total - added, added)
    settle(track, shard, bad)
    for zombie in zombies:
        shard.offer(*zombie)
    assert len(shard.log) == len(set(shard.log)), "stored twice"
    assert shard.log == sorted(shard.log), "out of order"
    assert sink.receipts.keys() | sink.errors.keys() == set(range(total))
    assert set(sink.receipts) <= set(shard.log), "acknowledged but not stored"
    assert not bad & set(shard.log)
    for position, error in sink.errors.items():
        assert position in bad or isinstance(error, OutcomeUnknown)


def test_a_batch_whose_parts_changed_places_is_sent_again() -> None:
    """A node that loses its leadership may pass on the second half of a batch before the first one
    is stored. The second half is refused as out of sequence. The shard has not forgotten the
    producer, so nothing is in doubt."""
    track, sink, shard = make()
    fill(track, sink, 4)
    entries = take(track, 4)
    track.mixed(
        entries,
        [0] * 4,
        {i: Refusal(Verdict.UNKNOWN, Unavailable("the leader changed")) for i in range(4)},
    )
    track.resume()
    entries = take(track, 4)
    assert all(entry.tainted for entry in entries)
    late = [shard.offer(track.producer_id, entry.number, entry.position) for entry in entries[2:]]
    early = [shard.offer(track.producer_id, entry.number, entry.position) for entry in entries[:2]]
    answers = [*early, *late]
    track.mixed(
        entries,
        [one if isinstance(one, int) else 0 for one in answers],
        {i: one for i, one in enumerate(answers) if isinstance(one, Refusal)},
    )
    settle(track, shard)
    assert (
        not sink.errors
        and sorted(sink.receipts) == [0, 1, 2, 3]
        and shard.log == [0, 1, 2, 3]
        and track.producer_id == "p0"
    )

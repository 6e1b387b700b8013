"""Adds up what processes know about the destinations and tenants that they share. Pure.

Limits, storage quotas and circuit breakers apply to the whole cluster, so processes exchange these
figures, through `runtime.limits.report_tree`.

Every field can be summed, or reduced to its extreme. So reports can be pooled on their way, and
nobody needs to hear from everybody.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated

import msgspec
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue_names import (
    Subject,
)

# Larger numbers are refused on decoding, so that the sum of all nodes still fits into 64 bits.
Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 55)]


class Tally(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The figures of one subject, summed over some processes.

    It travels as an array, also between releases, so new fields go at the end and need a default.
    """

    size: Amount = 0  # bytes of its messages
    oldest_ms: Amount = 0  # when the oldest one came; 0: not known
    offered_load: Amount = 0  # leases that it could have without limits
    weight: Amount = (
        0  # the same, with small offered loads rounded up so that every process can start
    )
    tripped: Amount = 0  # how many processes keep its breaker tripped
    until_ms: Amount = 0  # the latest time until which one of them does
    reset: Amount = 0  # how many have just reset it
    asked: Amount = 0  # how many want to know its size
    dead: Amount = 0  # bytes of its dead letters; older nodes ignore this
    # The highest rank among the processes that keep its breaker tripped. A rank is a hash of
    # process and subject, and the highest always probes; see `breaker_states.probe_chance`. Older
    # nodes ignore this.
    prober: Amount = 0
    retained: Amount = 0  # bytes of its retained messages, if a process has asked for them


Tallies = dict[Subject, Tally]

_decode = msgspec.msgpack.Decoder(Tallies).decode


def add(total: Tallies, part: Tallies) -> None:
    """Adds the tallies of further processes to a total."""
    for subject, tally in part.items():
        summed = total.get(subject)
        total[subject] = (
            tally
            if summed is None
            else Tally(
                summed.size + tally.size,
                # 0 means unknown, and must not win as the oldest time.
                min(summed.oldest_ms or tally.oldest_ms, tally.oldest_ms or summed.oldest_ms),
                summed.offered_load + tally.offered_load,
                summed.weight + tally.weight,
                summed.tripped + tally.tripped,
                max(summed.until_ms, tally.until_ms),
                summed.reset + tally.reset,
                summed.asked + tally.asked,
                summed.dead + tally.dead,
                max(summed.prober, tally.prober),
                summed.retained + tally.retained,
            )
        )


def without(total: Tallies, part: Tallies) -> Tallies:
    """Returns a total without a part that was added to it. Times and the rank cannot be taken out,
    and may be those of the part."""
    rest = dict(total)
    for subject, tally in part.items():
        summed = rest.pop(subject, None)
        # A subject that only this part has reported is left out.
        if summed is not None and summed != tally:
            rest[subject] = Tally(
                max(0, summed.size - tally.size),
                summed.oldest_ms,
                max(0, summed.offered_load - tally.offered_load),
                max(0, summed.weight - tally.weight),
                max(0, summed.tripped - tally.tripped),
                summed.until_ms,
                max(0, summed.reset - tally.reset),
                max(0, summed.asked - tally.asked),
                max(0, summed.dead - tally.dead),
                summed.prober,
                max(0, summed.retained - tally.retained),
            )
    return rest


def only(tallies: Tallies, subjects: Collection[Subject]) -> Tallies:
    """Returns the tallies of some subjects. It takes as long as the shorter of the two lists, if
    `subjects` is a dict."""
    if len(tallies) <= len(subjects):
        return {subject: tally for subject, tally in tallies.items() if subject in subjects}
    return {subject: tallies[subject] for subject in subjects if subject in tallies}


def replace(tallies: Tallies, subjects: Collection[Subject], new: Tallies) -> list[Subject]:
    """Gives some subjects the tallies that they have in `new`, and removes those that have none
    there. Returns the subjects that this has changed."""
    changed = [subject for subject in subjects if tallies.get(subject) != new.get(subject)]
    for subject in changed:
        if subject in new:
            tallies[subject] = new[subject]
        else:
            del tallies[subject]
    return changed


def replace_all(tallies: Tallies, new: Tallies) -> list[Subject]:
    """Makes `tallies` equal to `new`. Returns the subjects that this has changed."""
    return [] if tallies == new else replace(tallies, tallies | new, new)


def encode(tallies: Tallies) -> bytes:
    """Encodes tallies. An empty table becomes empty bytes."""
    return msgspec.msgpack.encode(tallies) if tallies else b""


def decode(data: bytes) -> Tallies:
    """Returns what `encode` was given. Raises CorruptEntry."""
    try:
        return _decode(data) if data else {}
    except (msgspec.DecodeError, RecursionError) as error:
        raise CorruptEntry(f"a report of {len(data)} bytes does not decode: {error}") from None

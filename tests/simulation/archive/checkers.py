"""Checks the promises of ingest, the archive and replays, when all is at rest. A violation has the
name of its checker."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING

from tests.simulation.archive.programs import ARCHIVED, LIVE, Replaying
from tests.simulation.cluster.erasures import User
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.archive.world import ArchiveWorld, Copy


def ingested(world: ArchiveWorld) -> None:
    """Each record of Kafka is stored in both targets of the route, once, and in order for its
    key."""
    written, may_lack = world.kafka.written, world.eraser.may_lack
    for destination in (LIVE, ARCHIVED):
        copies = world.copies[destination]
        _once("ingested once", copies)
        if lost := sorted(
            one for one in written.keys() - {copy.payload for copy in copies} if not may_lack(one)
        ):
            raise Violation(
                "ingested",
                f"{destination!r} lacks {len(lost)} records, such as {lost[0][:20]!r}: "
                f"{written[lost[0]]}",
            )
        # What an erasure drops leaves no dedup id, so it is stored late if it is read again.
        _in_order(
            "ingested in order",
            [copy for copy in copies if not may_lack(copy.payload)],
            {payload: one.offset for payload, one in written.items()},
        )


def archived(world: ArchiveWorld) -> None:
    """After the last scrub, the archive has each event that was acknowledged, as it was stored,
    unless it is erased."""
    found = {
        (one["shard"], one["sequence"]): ((one["tenant"], one["key"]), one["json"])
        for one in world.store.events()
    }
    for copy in kept(world):
        if (line := found.get((copy.shard, copy.sequence))) != (
            copy.user,
            json.loads(copy.payload),
        ):
            raise Violation("archived", f"the archive has {line} in place of {copy}")
    world.counts["events archived"] += len(found)


def scrubbed(world: ArchiveWorld) -> None:
    """It has nothing that was stored before an erasure of its user."""
    found = {(one["shard"], one["sequence"]) for one in world.store.events()}
    for copy in world.copies[ARCHIVED]:
        if copy.payload in world.eraser.banned and (copy.shard, copy.sequence) in found:
            raise Violation("scrubbed", f"the archive still has {copy}")


def replayed(world: ArchiveWorld, replay: Replaying) -> None:
    """A replay has stored only events that it was asked for, and all that were there when it began:
    once, and in order for each key."""
    asked, copies = replay.asked, world.copies[replay.process.name]
    assert asked is not None
    chosen = {
        one.payload: one
        for one in world.copies[ARCHIVED]
        if asked.tenant in (None, one.user[0])
        and asked.key in (None, one.user[1])
        and asked.since_ms <= one.unix_ms < asked.until_ms
    }
    _once("replayed once", copies)
    for copy in copies:
        if copy.payload not in chosen or chosen[copy.payload].user != copy.user:
            raise Violation("replayed", f"{copy} is not of {asked}")
    _in_order("replayed in order", copies, {payload: place for place, payload in enumerate(chosen)})

    delivered = {copy.payload for copy in acknowledged(world, copies)}
    for one in kept(world):
        if one.payload in chosen and one.at < asked.began and one.payload not in delivered:
            raise Violation("replayed", f"{one} is not delivered for {asked}")
    world.counts["events replayed"] += len(copies)


def acknowledged(world: ArchiveWorld, copies: list[Copy]) -> list[Copy]:
    return [
        copy for copy in copies if world.observers[copy.shard].gone.get(copy.sequence) == "acked"
    ]


def kept(world: ArchiveWorld) -> list[Copy]:
    """Returns the events that an archiver has acknowledged, and no erasure covers."""
    return [
        copy
        for copy in acknowledged(world, world.copies[ARCHIVED])
        if not world.eraser.may_leave_out(copy)
    ]


def _once(rule: str, copies: list[Copy]) -> None:
    counts = Counter(copy.payload for copy in copies)
    if twice := [copy for copy in copies if counts[copy.payload] > 1]:
        raise Violation(rule, f"{twice[0]} is stored {counts[twice[0].payload]} times")


def _in_order(rule: str, copies: list[Copy], places: dict[bytes, int]) -> None:
    last: dict[User, Copy] = {}
    for copy in copies:
        if copy.user in last and places[copy.payload] < places[last[copy.user].payload]:
            raise Violation(rule, f"{copy} is stored behind {last[copy.user]}")
        last[copy.user] = copy

"""Holds the records of the log of deliveries against what the observers saw committed, and against
what receivers saw."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple

from spillway.broker.core.queue_names import decode_queue, names_of_copies, tenant_and_key_of
from spillway.contract.http.fields import HIDDEN
from spillway.v1 import deliveries_pb2 as pb
from spillway.v1.message_pb2 import Message

from tests.simulation.cluster.violation import Violation

OUTCOMES = {
    pb.DELIVERY_OUTCOME_DELIVERED: "acked",
    pb.DELIVERY_OUTCOME_SKIPPED: "skipped",
    pb.DELIVERY_OUTCOME_FAILED: "failed",
    pb.DELIVERY_OUTCOME_DEAD_LETTER: "dead",
    pb.DELIVERY_OUTCOME_DISCARDED: "discarded",
    pb.DELIVERY_OUTCOME_HELD: "held",
}
_SUCCESSES = ("acked", "skipped")
_OF_RESPONSE = re.compile(r"HTTP \d|refused in a batch")
# These name the status of a token URL or of a relay, which is not that of the event.
_NOT_THE_RECEIVERS = re.compile(r"cannot log in|^relay unavailable: HTTP \d{3}$")


class Copy(NamedTuple):
    shard: int
    sequence: int
    destination: str
    tenant: str
    key: str


class Story(NamedTuple):
    message: Message
    outcomes: list[tuple[int, str]]  # the time of the entry, and what became of the copy


def stories(world):
    """Returns what the log must say of each copy. Of two failures with the same millisecond it
    keeps the later."""
    found = {}
    for shard, observer in world.observers.items():
        for sequence, outcomes in observer.outcomes.items():
            queue, body = observer.bodies[sequence]
            kept = {(ms, how in _SUCCESSES): (ms, how) for ms, how in outcomes}
            found[Copy(shard, sequence, *decode_queue(queue))] = Story(
                Message.FromString(body), list(kept.values())
            )
        for sequence, (name, body, copy_plan) in observer.routed.items():
            sampled = [
                one.target
                for one in copy_plan.left_out
                if one.sentence and one.target not in copy_plan.opted_out + copy_plan.skipped
            ]
            for targets, how in (
                ([*copy_plan.opted_out, *sampled], "skipped"),
                (copy_plan.skipped, "discarded"),
            ):
                for queue in names_of_copies(targets, tenant_and_key_of(name)) if body else ():
                    outcome = observer.times[observer.index_of[sequence]], how
                    found[Copy(shard, sequence, *decode_queue(queue))] = Story(
                        Message.FromString(body), [outcome]
                    )
    return {copy: story for copy, story in found.items() if copy.destination not in world.unlogged}


def agree(world, records, before, after):
    """Each attempt that failed, and each end of a copy, has exactly one record, unless its user was
    erased: then it has none. A full disk may cost older records. `before` and `after` are the
    stories from when the reading began and ended."""
    found = defaultdict(list)
    without_key = {copy._replace(key=HIDDEN): copy for copy in after}  # as field rules show it
    for one in records:
        copy = Copy(one.shard, one.sequence, one.destination, one.tenant, one.key)
        copy = without_key.get(copy, copy)
        if copy not in after:
            raise Violation(
                "log",
                f"{copy} has the record {OUTCOMES[one.outcome]}, and nothing has become of such a "
                "copy",
            )
        message = after[copy].message
        if world.eraser.has_erased(message.payload):
            raise Violation("log erasure", f"{copy} has a record after its user was erased")
        own_id = (
            one.message_id == message.id
            if message.id
            else one.message_id.split("-")[:2] == [str(one.shard), str(one.sequence)]
        )
        if not own_id or one.event_name != _name_in(message.payload):
            raise Violation(
                "log label",
                f"{copy} is called {one.message_id!r}, {one.event_name!r}, and is {message}",
            )
        found[copy].append((one.time.ToMilliseconds(), OUTCOMES[one.outcome]))

    safe = {
        sent.record.message.payload
        for _, sent, _ in world.acks
        if not world.eraser.may_remove(sent)
    }
    for copy, story in after.items():
        spared = story.message.payload in safe or not world.eraser.has_touched(
            copy.tenant, copy.key
        )
        outcomes = before[copy].outcomes if spared and copy in before else ()
        needed = {one for one in outcomes if one[0] > world.observers[copy.shard].cramped_ms}
        if not needed <= set(found[copy]) <= set(story.outcomes) or len(set(found[copy])) < len(
            found[copy]
        ):
            raise Violation(
                "log",
                f"{copy} has the records {sorted(found[copy])}, and its outcomes were "
                f"{story.outcomes}",
            )
        world.counts["copies erased from the log"] += world.eraser.has_erased(story.message.payload)
    world.counts["records of deliveries"] += len(records)


def _name_in(payload):
    with suppress(ValueError):
        if isinstance(fields := json.loads(payload), dict):
            return fields.get("event") or fields.get("type") or ""
    return ""


def statuses(world, records):
    """No record says "delivered" of what no receiver took, and each has the status that the
    receiver gave for that event. One without a status says why, and not with the words of a
    response."""
    events = {
        (shard, sequence): name
        for shard, observer in world.observers.items()
        for name, sequence in observer.sequences.items()
    }
    for one in records:
        name, how = events[one.shard, one.sequence], OUTCOMES[one.outcome]
        told = world.receivers.told[name]
        if (how == "acked" or one.status) and (one.status, how == "acked") not in told:
            raise Violation(
                "log status",
                f"{name} is {how} with {one.status}, and its receiver said (status, taken) {told}",
            )
        if not one.status and (
            not one.reason
            or (_OF_RESPONSE.search(one.reason) and not _NOT_THE_RECEIVERS.search(one.reason))
        ):
            raise Violation(
                "log status", f"{name} is {how} without a status, for the reason {one.reason!r}"
            )
        world.counts["statuses in the log"] += bool(one.status)

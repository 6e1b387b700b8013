"""Tests that no part of a shard is left out of anything, and that broken invariants are noticed."""

from __future__ import annotations

from collections.abc import Callable
from inspect import isroutine
from unittest import mock

import pytest
from spillway.broker.core import erasure
from spillway.broker.core.entry import Notes
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.stored_part import ErasureEnded, StoredPart, TenantErased

from tests.unit.broker.core.shard_log import OTHER, QUEUE, Log

# The objects of a shard that have no rows of their own.
NOT_STORED = {
    "_tally",
    "view",
    "failures",
    "_leases",
    "_copy_writer",
    "_intake",
    "_maintenance",
    "_heads",
    "_eraser",
}


@pytest.mark.interpreted
def test_every_part_is_in_the_list_once() -> None:
    shard = Log().shard
    listed = [id(part) for part in shard.parts]
    unlisted = {
        name
        for name, value in vars(shard).items()
        if type(value).__module__ != "builtins" and not isroutine(value) and id(value) not in listed
    }
    assert unlisted == NOT_STORED
    assert not [name for name in unlisted if hasattr(getattr(shard, name), "save")]
    assert len(set(listed)) == len(listed)


def test_every_part_has_the_whole_interface() -> None:
    for part in Log().shard.parts:
        assert not [name for name in StoredPart.__abstractmethods__ if not hasattr(part, name)]


def test_a_new_part_is_loaded_measured_saved_and_digested() -> None:
    shard = Log().shard
    part = mock.Mock(unsaved_bytes=7, digest=mock.Mock(side_effect=[1, 2]))
    shard.parts.append(part)

    shard.reload()
    part.load.assert_called_once_with(shard.view)
    assert shard.unsaved_bytes == 7
    checkpoint = shard.checkpoint()
    part.save.assert_called_once_with(checkpoint)
    assert shard.digest() != shard.digest()


def test_a_new_part_gets_every_removal_but_no_stale_one() -> None:
    log = Log()
    part = mock.Mock()
    log.shard.parts.append(part)
    order = erasure.Order(erasure.WHOLE, 1, suppress=False)
    removals = [
        erasure.Remove(b"t", order),
        erasure.Unlog(b"t", order, []),
        erasure.Redact(b"t", order, []),
    ]
    forget = erasure.Forget(b"d")

    for steps in (
        [erasure.Block(b"t", [order])],
        removals,
        [erasure.Unblock(b"t", [order])],
        removals,
        [forget],
    ):
        log.apply(notes=Notes([], [], [], erasures=steps))

    received = [call.args[0].step for call in part.erase.call_args_list]
    assert received == [*removals, ErasureEnded(b"t"), TenantErased(b"t"), forget]


def test_the_digest_covers_dead_letters() -> None:
    digests = set()
    for reason in ("this", "that"):
        log = Log()
        log.enqueue(b"a")
        log.reject(1, reason=reason)
        digests.add(log.shard.digest())
    assert len(digests) == 2


def busy_log() -> Log:
    """Returns a shard with a leased queue and a waiting one."""
    log = Log()
    log.enqueue(b"a", b"b")
    log.enqueue(b"c", name=OTHER)
    log.grant(1)
    return log


DEFECTS: dict[str, Callable[[Shard], object]] = {
    "is empty": lambda shard: shard.queues[OTHER].front.clear(),
    "out of order": lambda shard: shard.queues[QUEUE].front.reverse(),
    "wrong size": lambda shard: setattr(shard.queues[QUEUE], "size", 9),
    "does not fit": lambda shard: setattr(shard.queues[QUEUE], "lease_size", 3),
    "never get a row": lambda shard: setattr(shard.queues[QUEUE], "dirty", False),
    "live leases": lambda shard: shard.leases.clear(),
    "leases of .* miscounted": lambda shard: setattr(shard.counters[b"d"], "leased", 2),
    "queues of .* miscounted": lambda shard: setattr(shard.counters[b"d"], "queues", 3),
    "do not add up": lambda shard: setattr(shard.counters[b"d"], "acked", 1),
    "uncounted": lambda shard: setattr(shard.queues[QUEUE].tenant, "messages", 1),
}


@pytest.mark.parametrize("message", DEFECTS)
def test_a_broken_invariant_is_noticed(message: str) -> None:
    shard = busy_log().shard
    shard.check()
    DEFECTS[message](shard)
    with pytest.raises(AssertionError, match=message):
        shard.check()


def test_the_next_entry_notices_a_lost_queue() -> None:
    log = busy_log()
    del log.shard.queues[OTHER]
    with pytest.raises(AssertionError, match="not in memory"):
        log.apply()

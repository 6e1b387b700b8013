"""Remembers idempotent producers: which one sent a record batch, and the last number that it stored
in this shard. Pure.

A producer numbers its records, and sends them again if it gets no response. `shard.intake` asks
here which of them are stored already, and whether an earlier one is missing.

People name their producers `worker-1`, and so does the next customer. So an
id that somebody else may have chosen, too, is stored with its origin:
`id NUL scopes NUL token NUL place`. These are digests of the caller's scopes, of its token's name,
and of the destination and tenant of the producer's record number 1.

A node that has read number 1 on a stream knows the place, and sends it with every later batch of
the stream. Then only that very producer fits, and a batch that overtakes number 1 is refused until
number 1 is there.

If a stream begins with a later number, everything before it has been acknowledged. So the producer
is known here, but the node does not know where it began. Then `place` is `REJOINED` and where the
stream's first batch went. The producer is the one that began there with the same token, or else the
only one that has all earlier numbers. If there are several, the batch is refused, as a wrong guess
would drop a new record as a repetition.

What was stored before that level has no origin, and belongs to the producer that continues its
numbers. For a moment after the level was raised, a node that has not heard of it sends ids without
an origin, too. They mean the only producer that fits.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, ItemsView, Iterator
from typing import Final

from spillway.broker.core import rows
from spillway.broker.core.bounds import decoded
from spillway.broker.core.view import Checkpoint, View, checksum
from spillway.contract.limits import RECORDS_PER_REQUEST_MAX

# A shard remembers this many producers, and forgets first the one that has been idle for longest.
PRODUCERS_MAX = 65_536
# Namesakes are producers with the same id. With more than this many, searching them for a REJOINED
# stream would take too long, so none is found.
NAMESAKES_MAX = 1024
# Stands before the place if the stream's first batch did not have number 1.
REJOINED = "\0~"
# Separates the id and the parts of the origin in a producer's name.
_SEPARATOR: Final = "\0"


class Producers:
    """Remembers each producer's last number, so that a repeated batch is stored once. A
    `StoredPart`.

    Invariant: `_namesakes` lists exactly the known names that have an origin, each under its id.
    """

    # Its changes are small, and wait for a checkpoint that something else causes.
    unsaved_bytes = 0

    def __init__(self) -> None:
        # Name -> (last number, the shard's sequence at the last use).
        self._known: OrderedDict[str, tuple[int, int]] = OrderedDict()
        self._namesakes: dict[str, dict[str, None]] = {}  # id -> names with it and an origin
        self._changed: dict[str, None] = {}

    def __len__(self) -> int:
        return len(self._known)

    def __iter__(self) -> Iterator[str]:
        return iter(self._known)

    def get(self, name: str) -> tuple[int, int] | None:
        """Returns a producer's last number, and the shard's sequence at its last use; None if it is
        not known."""
        return self._known.get(name)

    def items(self) -> ItemsView[str, tuple[int, int]]:
        """Returns all producers, with what `get` returns."""
        return self._known.items()

    def load(self, view: View) -> None:
        """Takes the producers from their rows, by last use."""
        self._known.clear()
        self._namesakes.clear()
        self._changed.clear()
        found = [
            (rows.decode_row(rows.ProducerRow, value), key)
            for key, value in view.scan(rows.PRODUCER, rows.prefix_end(rows.PRODUCER))
        ]
        # A restarted replica must forget producers in the same order as the others.
        for producer, key in sorted(found, key=lambda row_and_key: row_and_key[0].used):
            name = decoded("a producer", key[1:])
            self._known[name] = producer.last, producer.used
            if _SEPARATOR in name:
                self._namesakes.setdefault(id_of(name), {})[name] = None

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the rows that changed."""
        for name in self._changed:
            known = self._known.get(name)
            if known is None:
                checkpoint.deletes.append(rows.PRODUCER + name.encode())
            else:
                checkpoint.puts.append(
                    (
                        rows.PRODUCER + name.encode(),
                        rows.encode_row(rows.ProducerRow(rows.VERSION, *known)),
                    )
                )
        self._changed.clear()

    def digest(self, now_ms: int) -> int:
        """Covers each producer's last number and last use."""
        return checksum(sorted(self.items()))

    def erase(self, removal: object) -> None:
        """Removes nothing: a producer that is forgotten would have its next batch refused."""

    def check(self) -> None:
        """Asserts the invariant of the class. Changes nothing."""
        listed = {(id_, name) for id_, names in self._namesakes.items() for name in names}
        assert listed == {(id_of(name), name) for name in self._known if _SEPARATOR in name}, (
            "the index of namesakes is wrong"
        )

    def find(self, name: str, first: int) -> tuple[str, int] | None:
        """Returns the producer of a batch that starts with the number `first`, and that producer's
        last number. Returns None if an earlier record is missing, or if several producers fit.

        It must change nothing, because the leader alone also calls it, in
        `runtime.replica.arrivals` and `services.traffic.storage_quota_check`. With None,
        `shard.intake` stores nothing of the batch.
        """
        if REJOINED in name:
            return self._rejoined(name, first)
        known = self._known.get(name)
        if known is not None:
            last, _ = known
            return (name, last) if first <= last + 1 else None

        if _SEPARATOR not in name:
            others = [
                candidate
                for candidate in self._of_id(name)
                if self._has_all_before(candidate, first)
            ]
            if len(others) == 1 and (first > 1 or self._may_be_under_way(others[0])):
                return others[0], self._last(others[0])
        elif first <= 1 and self._may_be_under_way(id_of(name)):
            # The first batch may have been stored without an origin, and now be repeated with one.
            return name, self._last(id_of(name))
        return (name, 0) if first <= 1 else None

    def _rejoined(self, name: str, first: int) -> tuple[str, int] | None:
        """Does what `find` does for a stream that began after the producer's number 1."""
        for candidate in (name.replace(REJOINED, _SEPARATOR), name):
            if self._has_all_before(candidate, first):
                return candidate, self._last(candidate)

        _, scopes, token_name, _ = name.split(_SEPARATOR)
        fitting = [
            candidate
            for candidate in self._of_id(id_of(name))
            if candidate.split(_SEPARATOR)[1] == scopes and self._has_all_before(candidate, first)
        ]
        fitting = [
            candidate for candidate in fitting if candidate.split(_SEPARATOR)[2] == token_name
        ] or fitting
        if self._has_all_before(id_of(name), first):
            return None if fitting else (name, self._last(id_of(name)))
        return (fitting[0], self._last(fitting[0])) if len(fitting) == 1 else None

    def _last(self, name: str) -> int:
        """Returns the last number of a producer, -1 if it is not known."""
        last, _ = self._known.get(name, (-1, 0))
        return last

    def _of_id(self, id_: str) -> Collection[str]:
        """Returns the producers with an id and an origin; none if there are too many to check."""
        found = self._namesakes.get(id_, {})
        return found if len(found) <= NAMESAKES_MAX else ()

    def _may_be_under_way(self, name: str) -> bool:
        """Returns whether number 1 of a producer may come again. Once more numbers are stored than
        fit one request, a new number 1 must be from another producer with the same id."""
        return 0 <= self._last(name) <= RECORDS_PER_REQUEST_MAX

    def _has_all_before(self, name: str, number: int) -> bool:
        """Returns whether a producer is known, and has stored all numbers before this one."""
        return self._last(name) >= max(0, number - 1)

    def remember(self, name: str, last: int, used: int) -> None:
        """Notes the last number that a producer has stored."""
        if _SEPARATOR in name and name not in self._known:
            self._namesakes.setdefault(id_of(name), {})[name] = None
            # This producer continues one that was stored under the bare id, and so replaces it.
            if 0 <= self._last(id_of(name)) <= last:
                self._forget(id_of(name))
        self._known[name] = last, used
        self._known.move_to_end(name)
        self._changed[name] = None
        if len(self._known) > PRODUCERS_MAX:
            idle = next(iter(self._known))
            # Its namesakes go, too: if it comes back, it must not be taken for one of them.
            for candidate in [*self._namesakes[id_of(idle)]] if _SEPARATOR in idle else [idle]:
                self._forget(candidate)

    def _forget(self, name: str) -> None:
        del self._known[name]
        self._changed[name] = None
        if _SEPARATOR in name:
            namesakes = self._namesakes[id_of(name)]
            del namesakes[name]
            if not namesakes:
                del self._namesakes[id_of(name)]


def id_of(name: str) -> str:
    """Returns the id that a producer gave itself."""
    return name.partition(_SEPARATOR)[0]

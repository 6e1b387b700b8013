"""Remembers where reads of the state store have had to skip a long run of deleted rows.

RocksDB keeps a marker for each deleted row until a compaction takes it to the last level, and a
scan steps over each marker in its way. RocksDB can compact every file that has many markers, but
while a large backlog drains, that rewrites the whole store again and again. Most markers are never
read, so only the runs that a read has met are compacted early.
"""

from __future__ import annotations

from os.path import commonprefix
from typing import Any

from rocksdict import ReadOptions

RUN_ROWS_MIN = 2048  # a run is long if it has more deleted rows
SLOW_STEP_SECONDS = 0.0002  # no machine skips a long run in less time
RUNS_MAX = 256

KeyRange = tuple[bytes, bytes]


def limited_read(end: bytes, skips_max: int = RUN_ROWS_MIN) -> Any:
    """Returns the options of an iterator that stops before `end`, or at a long run. Keep them for
    as long as the iterator, which points into the memory of `end` without owning it."""
    read: Any = ReadOptions()
    read.set_iterate_upper_bound(end)
    read.fill_cache(False)
    read.set_max_skippable_internal_keys(skips_max)
    return read


def stopped_at_run(rows: Any) -> bool:
    """Returns whether a limited iterator has met a long run. Other errors are the caller's."""
    try:
        rows.status()
    except Exception as error:
        return "Too many internal keys skipped" in str(error)
    return False


def short_key_in(keys: KeyRange) -> bytes:
    """Returns a key within a range that is safe to write to disk. Either bound may contain the id
    of an erased user, so the key ends one byte after the prefix that both bounds share."""
    return keys[1][: len(commonprefix(keys)) + 1]  # noqa: RUF071 (keys are not paths)


class DeletedRuns:
    """The runs that wait for a compaction, by their full keys."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self._runs: dict[bytes, tuple[float, bytes]] = {}  # first key -> seconds lost, end

    @property
    def seconds_lost(self) -> float:
        """How long reads have spent in these runs."""
        return sum(seconds for seconds, _ in self._runs.values())

    def note(self, begin: bytes, end: bytes, seconds: float) -> None:
        """Records a slow step of a read, unless it had another cause, such as a busy disk."""
        if begin in self._runs:
            seconds += self._runs[begin][0]
        elif not self._is_run(begin, end):
            return
        self._runs[begin] = seconds, end
        if len(self._runs) > RUNS_MAX:
            del self._runs[min(self._runs, key=self._runs.__getitem__)]

    def take_worst(self) -> KeyRange | None:
        """Removes and returns the run that has cost the most, of those that still exist."""
        for begin in sorted(self._runs, key=self._runs.__getitem__, reverse=True):
            _, end = self._runs.pop(begin)
            if self._is_run(begin, end):
                return begin, end
        return None

    def _is_run(self, begin: bytes, end: bytes) -> bool:
        read = limited_read(end)
        rows = self._db.iter(read)
        rows.seek(begin)
        if rows.valid():  # the step has begun at this row
            rows.next()
        return stopped_at_run(rows)

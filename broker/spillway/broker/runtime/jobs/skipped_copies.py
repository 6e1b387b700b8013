"""Tells people of tenants whose copies a route has left out. Their producers were told that all is well, so nobody else would know.

Each process tells of the shards that it leads. A tenant gets one notice an hour, whose id is the same everywhere.
"""
from __future__ import annotations

from itertools import chain, islice, zip_longest

from spillway.broker.core.diagnosis.incidents import Kind, Notice
from spillway.broker.core.subjects import destination_of
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.jobs.incident_events import NOTICES_PER_LOOK_MAX
from spillway.broker.runtime.jobs.notices import Notices
from spillway.broker.runtime.replica.shards import Shards

HOUR_MS = 3_600_000
TOLD_MAX = 65_536  # tenants that are remembered; with more, some are told again


class SkippedCopies:
    """Sends the events of the type `copies_skipped`."""

    def __init__(self, context: Context, shards: Shards, notices: Notices) -> None:
        self._context = context
        self._shards = shards
        self._notices = notices
        self._hour = 0
        self._told: set[bytes] = set()

    async def look(self) -> None:
        """Sends some of the events that are due."""
        hour = self._context.now_ms() // HOUR_MS
        if hour != self._hour or len(self._told) > TOLD_MAX:
            self._hour, self._told = hour, set()
        copiers = [runtime.copier for runtime in self._shards.values() if runtime.copier.skipped]
        self._forget_told()
        in_turn = dict.fromkeys(filter(None, chain.from_iterable(zip_longest(*(copier.skipped for copier in copiers)))))
        for subject in islice(in_turn, NOTICES_PER_LOOK_MAX):
            if await self._notices.tell(Notice(Kind.COPIES_SKIPPED, subject, hour * HOUR_MS, 0)):
                self._told.add(subject)
        self._forget_told()

    def _forget_told(self) -> None:
        wanted, silent = self._notices.wanted, self._notices.silent()
        for runtime in self._shards.values():
            runtime.copier.skipped = {subject: None for subject in runtime.copier.skipped
                                      if wanted and subject not in self._told and destination_of(subject) not in silent}

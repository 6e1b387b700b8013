"""Rewrites the objects of an archive that have events of erased users, and checks all objects."""
from __future__ import annotations

import time
from contextlib import aclosing
from dataclasses import dataclass, field

from spillway.archive import erasures
from spillway.archive.erasures import DONE, NEW, RUNNING, Erased, File
from spillway.archive.errors import Damaged
from spillway.archive.merging import Selection, fetched
from spillway.archive.objects import Archive
from spillway.client import Admin

LATE_MS = 60_000  # after an erasure, for which an archiver's write that began before it may still arrive
END_MS = 253_402_300_800_000  # the year 10000


@dataclass
class Report:
    """Counts what a scrub or a check has done so far."""

    objects: int = 0  # that were looked at
    events: int = 0  # that a check has read, or a scrub has removed
    rewritten: int = 0
    unfinished: int = 0  # erasures that are too recent, so the next scrub looks at them again
    damaged: list[str] = field(default_factory=list)

    def add(self, error: Damaged) -> None:
        """Notes a damaged object."""
        if str(error) not in self.damaged:
            self.damaged.append(str(error))


async def scrub(admin: Admin, archive: Archive, report: Report, dry_run: bool = False) -> None:
    """Removes the events of all users who were erased since the last scrub. It can be killed at any time, and run again.

    A new object is written before the old one is deleted, so readers see repeats at worst. Raises SpillwayError, StoreError."""
    await archive.label()
    final_ms = time.time_ns() // 1_000_000 - LATE_MS
    known, _ = await erasures.listed(admin, "")
    if not dry_run:
        await erasures.copy(admin, archive)
    files = await erasures.stored(archive, folder=NEW)
    entries = [one for file in files.values() for one in file.erasures] + [one for one in known if dry_run and one.until_ms != RUNNING]
    report.unfinished = len({one[:2] for one in (*known, *entries) if one.until_ms > final_ms})
    if not entries:
        return
    erased, chosen = Erased(entries), Selection(0, max(one.until_ms for one in entries) + 1)
    async for hour in archive.hours(0, chosen.until_ms, report.add):
        async with aclosing(fetched(archive, hour, chosen, report.add, erased.tenants)) as objects:
            async for one, data, count in objects:
                report.objects += 1
                try:
                    if not any(erased.covers(event.tenant, event.key, ms) for event, ms, _ in archive.events(one, data, count)):
                        continue
                    if count != one.lines:
                        data, count = await archive.fetch(one)
                    kept = [(event.tenant, ms, line) for event, ms, line in archive.events(one, data, count)
                            if not erased.covers(event.tenant, event.key, ms)]
                except Damaged as error:
                    report.add(error)
                    continue
                if not dry_run:
                    await archive.write(kept)
                    await archive.delete(one)
                report.rewritten += 1
                report.events += one.lines - len(kept)

    # A damaged object may have erased users, and come back from a copy.
    final = {path: file for path, file in files.items() if all(one.until_ms <= final_ms for one in file.erasures)}
    if final and not dry_run and not report.damaged:
        cursor = list(final.values())[-1].cursor
        await erasures.put(archive, DONE, File(cursor, sorted({one for file in final.values() for one in file.erasures})))
        for path in final:
            await archive.store.delete(path)


async def verify(archive: Archive, report: Report) -> None:
    """Reads everything. Raises ArchiveError, StoreError."""
    await archive.label()
    for path in await erasures.paths(archive):
        try:
            await archive.unpacked(path, File)
        except Damaged as error:
            report.add(error)
    async for hour in archive.hours(0, END_MS, report.add):
        async with aclosing(fetched(archive, hour, Selection(0, END_MS), report.add)) as objects:
            async for one, data, count in objects:
                report.objects += 1
                try:
                    report.events += len(archive.events(one, data, count))
                except Damaged as error:
                    report.add(error)
                await archive.blocks(one)  # warns of a damaged index

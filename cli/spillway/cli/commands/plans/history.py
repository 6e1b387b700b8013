"""Reads a tenant's events from an archive, without those of erased users."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing

from spillway.archive import erasures
from spillway.archive.errors import Damaged
from spillway.archive.merging import START, Selection, merged
from spillway.archive.objects import Archive
from spillway.client import Admin
from spillway.contract.event_names import name_in_headers


async def read_history(
    admin: Admin, archive: Archive, chosen: Selection, take: Callable[[str, bytes], None]
) -> None:
    """Calls `take` with the name in each event's headers, if any, and with its payload. Raises
    SpillwayError, StoreError."""
    source = (await archive.label()).destination
    # The archive's list lacks the latest erasures, and the cluster forgets old ones.
    latest, _ = await erasures.list_in_cluster(admin, "")
    erased = erasures.Erased(latest, endpoints=bool(await erasures.has_endpoints(admin, source)))
    for file in (await erasures.read_stored(archive)).values():
        erased.add(file.erasures)

    async with aclosing(merged(archive, chosen, START, _stop)) as batches:
        async for batch in batches:
            for (unix_ms, _, _), event in batch:
                if not erased.covers(event.tenant, event.key, unix_ms):
                    take(name_in_headers(event.headers), event.content)


def _stop(damage: Damaged) -> None:
    raise Damaged(f"{damage}; restore it, or leave its hour out with --since or --until")

"""Tests when a sync is finished. The simulation tests what it loads."""

import pytest
from spillway.archive.objects import HOUR_MS
from spillway.contract.plans.tally import Tally
from spillway.system.stores import Directory
from spillway.warehouse.reading import SharedArchive, TenantArchive
from spillway.warehouse.sync import Sync
from spillway.warehouse.worker import MergeUsers, Response

NOW_MS = 5 * HOUR_MS


@pytest.mark.parametrize(
    ("seconds", "oldest_ms", "finished", "steps_left"),
    [(999, 0, True, 0), (-1, 0, False, 2), (-1, NOW_MS - 1, True, 2)],
)
async def test_deferred_changes_of_users_are_merged(
    tmp_path, seconds, oldest_ms, finished, steps_left
):
    steps = [None, oldest_ms, oldest_ms]

    async def ask(job):
        return Response(unmerged_since_ms=steps.pop() if isinstance(job, MergeUsers) else None)

    archive = TenantArchive(SharedArchive(Directory(tmp_path), None), "acme")
    assert await Sync(ask, archive, None, seconds, Tally()).run(NOW_MS) == finished
    assert len(steps) == steps_left

"""Tests that syncs share calls for watermarks, and what they tell customers."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from spillway.archive.events import EPOCH
from spillway.archive.objects import HOUR_MS
from spillway.client import Unavailable, Watermark
from spillway.contract.warehouses import NOTE_BEHIND, NOTE_DELAYED, NOTE_LOST
from spillway.warehouse.watermarks import Watermarks, notes_on


async def test_syncs_share_calls_and_do_not_wait_for_a_huge_backlog():
    sizes, is_scanning, may_end = [], asyncio.Event(), asyncio.Event()

    async def respond(source, tenants, quick):
        sizes.append(len(tenants))
        if not quick:
            is_scanning.set()
            await may_end.wait()
        left_out = ("large", "huge") if quick else ("huge",)
        return {tenant: Watermark(EPOCH) for tenant in tenants if tenant not in left_out}

    admin = AsyncMock(watermarks=respond)
    admin.get_destination.return_value.policy.ordered = False
    watermarks = Watermarks(admin, AsyncMock())
    large, huge = (asyncio.create_task(watermarks.of(name)) for name in ("large", "huge"))
    await is_scanning.wait()
    await asyncio.gather(*(watermarks.of(f"t{number}") for number in range(1500)))
    assert sizes == [2, 2, 1000, 500]
    may_end.set()
    assert await large == Watermark(EPOCH)
    with pytest.raises(Unavailable):
        await huge


def test_notes_name_only_what_the_tables_lack():
    assert notes_on(Watermark(EPOCH), 0, 60_000) == []
    assert notes_on(Watermark(EPOCH), 0, HOUR_MS) == [NOTE_BEHIND]
    assert notes_on(Watermark(EPOCH, delayed=True), 0, HOUR_MS) == [NOTE_DELAYED]
    lossy = Watermark(EPOCH, last_loss_time=EPOCH)
    assert NOTE_LOST in notes_on(lossy, HOUR_MS - 1, 0)[0]
    assert notes_on(lossy, HOUR_MS, 0) == []

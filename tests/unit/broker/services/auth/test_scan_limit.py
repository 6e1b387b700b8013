"""Tests that a token runs only some lookups at a time."""
from __future__ import annotations

import asyncio

import pytest
from spillway.broker.errors import TooMuch
from spillway.broker.services.auth.scan_limit import OPEN_MAX, RUNNING_MAX, ScanLimit
from spillway.broker.services.rpc.principal import Principal


async def test_a_token_waits_for_its_own_lookups_only() -> None:
    """Beyond its part a token's lookups wait, and then are refused. Those of another token run at once."""
    lookups, running, end = ScanLimit(), [], asyncio.Event()

    async def look(key: str) -> None:
        async with lookups.turn(Principal(key, key=key)):
            running.append(key)
            await end.wait()

    tasks = [asyncio.create_task(look(key)) for key in ["loud"] * OPEN_MAX + ["quiet"]]
    await asyncio.sleep(0)
    assert running == ["loud"] * RUNNING_MAX + ["quiet"]
    with pytest.raises(TooMuch):
        await look("loud")
    end.set()
    await asyncio.gather(*tasks)
    await look("loud")

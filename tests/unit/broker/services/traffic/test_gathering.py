"""Tests which single calls wait for each other."""

from __future__ import annotations

import asyncio

import pytest
from spillway.broker.services.traffic import gathering


@pytest.fixture
async def made(monkeypatch):
    """Has three loops of the token "busy" that are due. No time runs out."""
    monkeypatch.setattr(gathering, "GAP_SECONDS", 3600)
    monkeypatch.setattr(gathering, "DUE_SECONDS", 3600)
    made = gathering.CallBatcher(lambda: 1.0)
    for _ in range(3):
        made.responded("busy")
    return made


async def gone(*calls):
    for _ in range(5):
        await asyncio.sleep(0)
    return [one.done() for one in calls]


async def test_calls_wait_for_those_that_are_due_even_if_one_hangs_up(made):
    first, second = asyncio.create_task(made.join("busy")), asyncio.create_task(made.join("busy"))
    assert await gone(first, second) == [False, False]
    first.cancel()
    assert await gone(second, asyncio.create_task(made.join("busy"))) == [True, True]


async def test_a_lone_caller_never_waits_whatever_other_tokens_do(made):
    waiting = asyncio.create_task(made.join("busy"))
    for _ in range(3):
        assert await gone(waiting, asyncio.create_task(made.join("lone"))) == [False, True]
        made.responded("lone")
    waiting.cancel()


async def test_a_large_call_does_not_wait_and_takes_the_others_along(made):
    assert await gone(
        *(asyncio.create_task(made.join("busy", size)) for size in (1, gathering.BYTES_MAX))
    ) == [True, True]


async def test_callers_that_do_not_come_back_are_forgotten(made, monkeypatch):
    monkeypatch.setattr(gathering, "GAP_SECONDS", 0.001)
    monkeypatch.setattr(gathering, "LATE_SECONDS", 3600)
    for _ in range(2):
        await made.join("busy")
        made.responded("busy")
    monkeypatch.setattr(gathering, "GAP_SECONDS", 3600)
    assert await gone(asyncio.create_task(made.join("busy"))) == [True]


async def test_calls_that_keep_coming_do_not_hold_the_first_for_ever(made, monkeypatch):
    monkeypatch.setattr(gathering, "GAP_SECONDS", 0.001)
    calls = [asyncio.create_task(made.join("busy"))]
    async with asyncio.timeout(30):
        while not calls[0].done():
            made.responded("busy")
            calls.append(asyncio.create_task(made.join("busy")))
            await asyncio.sleep(0)
    await asyncio.gather(*calls)


async def test_no_call_waits_in_a_process_with_time_to_spare(made, monkeypatch):
    monkeypatch.setattr(made, "_load", lambda: 0.2)
    assert await gone(asyncio.create_task(made.join("busy"))) == [True]

"""Polls a condition until it holds or a timeout passes, for cases where no event can be awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


async def wait_until[Found](
    check: Callable[[], Found], seconds: float, poll_seconds: float
) -> Found:
    """Calls `check` every `poll_seconds`. Returns its first true result, or its last one once
    `seconds` have passed. If the first call succeeds, this does not yield to other tasks."""
    time = asyncio.get_running_loop().time
    deadline = time() + seconds
    while not (found := check()) and time() <= deadline:  # noqa: ASYNC110
        await asyncio.sleep(poll_seconds)
    return found

"""Sends batches until each record is stored or clearly refused."""
from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from spillway.client.errors import InvalidArgument, OverBudget, PartialFailure, PermissionDenied, SpillwayError
from spillway.client.model import Record

log = logging.getLogger("spillway.ingest")

RETRY_SECONDS = 1.0
Refusals = dict[int, SpillwayError]  # by position in the batch


class Batches(Protocol):
    """What sends batches: a `Producer`."""

    async def send_many(self, records: list[Record]) -> Any:
        """Stores records. Raises PartialFailure."""


class Sender:
    """Sends one batch at a time: only within a batch does the client keep records from overtaking one that failed."""

    def __init__(self, producer: Batches, sleep: Callable[[float], Any] = asyncio.sleep) -> None:
        self._producer = producer
        self._sleep = sleep
        self.problem = ""  # why the present batch had to be sent again

    async def to_target(self, records: Sequence[Record]) -> Refusals:
        """Returns the refusals that concern a record or its tenant."""
        return await self._send(records, (InvalidArgument, OverBudget, PermissionDenied))

    async def to_overflow(self, records: Sequence[Record]) -> Refusals:
        """Returns the refusals of invalid records. Waits for all others, which have nowhere else to go."""
        return await self._send(records, (InvalidArgument,))

    async def _send(self, records: Sequence[Record], final: tuple[type[SpillwayError], ...]) -> Refusals:
        invalid: Refusals = {}
        positions: Sequence[int] = range(len(records))
        while True:
            errors = {positions[i]: error for i, error in (await self._try([records[i] for i in positions])).items()}
            invalid |= {i: error for i, error in errors.items() if isinstance(error, InvalidArgument)}
            unclear = next((error for error in errors.values() if not isinstance(error, final)), None)
            if unclear is None:
                self.problem = ""
                return dict(sorted((invalid | errors).items()))
            if not self.problem:
                log.warning("cannot store records, and keeps trying: %s", unclear)
            self.problem = str(unclear)
            positions = [i for i in errors if i not in invalid]  # also the refused ones, or those behind them would overtake them
            await self._sleep(RETRY_SECONDS)

    async def _try(self, records: list[Record]) -> Refusals:
        try:
            if records:
                await self._producer.send_many(records)
        except PartialFailure as failure:
            return dict(failure.errors)
        return {}

"""Sends batches until each record is stored or clearly refused, or its lease is lost.

An erasure ends leases, and keeps the user out only until they would have run out. What is sent
later would bring the user back. This process's clock cannot tell whether a lease had ended before
it arrived, so each attempt begins with an extension.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Protocol

from spillway.client.errors import (
    Closed,
    InvalidArgument,
    OverBudget,
    PartialFailure,
    PermissionDenied,
    SpillwayError,
    StaleLease,
)
from spillway.client.leases import LeasedRun
from spillway.client.model import Record

log = logging.getLogger("spillway.ingest")

RETRY_SECONDS = 1.0
WATCH_SECONDS = 0.1  # between looks at the leases of a batch that is under way
# How much of a lease's duration an attempt asks for. All of it would be refused if the policy
# allows no more than that in total. It must exceed the three quarters for which `is_held` is true.
CONFIRMED_SHARE = 7 / 8
Refusals = dict[int, SpillwayError]  # by position in the batch


class Batches(Protocol):
    """What sends batches: a `Producer`."""

    async def send_many(self, records: list[Record]) -> Any:
        """Stores records. Raises PartialFailure."""

    async def close(self, *, flush: bool) -> None:
        """Ends all sends."""


def is_held(run: LeasedRun) -> bool:
    """Returns whether a run's records may be sent. A lease is extended at half time; its last
    quarter is for what is under way."""
    return not run.ended and run.seconds_left() > run.lease_seconds / 4


class Sender:
    """Sends one batch at a time: only within a batch does the client keep records from overtaking
    one that failed."""

    def __init__(
        self,
        producer: Batches,
        sleep: Callable[[float], Any] = asyncio.sleep,
        renew: Callable[[], Batches] | None = None,
    ) -> None:
        """`renew` makes another producer. Only with it can a send be called off: a producer repeats
        its requests until it is closed."""
        self._producer = producer
        self._renew = renew
        self._sleep = sleep
        self.problem = ""  # why the present batch had to be sent again

    async def to_target(
        self, records: Sequence[Record], leases: Sequence[LeasedRun] = ()
    ) -> Refusals:
        """Returns the refusals that concern a record or its tenant. `leases` has the run of each
        record, if they are leased. A record that was given up with its lease gets StaleLease, and
        may be stored."""
        return await self._send(records, (InvalidArgument, OverBudget, PermissionDenied), leases)

    async def to_overflow(self, records: Sequence[Record]) -> Refusals:
        """Returns the refusals of invalid records. Waits for all others, which have nowhere else to
        go."""
        return await self._send(records, (InvalidArgument,))

    async def _send(
        self,
        records: Sequence[Record],
        final: tuple[type[SpillwayError], ...],
        leases: Sequence[LeasedRun] = (),
    ) -> Refusals:
        given_up: Refusals = {}
        positions: Sequence[int] = range(len(records))
        while True:
            runs = dict.fromkeys([leases[i] for i in positions] if leases else ())
            held = await self._confirmed(runs)
            if lost := runs.keys() - held:
                given_up |= dict.fromkeys(
                    [i for i in positions if leases[i] in lost],
                    StaleLease("the lease was lost, or is about to expire"),
                )
                positions = [i for i in positions if i not in given_up]
            producer = self._producer
            errors = {
                positions[i]: error
                for i, error in (await self._try([records[i] for i in positions], held)).items()
            }
            given_up |= {
                i: error for i, error in errors.items() if isinstance(error, InvalidArgument)
            }
            unclear = next(
                (error for error in errors.values() if not isinstance(error, final)), None
            )
            if unclear is None:
                self.problem = ""
                return dict(sorted((given_up | errors).items()))
            # The refused records are sent again too. Otherwise those behind them would overtake
            # them.
            positions = [i for i in errors if i not in given_up]
            if producer is not self._producer:  # the send was called off
                continue
            if not self.problem:
                log.warning("cannot store records; retrying: %s", unclear)
            self.problem = str(unclear)
            await self._sleep(RETRY_SECONDS)

    async def _confirmed(self, runs: Collection[LeasedRun]) -> set[LeasedRun]:
        """Returns the runs that are held after the cluster has extended their leases."""
        extensions = [
            run.extend(run.lease_seconds * CONFIRMED_SHARE) for run in runs if is_held(run)
        ]
        for extension in extensions:
            while not extension.done and is_held(extension.run):
                # A refusal ends the run.
                with suppress(SpillwayError, TimeoutError):
                    async with asyncio.timeout(WATCH_SECONDS):
                        await extension
        return {one.run for one in extensions if one.done and is_held(one.run)}

    async def _try(self, records: list[Record], runs: Collection[LeasedRun]) -> Refusals:
        producer = self._producer
        watch = (
            asyncio.create_task(self._call_off_if_lost(producer, runs, self._renew))
            if runs and self._renew
            else None
        )
        try:
            if records:
                await producer.send_many(records)
        except PartialFailure as failure:
            return dict(failure.errors)
        except Closed as error:
            if producer is self._producer:
                raise
            return dict.fromkeys(range(len(records)), error)
        finally:
            if watch is not None:
                watch.cancel()
        return {}

    async def _call_off_if_lost(
        self, producer: Batches, runs: Collection[LeasedRun], renew: Callable[[], Batches]
    ) -> None:
        """Ends all sends of a producer once a lease is lost. The records of the other leases go
        again, and have dedup ids for that."""
        while all(map(is_held, runs)):
            await self._sleep(WATCH_SECONDS)
        if producer is self._producer:
            self._producer = renew()
            await producer.close(flush=False)

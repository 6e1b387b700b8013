"""Errors, outcomes, messages and receipts are ordinary values: they go to other processes, and into
JSON."""

from __future__ import annotations

import copy
import inspect
import json
import pickle
from typing import Any

import pytest
from spillway.client import (
    Closed,
    Down,
    InvalidArgument,
    LeasedMessage,
    LeasedRun,
    Receipt,
    Record,
    Reject,
    Release,
    Retry,
    Throttled,
    errors,
    sync,
)
from spillway.client.outcomes import Outcome

from tests.golden import golden
from tests.unit.client.serving import serving

SPECIAL: dict[type[Exception], Exception] = {
    errors.InvalidArgument: errors.InvalidArgument("key", "it is too long"),
    errors.SendTimeout: errors.SendTimeout("too late", outcome_unknown=True),
    errors.PartialFailure: errors.PartialFailure(
        [Receipt(1, 2), None], {1: errors.InvalidArgument("key", "it is too long")}
    ),
    Reject: Reject("bad"),
    Release: Release(),
    Retry: Retry(delay=2.0, reason="busy"),
}
ALL = [
    kind
    for kind in [*vars(errors).values(), Outcome, Retry, Throttled, Down, Reject, Release]
    if inspect.isclass(kind) and issubclass(kind, Exception)
]


def same(one: Any, other: Any) -> bool:
    """Returns whether two errors are equal in everything that they contain."""
    return (
        type(one) is type(other)
        and str(one) == str(other)
        and repr(vars(one)) == repr(vars(other))
        and repr(one) == repr(other)
    )


@pytest.mark.parametrize("kind", ALL, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("protocol", [0, pickle.HIGHEST_PROTOCOL])
def test_errors_go_to_other_processes(kind: type[Exception], protocol: int) -> None:
    """Errors can be pickled and copied without losing anything, so concurrent.futures and Celery
    can pass them on."""
    error = SPECIAL.get(kind) or (
        kind(delay=1.0, reason="x") if issubclass(kind, Outcome) else kind("a message")
    )
    assert same(pickle.loads(pickle.dumps(error, protocol)), error)
    assert same(copy.copy(error), error)


def test_an_application_may_derive_from_them() -> None:
    """An application's own error classes can have other arguments, and be pickled, too."""
    assert same(pickle.loads(pickle.dumps(Own(7))), Own(7))


class Own(InvalidArgument):
    """An application's error."""

    def __init__(self, number: int) -> None:
        super().__init__("own", f"number {number}")
        self.number = number


async def test_headers_are_a_dict() -> None:
    """Headers and receipts behave like plain values: they can be written as JSON and pickled, and a
    missing header raises KeyError."""
    async with (
        serving() as (_, client),
        client.producer() as producer,
        client.consumer("d") as consumer,
    ):
        receipt = await producer.send("d", b"x", headers={"kind": "order"})
        assert json.loads(json.dumps(receipt)) == [receipt.shard, receipt.sequence, False]
        assert pickle.loads(pickle.dumps(receipt)) == receipt
        message = await consumer.next_message(5)
        assert message is not None
        for one in (message, sync.LeasedMessage(message, None)):  # type: ignore[arg-type]
            with pytest.raises(KeyError):
                one.headers["missing"]
            assert (
                one.headers == {"kind": "order"} and json.dumps(one.headers) == '{"kind": "order"}'
            )
        assert message.run.headers_of_messages() == [{"kind": "order"}]


FIELDS = (
    "destination",
    "tenant",
    "key",
    "id",
    "headers",
    "payload",
    "sequence",
    "shard",
    "attempt",
    "fencing_token",
    "enqueue_time",
    "enqueue_unix_ms",
    "gap",
)


async def test_messages_go_to_other_processes() -> None:
    """A pickled message has everything but its lease. Settling the copy raises an error that says
    so."""
    async with serving() as (_, client):
        async with client.producer() as producer:
            await producer.send_many(
                [Record("d", b"%d" % n, "t", "k", {"n": str(n)}, f"id{n}") for n in range(3)]
            )
        async with client.consumer("d") as consumer:
            run = await consumer.next_run(5)
            assert run is not None and run.count == 3
            _check_copies(run)
            await run.ack()


def _check_copies(run: LeasedRun) -> None:
    for message in run.messages:
        copied = pickle.loads(pickle.dumps(message))
        assert isinstance(copied, LeasedMessage) and all(
            getattr(copied, name) == getattr(message, name) for name in FIELDS
        )
        with pytest.raises(Closed, match="where it was leased", check=golden):
            copied.ack()
        with pytest.raises(Closed, match="where it was leased", check=golden):
            copied.settle_by(None)  # as `async with` does at its end
    copied_run = pickle.loads(pickle.dumps(run))
    assert copied_run.payloads == run.payloads and copied_run.seconds_left() == pytest.approx(
        run.seconds_left(), abs=5
    )
    with pytest.raises(Closed, match="where it was leased", check=golden):
        copied_run.ack()
    threads = pickle.loads(pickle.dumps(sync.LeasedMessage(run.messages[1], None)))  # type: ignore[arg-type]
    assert isinstance(threads, sync.LeasedMessage) and threads.payload == run.messages[1].payload
    with pytest.raises(Closed, match="where it was leased", check=golden):
        threads.ack()
    with pytest.raises(Closed, match="where it was leased", check=golden), threads:
        pass
    assert pickle.loads(pickle.dumps(sync.LeasedRun(run, None))).payloads == run.payloads  # type: ignore[arg-type]

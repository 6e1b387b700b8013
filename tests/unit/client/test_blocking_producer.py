"""Tests when the blocking client connects, and how long its sends wait."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
from spillway.client import (
    Closed,
    InvalidArgument,
    Producer,
    Record,
    SendTimeout,
    SpillwayError,
    sync,
)

from testkit.ports import free_ports
from tests.unit.client.test_client import threaded


@pytest.fixture
def unreachable():
    """Is an open client of an address at which nothing listens."""
    with sync.Client(f"127.0.0.1:{free_ports(1)[0]}") as client:
        yield client


def test_nothing_starts_before_the_first_call_that_needs_a_node(unreachable):
    before = set(threading.enumerate())
    producer = unreachable.producer()
    producer.flush()
    producer.close()
    with pytest.raises(Closed):
        producer.send("d", b"x")
    assert unreachable._loop is None and set(threading.enumerate()) <= before


@pytest.mark.parametrize(
    "options",
    [
        {"send_timeout": "5"},
        {"send_timeout": 0},
        {"send_timeout": float("nan")},
        {"producer_id": ""},
        {"linger": "1"},
        {"close_timeout": "1"},
        {"in_flight_bytes_max": None},
    ],
    ids=str,
)
def test_options_are_checked_at_once(unreachable, options):
    with pytest.raises(InvalidArgument) as error:
        unreachable.producer(**options)
    assert [error.value.field] == list(options)


def test_threads_that_come_first_together_share_one_producer():
    with threaded() as cluster, sync.Client(cluster.addresses) as client:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(partial(client.producer().send, "d"), [b"x"] * 8))
        assert len(cluster.stored("d")) == 8 and len(cluster.producers) == 1


def test_a_send_gives_up_in_an_outage(unreachable):
    with pytest.raises(SendTimeout) as error:
        unreachable.producer(send_timeout=0.01).send("d", b"x")
    assert not error.value.outcome_unknown


def test_only_send_has_a_default_timeout(unreachable, monkeypatch):
    async def timeout_of(self, records, timeout):
        return timeout

    monkeypatch.setattr(Producer, "_send", timeout_of)
    monkeypatch.setattr(Producer, "_send_many", timeout_of)
    producer = unreachable.producer()
    assert producer.send("d", b"x") == 10
    assert producer.send("d", b"x", timeout=60) == 60
    assert producer.send("d", b"x", timeout=None) is None
    assert unreachable.producer(send_timeout=None).send("d", b"x") is None
    assert producer.submit("d", b"x").result() is None
    assert producer.send_many([Record("d", b"x")]) is None


def test_eventlet_is_refused_at_once(unreachable, monkeypatch):
    """It may patch the process before the client is opened, or afterwards."""
    producer = unreachable.producer()
    patcher = SimpleNamespace(is_monkey_patched={"thread"}.__contains__)
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    for use in (sync.Client("127.0.0.1:1").open, partial(producer.send, "d", b"x")):
        with pytest.raises(SpillwayError, match=r"eventlet.*gevent"):
            use()

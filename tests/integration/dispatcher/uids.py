"""Runs a dispatcher, and notes the uid of each event that it sends."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from spillway.client import Destination, HttpMapping, HttpTarget

from tests.integration.http_receiver import Receiver
from tests.upgrade.processes import SPILLWAY


def destination(receiver: Receiver) -> Destination:
    """Returns one whose requests have the event, its uid and its id."""
    return Destination(
        "d",
        http=HttpTarget(
            str(receiver.server.make_url("/")),
            allow_private_addresses=True,
            mapping=HttpMapping(body="[event, message.uid, message.id]"),
        ),
    )


def names(receiver: Receiver, event: int) -> set[str]:
    """Returns all names under which an event has come."""
    return {
        name
        for body, headers in receiver.requests
        if (sent := json.loads(body))[0] == event
        for name in (*sent[1:], headers["Spillway-Message-Id"])
    }


@contextmanager
def dispatcher(address: str) -> Iterator[None]:
    """Runs one."""
    with subprocess.Popen([*SPILLWAY, "dispatch", "--address", address]) as process:
        try:
            yield
        finally:
            process.terminate()

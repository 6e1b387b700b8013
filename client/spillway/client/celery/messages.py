"""Converts between kombu's messages and Spillway's.

The payload is the task's body as Celery has serialized it. The header ENVELOPE has the rest as
JSON. Waiting tasks outlive upgrades, so this format must stay readable.
"""

from __future__ import annotations

import time
from typing import Any
from uuid import UUID, uuid4

from celery import current_app
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.utils import json
from kombu.utils.encoding import ensure_bytes
from spillway.client.errors import InvalidArgument, wrong_type
from spillway.client.model import Record
from spillway.client.sync.leases import LeasedMessage
from spillway.contract.limits import DELAY_MS_MAX

ENVELOPE = "kombu"
# The task options `tenant` and `key` travel in these of Celery's headers, which a retry copies.
TENANT, KEY = "spillway_tenant", "spillway_key"

type Message = dict[str, Any]  # as kombu's virtual transports have it


def to_record(queue: str, message: Message) -> Record:
    """Returns what to send for a message. Raises InvalidArgument."""
    # Celery passes the options that it does not know as properties.
    properties, headers = dict(message["properties"]), dict(message["headers"])
    task_id = str(headers.get("id") or "")
    defaults = _inherited(task_id) | _declared(headers.get("task"))
    for option, header in (("tenant", TENANT), ("key", KEY)):
        value = properties.pop(option, None)
        if value is None:
            value = headers.get(header, defaults.get(header))
        if value is not None:
            headers[header] = _name(option, value)

    envelope = {**message, "properties": properties, "headers": headers}
    body = envelope.pop("body")
    return Record(
        queue,
        ensure_bytes(body),
        tenant=headers.get(TENANT, ""),
        # With the empty key, all such tasks of a tenant would run one after another.
        key=headers.get(KEY) or task_id or str(uuid4()),
        headers={ENVELOPE: json.dumps(envelope)},
        id=task_id,
        delay=_delay(headers.get("eta")),
    )


def _inherited(task_id: str) -> dict[str, str]:
    """Returns the headers that a task gets from the running task that sends it. Celery gives the
    options of a chain only to its first step."""
    parent = current_app.current_worker_task
    if not parent:
        return {}
    request = parent.request
    next_step = request.chain[-1]["options"].get("task_id") if request.chain else None
    # Only a replacement or the next step gets the key. Other tasks are meant to run in parallel.
    names = (TENANT, KEY) if task_id in (request.id, next_step) else (TENANT,)
    return {name: request.get(name) for name in names}


def _declared(task_name: str | None) -> dict[str, object]:
    """Returns the headers for the options in a task's decorator, which makes them attributes."""
    task = current_app.tasks.get(task_name)
    values = {TENANT: getattr(task, "tenant", None), KEY: getattr(task, "key", None)}
    # A task's class may have a method of that name.
    return {name: value for name, value in values.items() if isinstance(value, str | int | UUID)}


def _name(option: str, value: object) -> str:
    if not isinstance(value, str | int | UUID):
        raise wrong_type(option, value, "str, int or UUID")
    return str(value)


def _delay(eta: str | None) -> float | None:
    """Returns the seconds until an `eta`, into which Celery has also turned a `countdown`."""
    if not eta:
        return None
    seconds: float = maybe_make_aware(maybe_iso8601(eta)).timestamp() - time.time()
    if seconds * 1000 > DELAY_MS_MAX:
        raise InvalidArgument(
            "countdown or eta",
            f"{eta} is more than {DELAY_MS_MAX // 86_400_000} days away; store the task in your "
            "database, and let a periodic task send it when it is due",
        )
    return seconds


def from_lease(leased: LeasedMessage) -> Message:
    """Returns the message that was sent. Raises ValueError if kombu has not sent it."""
    try:
        message: Message = json.loads(leased.headers[ENVELOPE])
        message["properties"].update(
            delivery_tag=str(uuid4()),
            # A retry goes where this says. Its sender may not know the bindings of an exchange.
            delivery_info={
                "exchange": "",
                "routing_key": leased.destination,
                "redelivered": leased.attempt > 1,
            },
        )
    except AttributeError, KeyError, TypeError, ValueError:
        raise ValueError(f"it is no Celery task: it has no valid header {ENVELOPE!r}") from None
    return {**message, "body": leased.payload}

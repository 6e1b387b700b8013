"""Checks how an HTTP target wants its batches, and fills in the defaults."""
from __future__ import annotations

import msgspec
from spillway.broker.core.filters import FilterError, check_over_json
from spillway.broker.errors import RequestError
from spillway.broker.services.rpc.fields import count, duration
from spillway.contract.http.secrets import expanded, used_in
from spillway.contract.limits import BATCH_BYTES, BATCH_BYTES_MAX, BATCH_MESSAGES, BATCH_MESSAGES_MAX, BATCH_WAIT_MS_MAX
from spillway.v1.http_pb2 import Batch

TEXT_BYTES_MAX = 4096
BYTES_MIN = 1024


def parse_batch(field: str, batch: Batch) -> Batch:
    """Returns the settings as they are stored. Raises RequestError naming the field."""
    out = Batch(messages_max=count(f"{field}.messages_max", batch.messages_max or BATCH_MESSAGES, BATCH_MESSAGES_MAX),
                bytes_max=count(f"{field}.bytes_max", batch.bytes_max or BATCH_BYTES, BATCH_BYTES_MAX, BYTES_MIN), lines=batch.lines,
                wrapper=batch.wrapper, envelope=batch.envelope, partial=batch.partial, failed=batch.failed, failed_item=batch.failed_item)
    out.wait.FromMilliseconds(duration(field, batch, "wait", 0, BATCH_WAIT_MS_MAX, 0))
    if batch.wrapper:
        _check_wrapper(f"{field}.wrapper", batch)
    if batch.failed_item and not batch.failed:
        raise RequestError(f"{field}.failed_item", "needs `failed`, which gives the list")
    for name, variables in (("failed", ("body", "status")), ("failed_item", ("item",))):
        if expression := getattr(batch, name):
            try:
                check_over_json(expression, variables)
            except FilterError as error:
                raise RequestError(f"{field}.{name}", str(error)) from None
    return out


def _check_wrapper(field: str, batch: Batch) -> None:
    if batch.lines:
        raise RequestError(field, "goes around an array; leave it out, or leave out `lines`")
    if len(batch.wrapper.encode()) > TEXT_BYTES_MAX:
        raise RequestError(field, f"has more than {TEXT_BYTES_MAX} bytes")
    try:
        msgspec.json.decode(expanded(batch.wrapper, {"events": '["event"]', "tenant": '"tenant"'}))
        if used_in(batch.wrapper).count("events") == 1:
            return
    except (msgspec.DecodeError, RecursionError):
        pass
    raise RequestError(field, 'is not JSON with ${events} once in the place of a value, such as {"batch": ${events}}')

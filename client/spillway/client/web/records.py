"""Makes the records of a Send call from a JSON body, or from a raw body with a query. Pure.

These types repeat the protocol's fields, because they are read ten times faster than by `json_form`. A test compares the two.
"""
from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Annotated

import msgspec
from spillway.client.web.json_form import FIELDS_MAX, check_marks, decoded, set_field
from spillway.client.web.refusals import Refusal, invalid
from spillway.contract.limits import RECORDS_PER_REQUEST_MAX
from spillway.v1.queue_service_pb2 import LANE_BULK
from spillway.v1.simple_service_pb2 import SendRequest

OPTIONS = ("delay", "deliver_at", "ttl", "lane")
QUERY = ("tenant", "key", "id", "dedup_id", *OPTIONS)
HEADERS_MAX = 32 * RECORDS_PER_REQUEST_MAX  # of all messages of a request
_KEPT_HEADERS = ("Content-Type", "traceparent", "tracestate")
_CURL_DEFAULT = "application/x-www-form-urlencoded"  # says nothing about the body

_Option = str | int | float | None  # not Any, which would build whatever is nested in it


class JsonMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Is a Message, with two more ways to write its payload."""

    id: str | None = None
    headers: dict[str, str] | None = None
    payload: bytes | None = None
    text: str | None = None
    json: msgspec.Raw = msgspec.Raw()


class JsonRecord(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Is a ProduceRecord."""

    destination: str
    message: JsonMessage
    tenant: str | None = None
    key: str | None = None
    dedup_id: str | None = None
    delay: _Option = None
    deliver_at: _Option = None
    ttl: _Option = None
    lane: _Option = None


class JsonRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Is a SendRequest."""

    records: Annotated[list[JsonRecord], msgspec.Meta(min_length=1, max_length=RECORDS_PER_REQUEST_MAX)]
    list_errors: bool = False


_REQUEST = msgspec.json.Decoder(JsonRequest)


def of_json(body: bytes, headers: Mapping[str, str]) -> SendRequest:
    """Returns the request of a JSON body. Raises Refusal."""
    check_marks(body, b":", FIELDS_MAX)
    given = decoded(body, _REQUEST)
    request, once = SendRequest(list_errors=given.list_errors), _idempotency(headers)
    add, header_count = request.records.add, 0
    for i, one in enumerate(given.records):
        record = add(destination=one.destination, tenant=one.tenant, key=one.key, dedup_id=one.dedup_id or (once and f"{once}-{i}"))
        event, message = one.message, record.message
        if (event.payload is not None) + (event.text is not None) + bool(event.json) > 1:
            raise invalid(f"records[{i}].message", "must have only one of json, text and payload")
        message.payload = bytes(event.json) or event.payload or (event.text or "").encode()
        if event.id:
            message.id = event.id
        if event.headers:
            if (header_count := header_count + len(event.headers)) > HEADERS_MAX:
                raise Refusal("TOO_LARGE", f"have more than {HEADERS_MAX} headers in all; split them", "records")
            message.headers.update(event.headers)
        if one.lane == "bulk":  # imports are what large requests are for
            record.lane, one.lane = LANE_BULK, None
        if not one.delay is one.deliver_at is one.ttl is one.lane is None:
            for name in OPTIONS:
                set_field(record, name, getattr(one, name), f"records[{i}].{name}")
    return request


def of_raw(destination: str, query: Mapping[str, str], headers: Mapping[str, str], body: bytes) -> SendRequest:
    """Returns the request for one message whose payload is the body. Raises Refusal."""
    request = SendRequest()
    record = request.records.add(destination=destination, tenant=query.get("tenant"), key=query.get("key"),
                                 dedup_id=query.get("dedup_id") or _idempotency(headers), message={"id": query.get("id"), "payload": body})
    for name, value in query.items():
        if value != query[name]:
            raise invalid(name, "is given twice; give it once")
        if name in OPTIONS:
            set_field(record, name, value, name)
        elif name.startswith("header."):
            record.message.headers[name.removeprefix("header.")] = value
        elif name not in QUERY:
            raise invalid(name, f"is not a parameter; there are: {', '.join(QUERY)}, header.NAME")
    for name in _KEPT_HEADERS:
        if (value := headers.get(name, _CURL_DEFAULT)) != _CURL_DEFAULT:
            record.message.headers.setdefault(name, header_text(value))
    return request


def header_text(value: str) -> str:
    """Returns the value of a header as text. Bytes that are not UTF-8 count as Latin-1."""
    try:
        return value.encode().decode()
    except UnicodeEncodeError:
        return value.encode(errors="surrogateescape").decode("latin-1")


def _idempotency(headers: Mapping[str, str]) -> str | None:
    key = headers.get("Idempotency-Key")
    return hashlib.sha256(header_text(key).encode()).hexdigest()[:32] if key else None

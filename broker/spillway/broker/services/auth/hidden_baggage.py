"""Removes baggage from the messages that calls show, such as dead letters and live events.

Customers make these calls, too. Only consumers get baggage; see
`spillway.system.telemetry.baggage`.
"""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf import descriptor_pool
from spillway.system.telemetry.baggage import BAGGAGE
from spillway.v1.message_pb2 import Message

# The fields that lead from a response to messages.
type _Path = tuple[Any, ...]


def hiding_baggage(handler: Any, method: str) -> Any:
    """Wraps the handler of a method, such as "/spillway.v1.AdminService/PeekMessages", if its
    response can have messages."""
    name = method.removeprefix("/").replace("/", ".")
    paths = _paths(descriptor_pool.Default().FindMethodByName(name).output_type, ())
    if not paths:
        return handler
    assert not handler.response_streaming, f"{method} would show baggage"

    def serialize(response: Any) -> Any:
        for path in paths:
            _hide(response, path)
        return handler.response_serializer(response)

    return grpc.unary_unary_rpc_method_handler(
        handler.unary_unary, handler.request_deserializer, serialize
    )


def _paths(kind: Any, above: _Path) -> list[_Path]:
    if kind is Message.DESCRIPTOR:
        return [above]
    return [
        path
        for field in kind.fields
        if field.message_type is not None and field not in above  # A type may contain itself.
        for path in _paths(field.message_type, (*above, field))
    ]


def _hide(part: Any, path: _Path) -> None:
    if not path:
        if BAGGAGE in part.headers:
            del part.headers[BAGGAGE]
        return
    value = getattr(part, path[0].name)
    for one in value if path[0].is_repeated else (value,):
        _hide(one, path[1:])

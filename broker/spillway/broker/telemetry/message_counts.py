"""Counts the gRPC messages of a server, for its metrics."""

from __future__ import annotations

from typing import Any


class MessageCounts:
    """Counts the requests and responses of all calls. Each message of a stream counts."""

    def __init__(self) -> None:
        self.received = self.sent = 0

    def counted(self, handler: Any, method: str) -> Any:
        """Returns a handler whose messages are counted. gRPC calls the deserializer and the
        serializer once for each message, which is much cheaper than wrapping its streams."""
        parse, serialize = handler.request_deserializer, handler.response_serializer

        def receive(request: bytes) -> Any:
            self.received += 1
            return request if parse is None else parse(request)

        def send(response: Any) -> Any:
            self.sent += 1
            return response if serialize is None else serialize(response)

        return handler._replace(request_deserializer=receive, response_serializer=send)

"""Tests that baggage gets from a producer to a handler, and harms or reaches nobody else."""

from __future__ import annotations

import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import TracerProvider
from spillway.client import (
    DeliveryPolicy,
    Destination,
    HttpTarget,
    InvalidArgument,
    Record,
    Route,
    RouteTarget,
)
from spillway.client.sync import Client


def test_only_handlers_get_baggage_and_it_fails_no_send(cluster):
    provider = TracerProvider(shutdown_on_exit=False)
    with Client(cluster(1).addresses, tracer_provider=provider) as client:
        admin, producer = client.admin, client.producer(send_timeout=None)
        admin.create_destination(Destination("small", DeliveryPolicy(message_bytes_max=200)))
        admin.create_destination(Destination("hook", http=HttpTarget("http://127.0.0.1:1/")))
        admin.create_route(Route("events", (RouteTarget("small"),)))
        carried = {"user": "ädä,x=1", "large": "x" * 3000}
        for name, value in carried.items():
            context.attach(baggage.set_baggage(name, value))
        try:
            producer.send("small", b"x" * 100)
            producer.send_many([Record("events", b"x" * 100)])
            producer.send("hook", b"", headers={"a": "x" * 8000})  # Only "user" fits.
            producer.send("plain", b"", headers={"a": "x" * 65_000})
            with pytest.raises(InvalidArgument, match="message_bytes_max"):
                producer.send("small", b"x" * 200)
        finally:
            context.attach(baggage.clear())

        [waiting] = admin.peek("hook", "", "").messages
        assert set(waiting.headers) == {"a", "traceparent"}
        with client.consumer("small") as consumer:
            for _ in range(2):
                with consumer.next_message(60) as message:
                    got = dict(baggage.get_all())
                    message.reject()
                assert got == carried and not baggage.get_all()
        shown = [set(one.headers) for one in admin.list_dead_letters("small")]
        assert shown == [{"traceparent"}] * 2

"""Implements kombu's transport and channel. A queue of Celery is a destination.

kombu's virtual transport keeps exchanges and bindings in the memory of each connection. This one
offers no fanout exchanges, so a worker starts without remote control, and events go nowhere.

The client reconnects and resends by itself. Its failures therefore leave here as OperationalError,
which kombu does not retry.
"""

from __future__ import annotations

import logging
import queue
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from kombu.exceptions import OperationalError
from kombu.transport import virtual
from spillway.client.celery import messages
from spillway.client.celery.connecting import connect
from spillway.client.celery.slots import Delivery, Offer, Slots
from spillway.client.errors import (
    DestinationNotFound,
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    SendTimeout,
    Unavailable,
)
from spillway.client.outcomes import Outcome, Reject, Retry
from spillway.contract.limits import LEASE_MS_MAX
from spillway.contract.version import VERSION

log = logging.getLogger("spillway.client")

CONNECT_SECONDS = 4.0  # Celery's default, which it removes under gevent
# Celery's event loop does not wake up for the acknowledgements that its timers make, as after a
# time limit. The slot and the key would stay occupied for seconds.
WAKE_SECONDS = 0.1
UNSUPPORTED = (
    "Spillway has no broadcasts or temporary queues, so remote control, revoke(), event monitors "
    "and the result backend rpc:// do not work; store results in a database or in Redis"
)


@contextmanager
def _operational_errors() -> Iterator[None]:
    try:
        yield
    except (OutcomeUnknown, ResourceExhausted, SendTimeout, Unavailable) as error:
        raise OperationalError(str(error)) from error


class SpillwayChannel(virtual.Channel):
    """Sends messages, and passes leased ones to kombu's consumers."""

    body_encoding = "utf-8"  # This leaves bodies as they are, instead of encoding them in base64.

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self.worker_name = ""  # shown to operators
        self.pool_size = 0  # replaces the prefetch count, if it is set
        self._callbacks: dict[str, tuple[Callable[[Any], None], bool]] = {}  # with `no_ack`
        self._unsettled: dict[str, Delivery] = {}  # by delivery tag
        self._slots: list[Slots] = []  # All but the last are drained.
        self._must_subscribe = False

    # Queues

    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        """Notes a queue. Its first message creates the destination. Only a `passive` call counts
        the waiting messages, because that needs the scope `read`."""
        if not queue or options.get("auto_delete") or options.get("exclusive"):
            raise NotImplementedError(UNSUPPORTED)
        self.connection.declared.add(queue)
        return virtual.base.queue_declare_ok_t(queue, self._size(queue) if passive else 0, 0)

    def _size(self, queue: str) -> int:
        with _operational_errors(), suppress(DestinationNotFound):
            stats = self.connection.spillway.admin.destination_stats(queue)
            if stats.shards_missing:
                raise Unavailable(f"shards {stats.shards_missing} did not count their messages")
            return int(stats.messages - stats.leased)
        return 0

    def _purge(self, queue: str) -> int:
        with _operational_errors(), suppress(DestinationNotFound):
            return int(self.connection.spillway.admin.purge(queue, whole_destination=True).messages)
        return 0

    # Sending

    def basic_publish(
        self, message: messages.Message, exchange: str, routing_key: str, **options: Any
    ) -> None:
        """Stores a message in each queue that its exchange chooses."""
        if self.typeof(exchange).type == "fanout":
            raise NotImplementedError(UNSUPPORTED)
        if exchange and "task" in message["headers"] and not self._lookup(exchange, routing_key):
            raise InvalidArgument(
                "queue",
                f"none is known for the exchange {exchange!r} and the routing key "
                f"{routing_key!r}; name the task's queue, too",
            )
        super().basic_publish(message, exchange, routing_key, **options)

    def _put(self, queue: str, message: messages.Message, **_: object) -> None:
        if "task" not in message["headers"] and queue not in self.connection.declared:
            # A reply for a temporary queue would create a destination that nobody reads.
            log.warning("dropped a message for the undeclared queue %r. %s", queue, UNSUPPORTED)
            return
        with _operational_errors():
            self.connection.producer.send(**messages.to_record(queue, message)._asdict())

    # Receiving

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **_: Any
    ) -> None:
        """Adds a queue to those that the channel leases from."""
        self._consumers.add(consumer_tag)
        self._tag_to_queue[consumer_tag] = queue
        self._callbacks[queue] = callback, no_ack
        self._queues_changed()

    def basic_cancel(self, consumer_tag: str) -> None:
        """Removes a queue from them. Running tasks keep their leases."""
        if consumer_tag in self._consumers:
            self._consumers.remove(consumer_tag)
            self._callbacks.pop(self._tag_to_queue.pop(consumer_tag), None)
            self._queues_changed()

    def _queues_changed(self) -> None:
        # kombu adds and removes queues one by one, so the new consumer waits for its event loop.
        self.drain()
        self._must_subscribe = True
        self.connection.wake()

    def drain(self, **_: object) -> None:
        """Stops leasing. It may be called from a signal handler."""
        self._must_subscribe = False
        if self._slots:
            self._slots[-1].drain()

    def subscribe(self) -> None:
        """Starts to lease, if the channel's queues have changed. For the transport."""
        must_subscribe, self._must_subscribe = self._must_subscribe, False
        if must_subscribe and self._callbacks:
            transport = self.connection
            consumer = transport.spillway.consumer(
                list(self._callbacks), name=self.worker_name, lease_total_max=LEASE_MS_MAX / 1000
            )
            count = self.pool_size or self.qos.prefetch_count or 1
            self._slots.append(Slots(consumer, count, lambda one: transport.offer(self, one)))

    def deliver(self, delivery: Delivery) -> None:
        """Passes a message to the consumer of its queue. For the transport."""
        leased = delivery.message
        try:
            message = self.Message(messages.from_lease(leased), channel=self)
        except ValueError as error:
            log.error("%s becomes a dead letter, because %s", leased.label, error)
            delivery.settle(Reject(str(error)))
            return
        callback, no_ack = self._callbacks[leased.destination]
        if no_ack:
            delivery.settle(None)
        else:
            self._unsettled[message.delivery_tag] = delivery
        callback(message)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Acknowledges a message."""
        self._settle(delivery_tag, None)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Makes a dead letter of a message. With `requeue`, it counts an attempt instead, so that a
        task that always kills its process backs off, and reaches the policy's `attempts_max`."""
        outcome = Retry(reason="Celery requeued it") if requeue else Reject("Celery rejected it")
        self._settle(delivery_tag, outcome)

    def _settle(self, delivery_tag: str, outcome: Outcome | None) -> None:
        if (delivery := self._unsettled.pop(delivery_tag, None)) is not None:
            delivery.settle(outcome)

    def close(self) -> None:
        """Gives back the messages that are not settled."""
        while self._slots:
            self._slots.pop().close()
        super().close()


class Transport(virtual.Transport):
    """Connects kombu to a cluster."""

    Channel = SpillwayChannel
    driver_type = driver_name = "spillway"
    can_parse_url = True
    connection_errors = (*virtual.Transport.connection_errors, Unavailable)
    implements = virtual.Transport.implements.extend(asynchronous=True)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.declared: set[str] = set()  # names of queues
        self._offers: queue.SimpleQueue[tuple[SpillwayChannel, Offer]] = queue.SimpleQueue()
        # Celery's event loop, and a pair of sockets by which other threads wake it.
        self._waking: tuple[Any, socket.socket, socket.socket] | None = None

    def driver_version(self) -> str:
        """Returns the client's version."""
        return VERSION

    def as_uri(self, uri: str | None, include_password: bool = False, mask: str = "**") -> str:
        """Returns the URL for logs."""
        credentials, _, rest = (uri or "").removeprefix("spillway://").rpartition("@")
        if credentials and not include_password:
            credentials = f":{mask}"
        return f"spillway://{credentials}@{rest}" if credentials else f"spillway://{rest}"

    def establish_connection(self) -> Any:
        """Waits for a node's first response. Raises Unavailable, PermissionDenied and
        InvalidArgument."""
        self.spillway, self.producer = connect(self.client)
        try:
            self.spillway.wait_ready(self.client.connect_timeout or CONNECT_SECONDS)
        except Unavailable:
            if not self.spillway.topology.shard_count:  # Otherwise, the other shards may work.
                raise
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Closes the channels."""
        super().close_connection(connection)
        if self._waking is not None:
            (loop, reader, writer), self._waking = self._waking, None
            loop.remove(reader)
            reader.close()
            writer.close()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Makes Celery's event loop deliver messages. Workers under gevent have none, and call
        `drain_events` instead."""
        reader, writer = socket.socketpair()
        writer.setblocking(False)
        self._waking = loop, reader, writer
        loop.add_reader(reader, self._on_wake, reader)
        loop.call_repeatedly(WAKE_SECONDS, lambda: None)

    def wake(self) -> None:
        """Makes the event loop call `drain_events`. For channels, in any thread."""
        if (waking := self._waking) is not None:
            with suppress(OSError):  # It is closed, or full of earlier calls.
                waking[2].send(b"!")

    def offer(self, channel: SpillwayChannel, delivery: Offer) -> None:
        """Keeps a message or an error for `drain_events`. For channels, in any thread."""
        self._offers.put((channel, delivery))
        self.wake()

    def _on_wake(self, reader: socket.socket) -> None:
        reader.recv(4096)
        with suppress(TimeoutError):
            self.drain_events(self, timeout=0)
        if not self._offers.empty():  # A loop here would keep Celery from noticing a shutdown.
            self.wake()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Delivers one message. Raises TimeoutError, or the error that has ended a consumer."""
        for channel in self.channels:
            channel.subscribe()
        try:
            channel, delivery = self._offers.get(timeout=timeout)
        except queue.Empty:
            raise TimeoutError from None
        if isinstance(delivery, Exception):
            raise delivery
        if delivery.begin():
            channel.deliver(delivery)

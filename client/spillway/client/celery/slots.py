"""Leases messages for the slots of a Celery worker's pool.

Each slot has a thread that takes a message, passes it to Celery's event loop, and waits until
Celery has settled it. To the consumer, these threads are handlers that take as long as the tasks
do. So it prefetches no more than for any other handlers, and keeps the order of each key.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable

from spillway.client.outcomes import Outcome, Release
from spillway.client.sync.consumer import Consumer
from spillway.client.sync.leases import LeasedMessage


class Delivery:
    """Holds a message that occupies a slot."""

    def __init__(self, message: LeasedMessage) -> None:
        self.message = message
        self._is_waiting = True  # for Celery to take it
        # Celery's cold shutdown calls us from a signal handler, where only this queue is safe.
        self._outcomes: queue.SimpleQueue[Outcome | None] = queue.SimpleQueue()

    def begin(self) -> bool:
        """Notes that Celery takes it. Returns False if it was given back, or its lease was lost."""
        if self.message.settled:
            self.withdraw()
        was_waiting, self._is_waiting = self._is_waiting, False
        return was_waiting

    def withdraw(self) -> None:
        """Gives it back, unless Celery has taken it."""
        if self._is_waiting:
            self.settle(Release())

    def settle(self, outcome: Outcome | None) -> None:
        """Frees the slot. None acknowledges the message, and only the first call counts."""
        self._is_waiting = False
        self._outcomes.put(outcome)

    def wait(self) -> None:
        """Waits until it is settled, and raises its outcome."""
        if (outcome := self._outcomes.get()) is not None:
            raise outcome


type Offer = Delivery | Exception


class Slots:
    """Keeps up to `count` messages of a consumer with Celery."""

    def __init__(self, consumer: Consumer, count: int, offer: Callable[[Offer], None]) -> None:
        """The threads call `offer` with each message, and with the error that ends the consumer."""
        self._consumer = consumer
        self._offer = offer
        self._deliveries: set[Delivery] = set()
        self._is_draining = False
        # Until its first job, the consumer would lease enough for a handler that collects batches.
        consumer._consumer.handout.prefetch.batches = False
        for _ in range(count):
            threading.Thread(target=self._fill, name="spillway slot", daemon=True).start()

    def _fill(self) -> None:
        try:
            for message in self._consumer:
                with message:
                    self._hold(Delivery(message))
        except Exception as error:
            self._offer(error)

    def _hold(self, delivery: Delivery) -> None:
        self._deliveries.add(delivery)
        try:
            if self._is_draining:  # `drain` may have looked before it was added
                raise Release
            self._offer(delivery)
            delivery.wait()
        finally:
            self._deliveries.remove(delivery)

    def drain(self) -> None:
        """Stops leasing, and gives back what Celery has not taken. Its tasks keep their leases."""
        self._is_draining = True
        self._consumer.drain()
        for delivery in self._deliveries.copy():
            delivery.withdraw()

    def close(self) -> None:
        """Gives back what Celery has not settled, and waits until all outcomes are stored."""
        self.drain()
        for delivery in self._deliveries.copy():
            delivery.settle(Release())
        self._consumer.close()

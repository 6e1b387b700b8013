"""Serves Lease streams on demand: tells them which destinations have something to lease, and takes what they ask for.

When a destination has something to lease, one stream is told. It is the same one at every node, so that one dispatcher sends all of the
destination's requests and can share its connections among them. If that one does not take everything, further streams are told, one after
the other. Each is told a number of leases. Once it has asked for those, it is told again if there is more.

A demand that cannot be granted stays for a moment. So where messages come often, the next one is granted at once.
"""
from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from spillway.broker.core.directory import Destination
from spillway.broker.core.scheduler import Consumer, Scheduler
from spillway.broker.core.scheduler.flows import BundleDemand, Subscription
from spillway.broker.runtime.base.lease_buffers import LeaseBuffer
from spillway.contract.limits import DEMAND_LEASES_MAX
from spillway.v1 import queue_service_pb2 as pb
from xxhash import xxh3_64_intdigest

HELP_MS = 250  # how long work may wait for the streams that know of it before another one is told
UNFUNDED_MAX = 8  # of a demand for a backlog that waits for admission; more would hold the slots that other nodes have prompt work for
IDLE_MS = 200  # how long a demand may wait for something to lease
# The same for a few leases of a dispatcher that has many more slots. An event that finds no demand takes a second commit.
STANDING_MS, STANDING_MAX, STANDING_PART = 2000, 8, 4


class DemandStream:
    """Knows what one Lease stream on demand wants, and who leases for it."""

    def __init__(self, sink: LeaseBuffer, session: str, wants: Callable[[Destination], bool], old_dispatcher: bool = False) -> None:
        """
        Args:
            sink: where its leases go. Its consumer has the settings for them.
            session: the consumer's, which is the same at every node.
            wants: whether it leases from a destination.
            old_dispatcher: it is of a dispatcher that knows no tags of uids.
        """
        self.sink = sink
        self.old_dispatcher = old_dispatcher
        self.wants = wants
        self._session = session.encode()
        self._consumers: dict[bytes, Consumer] = {}  # by destination

    def rank(self, destination: bytes) -> int:
        """Returns the stream's rank for a destination. The one with the highest rank is told first (highest random weight: Thaler and
        Ravishankar, 1998)."""
        return xxh3_64_intdigest(self._session + destination)

    def consumer(self, destination: bytes) -> Consumer:
        """Returns the consumer that leases from a destination for this stream."""
        consumer = self._consumers.get(destination)
        if consumer is None:
            own = self.sink.consumer
            consumer = self._consumers[destination] = Consumer(own.name, own.run_messages_max, own.lease_ms, own.session)
            consumer.sink = self.sink
        return consumer

    def leases_from(self, destination: bytes) -> bool:
        """Returns whether it has leased from a destination lately."""
        return destination in self._consumers

    def consumers(self) -> Iterable[Consumer]:
        """Returns its consumers, one for each destination that it has leased from lately."""
        return self._consumers.values()

    def forget_idle(self) -> None:
        """Forgets the consumers for destinations that no longer have work."""
        self._consumers = {name: consumer for name, consumer in self._consumers.items() if consumer.subscription is not None}


class _Told:
    """Remembers which streams know that a destination has something to lease."""

    __slots__ = ("leases", "since_ms", "unanswered")

    def __init__(self) -> None:
        self.leases: dict[DemandStream, int] = {}  # how many each knows of and has not asked for yet
        self.since_ms = 0  # when the last of these streams was told
        self.unanswered = False  # since the last sweep


class _Answers:
    """Collects what streams are to be told, so that each gets it in one message."""

    def __init__(self) -> None:
        self._of: defaultdict[DemandStream, pb.LeaseResponse] = defaultdict(pb.LeaseResponse)

    def ready(self, stream: DemandStream, destination: Destination, leases: int) -> None:
        """Tells a stream how many leases a destination has for it."""
        self._of[stream].ready.add(destination=destination.name, leases=leases, etag=str(destination.revision))

    def unused(self, stream: DemandStream, name: bytes, leases: int) -> None:
        """Tells a stream how many of the leases that it asked for will not come."""
        self._of[stream].unused.add(destination=name.decode(), leases=leases)

    def send(self) -> None:
        """Sends each stream its part, with its next frame: serialized protobuf messages one after the other parse as one."""
        for stream, response in self._of.items():
            data = response.SerializeToString()
            stream.sink.push([data], len(data))


class OnDemand:
    """Manages all Lease streams on demand of this node."""

    def __init__(self, scheduler: Scheduler, destination: Callable[[str], Destination | None], wake: Callable[[], None]) -> None:
        """
        Args:
            scheduler: the node's.
            destination: returns a destination by its name, or None.
            wake: makes the node take a turn.
        """
        self._scheduler = scheduler
        self._destination = destination
        self._wake = wake
        self._streams: dict[LeaseBuffer, DemandStream] = {}
        self._told: dict[bytes, _Told] = {}
        self._idle: dict[Subscription, int] = {}  # those with a demand and nothing ready -> since when (ms), the longest first
        self._standing: dict[Subscription, int] = {}  # the same after IDLE_MS
        scheduler.listeners = self.listeners

    def listeners(self, name: bytes) -> int:
        """Returns how many streams lease from a destination."""
        if not self._streams:
            return 0
        destination = self._destination(name.decode())
        return 0 if destination is None else sum(stream.wants(destination) for stream in self._streams.values())

    def has_old_dispatchers(self) -> bool:
        """Returns whether a dispatcher is connected that knows no tags of uids."""
        return any(stream.old_dispatcher for stream in self._streams.values())

    # Streams

    def add(self, stream: DemandStream) -> None:
        """Adds a new stream."""
        self._streams[stream.sink] = stream
        self._listeners_changed()

    def remove(self, sink: LeaseBuffer) -> None:
        """Removes a stream that has ended. Others are told of work that only this one knew of."""
        stream = self._streams.pop(sink, None)
        if stream is None:
            return
        for consumer in stream.consumers():
            self._scheduler.withdraw(consumer)
            self._scheduler.unsubscribe(consumer)
        for name in [name for name, told in self._told.items() if stream in told.leases]:
            self._forget(name, stream)
        self._listeners_changed()

    def _listeners_changed(self) -> None:
        for destination in self._scheduler.destinations.values():
            self._scheduler.follow_listeners(destination)
        self._wake()

    def ask(self, sink: LeaseBuffer, demand: pb.Demand) -> None:
        """Takes a stream's demand for leases. Negative numbers take back what it asked for before."""
        stream = self._streams.get(sink)
        if stream is None:
            return

        answers = _Answers()
        for one in demand.destinations:
            name, leases = one.destination.encode(), one.leases
            consumer = stream.consumer(name)
            if leases < 0:
                if taken := self._scheduler.withdraw(consumer, -leases):
                    answers.unused(stream, name, taken)
                continue

            consumer.run_messages_max = one.run_messages_max
            consumer.bundle = _bundle_demand(one.bundle) if one.HasField("bundle") else None
            told = self._told.get(name)
            if told is not None and stream in told.leases:
                told.leases[stream] -= leases
                told.unanswered = False
                if told.leases[stream] <= 0:
                    self._forget(name, stream)
            destination = self._destination(one.destination)
            allowed = destination is not None and stream.wants(destination)
            if not allowed or not self._scheduler.ask(consumer, name, min(leases, DEMAND_LEASES_MAX - consumer.messages), one.spare):
                answers.unused(stream, name, leases)

        answers.send()
        self._wake()

    # Turns

    def follow(self, now_ms: int) -> None:
        """Tells streams of what is ready and not asked for yet. Call it after the picks of a turn."""
        scheduler = self._scheduler
        if not scheduler.stirred:
            return
        answers = _Answers()
        for subscription in list(scheduler.stirred):
            if subscription.heap and subscription.round:
                continue  # it is not done: the next turn goes on with it
            del scheduler.stirred[subscription]
            (name,) = subscription.names
            self._standing.pop(subscription, None)
            if subscription.heap:
                self._idle.pop(subscription, None)
                if name not in self._told and (leases := scheduler.grantable(subscription, now_ms)):
                    self._tell(name, leases, now_ms, answers)
            elif subscription.free > UNFUNDED_MAX and scheduler.lacks_funds() and scheduler.destinations[name].ready:
                self._give_back(subscription, answers)
            elif subscription.round:
                self._idle.setdefault(subscription, now_ms)
        answers.send()

    def tick(self, now_ms: int) -> None:
        """Gives back demands that have waited in vain. Tells further streams of work that those who know of it do not take. Call it
        often."""
        answers = _Answers()
        while self._idle:
            subscription, since_ms = next(iter(self._idle.items()))
            if now_ms - since_ms < IDLE_MS:
                break
            del self._idle[subscription]
            if not subscription.heap:
                self._give_back(subscription, answers, min(STANDING_MAX, subscription.spare // STANDING_PART))
                self._standing[subscription] = since_ms
        while self._standing and now_ms - self._standing[first := next(iter(self._standing))] >= STANDING_MS:
            del self._standing[first]
            if not first.heap:
                self._give_back(first, answers)
        if len(self._streams) > 1:
            for name, told in self._told.items():
                if now_ms - told.since_ms >= HELP_MS and len(told.leases) < len(self._streams):
                    subscription_or_none = self._scheduler.demands.get(name)
                    if subscription_or_none is not None and subscription_or_none.heap and not subscription_or_none.round and (
                            leases := self._scheduler.grantable(subscription_or_none, now_ms)):
                        self._tell(name, leases, now_ms, answers)
        answers.send()

    def changed(self, name: bytes) -> None:
        """Tells the streams that know of a destination that it has changed."""
        known = self._scheduler.destinations.get(name)
        if known is None:
            return
        answers = _Answers()
        destination = self._destination(name.decode())
        for stream in self._streams.values():
            if destination is None or not stream.wants(destination):
                if leases := self._scheduler.withdraw(stream.consumer(name)):
                    answers.unused(stream, name, leases)
            elif stream.leases_from(name) or (name in self._told and stream in self._told[name].leases):
                answers.ready(stream, destination, 0)
        answers.send()
        self._scheduler.follow_listeners(known)

    def sweep(self) -> None:
        """Forgets destinations without work, and repeats what no stream has answered: clients up to 0.5 can lose count, and the
        destination would wait for ever. Call it now and then."""
        for stream in self._streams.values():
            stream.forget_idle()
        for name in [name for name in self._told if name not in self._scheduler.demands]:
            del self._told[name]
        answers = _Answers()
        for name, told in self._told.items():
            if told.unanswered and self._scheduler.demands[name].heap and (destination := self._destination(name.decode())) is not None:
                for stream, leases in told.leases.items():
                    answers.ready(stream, destination, leases)
            told.unanswered = True
        answers.send()

    def _tell(self, name: bytes, leases: int, now_ms: int, answers: _Answers) -> None:
        destination = self._destination(name.decode())
        told = self._told.get(name) or _Told()
        if destination is None:
            return
        others = [s for s in self._streams.values() if s not in told.leases and s.wants(destination)]
        if others:
            stream = max(others, key=lambda one: one.rank(name))
            told.leases[stream] = leases
            told.since_ms = now_ms
            self._told[name] = told
            answers.ready(stream, destination, leases)

    def _give_back(self, subscription: Subscription, answers: _Answers, left: int = 0) -> None:
        (name,) = subscription.names
        for consumer in list(subscription.round):
            leases = self._scheduler.withdraw(consumer, max(0, consumer.messages - left))
            stream = self._streams.get(consumer.sink) if isinstance(consumer.sink, LeaseBuffer) else None
            if stream is not None and leases:
                answers.unused(stream, name, leases)
                self._correct(name, stream, answers)

    def _correct(self, name: bytes, stream: DemandStream, answers: _Answers) -> None:
        """Tells a stream that the leases it knows of are gone, as bundles have taken them or their tenants wait. It is left with one,
        because 0 means that the destination has changed."""
        told, destination = self._told.get(name), self._destination(name.decode())
        if told is not None and destination is not None and told.leases.get(stream, 0) > 1:
            told.leases[stream] = 1
            answers.ready(stream, destination, 1)

    def _forget(self, name: bytes, stream: DemandStream) -> None:
        """Forgets that a stream knows of a destination's leases. If no other one does and there are more, streams are told anew."""
        told = self._told[name]
        del told.leases[stream]
        if not told.leases:
            del self._told[name]
            if (subscription := self._scheduler.demands.get(name)) is not None and subscription.heap:
                self._scheduler.stirred[subscription] = None


def _bundle_demand(asked: pb.BundleDemand) -> BundleDemand:
    return BundleDemand(asked.messages, asked.bytes, asked.wait_ms, asked.one_per_queue, asked.batches)

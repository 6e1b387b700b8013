"""Offers the client to programs without asyncio: the same names and arguments as `spillway.client`, without `await`.

One background thread runs the asyncio client, so handlers never hold up lease extensions. Objects may be used from any
thread. Where the asyncio API has an asynchronous context manager or iterator, there is a plain one here.

    with Client("127.0.0.1:7070") as client:
        with client.producer() as producer:
            producer.send("billing", b"payload")
        with client.consumer("billing") as consumer:
            for message in consumer:
                with message:
                    print(message.payload)
"""
from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import logging
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from multiprocessing import parent_process
from multiprocessing.util import Finalize
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

from spillway.client import client as aio
from spillway.client import forks
from spillway.client import leases as aio_leases
from spillway.client.consumer import consumer as aio_consumer
from spillway.client.errors import Closed, SpillwayError
from spillway.client.loop_thread import LoopThread
from spillway.client.model import Gap, Receipt, Record
from spillway.client.net.topology import Topology
from spillway.client.producer import producer as aio_producer
from spillway.client.sync_admin import Admin
from spillway.contract.limits import PAYLOAD_BYTES_MAX

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

log = logging.getLogger("spillway.client")

EXIT_SECONDS = 5.0  # how long a program that ends without closing its clients waits for what it has sent and settled


class Client:
    """See `spillway.client.Client`."""

    def __init__(self, addresses: str | Sequence[str] = "127.0.0.1:7070", *,
                 payload_bytes_max: int = PAYLOAD_BYTES_MAX, tls_ca: str = "", tls_cert: str = "", tls_key: str = "",
                 tls_server_name: str = "", token: str = "", token_file: str = "",
                 tracer_provider: TracerProvider | None = None) -> None:
        self._make = partial(aio.Client, addresses, payload_bytes_max=payload_bytes_max, tls_ca=tls_ca, tls_cert=tls_cert, tls_key=tls_key,
                             tls_server_name=tls_server_name, token=token, token_file=token_file, tracer_provider=tracer_provider)
        self._client = self._make()
        self._loop: LoopThread | None = None

    def __enter__(self) -> Client:
        return self.open()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None,
                 traceback: TracebackType | None) -> None:
        self.close()

    def open(self) -> Client:
        """Connects. For programs that cannot use a `with` block, such as web servers. The client is closed when the process ends."""
        forks.prepare()
        loop = LoopThread()
        try:
            loop.run(self._client.__aenter__())
        except BaseException:
            loop.stop()
            raise
        self._loop = loop
        atexit.register(self._program_ends)
        if parent_process() is not None:  # children of multiprocessing end without atexit
            Finalize(None, self._program_ends, exitpriority=10)
        return self

    def close(self) -> None:
        """See `spillway.client.Client.close`."""
        if self._loop is not None:
            atexit.unregister(self._program_ends)
            loop, self._loop = self._loop, None
            try:
                loop.end(self._client.close())
            finally:
                loop.stop()

    def _program_ends(self) -> None:
        if self._loop is not None and self._loop.thread.is_alive():  # not in a forked child
            try:
                self._loop.run(asyncio.wait_for(self._client.close(), EXIT_SECONDS))
            except TimeoutError:
                log.warning("%r was not closed, and the program ends before everything that it was given is acknowledged", self._client)

    def wait_ready(self, timeout: float | None = None) -> Topology:
        """See `spillway.client.Client.wait_ready`."""
        return self.running().run(self._client.wait_ready(timeout))

    @property
    def topology(self) -> Topology:
        """See `spillway.client.Client.topology`."""
        return self._client.topology

    @property
    def admin(self) -> Admin:
        """Manages destinations, and shows what became of their messages."""
        return Admin(self._client, self.running())

    def producer(self, **options: Any) -> Producer:
        """Makes a producer; the options are those of `spillway.client.Client.producer`."""
        return Producer(self, options)

    def make_producer(self, **options: Any) -> aio_producer.Producer:
        """Makes the asyncio producer that does the work of a `Producer`."""
        return self._client.producer(**options)

    def consumer(self, destinations: str | Sequence[str], **options: Any) -> Consumer:
        """Makes a consumer; the options are those of `spillway.client.Client.consumer`. `on_stale` is called in the
        background thread."""
        loop = self.running()
        return Consumer(loop.call(self._client.consumer, destinations, **options), loop)

    def running(self) -> LoopThread:
        """Returns the thread that runs the client. Opens the client again in a forked process, with connections of its own. Raises
        Closed."""
        if self._loop is not None and self._loop.elsewhere:
            with forks.lock():
                if self._loop.elsewhere:
                    self._client = self._make()
                    self.open()
        if self._loop is None:
            raise Closed("the client is not open: use `with Client(...)`, or `open()`")
        return self._loop


class Producer:
    """See `spillway.client.Producer`. A forked process gets a new one, because its client is a new one, too."""

    def __init__(self, client: Client, options: Mapping[str, Any]) -> None:
        self._client = client
        self._options = options
        self._loop, self._producer = self._made()

    def _made(self) -> tuple[LoopThread, aio_producer.Producer]:
        loop = self._client.running()
        return loop, loop.call(self._client.make_producer, **self._options)

    def _here(self) -> tuple[LoopThread, aio_producer.Producer]:
        if self._loop.elsewhere:
            with forks.lock():
                if self._loop.elsewhere:
                    self._loop, self._producer = self._made()
        return self._loop, self._producer

    def __enter__(self) -> Producer:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None,
                 traceback: TracebackType | None) -> None:
        self.close()

    def send(self, destination: str, payload: bytes, *, tenant: str = "", key: str = "",
             headers: Mapping[str, str] | None = None, id: str = "", delay: float | None = None,
             deliver_at: datetime | None = None, ttl: float | None = None, dedup_id: str = "", lane: str = "live",
             timeout: float | None = None) -> Receipt:
        """See `spillway.client.Producer.send`."""
        loop, producer = self._here()
        return loop.run(producer.send(destination, payload, tenant=tenant, key=key, headers=headers, id=id, delay=delay,
                                      deliver_at=deliver_at, ttl=ttl, dedup_id=dedup_id, lane=lane, timeout=timeout))

    def submit(self, destination: str, payload: bytes, *, tenant: str = "", key: str = "",
               headers: Mapping[str, str] | None = None, id: str = "", delay: float | None = None,
               deliver_at: datetime | None = None, ttl: float | None = None, dedup_id: str = "", lane: str = "live",
               timeout: float | None = None) -> concurrent.futures.Future[Receipt]:
        """Works as `send`, but returns a future at once. It never waits for room in the buffer, so limit the number of futures."""
        loop, producer = self._here()
        return loop.submit(producer.send(destination, payload, tenant=tenant, key=key, headers=headers, id=id, delay=delay,
                                         deliver_at=deliver_at, ttl=ttl, dedup_id=dedup_id, lane=lane, timeout=timeout))

    def send_many(self, records: Iterable[Record], *, timeout: float | None = None) -> list[Receipt]:
        """See `spillway.client.Producer.send_many`."""
        loop, producer = self._here()
        return loop.run(producer.send_many(list(records), timeout=timeout))

    def flush(self) -> None:
        """See `spillway.client.Producer.flush`."""
        self._loop.end(self._producer.flush())

    def close(self) -> None:
        """See `spillway.client.Producer.close`."""
        self._loop.end(self._producer.close())


class Consumer:
    """See `spillway.client.Consumer`."""

    def __init__(self, consumer: aio_consumer.Consumer, loop: LoopThread) -> None:
        self._consumer = consumer
        self._loop = loop

    def __enter__(self) -> Consumer:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None,
                 traceback: TracebackType | None) -> None:
        self.close()

    def __iter__(self) -> Iterator[LeasedMessage]:
        while True:
            try:
                message = self.next_message()
            except Closed:
                return
            assert message is not None
            yield message

    def runs(self) -> Iterator[LeasedRun]:
        """See `spillway.client.Consumer.runs`."""
        while True:
            try:
                run = self.next_run()
            except Closed:
                return
            assert run is not None
            yield run

    def next_message(self, timeout: float | None = None) -> LeasedMessage | None:
        """See `spillway.client.Consumer.next_message`."""
        message = self._loop.run(self._consumer.next_message(timeout))
        return None if message is None else LeasedMessage(message, self._loop)

    def next_run(self, timeout: float | None = None) -> LeasedRun | None:
        """See `spillway.client.Consumer.next_run`."""
        run = self._loop.run(self._consumer.next_run(timeout))
        return None if run is None else LeasedRun(run, self._loop)

    @property
    def state(self) -> aio_consumer.ConsumerState:
        """How it is doing now."""
        return self._consumer.state

    def close(self) -> None:
        """See `spillway.client.Consumer.close`."""
        self._loop.end(self._consumer.close())


class _Settles:
    """Settles runs and messages. With `wait`, a method returns once the settlement is committed, and raises StaleLease if the lease was
    lost. Otherwise it returns at once."""

    _leased: aio_leases.LeasedRun | aio_leases.LeasedMessage
    _loop: LoopThread

    def _settle(self, wait: bool, settle: Callable[..., aio_leases.Settlement], *args: Any) -> None:
        async def settled() -> None:
            settlement = settle(*args)
            if wait:
                await settlement

        self._loop.run(settled())

    def retry(self, delay: float | None = None, reason: str = "", *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.retry`."""
        self._settle(wait, self._leased.retry, delay, reason)

    def throttled(self, delay: float | None = None, reason: str = "", *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.throttled`."""
        self._settle(wait, self._leased.throttled, delay, reason)

    def down(self, delay: float | None = None, reason: str = "", *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.down`."""
        self._settle(wait, self._leased.down, delay, reason)

    def reject(self, reason: str = "", *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.reject`."""
        self._settle(wait, self._leased.reject, reason)

    def release(self, *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.release`."""
        self._settle(wait, self._leased.release)

    def extend(self, seconds: float | None = None, *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.extend`."""
        self._settle(wait, self._leased.extend, seconds)

    @property
    def destination(self) -> str:
        """The queue's destination."""
        return self._leased.destination

    @property
    def tenant(self) -> str:
        """The queue's tenant."""
        return self._leased.tenant

    @property
    def key(self) -> str:
        """The queue's key."""
        return self._leased.key

    @property
    def lane(self) -> str:
        """The queue's lane: "live" or "bulk"."""
        return self._leased.lane

    @property
    def shard(self) -> int:
        """The queue's shard."""
        return self._leased.shard

    @property
    def fencing_token(self) -> int:
        """Identifies the lease, and grows with every lease of the queue."""
        return self._leased.fencing_token

    @property
    def gap(self) -> Gap | None:
        """Messages right before this that went to the dead letters."""
        return self._leased.gap


class LeasedRun(_Settles):
    """See `spillway.client.LeasedRun`."""

    def __init__(self, run: aio_leases.LeasedRun, loop: LoopThread) -> None:
        self._run = self._leased = run
        self._loop = loop

    def __repr__(self) -> str:
        return repr(self._run)

    def __reduce__(self) -> tuple[Any, ...]:
        return _run_elsewhere, (self._run,)

    @property
    def messages(self) -> list[LeasedMessage]:
        """The messages, oldest first."""
        return [LeasedMessage(message, self._loop) for message in self._run.messages]

    @property
    def payloads(self) -> list[bytes]:
        """The payloads alone, oldest first."""
        return self._run.payloads

    def ack(self, upto: int | LeasedMessage | None = None, *, wait: bool = True) -> None:
        """See `spillway.client.LeasedRun.ack`."""
        self._settle(wait, self._run.ack, upto.sequence if isinstance(upto, LeasedMessage) else upto)


class LeasedMessage(_Settles):
    """See `spillway.client.LeasedMessage`. Use it as `with message:`."""

    def __init__(self, message: aio_leases.LeasedMessage, loop: LoopThread) -> None:
        self._message = self._leased = message
        self._loop = loop

    def __repr__(self) -> str:
        return repr(self._message)

    def __reduce__(self) -> tuple[Any, ...]:
        return _message_elsewhere, (self._message,)

    def __enter__(self) -> LeasedMessage:
        self._message.begin()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None,
                 traceback: TracebackType | None) -> bool:
        processing, self._message.processing = self._message.processing, None
        try:
            return self._loop.call(self._message.settle_by, error)
        finally:
            if processing is not None:
                processing.end(error)

    def ack(self, *, wait: bool = True) -> None:
        """Marks it as done, so it is never delivered again."""
        self._settle(wait, self._message.ack)

    @property
    def sequence(self) -> int:
        """Its place in the shard."""
        return self._message.sequence

    @property
    def attempt(self) -> int:
        """1 for the first delivery."""
        return self._message.attempt

    @property
    def id(self) -> str:
        """The producer's own id of the event; may be empty."""
        return self._message.id

    @property
    def headers(self) -> dict[str, str]:
        """As produced."""
        return self._message.headers

    @property
    def payload(self) -> bytes:
        """As produced."""
        return self._message.payload


class _NoLoop:
    """Stands in for the event loop of runs and messages that were copied into another process. They cannot be settled, and raise the error
    that says so without a loop."""

    @staticmethod
    def run(coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine until it raises its error."""
        try:
            coroutine.send(None)
        finally:
            coroutine.close()

    @staticmethod
    def call(function: Callable[..., Any], *args: Any) -> Any:
        """Calls a function."""
        return function(*args)


def _run_elsewhere(run: aio_leases.LeasedRun) -> LeasedRun:
    return LeasedRun(run, cast(LoopThread, _NoLoop()))


def _message_elsewhere(message: aio_leases.LeasedMessage) -> LeasedMessage:
    return LeasedMessage(message, cast(LoopThread, _NoLoop()))


__all__ = ["Admin", "Client", "Consumer", "LeasedMessage", "LeasedRun", "Producer", "SpillwayError"]

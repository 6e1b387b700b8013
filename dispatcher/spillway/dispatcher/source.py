"""Defines what the dispatcher needs of a broker: how destinations are delivered, and leases.

The client library fulfils these protocols, by way of `ClientBroker`. Tests fulfil them with a small model of a broker.
"""
from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol

from spillway.client.consumer.on_demand import Listener
from spillway.client.endpoints import Batch, Certificates, OAuth2
from spillway.client.errors import SpillwayError
from spillway.dispatcher.http.statuses import Rules
from spillway.v1.history_pb2 import RecordAttemptsRequest
from spillway.v1.queue_service_pb2 import BundleDemand


@dataclass(frozen=True, slots=True)
class Target:
    """Says how a destination is delivered by HTTP. Its `repr` leaves out what may be secret."""

    destination: str
    url: str = field(repr=False)
    timeout: float  # seconds per request, redirects included
    concurrency_max: int
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)  # sent with every request
    signing_secrets: tuple[str, ...] = field(default=(), repr=False)  # each "whsec_" and base64; without any, requests are not signed
    allow_private_addresses: bool = False
    redirects_max: int = 0
    rules: Rules = field(default_factory=dict, hash=False)  # what statuses mean here, where it differs from the table in `outcome`
    content_type: str = ""  # for messages that do not name theirs; if it is empty, the payload decides
    method: str = "POST"
    oauth2: OAuth2 | None = None
    tls: Certificates | None = None
    secrets: Mapping[str, str] = field(default_factory=dict, hash=False)  # name -> reference
    batch: Batch | None = None
    url_per_tenant: bool = False
    concurrency_auto: bool = False  # the number of requests at a time adapts to the receiver; `concurrency_max` is then only its ceiling
    withheld: frozenset[str] = frozenset()  # from tenants' own URLs; see `contract.http.withholding`
    url_has_secret: bool = False  # one was put in by reference
    referred: tuple[str, ...] = field(default=(), repr=False)  # the values of all secrets that were put in by reference


class Message(Protocol):
    """A leased message."""

    @property
    def sequence(self) -> int:
        """Its place in the shard."""

    @property
    def attempt(self) -> int:
        """1 for the first delivery."""

    @property
    def id(self) -> str:
        """The producer's id; may be empty."""

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers, as produced."""

    @property
    def payload(self) -> bytes:
        """The payload, as produced."""


class Gap(Protocol):
    """Messages before the run that went to the dead letters."""

    @property
    def count(self) -> int:
        """How many they are."""

    @property
    def first_sequence(self) -> int:
        """The sequence of the first one."""

    @property
    def last_sequence(self) -> int:
        """The sequence of the last one."""


class Run(Protocol):
    """A lease of consecutive messages of one queue.

    Methods that settle return at once. The one who gives out runs commits their settlements, keeps the leases from expiring until then, and
    calls `Listener.lost` if one was lost all the same.
    """

    @property
    def shard(self) -> int:
        """The queue's shard."""

    @property
    def fencing_token(self) -> int:
        """Names the lease; grows with every lease of the queue."""

    @property
    def destination(self) -> str:
        """The queue's destination."""

    @property
    def tenant(self) -> str:
        """The queue's tenant."""

    @property
    def key(self) -> str:
        """The queue's key."""

    @property
    def lane(self) -> str:
        """The queue's lane: "live" or "bulk"."""

    @property
    def endpoint(self) -> builtins.bytes:
        """The tenant's serialized Endpoint, or nothing. In a bundle, only the first run has it."""

    @property
    def payloads(self) -> list[builtins.bytes]:
        """The payloads of the messages."""

    @property
    def messages(self) -> Sequence[Message]:
        """The messages, oldest first."""

    @property
    def bytes(self) -> int:
        """About the size of the messages that are not settled."""

    @property
    def gap(self) -> Gap | None:
        """The messages missing before the first one."""

    @property
    def ended(self) -> bool:
        """Whether all messages are settled, or the lease was lost."""

    def message_at(self, position: int) -> Message:
        """Returns one of the `messages`. That costs less than all of them, which a batch does not need."""

    def seconds_left(self) -> float:
        """Returns how long the lease lasts, by the caller's clock; negative if it has ended."""

    def ack(self, upto: int | None = None) -> object:
        """Acknowledges the message with this sequence and all before it, or the whole run."""

    def retry(self, delay: float | None, reason: str) -> object:
        """Settles the first unsettled message as failed. It is tried again after `delay` seconds. Here and below, None leaves the time to
        the destination's backoff."""

    def throttled(self, delay: float | None, reason: str) -> object:
        """Parks the tenant for `delay` seconds, because the receiver asked it to slow down. Counts no attempt."""

    def down(self, delay: float | None, reason: str) -> object:
        """Parks the destination for `delay` seconds, because the receiver cannot be reached. Counts no attempt."""

    def reject(self, reason: str) -> object:
        """Moves the first unsettled message to the dead letters, because it can never be delivered."""

    def release(self) -> object:
        """Gives unsettled messages back untouched."""

    def extend(self, seconds: float) -> Awaitable[None]:
        """Makes the lease last this long from now. Awaiting it raises SpillwayError if that fails."""


class Leases(Protocol):
    """Gives leases on demand, of all destinations with an HTTP target that were subscribed to."""

    def ask(self, node: str, destination: str, leases: int, run_messages_max: int, bundle: BundleDemand | None) -> None:
        """Asks a node for more leases; a negative number takes some back. `Listener.unused` is told of those that will not come."""

    @property
    def failed(self) -> SpillwayError | None:
        """Why the broker refused the subscription for good, or None."""

    @property
    def reachable(self) -> bool:
        """Whether any node can be reached."""

    @property
    def wants_stand_in(self) -> bool:
        """Whether some nodes cannot lease on demand, or cannot be reached."""


class Broker(Protocol):
    """A connection to a broker."""

    async def target(self, destination: str) -> tuple[str, Target | None]:
        """Returns a destination's etag, and how it is delivered now; None: not by HTTP. Raises SpillwayError."""

    async def destinations(self) -> list[str]:
        """Returns the names of all destinations with an HTTP target. Raises SpillwayError."""

    async def record(self, attempts: RecordAttemptsRequest) -> None:
        """Reports attempts. Raises SpillwayError."""

    def lease(self, patterns: Sequence[str], listener: Listener, lease_seconds: float) -> AbstractAsyncContextManager[Leases]:
        """Subscribes to destinations whose names fit one of the patterns. Leaving gives back the leases that are held, and waits for
        settlements."""

    def consume(self, destination: str, leases: int, lease_seconds: float) -> AbstractAsyncContextManager[AsyncIterator[Run]]:
        """Leases messages of one destination from all nodes, for the stand-in: one message in each lease, and at most `leases` at a time.
        Iterating raises SpillwayError if the subscription has ended for good."""

"""Defines `Client`, the entry point of the asyncio client.

A client owns the connections to the nodes, and watches which node leads each shard. The producers,
consumers and admin objects that it creates share both.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from types import EllipsisType, TracebackType
from typing import TYPE_CHECKING

from spillway.client import forks
from spillway.client.admin.admin import Admin
from spillway.client.admin.cluster import Cluster
from spillway.client.consumer.consumer import (
    CREDIT_BYTES,
    LEASE_TOTAL_SECONDS,
    Consumer,
)
from spillway.client.errors import Closed, SpillwayError, Unavailable, texts
from spillway.client.leases import LeasedRun
from spillway.client.net import greenlets
from spillway.client.net.connection import Channels, Health
from spillway.client.net.environment import seeds_and_security
from spillway.client.net.topology import Router, Topology, TopologyWatch
from spillway.client.producer.producer import CLOSE_SECONDS, IN_FLIGHT_BYTES_MAX, Producer
from spillway.client.tracing import LateTracing
from spillway.contract.limits import PAYLOAD_BYTES_MAX

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider
    from spillway.client.consumer.on_demand import Listener, OnDemandConsumer


class Client:
    """Connects to a cluster. Use it as `async with`, in one event loop.

    `addresses` is one `host:port` or several, as a list or with commas. Any live node of the
    cluster will do; the client finds the others through it. The default is SPILLWAY_ADDRESS, or
    else 127.0.0.1:7070. `payload_bytes_max` is checked before a record is sent; set it to the
    nodes' setting if that is not the default.

    `tls_ca` is a PEM file with the CA that signed the nodes' certificates, or "default" for public
    CAs; without it there is no TLS. `tls_cert` and `tls_key` are PEM files with the client's own
    certificate, for nodes that demand one. `tls_server_name` is the name in the nodes'
    certificates, if it differs from their addresses. `token`, or the content of `token_file`, says
    who calls. The files are read again when they change, for new calls and streams. Raises
    InvalidArgument for options that do not go together, and for files that cannot be read.

    These six options default to variables such as SPILLWAY_TOKEN_FILE and SPILLWAY_TLS_CA, unless
    `addresses` has an address that is not in SPILLWAY_ADDRESS. Pass "" to ignore a variable.

    `tracer_provider` is OpenTelemetry's, for spans. The default is the one configured for the
    process, if any.
    """

    def __init__(
        self,
        addresses: str | Sequence[str] | EllipsisType = ...,
        *,
        payload_bytes_max: int = PAYLOAD_BYTES_MAX,
        tls_ca: str | None = None,
        tls_cert: str | None = None,
        tls_key: str | None = None,
        tls_server_name: str | None = None,
        token: str | None = None,
        token_file: str | None = None,
        tracer_provider: TracerProvider | None = None,
    ) -> None:
        options = {
            "tls_ca": tls_ca,
            "tls_cert": tls_cert,
            "tls_key": tls_key,
            "tls_server_name": tls_server_name,
            "token": token,
            "token_file": token_file,
        }
        self._seeds, self._security = seeds_and_security(addresses, options, os.environ)
        self._payload_bytes_max = payload_bytes_max
        self._tracing = LateTracing(tracer_provider)
        self._channels: Channels | None = None
        self._watch: TopologyWatch | None = None
        self._router: Router | None = None
        self._producers_and_consumers: list[Producer | Consumer] = []
        self._process = 0  # id of the process that opened it

    def __repr__(self) -> str:
        return (
            f"<Client of {', '.join(self._seeds)}: "
            f"{'open' if self._watch is not None else 'closed'}>"
        )

    async def __aenter__(self) -> Client:
        forks.prepare()
        greenlets.prepare()
        self._process = os.getpid()
        self._channels = Channels(self._security)
        health = Health(asyncio.get_running_loop().time)
        self._watch = TopologyWatch(self._seeds, self._channels, health)
        self._router = Router(self._watch, health)
        self._watch.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the producers and consumers made from it, then the connections. Prefer an `async
        with` for each of them, which closes them in the right order."""
        if self._watch is None or self._channels is None:
            return
        watch, channels = self._watch, self._channels
        try:
            await asyncio.gather(*(part.close() for part in self._producers_and_consumers))
        except asyncio.CancelledError:  # it may have come before some of them began to close
            await asyncio.gather(
                *(
                    part.close(flush=False) if isinstance(part, Producer) else part.close()
                    for part in self._producers_and_consumers
                )
            )
            raise
        finally:
            self._watch = self._router = self._channels = None
            try:
                await watch.close()
            finally:
                await channels.close()

    async def wait_ready(self, timeout: float | None = None) -> Topology:
        """Waits until every shard has a leader. Raises Unavailable after `timeout` seconds,
        PermissionDenied if a node rejects this client, and NodeTooOld."""
        watch = self._open()[0].watch
        try:
            async with asyncio.timeout(timeout):
                return await watch.known(complete=True)
        except TimeoutError:
            lacking = [
                i
                for i, leader in enumerate(watch.current.leaders, 1)
                if leader not in watch.current.nodes
            ]
            raise Unavailable(
                f"shards {lacking} still have no leader after {timeout} s"
                if watch.current.shard_count
                else (
                    f"no node at {', '.join(self._seeds)} sent the cluster topology within "
                    f"{timeout} s"
                )
                + (f" ({watch.reason})" if watch.reason else "")
            ) from None

    @property
    def topology(self) -> Topology:
        """The cluster as it is known now. Its `shard_count` is 0 while nothing is known."""
        return self._open()[0].watch.current

    @property
    def admin(self) -> Admin:
        """Manages destinations, and shows what happened to their messages."""
        return Admin(*self._open())

    @property
    def cluster(self) -> Cluster:
        """Reports the health of nodes, removes nodes, and takes backups."""
        return Cluster(*self._open())

    def producer(
        self,
        *,
        linger: float = 0.0,
        in_flight_bytes_max: int = IN_FLIGHT_BYTES_MAX,
        producer_id: str | None = None,
        close_timeout: float = CLOSE_SECONDS,
    ) -> Producer:
        """Creates a producer.

        `linger` is how many seconds a record may wait to be batched with others. With 0, records
        are sent immediately, and are batched only while requests are in flight.
        `in_flight_bytes_max` limits the memory used by unacknowledged records. `producer_id` is a
        label for debugging. A random suffix is added, because every producer numbers its records
        from the start. `close_timeout` is how many seconds `close` waits for acknowledgements.
        """
        router, channels = self._open()
        return self._registered(
            Producer(
                router,
                channels,
                linger=linger,
                in_flight_bytes_max=in_flight_bytes_max,
                producer_id=producer_id,
                payload_bytes_max=self._payload_bytes_max,
                close_timeout=close_timeout,
                tracing=self._tracing,
            )
        )

    def consumer(
        self,
        destinations: str | Sequence[str],
        *,
        name: str = "",
        credit_messages: int | None = None,
        credit_bytes: int = CREDIT_BYTES,
        run_messages_max: int = 0,
        lease_seconds: float | None = None,
        lease_total_max: float = LEASE_TOTAL_SECONDS,
        on_stale: Callable[[LeasedRun, SpillwayError], None] | None = None,
        close_timeout: float = 10.0,
        endpoints: bool = False,
        isolates: bool = True,
    ) -> Consumer:
        """Creates a consumer.

        `destinations` are names, or patterns in which '*' is a wildcard. `name` is shown to
        operators. By default, the consumer prefetches only what its handlers will begin within
        100 ms. `credit_messages` replaces that by a fixed number of messages that are delivered but
        not yet settled. `credit_bytes` limits their approximate total size.

        `run_messages_max` is the maximum number of messages in one lease, and `lease_seconds` is
        the lease's duration. Both default to the destination's policy. The consumer extends a lease
        automatically, for up to `lease_total_max` seconds for each message.

        With `isolates`, a message that was leased during two crashes is handled alone, and only the
        one that causes them loses attempts. Without it, every expired lease counts an attempt. Turn
        it off if you collect messages for a long time before you settle them.

        `on_stale(run, error)` is called if a settlement that you did not await is rejected. By
        default, the error is logged. With `endpoints`, each run includes its tenant's endpoint,
        which requires the admin scope.
        """
        router, channels = self._open()
        names = texts("destinations", destinations)
        return self._registered(
            Consumer(
                router,
                channels,
                names,
                name=name,
                credit_messages=credit_messages,
                credit_bytes=credit_bytes,
                run_messages_max=run_messages_max,
                lease_seconds=lease_seconds,
                lease_total_max=lease_total_max,
                on_stale=on_stale,
                close_timeout=close_timeout,
                tracing=self._tracing,
                endpoints=endpoints,
                isolates=isolates,
            )
        )

    def on_demand(
        self,
        destinations: Sequence[str],
        listener: Listener,
        *,
        name: str = "",
        lease_seconds: float | None = None,
        http_only: bool = False,
        endpoints: bool = False,
        gather_seconds: float = 0.0,
        zone: str = "",
    ) -> OnDemandConsumer:
        """Creates a consumer for a program that forwards messages from very many destinations.

        `listener` is told which destinations have messages, and the program gets only the leases
        that it requests. `http_only` skips destinations without an HTTP target. While many leases
        are held, acknowledgements and lease requests are batched for up to `gather_seconds`, or
        until the next round of a busy node. Nodes prefer consumers in their own `zone`. The other
        options are the same as for `consumer`.
        """
        from spillway.client.consumer.on_demand import OnDemandConsumer

        router, channels = self._open()
        return self._registered(
            OnDemandConsumer(
                router,
                channels,
                destinations,
                listener,
                name=name,
                lease_seconds=lease_seconds,
                http_only=http_only,
                endpoints=endpoints,
                tracing=self._tracing,
                gather_seconds=gather_seconds,
                zone=zone,
            )
        )

    def _open(self) -> tuple[Router, Channels]:
        """Returns the connections of an open client. Raises Closed or Forked."""
        if self._process not in (0, os.getpid()):
            raise forks.foreign()
        if self._router is None or self._channels is None:
            raise Closed("the client is not open: use `async with Client(...)`")
        return self._router, self._channels

    def _registered[Part: Producer | Consumer](self, part: Part) -> Part:
        """Remembers a new producer or consumer, so that `close` closes it too."""
        self._producers_and_consumers = [p for p in self._producers_and_consumers if not p.closed]
        self._producers_and_consumers.append(part)
        return part

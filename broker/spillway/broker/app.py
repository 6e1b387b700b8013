"""The composition root: builds one process of a node from the settings, and starts and stops its
parts.

Each process has one `App`. It opens the stores, connects the Raft host, the transport and the
`Node`, and puts the services of `serving` on two gRPC servers: one for clients, and one for other
nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import time
from collections.abc import Callable
from typing import Any

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection
from spillway.broker.config import NodeConfig, members_of, meta_founders
from spillway.broker.core import features
from spillway.broker.data_layout import check_stores, folder_of
from spillway.broker.datadir import claim, format_of, raise_format
from spillway.broker.errors import ConfigError, Unavailable
from spillway.broker.file_descriptors import at_most, client_connections_max, peer_connections_max
from spillway.broker.history_file import HistoryFile
from spillway.broker.metrics.collect import Collector
from spillway.broker.metrics.exporters import Telemetry
from spillway.broker.ports import check_free
from spillway.broker.probes import BEAT_SECONDS, READINESS, unready_of
from spillway.broker.runtime.node import Node
from spillway.broker.security import clients_tls, peers_tls, protection
from spillway.broker.services.admin.service import DELIVERY_CALLS
from spillway.broker.services.auth.access import AuthenticationGuard, AuthorizationGuard, Sessions
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.freshness_check import FreshnessCheck
from spillway.broker.services.auth.jwt import Keys
from spillway.broker.services.auth.metrics_access import seen_with
from spillway.broker.services.auth.quotas import Quotas, share_of
from spillway.broker.services.auth.tokens_file import TokensFile
from spillway.broker.services.peer.auth import PeerNames
from spillway.broker.services.peer.erasure import ErasureService
from spillway.broker.services.peer.moves import MoveService
from spillway.broker.services.peer.process import ProcessService
from spillway.broker.services.peer.reports import ShareService
from spillway.broker.services.rpc import accepting
from spillway.broker.services.rpc.cached_sources import has_source
from spillway.broker.services.rpc.idle_connections import keep_room
from spillway.broker.services.rpc.intercept import Wrappers
from spillway.broker.services.rpc.parsing import with_parse_errors
from spillway.broker.services.rpc.principal import (
    TOKEN_CHARACTERS_MAX,
    AdminFile,
    Authenticator,
    Limits,
)
from spillway.broker.serving import (
    admin_service,
    cluster_service,
    incident_service,
    member_service,
    queue_service,
    settings_service,
    simple_service,
)
from spillway.cluster.errors import StorageFailed, StoreRefused
from spillway.cluster.placement import place
from spillway.cluster.raft.host import RaftHost
from spillway.cluster.raft.journal import JournalStore
from spillway.cluster.snapshots import Position
from spillway.cluster.state_store import StateStore
from spillway.cluster.transport.grpc import PROTOCOL, GrpcTransport
from spillway.cluster.transport.tls import POLL_SECONDS, TlsFiles
from spillway.contract.limits import FRAME_BYTES_MAX
from spillway.contract.processes import ONLY, Process, address_of
from spillway.peer.v1.erasure_service_pb2_grpc import add_ErasureServiceServicer_to_server
from spillway.peer.v1.incident_service_pb2_grpc import add_IncidentServiceServicer_to_server
from spillway.peer.v1.member_service_pb2 import JoinRequest
from spillway.peer.v1.member_service_pb2_grpc import add_MemberServiceServicer_to_server
from spillway.peer.v1.move_service_pb2_grpc import add_MoveServiceServicer_to_server
from spillway.peer.v1.peer_service_pb2 import Hello
from spillway.peer.v1.process_service_pb2_grpc import add_ProcessServiceServicer_to_server
from spillway.peer.v1.settings_service_pb2_grpc import add_SettingsServiceServicer_to_server
from spillway.peer.v1.share_service_pb2_grpc import add_ShareServiceServicer_to_server
from spillway.system.backup import META_GROUP
from spillway.v1 import (
    admin_service_pb2,
    cluster_service_pb2,
    queue_service_pb2,
    simple_service_pb2,
)
from spillway.v1.cluster_service_pb2_grpc import add_ClusterServiceServicer_to_server

log = logging.getLogger(__name__)

# How long calls in progress may go on at a stop, on the clients' port and on the peers' port. A
# node that is alone uses the shorter time for both.
STOP_GRACE_SECONDS, PEER_GRACE_SECONDS = 2.0, 0.2
# The timeout of a request to join a cluster, and the pause before the next one.
JOIN_SECONDS, JOIN_AGAIN_SECONDS = 5.0, 0.5
# The options that both ports share. A port cannot override one of them, because gRPC uses the first
# value of an option that is named twice.
_PORT_OPTIONS = [
    ("grpc.so_reuseport", 0),  # a second broker on the port must fail, not share it
    # Tokens have up to 16 KiB. gRPC refuses calls at random above the first of these two limits,
    # which is 8 KiB by default.
    ("grpc.max_metadata_size", TOKEN_CHARACTERS_MAX + (8 << 10)),
    ("grpc.absolute_max_metadata_size", TOKEN_CHARACTERS_MAX + (16 << 10)),
    # Clients may ping every 10 s, and timers are not exact.
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.keepalive_time_ms", 30_000),  # nothing else ever shows that a client has vanished
    ("grpc.keepalive_timeout_ms", 10_000),
    # Without it, newer gRPC waits a minute for the response to a ping.
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.server_handshake_timeout_ms", 20_000),  # a silent connection holds a descriptor
    ("grpc.http2.lookahead_bytes", 1 << 20),
]
CLIENT_OPTIONS = [
    *_PORT_OPTIONS,
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", 16 << 20),
]
PEER_OPTIONS = [
    *_PORT_OPTIONS,
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
]


class App:
    """Builds the parts of one node's process, and starts and stops them."""

    def __init__(self, config: NodeConfig, process: Process = ONLY) -> None:
        """Opens the stores. Raises DataDirError, StoreRefused, StorageFailed or ConfigError."""
        self.config = config
        self.process = process
        self.ending = asyncio.Event()
        """Is set when the process is to stop."""
        self.removed = False
        """Whether the cluster has removed this node."""
        # Set first, as `close` reads it whenever something below fails.
        self._watching: list[asyncio.Task[None]] = []
        members = members_of(config)
        self.tls, self.peer_tls = clients_tls(config), peers_tls(config)
        self._admin_file = AdminFile(config.admin_token_file) if config.admin_token_file else None
        self._tokens_file = TokensFile(config.tokens_file) if config.tokens_file else None
        self._keys = (
            Keys(config.jwt_jwks_file, config.jwt_issuer, config.jwt_audience)
            if config.jwt_jwks_file
            else None
        )
        for level, line in protection(config) if process.first else ():
            log.log(level, line)

        path = self._path = claim(config)
        # A store that is missing would be created empty below. A process that the supervisor
        # restarts would then have forgotten its votes and messages.
        if process.of > 1:
            check_stores(path, range(process.number, process.number + 1))
        folder = folder_of(path, process.number)
        self.journal = JournalStore(folder / "log", config.cluster, config.node_id)
        try:
            self.store = StateStore(
                folder / "state",
                snapshot_bytes_per_second=config.snapshot_bytes_per_second // process.of,
            )
        except StoreRefused:
            self.journal.close()
            raise

        peers = {
            member.node_id: member.peer_address
            for member in members.values()
            if member.node_id != config.node_id
        }
        self.transport = GrpcTransport(
            self._hello,
            config.cluster,
            config.node_id,
            peers,
            self._export,
            self._unfit,
            self._foreign,
            self.peer_tls,
            process,
        )
        self.host = RaftHost(
            config.node_id,
            sorted(members),
            self.journal,
            self.transport,
            self.store,
            joins=bool(config.join),
            process=process,
        )

        if (
            process.first
            and self.journal.node.formed
            and not config.join
            and not self.host.has_replica(META_GROUP, meta_founders(config))
        ):
            self.close()
            raise StoreRefused(
                f"node {config.node_id!r} was removed from cluster {config.cluster!r}; its data "
                "can no longer be used: start it with --join and an empty data_dir"
            )
        if not config.join and len(members) == 1 and self._blank():
            # A node that founds a cluster alone chooses its identity now, so that clients never see
            # it without one.
            self.journal.change_node(cluster_id=secrets.token_hex(8))

        # The nodes of each shard when the cluster is founded. A node that joins founds no shard.
        first_placement = (
            {}
            if config.join
            else place(sorted(members), config.shards, min(config.replicas, len(members)))
        )
        node = self.node = Node(config, self.store, self.host, first_placement, tls=self.peer_tls)
        # `levels.check` calls this with each new feature level, before that is stored. Without it
        # `node.json` keeps its old format, and `datadir.claim` lets an older version open data that
        # it cannot read.
        node.levels.keep = self._keep_level
        # After a crash, the meta group's replica may lag behind the level in `node.json`.
        # `meta.feature` takes the higher one, so that the node does not fall back to the formats of
        # a lower level.
        node.meta.level_min = format_of(path)
        try:
            # Besides checking, this brings `node.json` up to the directory's level.
            node.levels.check(node.meta.directory.level)
        except StoreRefused, StorageFailed:
            self.close()
            raise

        self._history_file = HistoryFile(
            folder, node.shards.history, process.of, lambda: node.meta.feature(features.BASELINE)
        )
        self._history_file.load()
        # That job saves the history every five minutes. Without this, only a clean stop would save
        # it.
        node.history_upkeep.save = self._history_file.save

        self.telemetry: Telemetry | None = None
        if config.metrics_listen or config.otlp_endpoint:
            self.telemetry = Telemetry(
                node.context,
                Collector(
                    node.context,
                    node.meta,
                    self.host,
                    node.shards,
                    node.scheduler,
                    node.breakers,
                    node.members,
                    node.leaders,
                    node.load,
                    node.disk,
                    node.rounds,
                ),
                node.members,
                node.links,
            )
            self.telemetry.collector.rows_written = lambda: self.store.rows_written

        # Through these two, `Members` passes changes of the nodes and of their numbers of processes
        # to Raft's transport. Otherwise that would never dial a node that joins or moves.
        node.members.connect = self.transport.set_peers
        node.members.suggest = self.transport.suggest
        # `lifecycle` waits for `ending`. Without this, a removed node would only log its removal.
        node.members.on_removal = self._removed
        # This replaces the nodes of the settings by those of the stored directory. It reports them
        # only once, so it must come after `connect` is set.
        node.members.follow()

        audit = self._audit = Audit()
        self.queue = queue_service(node, audit=audit)
        self._simple = simple_service(node, self.queue, audit)
        # This runs the jobs that send notifications.
        self.events = incident_service(node)

        authenticator = self._authenticator = Authenticator(
            config.auth == "tokens",
            lambda: node.meta.directory,
            time.time,
            self._admin_file,
            self._keys,
            # A follower may not have a new token yet, so it waits a moment before it refuses one.
            behind=lambda: not node.meta.leading,
            declared=self._tokens_file,
            has_source=lambda customer, name: has_source(node.settings, customer, name),
        )
        limits = Limits(
            config.connection_streams_max,
            config.connection_messages_per_second,
            config.connection_bytes_in_flight_max,
        )
        quotas = Quotas(limits, share=share_of(config.streams_max, config.ingress_bytes_max))
        self._sessions = Sessions(authenticator, time.time)
        # A stream shows its token only when it opens. Without this, it would go on after a
        # revocation.
        node.meta.tokens_changed = self._sessions.recheck

        self._authenticate = AuthenticationGuard(authenticator, self._sessions, quotas, audit)
        checks = Wrappers(
            [
                *self._counting("client"),
                self._authenticate.guarded,
                with_parse_errors,
                AuthorizationGuard(quotas, audit).guarded,
            ],
            FreshnessCheck(node.freshness, node.meta.directory, config.auth == "tokens").guarded,
        )
        self.server = accepting.server(
            options=[*CLIENT_OPTIONS, at_most(client_connections_max())], interceptors=[checks]
        )
        # TLS accepts any certificate of the peers' CA, also that of a removed node. `PeerNames`
        # checks that it names a member.
        name_checks = [PeerNames(node.members, self.config.shards)] if self.peer_tls else []
        self.peer_server = accepting.server(
            options=[*PEER_OPTIONS, at_most(peer_connections_max())],
            interceptors=[Wrappers([*self._counting("peer"), with_parse_errors]), *name_checks],
        )
        self.health = health.aio.HealthServicer()
        self._running: asyncio.Task[None] | None = None
        self._joining = False
        self._serves = False

    def _counting(self, port: str) -> list[Callable[[Any, str], Any]]:
        """Returns the wrapper that counts a port's gRPC messages, or none if metrics are off."""
        meters = self.node.context.instruments.meters
        return [] if meters is None else [meters.grpc_messages[port].counted]

    def _removed(self) -> None:
        """Stops the process. Because of `removed`, `lifecycle` then returns EXIT_REMOVED, and a
        supervisor stops the whole node instead of restarting this process."""
        self.removed = True
        self.ending.set()

    @property
    def led(self) -> bool:
        """Whether the node is in touch with the meta group's leader."""
        return self.node.leaders.reachable(META_GROUP)[0] is not None

    @property
    def divisible(self) -> bool:
        """Whether the node is a member of a cluster, and no older version can open its data."""
        return (
            self.node.meta.feature(features.BASELINE)
            and self.config.node_id in self.node.meta.directory.members
        )

    def started(self) -> bool:
        """Returns whether the startup probe passes: Raft has made its first turn, or the node is
        joining a cluster."""
        return self._joining or self.host.turned is not None

    def unready(self) -> str:
        """Returns why the readiness probe fails; "" if it passes."""
        meta, own = self.host.groups.get(META_GROUP), self.config.node_id
        member = not self.process.first or (meta is not None and own in meta.configuration)
        return unready_of(
            serves=self._serves,
            stopping=self.node.shards.stopping,
            member=member,
            recovering=self.host.recovering,
            led=self.led and not self.node.freshness.doubt.why,
            demoted=self.node.demotions.fails_readiness(),
        )

    async def _publish_readiness(self) -> None:
        """Reports to clients on their own port whether to prefer another node. The gRPC health
        check with the empty service name keeps passing, because a client that knows only this node
        must go on using it."""
        statuses = health_pb2.HealthCheckResponse
        published = None
        while True:
            status = (
                statuses.NOT_SERVING
                if self.unready() or self.node.demotions.own is not None
                else statuses.SERVING
            )
            if status != published:
                published = status
                await self.health.set(READINESS, status)
            await self.node.context.idle_timer.pause(BEAT_SECONDS)

    def turned(self) -> float | None:
        """Returns when the last turn began, for the liveness probe; None while Raft does not
        run."""
        return None if self._running is None or self._running.done() else self.host.turned

    def _blank(self) -> bool:
        """Returns whether this data directory has never been part of a cluster."""
        node = self.journal.node
        return not (node.formed or node.recovering or node.cluster_id)

    def _hello(self) -> Hello:
        """Returns how this process introduces itself on a connection to a peer."""
        node = self.journal.node
        return Hello(
            protocol=PROTOCOL,
            cluster=node.cluster,
            node_id=node.node_id,
            incarnation=node.incarnation,
            formed=node.formed,
            founders=node.founders,
            feature_min=self.node.levels.own.low,
            feature_max=self.node.levels.own.high,
            feature_level=self.node.meta.directory.level,
            cluster_id=self.node.members.cluster_id,
            process=self.process.number,
            processes=self.process.of,
            shard_count=self.config.shards,
        )

    def _foreign(self, peer: Hello) -> str:
        """Returns why a peer belongs to another cluster of the same name; "" if it does not. Ends
        this node if it is the one that is wrong."""
        ours, theirs = self.node.members.cluster_id, peer.cluster_id
        if not theirs or not ours or theirs == ours:
            return ""
        identity = self.node.meta.directory.identity
        cluster, own = self.config.cluster, self.config.node_id
        # The peer's established cluster has this node as a member. But this node is alone in
        # another cluster, which was not restored from the peer's. So this node has lost its disk,
        # and has then founded a cluster of its own by mistake.
        if (
            peer.called == own
            and peer.formed
            and len(self.node.members) == 1
            and theirs not in (identity.former if identity else ())
        ):
            self.host.fatal(
                StoreRefused(
                    f"this node belonged to cluster {cluster!r} with the identity {theirs}, and "
                    "has created another cluster with that name: start it with --join and an "
                    "empty data_dir"
                )
            )
        return (
            f"node {peer.node_id!r} is in another cluster named {cluster!r}: that cluster has the "
            f"identity {theirs}, and this cluster has {ours}. If the node belongs here, start it "
            "with --join and an empty data_dir"
        )

    def _unfit(self, peer: Hello) -> str:
        """Returns why this node and a peer cannot be in one cluster; "" if they can. Ends this node
        if its version is to blame."""
        if why := features.refusal(peer.feature_level or features.LEVEL_MIN, self.node.levels.own):
            self.host.fatal(StoreRefused(why))
            return why
        levels = features.Range(peer.feature_min, peer.feature_max)
        if why := features.peer_refusal(self.node.meta.directory.level, levels):
            why = f"node {peer.node_id!r}: {why}"
            if not self.node.meta.feature(features.BASELINE):
                # If it stayed, the old nodes would count it among their running replicas, and
                # `cluster stoppable` would let the operator stop one of them.
                self.host.fatal(
                    StoreRefused(f"{why}. This node's old version can still open its data")
                )
            return why
        if peer.shard_count != self.config.shards:
            return (
                f"node {peer.node_id!r} has {peer.shard_count} shards, and node "
                f"{self.config.node_id!r} has {self.config.shards}: start the new node with the "
                "same --shards as the existing node"
            )
        return ""

    def _keep_level(self, level: int) -> None:
        """Writes a feature level into `node.json`, so that a version which cannot read the data
        refuses it."""
        try:
            raise_format(self._path, level)
        except OSError as error:
            raise StorageFailed(f"{self._path} cannot be written: {error.strerror}") from None

    def _export(self, group: int, peer: str, position: Position | None) -> object:
        return self.host.export(group, peer, position)

    async def start(self, clients: bool = True) -> None:
        """Binds the ports, then starts the groups. Raises ConfigError if a port is taken.
        Unless `clients` is set, only the peers' port is bound."""
        accepting.add_service(
            self.server,
            queue_service_pb2.DESCRIPTOR.services_by_name["QueueService"],
            self.queue.handler(),
        )
        accepting.add_service(
            self.server,
            simple_service_pb2.DESCRIPTOR.services_by_name["SimpleService"],
            self._simple.handler(),
        )
        admin_service(self.node).add_to(accepting.FewQueues(self.server, DELIVERY_CALLS))
        add_ClusterServiceServicer_to_server(cluster_service(self.node), self.server)
        health_pb2_grpc.add_HealthServicer_to_server(self.health, self.server)
        names = [
            descriptor.services_by_name[service].full_name
            for descriptor, service in (
                (queue_service_pb2.DESCRIPTOR, "QueueService"),
                (admin_service_pb2.DESCRIPTOR, "AdminService"),
                (cluster_service_pb2.DESCRIPTOR, "ClusterService"),
                (simple_service_pb2.DESCRIPTOR, "SimpleService"),
            )
        ]
        reflection.enable_server_reflection(
            (*names, health.SERVICE_NAME, reflection.SERVICE_NAME), self.server
        )

        self.transport.add_to_server(self.peer_server)
        # This also sets `node.reroute.take_in`, which has no default.
        forwarded = queue_service(self.node, peer=True)
        self.peer_server.add_generic_rpc_handlers(
            (forwarded.handler(), forwarded.forward_handler())
        )
        admin_service(self.node, peer=True).add_to(self.peer_server)
        add_ClusterServiceServicer_to_server(
            cluster_service(self.node, peer=True), self.peer_server
        )
        add_SettingsServiceServicer_to_server(settings_service(self.node), self.peer_server)
        add_ErasureServiceServicer_to_server(
            ErasureService(self.node.erasure_steps, self.node.erasure_feed, self.node.meta),
            self.peer_server,
        )
        add_MoveServiceServicer_to_server(
            MoveService(self.node.move_steps, self.node.meta), self.peer_server
        )
        add_ShareServiceServicer_to_server(
            ShareService(self.node.reports, self.node.lender, self.node.borrower), self.peer_server
        )
        add_IncidentServiceServicer_to_server(self.events, self.peer_server)
        add_MemberServiceServicer_to_server(member_service(self.node), self.peer_server)

        # The siblings get their directory from the first process through this service, and would
        # wait for ever without it. The first process fetches their metrics through it.
        if self.process.of > 1:
            metrics = (
                () if self.telemetry is None else (self.telemetry.samples, self.telemetry.measure)
            )
            add_ProcessServiceServicer_to_server(
                ProcessService(self.node.siblings, *metrics), self.peer_server
            )
        if clients:
            port = _bind(
                "listen", address_of(self.config.listen, self.process.number), self.server, self.tls
            )
            self._watching.append(
                asyncio.create_task(
                    keep_room(port, client_connections_max(), self._authenticate.calling)
                )
            )
        port = _bind(
            "peer_listen",
            address_of(self.config.peer_listen, self.process.number),
            self.peer_server,
            self.peer_tls,
        )
        self._watching += [
            asyncio.create_task(work)
            for work in (self._follow_files(), keep_room(port, peer_connections_max()))
        ]

        if self.telemetry is not None:
            certificates = {"clients": self.tls, "nodes": self.peer_tls}
            self.telemetry.collector.certificate_ends = lambda: {
                port: files.ends for port, files in certificates.items() if files is not None
            }
            await self.telemetry.listen(
                seen_with(self._authenticator) if self.config.metrics_auth == "tokens" else None
            )

        # A sibling stores no directory. If its shards ran before it has one, they would grant
        # leases under the default policy, and ignore pauses.
        await self.node.wait_for_directory()
        if (
            self.process.first
            and self.config.join
            and (not self.journal.node.formed or len(self.node.members) == 1)
        ):
            # The startup probe passes from now on. Otherwise Kubernetes would restart a node that
            # waits long to be let in.
            self._joining = True
            await self._join()

        await self.health.set("", health_pb2.HealthCheckResponse.SERVING)
        await self.peer_server.start()
        await self.server.start()
        self._serves = clients
        self._running = asyncio.get_running_loop().create_task(self.host.run())
        # The host only runs turns. These two start the background jobs, such as balancing, erasures
        # and the checks that send notifications.
        self.node.start()
        self.events.start()
        self._watching.append(self.node.context.start(self._publish_readiness()))
        if self.telemetry is not None:
            self.telemetry.start()

    async def _join(self) -> None:
        """Asks the cluster to let this node in, until it does. Raises ConfigError if it refuses."""
        config = self.config
        request = JoinRequest(
            cluster=config.cluster,
            member=self.node.joining.introduction(),
            formed=self.journal.node.formed,
            shard_count=config.shards,
            replica_count=config.replicas,
        )

        for address in itertools.cycle(config.join):
            try:
                response = await self.node.links.join_at(address, request, JOIN_SECONDS)
            except Unavailable as error:
                log.info("asked %s to join: %s", address, error)
                await asyncio.sleep(JOIN_AGAIN_SECONDS)
                continue
            if isinstance(response, grpc.aio.AioRpcError):
                if response.code() is grpc.StatusCode.INVALID_ARGUMENT:
                    raise ConfigError(
                        f"the cluster refused to let this node join: {response.details()}"
                    )
                if response.code() is grpc.StatusCode.UNIMPLEMENTED:
                    raise ConfigError(
                        f"join has {address}, which is not the peer address of a node that can be "
                        "joined; use a node's --peer-listen address"
                    )
                log.info("asked %s to join: %s", address, response.details())
                await asyncio.sleep(JOIN_AGAIN_SECONDS)
                continue

            # The directory is still empty, and arrives only through Raft. So the identity that
            # `_foreign` compares, and the addresses that the transport dials, must come from this
            # response.
            if response.cluster_id:
                self.journal.change_node(cluster_id=response.cluster_id)
            self.transport.set_peers(
                {
                    member.node_id: member.peer_address
                    for member in response.members
                    if member.node_id != config.node_id
                }
            )
            return

    async def _follow_files(self) -> None:
        """Reads certificates, tokens and the keys of JWTs again when their files change."""
        while True:
            await self.node.context.idle_timer.pause(POLL_SECONDS)
            changed = [
                source.poll()
                for source in (self._admin_file, self._tokens_file, self._keys)
                if source is not None
            ]
            if any(changed):
                # This ends the open streams whose token or signing key has left its file.
                self._sessions.recheck()
            if self.tls is not None:
                # The server takes its certificate from this object, and would otherwise keep the
                # old one after a renewal.
                self.tls.poll()
            if self.peer_tls is not None and self.peer_tls.poll():
                # Outgoing channels keep the certificates that they were made with, so both kinds
                # are made anew: those of Raft, and those for forwarded calls.
                self.transport.rotate()
                self.node.links.rotate()

    async def stop(self) -> None:
        """Stops without losing anything. First hands over leaderships, then ends clients' streams,
        whose work the new leaders do, then stops the rest."""
        log.info("stopping")
        await self.health.enter_graceful_shutdown()
        self.events.stop()
        self.node.shards.stopping = True  # nothing more is granted
        # Without this, the shards would stay here, and grant nothing, while the clients' port shuts
        # down.
        await self.host.hand_over()

        # Streams end only now, when all leases that were granted are on their way. A consumer that
        # left earlier would miss them.
        self.queue.drain()
        await self.server.stop(
            STOP_GRACE_SECONDS if len(self.node.members) > 1 else PEER_GRACE_SECONDS
        )
        await self.host.stop(0)
        assert self._running is not None
        await self._running

        await self.peer_server.stop(PEER_GRACE_SECONDS)
        await self.transport.close()
        await self.node.links.close()
        # This ends the jobs and writes a checkpoint of every shard, so that the next start need not
        # replay their logs.
        await self.node.stop()
        # Without `whole`, the next start assumes a crash, and GetHistory reports earlier counts as
        # incomplete.
        await self._history_file.save(whole=True)
        # The audit log sums up repeated refusals and reads of secrets. The last sums would be lost.
        self._audit.flush(at_once=True)
        if self.telemetry is not None:
            await self.telemetry.stop()
        self.close()
        log.info("stopped")

    def close(self) -> None:
        """Closes the stores."""
        for task in self._watching:
            task.cancel()
        self.store.close()
        self.journal.close()


def _bind(setting: str, address: str, server: grpc.aio.Server, tls: TlsFiles | None) -> int:
    # gRPC would fail, too, but its error does not say why.
    check_free(setting, address)
    try:
        bound = (
            server.add_insecure_port(address)
            if tls is None
            else server.add_secure_port(address, tls.server_credentials())
        )
    except RuntimeError as error:
        raise ConfigError(f"{setting} {address} cannot be used: {error}") from None
    if not bound:
        raise ConfigError(f"{setting} {address} cannot be used")
    return int(bound)

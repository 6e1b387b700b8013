"""Defines the items of the directory, and how they are stored as rows.

`Directory` keeps them in memory. An item's `revision` is the index of the log entry that last
changed it. A class whose name ends in a version is an older shape, which is converted when it is
read.

Rows are tagged by kind. A kind never changes its shape once a version with it was released: another
shape is another kind, of a feature level of its own (`core.features`).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum

import msgspec
from spillway.broker.core.access import Link, LinkV2, LinkV3, Token, TokenV2, WriteKey, WriteKeyV2
from spillway.broker.core.bounds import Count, Name, Number, Time, check_subject, version_of
from spillway.broker.core.errors import RUN_NEWER, CorruptEntry
from spillway.broker.core.policy import Nack, Policy, as_stored
from spillway.broker.core.queue_names import DestinationName, Subject

# The values of `Member.leaving`: the node stays, its replicas move to other nodes, or they do and
# it is then removed.
STAYS, DRAINS, GONE = range(3)
# How many ids from before restores a cluster remembers. No client keeps running through more
# restores.
FORMER_IDS_MAX = 8


class HttpTargetV2(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Where the HTTP dispatcher sends a destination's messages, as versions 1 and 2 of destinations
    store it."""

    url: str
    timeout_ms: Time = 10_000
    concurrency_max: Count = 16  # 0 stands for "auto", from feature level 5 on
    headers: dict[str, str] = {}
    signing_secrets: tuple[str, ...] = ()
    allow_private_addresses: bool = False
    redirects_max: Count = 0


class HttpTarget(HttpTargetV2, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Where the HTTP dispatcher sends a destination's messages."""

    statuses: dict[str, Count] = {}  # "404" or "4xx" -> a StatusOutcome of the public protocol
    content_type: str = ""  # of messages that name none; "": it depends on their payload
    url_per_tenant: bool = False
    # A serialized spillway.v1.HttpTarget with all other fields, which only dispatchers use.
    delivery: bytes = b""

    @property
    def concurrency_auto(self) -> bool:
        """Whether the number of requests at a time adapts to the receiver."""
        return not self.concurrency_max

    @property
    def is_v2(self) -> bool:
        """Whether HttpTargetV2 can store all of it.

        A new field must be checked here. Otherwise `Destination.stored` drops it.
        """
        return not (self.statuses or self.content_type or self.url_per_tenant or self.delivery)


def _current_target(old: HttpTargetV2 | None) -> HttpTarget | None:
    return None if old is None else HttpTarget(*msgspec.structs.astuple(old))


class DestinationV1(
    msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1
):
    """A destination as version 1 stored it."""

    name: Name
    revision: Number
    run_messages_max: Count
    lease_ms: Time
    backoff_base_ms: Time
    backoff_cap_ms: Time
    nack: int
    attempts_max: Count
    age_ms_max: Time
    http: HttpTargetV2 | None = None

    def current(self) -> Destination:
        """Returns the same destination in the present shape."""
        return Destination(
            self.name,
            self.revision,
            Policy(
                self.run_messages_max,
                self.lease_ms,
                self.backoff_base_ms,
                self.backoff_cap_ms,
                Nack(self.nack),
                self.attempts_max,
                self.age_ms_max,
            ),
            _current_target(self.http),
        )


class DestinationV2(
    msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=2
):
    """A destination as version 2 stored it. Where this shape can hold all of it, it is still stored
    so, because a node that applies an old log must leave rows that its old version can read."""

    name: Name
    revision: Number
    policy: Policy
    http: HttpTargetV2 | None = None

    def current(self) -> Destination:
        """Returns the same destination in the present shape."""
        return Destination(self.name, self.revision, self.policy, _current_target(self.http))


class Destination(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=3):
    """A named place to deliver to, with its policy and, if the dispatcher serves it, its HTTP
    target."""

    name: Name
    revision: Number  # log index of its last change: its etag
    policy: Policy
    http: HttpTarget | None = None
    # The kinds of settings that its tenants have had; see `core.tenant_settings`. Bits are never
    # cleared.
    traits: Count = 0

    def stored(self) -> Destination | DestinationV2:
        """Returns the oldest shape that can hold all of it."""
        http = self.http
        if self.traits or (http is not None and not http.is_v2):
            return Destination(self.name, self.revision, as_stored(self.policy), http, self.traits)
        old = (
            None
            if http is None
            else HttpTargetV2(*msgspec.structs.astuple(http)[: len(HttpTargetV2.__struct_fields__)])
        )
        return DestinationV2(self.name, self.revision, as_stored(self.policy), old)


def destination(name: str, policy: Policy, http: HttpTarget | None = None) -> Destination:
    """Returns a destination that is not stored yet."""
    return Destination(name, 0, policy, http)


def with_default_log(new: Destination, old: Destination | None, possible: bool) -> Destination:
    """Returns `new` with `logs_by_default` set. `possible` says whether the cluster can keep
    delivery logs.

    That is decided once, when a destination gets its HTTP target. One that had it before an upgrade
    stays without a log, so that the upgrade alone fills no disk.
    """
    logs = new.http is not None and (
        possible if old is None or old.http is None else old.policy.logs_by_default
    )
    return msgspec.structs.replace(
        new, policy=msgspec.structs.replace(new.policy, logs_by_default=logs)
    )


class TargetV1(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One target of a route, as version 1 of routes stores it."""

    destination: Name
    filter: str = ""  # CEL; "": everything passes
    # Whether this target gets no copy while it is over its storage quota. If false, the whole
    # message is refused then.
    skip_over_budget: bool = False


class Target(TargetV1, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One target of a route."""

    # Whether only tenants with a subscription get copies.
    by_subscription: bool = False


class RouteV1(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """A route without a dedup window or subscriptions. It is still stored so, for the same reason
    as a `DestinationV2`."""

    source: Name
    revision: Number
    targets: tuple[TargetV1, ...]

    def current(self) -> Route:
        """Returns the same route in the present shape."""
        return Route(
            self.source,
            self.revision,
            tuple(Target(*msgspec.structs.astuple(target)) for target in self.targets),
        )


class Route(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=2):
    """A source, and the destinations that get copies of what is produced to it."""

    source: Name
    revision: Number
    targets: tuple[Target, ...]
    dedup_ms: Time = 0  # 0: the longest window of what it leads to

    @property
    def is_v1(self) -> bool:
        """Whether RouteV1 can store all of it.

        A new field must be checked here. Otherwise `stored` drops it.
        """
        return not self.dedup_ms and not any(target.by_subscription for target in self.targets)

    def stored(self) -> Route | RouteV1:
        """Returns the oldest shape that can hold all of it."""
        if not self.is_v1:
            return self
        return RouteV1(
            self.source,
            self.revision,
            tuple(
                TargetV1(target.destination, target.filter, target.skip_over_budget)
                for target in self.targets
            ),
        )


class ColocationItem(
    msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1
):
    """Where the queues of a destination lie; see `colocation`. It outlasts the destination, as
    messages may race with the deletion."""

    destination: DestinationName
    revision: Number
    source: bytes  # of the route that it is colocated with; b"": none
    # Tenants that had messages or dead letters during a move were not moved. This has the source
    # with which each still lies.
    stayed: dict[bytes, bytes] = {}
    moved_ms: tuple[Time, ...] = ()  # the moves since its first message


class MoveItem(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """The last step of a move."""

    revision: Number
    # The destinations that take no messages until the next step.
    closed: tuple[DestinationName, ...]


class OperatorStop(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """An operator's stop of deliveries to a subject. It may be paused and parked at once."""

    subject: Subject
    paused: str | None  # the operator's reason; None: not paused
    parked_until: Time  # ms since 1970; 0: not parked
    parked_why: str = ""


class Member(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """A node of the cluster."""

    node_id: Name
    revision: Number
    peer_address: str  # host:port, for the other nodes
    client_address: str  # host:port
    zone: str = ""  # "": it shares a zone with no other node
    host: str = ""
    incarnation: str = ""  # identifies its store; "": it has not said
    leaving: Count = STAYS
    feature_min: Count = 0  # levels at which it can work; 0: it has not said
    feature_max: Count = 0


class DemotionCause(IntEnum):
    """Why a node is demoted. The numbers are stored, and sent between nodes."""

    NONE = 0
    OPERATOR = 1
    DISK = 2
    STALLS = 3
    CPU = 4
    NETWORK = 5
    UNREACHABLE = 6


class Demotion(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """Says that a node should lead no group. When that ends, the item stays with the cause NONE, so
    that a relapse is recognized."""

    node_id: Name
    cause: DemotionCause
    why: str  # for operators
    changed_ms: Time
    strikes: Count = 0  # automatic demotions in a row
    spared_until_ms: Time = 0  # it is not demoted automatically before this time

    @property
    def automatic(self) -> bool:
        """Whether the cluster has demoted the node, and will promote it once it is well."""
        return self.cause not in (DemotionCause.NONE, DemotionCause.OPERATOR)


class Assignment(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """The nodes on which a shard belongs. Its Raft group moves there, one change at a time."""

    shard: Count
    revision: Number
    nodes: tuple[Name, ...]  # the preferred leader first


class Level(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """The cluster's feature level. Without this item it is LEVEL_MIN."""

    level: Count
    revision: Number


class EndedKey(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """A write key that was revoked or has expired; see `ended_keys`."""

    digest: bytes  # of its secret
    foreign: bool  # another service has issued it
    number: Number  # is higher for a key that has ended later


class PlansEnabled(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """Says that some tenant has had a tracking plan. Until then, no process looks for one."""

    revision: Number


class ArchiveState(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """Says how far the archive of a destination is scrubbed, and who may scrub it now."""

    destination: Name
    revision: Number
    location: str  # the archive's URL or directory
    scrubbed_until_ms: Time = 0  # it has applied the erasures that have ended by this time
    failure: str = ""  # why the last scrub has failed
    scrub_id: str = ""  # of the scrub that has had the lease last
    leased_until_ms: Time = 0
    paused_until_ms: Time = 0  # archivers begin no scrub before this time


class Identity(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """Identifies the cluster, as another one may have the same name."""

    cluster_id: Name
    revision: Number
    # Ids of the clusters whose backups it comes from, the latest first. The last is always the
    # earliest.
    former: tuple[Name, ...] = ()

    @property
    def origin(self) -> str:
        """The id that the cluster had before any restore.

        `services.admin.convert.aws_roles` derives external ids from it below feature level 9.
        Customers have put those into their trust policies, so a restore must not change it.
        """
        return self.former[-1] if self.former else self.cluster_id


Item = (
    Destination
    | Route
    | OperatorStop
    | Member
    | Assignment
    | Level
    | Identity
    | Token
    | Link
    | ColocationItem
    | MoveItem
    | Demotion
    | PlansEnabled
    | EndedKey
    | ArchiveState
)

# Rows

# Begins the keys of all rows but destinations'. Their key is their name, which has no control
# characters.
_KIND = b"\x01"
# The second byte of such a key says which kind of item the row has.
_ROUTE, _OPERATOR_STOP, _MEMBER, _ASSIGNMENT, _TOKEN = (
    b"\x01r",
    b"\x01h",
    b"\x01n",
    b"\x01s",
    b"\x01t",
)
# The level, the identity and the move have one row each, so these two bytes are their whole key.
_LEVEL, _IDENTITY, _LINK, _COLOCATED, _MOVING = b"\x01l", b"\x01i", b"\x01k", b"\x01c", b"\x01m"
# A node's id follows, as after _MEMBER.
_DEMOTION = b"\x01d"
_PLANS_ENABLED = b"\x01p"  # the whole key
_ENDED_KEY = b"\x01w"  # whether it is foreign follows, and then the digest
_ARCHIVE = b"\x01a"  # a destination's name follows
# The newest shapes that are read.
_DESTINATION_NEWEST, _ROUTE_NEWEST, _TOKEN_NEWEST, _LINK_NEWEST = 3, 2, 4, 3

_encode = msgspec.msgpack.Encoder().encode
_decode_destination = msgspec.msgpack.Decoder(DestinationV1 | DestinationV2 | Destination).decode
_DECODERS: dict[bytes, Callable[[bytes], Item | RouteV1]] = {
    _ROUTE: msgspec.msgpack.Decoder(RouteV1 | Route).decode,
    _OPERATOR_STOP: msgspec.msgpack.Decoder(OperatorStop).decode,
    _MEMBER: msgspec.msgpack.Decoder(Member).decode,
    _ASSIGNMENT: msgspec.msgpack.Decoder(Assignment).decode,
    _TOKEN: msgspec.msgpack.Decoder(Token | TokenV2 | WriteKey | WriteKeyV2).decode,
    _LEVEL: msgspec.msgpack.Decoder(Level).decode,
    _IDENTITY: msgspec.msgpack.Decoder(Identity).decode,
    _LINK: msgspec.msgpack.Decoder(Link | LinkV2 | LinkV3).decode,
    _COLOCATED: msgspec.msgpack.Decoder(ColocationItem).decode,
    _MOVING: msgspec.msgpack.Decoder(MoveItem).decode,
    _DEMOTION: msgspec.msgpack.Decoder(Demotion).decode,
    _ARCHIVE: msgspec.msgpack.Decoder(ArchiveState).decode,
    _PLANS_ENABLED: msgspec.msgpack.Decoder(PlansEnabled).decode,
    _ENDED_KEY: msgspec.msgpack.Decoder(EndedKey).decode,
}


def key_of(item: Item) -> bytes:
    """Returns the key of an item's row."""
    match item:
        case Destination():
            return item.name.encode()
        case Route():
            return _ROUTE + item.source.encode()
        case OperatorStop():
            return _OPERATOR_STOP + item.subject
        case Member():
            return _MEMBER + item.node_id.encode()
        case Demotion():
            return _DEMOTION + item.node_id.encode()
        case Assignment():
            return _ASSIGNMENT + item.shard.to_bytes(4, "big")
        case Token():
            return _TOKEN + item.token_id.encode()
        case Link():
            return _LINK + item.token_id.encode()
        case EndedKey():
            return _ENDED_KEY + bytes([item.foreign]) + item.digest
        case ColocationItem():
            return _COLOCATED + item.destination
        case MoveItem():
            return _MOVING
        case ArchiveState():
            return _ARCHIVE + item.destination.encode()
        case PlansEnabled():
            return _PLANS_ENABLED
        case Level():
            return _LEVEL
        case Identity():
            return _IDENTITY


def encode_item(item: Item) -> bytes:
    """Returns the value of an item's row."""
    return _encode(item.stored() if isinstance(item, Destination | Route) else item)


def decode_item(key: bytes, value: bytes) -> Item:
    """Returns the item of a row. Raises CorruptEntry."""
    try:
        decode = _DECODERS.get(key[:2]) if key.startswith(_KIND) else _decode_destination
        if decode is None:
            raise ValueError("it is of a kind that this version does not know")
        item = decode(value)
        if isinstance(item, OperatorStop):
            check_subject(item.subject)
        return item.current() if isinstance(item, DestinationV1 | DestinationV2 | RouteV1) else item
    except (msgspec.DecodeError, UnicodeDecodeError, ValueError) as e:
        raise CorruptEntry(
            f"the row {key!r} of the directory does not decode: {e}{_advice_if_newer(key, value)}"
        ) from e


def _advice_if_newer(key: bytes, value: bytes) -> str:
    """Returns what to do about a row that was refused, if a newer version wrote it."""
    if key.startswith(_KIND) and key[:2] not in _DECODERS:
        return RUN_NEWER
    version = version_of(value)
    newest = (
        {_ROUTE: _ROUTE_NEWEST, _TOKEN: _TOKEN_NEWEST, _LINK: _LINK_NEWEST}.get(key[:2], 1)
        if key.startswith(_KIND)
        else _DESTINATION_NEWEST
    )
    return (
        f". It has version {version}, and this node reads up to {newest}{RUN_NEWER}"
        if version is not None and version > newest
        else ""
    )


def is_restored(key: bytes, *, keep_links: bool = False) -> bool:
    """Returns whether a restore keeps a row. The new cluster has other nodes, and cannot know which
    links were revoked since, so it keeps them only if the operator asks for that."""
    if key.startswith(_LINK):
        return keep_links
    return not key.startswith((_MEMBER, _DEMOTION, _ASSIGNMENT))


def restored_identity_row(old: Identity, cluster_id: str) -> tuple[bytes, bytes]:
    """Returns the key and the value of the row for the identity of a new cluster that is made from
    a backup of an old one."""
    # If there are too many ids, those in the middle go. The earliest must stay, as it is `origin`.
    since_origin = (old.cluster_id, *old.former)[:-1]
    former = (*since_origin[: FORMER_IDS_MAX - 1], old.origin)
    return _IDENTITY, _encode(Identity(cluster_id, old.revision, former))

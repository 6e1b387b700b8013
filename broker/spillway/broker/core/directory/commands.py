"""Defines the commands of the meta group, and how they are written to its log.

A log entry is a list of commands. Each names the node that proposed it, so that the node finds its
Change, and can respond to its caller. Commands are tagged by kind, and a kind never changes its
shape once a version with it was released: another shape is another kind, of a feature level of its
own (`core.features`).
"""

from __future__ import annotations

import msgspec
from spillway.broker.core.access import (
    ADMIN,
    Link,
    LinkV2,
    LinkV3,
    Token,
    TokenV2,
    WriteKey,
    WriteKeyV2,
)
from spillway.broker.core.bounds import Count, Name, Time, check_subject
from spillway.broker.core.directory.items import (
    ArchiveState,
    Assignment,
    ColocationItem,
    Demotion,
    Destination,
    DestinationV1,
    DestinationV2,
    Item,
    Member,
    Route,
    RouteV1,
)
from spillway.broker.core.errors import RUN_NEWER, CorruptEntry
from spillway.broker.core.queue_names import DestinationName, Subject

# The outcomes of a command. ETAG: the item has another revision than expected. FULL: a limit of the
# cluster is reached. TAKEN: the name, or the item to remove, is in use by something else. REVOKED:
# the token that asked for the change no longer exists. LIMITED: a customer's change would lift a
# rate limit that the operator has set.
OK, EXISTS, MISSING, ETAG, FULL, TAKEN, UNKNOWN_TARGET, CYCLE, REVOKED, LIMITED = range(10)
# With CYCLE, `Change.why` has the sources along the cycle, joined by this.
CYCLE_SEPARATOR = "\0"


class BaseCommand(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Base of the commands."""

    origin: str  # node that proposed it
    number: int  # identifies the request on that node


class PutV1(BaseCommand, tag=1):
    """PutDestination as version 1 wrote it."""

    destination: DestinationV1
    create: bool
    replace: bool
    etag: int


class PutV2(BaseCommand, tag=2):
    """PutDestination with a destination that version 2 can store."""

    destination: DestinationV2
    create: bool
    replace: bool
    etag: int


class PutDestination(BaseCommand, tag=12):
    """Creates or replaces a destination."""

    destination: Destination
    create: bool  # may create it
    replace: bool  # may replace it
    etag: int  # if not 0: only if this is its revision now


class DropDestination(BaseCommand, tag=13):
    """Removes a destination, with what operators have paused or parked in it."""

    name: Name
    etag: int


class PutRouteV1(BaseCommand, tag=3):
    """PutRoute with a route that version 1 can store."""

    route: RouteV1
    create: bool
    replace: bool
    etag: int


class PutRoute(BaseCommand, tag=14):
    """Creates or replaces a route."""

    route: Route
    create: bool
    replace: bool
    etag: int


class DropRoute(BaseCommand, tag=4):
    """Removes a route."""

    source: Name
    etag: int


class SetOperatorStop(BaseCommand, tag=5):
    """Pauses, parks or resumes deliveries to a subject. `pause` and `park_until` change nothing if
    they are None."""

    subject: Subject
    pause: str | None = None  # the operator's reason
    paused: bool = False  # with `pause`: whether the subject is paused from now on
    park_until: Time | None = None  # 0 ends the parking
    park_why: str = ""


class PutMember(BaseCommand, tag=6):
    """Creates or replaces a node, and says on which nodes shards belong from now on. It is one
    command, so that no reader sees the node's change without the new placement."""

    member: Member
    create: bool
    replace: bool
    etag: int
    assignments: tuple[Assignment, ...] = ()


class DropMember(BaseCommand, tag=7):
    """Removes a node."""

    node_id: Name
    etag: int


class PlaceShards(BaseCommand, tag=8):
    """Says where shards belong. Those that it does not name stay where they are. If the cluster has
    no identity yet, this gives it one."""

    assignments: tuple[Assignment, ...]
    members: tuple[Member, ...] = ()  # the cluster's first nodes; ignored without `first`
    first: bool = False  # the command is refused if there are nodes already
    cluster_id: str = ""


class Raise(BaseCommand, tag=9):
    """Raises the feature level; see `features.next_level`."""

    level: Count


class PutToken(BaseCommand, tag=10):
    """Creates a token."""

    token: Token


class PutTokenV2(BaseCommand, tag=16):
    """PutToken with a token of version 2."""

    token: TokenV2


class DropToken(BaseCommand, tag=11):
    """Revokes a link, or a token with the links that it has made."""

    token_id: Name


class PutLink(BaseCommand, tag=17):
    """Creates a link."""

    link: Link


class ExpireLinks(BaseCommand, tag=18):
    """Removes some of the links that have ended by a time."""

    now_ms: Time


class Move(BaseCommand, tag=19):
    """Takes a step of a move: says which destinations are `closed` to new messages from now on, and
    where the queues of the `moved` ones lie."""

    after: int  # the command is refused unless this is the revision of the last step
    closed: tuple[DestinationName, ...]
    moved: tuple[ColocationItem, ...]


class PutDemotion(BaseCommand, tag=20):
    """Demotes a node, or lets it lead again."""

    demotion: Demotion


class EnablePlans(BaseCommand, tag=21):
    """Makes all processes look for tracking plans from now on."""


class ChangeWriteKeys(BaseCommand, tag=22):
    """Adds a write key, ends one, or does both at once. It also removes the tenant's expired
    keys."""

    tenant: Name
    now_ms: Time
    new: WriteKey | None
    old_id: str  # empty if no key ends
    old_expires_ms: Time
    issuer_id: str = ""  # a stored token or link that must still exist


class PutLinkV2(BaseCommand, tag=23):
    """PutLink with a link of version 2."""

    link: LinkV2


class ChangeWriteKeysV2(ChangeWriteKeys, tag=24):
    """ChangeWriteKeys with a key of version 2, and with the rules of `key_limits`."""

    new: WriteKeyV2 | None
    by_customer: bool = False


class UpdateWriteKey(BaseCommand, tag=25):
    """Changes the name or the rate limit of a write key. None leaves a value as it is."""

    tenant: Name
    now_ms: Time
    token_id: Name
    label: str | None
    messages_per_second: Count | None
    by_customer: bool


class PutLinkV3(BaseCommand, tag=26):
    """PutLink with a link of version 3."""

    link: LinkV3


class PutArchive(BaseCommand, tag=27):
    """Replaces the state of an archive, if the stored one has the revision of `state`. That is 0
    for the first."""

    state: ArchiveState


Command = (
    PutV1
    | PutV2
    | PutDestination
    | DropDestination
    | PutRouteV1
    | PutRoute
    | DropRoute
    | SetOperatorStop
    | PutMember
    | DropMember
    | PlaceShards
    | Raise
    | PutToken
    | PutTokenV2
    | DropToken
    | PutLink
    | ExpireLinks
    | Move
    | PutDemotion
    | EnablePlans
    | ChangeWriteKeys
    | PutLinkV2
    | ChangeWriteKeysV2
    | UpdateWriteKey
    | PutLinkV3
    | PutArchive
)
_KINDS = range(1, 28)  # the tags of the commands that this version reads


class Change(msgspec.Struct):
    """What became of a command."""

    origin: str
    number: int
    outcome: int
    item: Item | None = None  # as it is now
    # With UNKNOWN_TARGET, the target's position or the node's id. With CYCLE, the cycle. With
    # TAKEN, what still uses the item. With LIMITED, the operator's limit.
    why: str = ""


class _Kind(msgspec.Struct, array_like=True):
    """Decodes only a command's tag, so that an error can name a kind that is not known."""

    kind: int


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Command]).decode
_decode_kinds = msgspec.msgpack.Decoder(list[_Kind]).decode


def encode_command(commands: list[Command]) -> bytes:
    """Returns commands as a log entry of the meta group."""
    return _encode([_in_oldest_shape(command) for command in commands])


def _in_oldest_shape(command: Command) -> Command:
    """Returns a command in the oldest shape that can hold all of it, which the most versions
    read."""
    if isinstance(command, PutRoute) and isinstance(route := command.route.stored(), RouteV1):
        return PutRouteV1(
            command.origin, command.number, route, command.create, command.replace, command.etag
        )
    if isinstance(command, PutToken) and isinstance(command.token, TokenV2):
        return PutTokenV2(command.origin, command.number, command.token)
    if isinstance(command, PutLink) and isinstance(command.link, LinkV3):
        return PutLinkV3(command.origin, command.number, command.link)
    if isinstance(command, PutLink) and isinstance(command.link, LinkV2):
        return PutLinkV2(command.origin, command.number, command.link)
    if not isinstance(command, PutDestination):
        return command
    stored = command.destination.stored()
    conditions = command.create, command.replace, command.etag
    if isinstance(stored, DestinationV2):
        return PutV2(command.origin, command.number, stored, *conditions)
    return PutDestination(command.origin, command.number, stored, *conditions)


def _in_current_shape(command: Command) -> Command:
    """Converts a stored command to the one shape of its kind that `Directory` applies.

    `Directory` has no case for the other shapes. It would report success for them, and change
    nothing.
    """
    if isinstance(command, PutLinkV2 | PutLinkV3):
        return PutLink(command.origin, command.number, command.link)
    if isinstance(command, PutTokenV2):
        return PutToken(command.origin, command.number, command.token)
    if isinstance(command, PutToken) and any(
        scope.action > ADMIN for scope in command.token.scopes
    ):
        raise ValueError("a token of version 1 has an action of version 2")
    if isinstance(command, PutV1 | PutV2):
        return PutDestination(
            command.origin,
            command.number,
            command.destination.current(),
            command.create,
            command.replace,
            command.etag,
        )
    if isinstance(command, PutRouteV1):
        return PutRoute(
            command.origin,
            command.number,
            command.route.current(),
            command.create,
            command.replace,
            command.etag,
        )
    return command


def decode_commands(entry: bytes) -> list[Command]:
    """Returns the commands of a log entry. Raises CorruptEntry."""
    try:
        commands = [_in_current_shape(command) for command in _decode(entry)]
    except (msgspec.DecodeError, UnicodeDecodeError, ValueError) as e:
        raise CorruptEntry(
            f"a meta entry of {len(entry)} bytes does not decode: {e}{_advice_if_newer(entry)}"
        ) from e
    for command in commands:
        if isinstance(command, SetOperatorStop):
            check_subject(command.subject)
    return commands


def _advice_if_newer(entry: bytes) -> str:
    """Returns what to do about an entry that was refused, if it has a command of an unknown
    kind."""
    try:
        kinds = {command.kind for command in _decode_kinds(entry)} - {*_KINDS}
    except msgspec.DecodeError, RecursionError:
        return ""
    return (
        f". It has a command of kind {max(kinds)}, and this version knows up to "
        f"{_KINDS[-1]}{RUN_NEWER}"
        if kinds
        else ""
    )

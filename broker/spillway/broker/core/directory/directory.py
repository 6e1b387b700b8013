"""The replicated state of the meta group, and the rules by which commands change it. Pure.

Every process has the whole directory in memory, and `runtime.process.meta_group` applies each
committed entry to it. Commands are checked here, when they are applied, because another change may
have come between a proposal and its commit. All replicas must reach the same outcome, so a rule or
a limit may change only with a new feature level.

The method for each command fills in a `Change`, which is its result; `commands` explains the
outcomes.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace
from spillway.broker.core.access import (
    TOKENS_MAX,
    TOKENS_MAX_FOR_WRITE_KEYS,
    TOKENS_V1_MAX,
    Link,
    Permissions,
    Token,
    TokenV2,
    WriteKey,
    WriteKeyV2,
)
from spillway.broker.core.directory import key_limits
from spillway.broker.core.directory.colocation import Colocation
from spillway.broker.core.directory.commands import (
    CYCLE,
    CYCLE_SEPARATOR,
    ETAG,
    EXISTS,
    FULL,
    LIMITED,
    MISSING,
    OK,
    REVOKED,
    TAKEN,
    UNKNOWN_TARGET,
    Change,
    ChangeWriteKeys,
    ChangeWriteKeysV2,
    Command,
    DropDestination,
    DropMember,
    DropRoute,
    DropToken,
    EnablePlans,
    ExpireLinks,
    Move,
    PlaceShards,
    PutArchive,
    PutDemotion,
    PutDestination,
    PutLink,
    PutMember,
    PutRoute,
    PutToken,
    Raise,
    SetOperatorStop,
    UpdateWriteKey,
    decode_commands,
)
from spillway.broker.core.directory.ended_keys import EndedKeys
from spillway.broker.core.directory.items import (
    ArchiveState,
    Assignment,
    ColocationItem,
    Demotion,
    DemotionCause,
    Destination,
    EndedKey,
    Identity,
    Item,
    Level,
    Member,
    MoveItem,
    OperatorStop,
    PlansEnabled,
    Route,
    decode_item,
    encode_item,
    key_of,
    with_default_log,
)
from spillway.broker.core.directory.links import PortalLinks
from spillway.broker.core.features import DELIVERY_LOG, ENDED_KEYS, LARGE, LEVEL_MIN
from spillway.broker.core.policy import Policy, owner_subject
from spillway.broker.core.queue_names import Subject, decode_subject, destination_of, is_tenant
from spillway.contract.limits import NOTIFICATIONS, TENANT_WRITE_KEYS_MAX
from spillway.contract.restore_pause import RestorePause, restore_pause_of
from spillway.contract.sources import split_source

# These limits keep the directory small enough for the memory of every process.
DESTINATIONS_MAX = 100_000  # each takes about 1 KiB on every node
ROUTES_MAX = 10_000
OPERATOR_STOPS_MAX = 100_000
# Each node is connected to every other one, and the meta group's leader sends its log to all.
NODES_MAX = 128
NODES_MAX_BEFORE = 14  # the limit below the feature level LARGE


class AppliedEntry(NamedTuple):
    """What applying an entry has caused."""

    changes: list[Change]  # one for each command
    puts: list[tuple[bytes, bytes]]  # the key and the value of each row to write
    deletes: list[bytes]  # the keys of the rows to delete


class _Rows:
    """Collects the rows that an entry changes. A later change of a row replaces an earlier one."""

    def __init__(self) -> None:
        self.puts: dict[bytes, bytes] = {}
        self.deletes: dict[bytes, None] = {}

    def put(self, item: Item) -> None:
        key = key_of(item)
        self.deletes.pop(key, None)
        self.puts.pop(key, None)
        self.puts[key] = encode_item(item)

    def delete(self, item: Item) -> None:
        key = key_of(item)
        self.puts.pop(key, None)
        self.deletes.pop(key, None)
        self.deletes[key] = None


class Directory:
    """Destinations with their policy, routes, operator stops, tokens, the cluster's identity and
    nodes, where each shard belongs, and the feature level."""

    def __init__(self) -> None:
        self.tokens_revision = 0
        """Grows when a token is created, when a token or link is revoked, when a link is displaced,
        and at each `load`, which may bring such changes. The meta group's runtime then has the
        tokens of open streams checked again. It is not stored, and each process has its own."""
        self.routes_revision = 0
        """Grows in the same way when routes change. The rules for items and the job that moves
        destinations watch it."""
        self.nodes_revision = 0
        """Grows in the same way when members, demotions or assignments change. Placement, balancing
        and the list of peers watch it."""
        self.colocation = Colocation()
        self._clear()

    def _clear(self) -> None:
        self.destinations: dict[str, Destination] = {}
        self._names: list[str] = []
        self.routes: dict[str, Route] = {}
        # Other parts keep a reference to this object, so it is emptied and not replaced.
        self.colocation.clear()
        self.operator_stops: dict[Subject, OperatorStop] = {}
        self.restore_pauses: dict[Subject, RestorePause] = {}
        """The destinations that a restore still keeps paused."""
        self.archives: dict[str, ArchiveState] = {}  # by destination

        self.members: dict[str, Member] = {}
        # The latest demotion of each node, even if it has ended.
        self.demotions: dict[str, Demotion] = {}
        self.demoted: dict[str, Demotion] = {}
        """The demotions that have not ended."""
        # The nodes that should have each shard's replicas.
        self.assignments: dict[int, Assignment] = {}
        self.level = LEVEL_MIN
        self.has_plans = False
        """Whether some tenant has had a tracking plan."""
        self.identity: Identity | None = None

        self.tokens: dict[str, Token] = {}
        self.token_ids: list[str] = []
        """The keys of `tokens`, sorted."""
        self._write_keys: dict[str, dict[str, WriteKey]] = {}  # by tenant and id
        self.foreign_keys: dict[bytes, WriteKeyV2] = {}
        """The write keys that another service has issued, by the digests of their secrets."""
        self.ended_keys = EndedKeys()
        self.links = PortalLinks()
        self.only_links = False
        """Whether the last entry only changed links, write keys or archives. That happens often,
        so the meta group's runtime then keeps its caches and does not call `changed`."""
        self._offered: frozenset[str] | None = None
        self._entry_routes: list[str] | None = None

    @property
    def cluster_id(self) -> str:
        """The cluster's identity, or "" before it has one."""
        return self.identity.cluster_id if self.identity else ""

    @property
    def names(self) -> Sequence[str]:
        """The names of all destinations, sorted. Do not change the list."""
        # `load` leaves the list empty. It is sorted at its first use, and kept up to date from then
        # on.
        if len(self._names) != len(self.destinations):
            self._names = sorted(self.destinations)
        return self._names

    def offered(self) -> frozenset[str]:
        """Returns what customers may set up for themselves, which a portal link covers by default:
        destinations with a URL for each tenant, targets by subscription, and the sources of their
        routes."""
        if self._offered is None:
            names = [
                destination.name
                for destination in self.destinations.values()
                if destination.http is not None and destination.http.url_per_tenant
            ]
            for route in self.routes.values():
                for target in route.targets:
                    if target.by_subscription:
                        names += [route.source, target.destination]
            self._offered = frozenset(names)
        return self._offered

    def entry_routes(self) -> Sequence[str]:
        """Returns the sources at which events come in, sorted. Sending to a route that is another's
        target would bypass that one's filter."""
        if self._entry_routes is None:
            routes = self.routes.values()
            targets = {target.destination for route in routes for target in route.targets}
            self._entry_routes = sorted(self.routes.keys() - targets - {NOTIFICATIONS})
        return self._entry_routes

    def is_paused(self, subject: Subject) -> bool:
        """Returns whether an operator has paused a destination, or a tenant there. A tenant's pause
        also holds for its additional endpoints."""
        policy = self._policy_of(decode_subject(subject)[0])
        return any(
            (stop := self.operator_stops.get(one)) is not None and stop.paused is not None
            for one in (subject, subject if policy is None else owner_subject(policy, subject))
        )

    def write_keys_of(self, tenant: str) -> list[WriteKey]:
        """Returns a tenant's write keys, oldest first. Some may have expired."""
        keys = self._write_keys.get(tenant, {}).values()
        return sorted(keys, key=lambda key: (key.revision, key.token_id))

    def key_conflict(self, new: WriteKeyV2, now_ms: int) -> tuple[int, Token | None]:
        """Returns whether a key can be added, and the token that has its secret or its id.

        The outcome is EXISTS if that is the same key, and TAKEN if it is any other valid token. It
        is OK if there is none, or only a key whose grace period has ended.
        """
        holder = self.foreign_keys.get(new.digest) or self.tokens.get(new.token_id)
        if holder is None:
            return TAKEN if new.token_id in self.links.by_id else OK, None
        if not isinstance(holder, WriteKey) or holder.digest != new.digest:
            return TAKEN, holder
        if holder.has_expired(now_ms):
            return OK, holder
        return EXISTS if holder.scopes == new.scopes else TAKEN, holder

    def inform(self, permissions: Permissions) -> Permissions:
        """Gives a caller's permissions the callbacks by which they read the current directory:
        policies, where notifications go, and what is offered. Returns the same object.

        Call this for each caller. Without it, a portal link with the default scope would cover
        nothing, customers would lose their additional endpoints, and one that is named like a
        destination could read copies of the notifications about it.
        """
        permissions.policy_of, permissions.has_notifications = (
            self._policy_of,
            self._has_notifications,
        )
        if permissions.offer is not None:
            permissions.offer.names = self.offered
        return permissions

    def notification_targets(self) -> set[str]:
        """Returns the names that get copies of Spillway's notifications."""
        route = self.routes.get(NOTIFICATIONS)
        return (
            set()
            if route is None
            else {
                target.destination
                for reached in self.routes_from(route)
                for target in reached.targets
            }
        )

    def has_only_notifications(self, subject: Subject) -> bool:
        """Returns whether a tenant's subject gets only notifications, and no customer's events.

        A notification's tenant is the destination that it is about. A customer may have the same
        name, and erasing that customer must not remove the notifications.
        """
        destination, tenant = decode_subject(subject)
        if (
            tenant is None
            or tenant not in self.destinations
            or not (destination == NOTIFICATIONS or self._has_notifications(destination, tenant))
        ):
            return False
        notification_sources = {NOTIFICATIONS, *self.notification_targets()}
        return not any(
            target.destination == destination
            for route in self.routes.values()
            if route.source not in notification_sources
            for reached in self.routes_from(route)
            for target in reached.targets
        )

    def _has_notifications(self, destination: str, tenant: str) -> bool:
        return tenant in self.destinations and destination in self.notification_targets()

    def _policy_of(self, name: str) -> Policy | None:
        return None if (destination := self.destinations.get(name)) is None else destination.policy

    def load(self, rows: Iterator[tuple[bytes, bytes]]) -> None:
        """Replaces everything by what is stored. Raises CorruptEntry."""
        self._clear()
        # A snapshot may have changed anything. Without these, streams of revoked tokens would stay
        # open, and other parts would keep what they have derived from the old routes and nodes.
        self.tokens_revision += 1
        self.routes_revision += 1
        self.nodes_revision += 1
        links, ended_keys = [], []
        for key, value in rows:
            if isinstance(item := decode_item(key, value), Link):
                links.append(item)
            elif isinstance(item, EndedKey):
                ended_keys.append(item)
            else:
                self._add(item)
        self.links, self.ended_keys = PortalLinks(links), EndedKeys(ended_keys)

    def _add(self, item: Item) -> None:
        match item:
            case Destination():
                self.destinations[item.name] = item
            case Route():
                self.routes[item.source] = item
            case ColocationItem():
                self.colocation.by_destination[item.destination] = item
            case MoveItem():
                self.colocation.follow(item)
            case OperatorStop():
                self.operator_stops[item.subject] = item
                self.restore_pauses.pop(item.subject, None)
                if not is_tenant(item.subject) and (pause := restore_pause_of(item.paused)):
                    self.restore_pauses[item.subject] = pause
            case ArchiveState():
                self.archives[item.destination] = item

            case Member():
                self.members[item.node_id] = item
            case Demotion():
                self._add_demotion(item)
            case Assignment():
                self.assignments[item.shard] = item

            case Token():
                self._add_token(item)
            case PlansEnabled():
                self.has_plans = True
            case Level():
                self.level = item.level
            case Identity():
                self.identity = item

    def _add_demotion(self, demotion: Demotion) -> None:
        self.demotions[demotion.node_id] = self.demoted[demotion.node_id] = demotion
        # `runtime.membership.demotions` makes a node hand over its groups for as long as it is in
        # `demoted`, whatever the cause.
        if demotion.cause is DemotionCause.NONE:
            del self.demoted[demotion.node_id]

    def _add_token(self, token: Token) -> None:
        # ListTokens pages through this list, and looks each id up in `tokens`.
        if token.token_id not in self.tokens:
            insort(self.token_ids, token.token_id)
        self.tokens[token.token_id] = token
        if isinstance(token, WriteKey):
            self._write_keys.setdefault(token.tenant, {})[token.token_id] = token
        if isinstance(token, WriteKeyV2) and token.foreign:
            self.foreign_keys[token.digest] = token

    def _put(self, item: Item, rows: _Rows) -> Item:
        """Keeps an item in memory and in its row, and returns it.

        `MetaRuntime` takes a destination, route, member, token or step of a move from
        `Change.item`. If it were not set there, the call would fail although its change is stored.
        """
        self._add(item)
        rows.put(item)
        return item

    def apply(self, index: int, entry: bytes) -> AppliedEntry:
        """Applies a committed log entry. Raises CorruptEntry if the entry does not decode, and
        then nothing has changed."""
        changes: list[Change] = []
        rows = _Rows()
        commands = decode_commands(entry)
        self.only_links = all(
            isinstance(
                command, PutLink | ExpireLinks | ChangeWriteKeys | UpdateWriteKey | PutArchive
            )
            for command in commands
        )
        if not self.only_links:
            # The permissions of portal links read this cache. If it stayed, they would miss new
            # destinations, and still cover those that are no longer offered.
            self._offered = None
            self._entry_routes = None
        for command in commands:
            change = Change(command.origin, command.number, OK)
            self._apply(command, index, change, rows)
            changes.append(change)
        return AppliedEntry(changes, list(rows.puts.items()), list(rows.deletes))

    def _apply(self, command: Command, index: int, change: Change, rows: _Rows) -> None:
        match command:
            case PutDestination():
                self._put_destination(command, index, change, rows)
            case DropDestination():
                self._drop_destination(command, change, rows)
            case PutRoute():
                self._put_route(command, index, change, rows)
            case DropRoute():
                self._drop_route(command, change, rows)
            case Move():
                self._move(command, index, change, rows)
            case SetOperatorStop():
                self._set_operator_stop(command, change, rows)
            case PutArchive():
                self._put_archive(command.state, index, change, rows)

            case PutMember():
                self._put_member(command, index, change, rows)
            case DropMember():
                self._drop_member(command, change, rows)
            case PutDemotion():
                self._put_demotion(command.demotion, change, rows)
            case PlaceShards():
                self._place_shards(command, index, change, rows)

            case EnablePlans():
                self._put(PlansEnabled(index), rows)
            case Raise():
                self._raise(command, index, change, rows)

            case PutToken():
                self._put_token(command, index, change, rows)
            case DropToken():
                self._drop_token(command, change, rows)
            case ChangeWriteKeys():
                self._change_write_keys(command, index, change, rows)
            case UpdateWriteKey():
                self._update_write_key(command, change, rows)
            case PutLink():
                self._put_link(command.link, change, rows)
            case ExpireLinks():
                for link in self.links.expired(command.now_ms):
                    self.links.remove(link)
                    rows.delete(link)

    # Destinations and routes

    def _put_destination(
        self, command: PutDestination, index: int, change: Change, rows: _Rows
    ) -> None:
        name = command.destination.name
        change.item = old = self.destinations.get(name)
        change.outcome = _may_put(old, command.create, command.replace, command.etag)
        if change.outcome == OK and old is None:
            # `services.traffic.rules` looks a name up among destinations first. Without this check,
            # the route would no longer get what is sent to its source.
            if name in self.routes:
                change.outcome = TAKEN
            elif len(self.destinations) >= DESTINATIONS_MAX:
                change.outcome = FULL
        if change.outcome != OK:
            return

        if old is None and len(self._names) == len(self.destinations):
            insort(self._names, name)
        # Traits are bits that say which kinds of settings its tenants have had. Those settings
        # survive when the destination is replaced, so the bits must, too.
        traits = command.destination.traits | (old.traits if old is not None else 0)
        # The revision is the etag. Leases carry it, too, so that dispatchers notice that their copy
        # of the destination is old.
        change.item = self._put(replace(command.destination, revision=index, traits=traits), rows)

    def _drop_destination(self, command: DropDestination, change: Change, rows: _Rows) -> None:
        old = self.destinations.get(command.name)
        change.outcome = _may_put(old, create=False, replace=True, etag=command.etag)
        if change.outcome == OK and (referring_source := self.route_to(command.name)) is not None:
            change.outcome, change.why = TAKEN, referring_source
        if old is None or change.outcome != OK:
            change.item = old
            return

        position = bisect_left(self.names, command.name)
        del self.destinations[command.name], self._names[position]
        name = command.name.encode()
        for stop in [
            stop for subject, stop in self.operator_stops.items() if destination_of(subject) == name
        ]:
            del self.operator_stops[stop.subject]
            self.restore_pauses.pop(stop.subject, None)
            rows.delete(stop)
        if (archive := self.archives.pop(command.name, None)) is not None:
            rows.delete(archive)
        rows.delete(old)

    def _put_archive(self, state: ArchiveState, index: int, change: Change, rows: _Rows) -> None:
        old = self.archives.get(state.destination)
        if state.destination not in self.destinations:
            change.outcome = MISSING
        elif state.revision != (0 if old is None else old.revision):
            change.outcome = ETAG
        else:
            change.item = self._put(replace(state, revision=index), rows)

    def may_be_archive(self, name: str) -> bool:
        """Nodes learn of an archive only when it is first scrubbed. Until then, its policy is the
        only sign of it."""
        found = self.destinations.get(name)
        is_like_one = found is not None and found.http is None and not found.policy.ordered
        return is_like_one or name in self.archives

    def may_drop(self, name: str, etag: int) -> bool:
        """Returns whether a DropDestination would succeed now.

        DeleteDestination removes the destination's history and subscriptions from the shards before
        it proposes the command. It asks this first, so that a deletion which will be refused
        destroys nothing.
        """
        return (
            _may_put(self.destinations.get(name), create=False, replace=True, etag=etag) == OK
            and self.route_to(name) is None
        )

    def route_to(self, name: str) -> str | None:
        """Returns the source of a route that has this destination or source as a target, or
        None."""
        return next(
            (
                route.source
                for route in self.routes.values()
                if any(target.destination == name for target in route.targets)
            ),
            None,
        )

    def _put_route(self, command: PutRoute, index: int, change: Change, rows: _Rows) -> None:
        change.item = old = self.routes.get(command.route.source)
        change.outcome = _may_put(old, command.create, command.replace, command.etag)
        if change.outcome == OK:
            change.outcome, change.why = self._check_route(command.route)
        if change.outcome == OK and old is None and len(self.routes) >= ROUTES_MAX:
            change.outcome = FULL
        if change.outcome != OK:
            return

        # Without this, `services.traffic.rules` would keep its old set of sources with filters, and
        # the job for moves would not notice new targets to colocate.
        self.routes_revision += 1
        change.item = self._put(replace(command.route, revision=index), rows)

    def _check_route(self, route: Route) -> tuple[int, str]:
        """Returns the outcome of a route, and details: its targets must exist, and may not lead
        back to its source."""
        if route.source in self.destinations:
            return TAKEN, ""
        for number, target in enumerate(route.targets):
            if target.destination == route.source:
                return CYCLE, CYCLE_SEPARATOR.join((route.source, route.source))
            if (
                target.destination not in self.destinations
                and target.destination not in self.routes
            ):
                return UNKNOWN_TARGET, str(number)

        # The stored routes have no cycle, so a new one must pass through this source. `came_from`
        # remembers the way, for the error message.
        came_from: dict[str, str] = {}
        to_visit = [route.source]
        while to_visit:
            here = to_visit.pop()
            for target in (route if here == route.source else self.routes[here]).targets:
                name = target.destination
                if name == route.source:
                    path = [name, here]
                    while path[-1] != route.source:
                        path.append(came_from[path[-1]])
                    return CYCLE, CYCLE_SEPARATOR.join(reversed(path))
                if name in self.routes and name not in came_from:
                    came_from[name] = here
                    to_visit.append(name)
        return OK, ""

    def routes_from(self, route: Route) -> Iterator[Route]:
        """Yields a route, and once each route that it leads to."""
        seen = {route.source}
        to_visit = [route]
        while to_visit:
            here = to_visit.pop()
            yield here
            for target in here.targets:
                if target.destination in self.routes and target.destination not in seen:
                    seen.add(target.destination)
                    to_visit.append(self.routes[target.destination])

    def ends_of(self, source: str) -> list[str]:
        """Returns the destinations that a route leads to, also by way of other routes."""
        reached = dict.fromkeys(
            target.destination
            for route in self.routes_from(self.routes[source])
            for target in route.targets
        )
        return [name for name in reached if name not in self.routes]

    def _drop_route(self, command: DropRoute, change: Change, rows: _Rows) -> None:
        """Removes a route. `MetaRuntime.barrier` also proposes this command, with an etag that
        never matches, and relies on it to change nothing then."""
        old = self.routes.get(command.source)
        change.outcome = _may_put(old, create=False, replace=True, etag=command.etag)
        if change.outcome == OK and (referring_source := self.route_to(command.source)) is not None:
            change.outcome, change.why = TAKEN, referring_source
        if old is None or change.outcome != OK:
            change.item = old
            return

        del self.routes[command.source]
        self.routes_revision += 1
        rows.delete(old)

    def _move(self, command: Move, index: int, change: Change, rows: _Rows) -> None:
        """Stores one step of a move: which destinations take no messages for now (`closed`), and
        where the `moved` ones lie. It is refused unless the last step still has the revision
        `after`."""
        if command.after != self.colocation.revision:
            change.outcome = ETAG
            return
        for item in command.moved:
            if item.source or item.stayed or item.moved_ms:
                self._put(replace(item, revision=index), rows)
            else:
                # The destination has no route to lie with, no tenants that stayed behind and no
                # earlier moves, so it needs no row.
                self.colocation.by_destination.pop(item.destination, None)
                rows.delete(item)
        change.item = self._put(MoveItem(index, command.closed), rows)

    # Operator stops and tokens

    def _set_operator_stop(self, command: SetOperatorStop, change: Change, rows: _Rows) -> None:
        known = self.operator_stops.get(command.subject)
        stop = known or OperatorStop(command.subject, None, 0)
        # `command.pause` is the reason, and None leaves the pause as it is. `command.paused` says
        # whether to pause or resume. The stop stores only the reason, or None if not paused.
        if command.pause is not None:
            stop = replace(stop, paused=command.pause if command.paused else None)
        if command.park_until is not None:
            stop = replace(stop, parked_until=command.park_until, parked_why=command.park_why)

        if stop.paused is None and not stop.parked_until:
            self.operator_stops.pop(command.subject, None)
            self.restore_pauses.pop(command.subject, None)
            rows.delete(stop)
        elif known is None and len(self.operator_stops) >= OPERATOR_STOPS_MAX:
            change.outcome = FULL
        else:
            change.item = self._put(stop, rows)

    def _put_token(self, command: PutToken, index: int, change: Change, rows: _Rows) -> None:
        if command.token.token_id in self.tokens:
            change.outcome = EXISTS
        elif len(self.tokens) >= (
            TOKENS_MAX if isinstance(command.token, TokenV2) else TOKENS_V1_MAX
        ):
            change.outcome = FULL
        else:
            self.tokens_revision += 1
            change.item = self._put(replace(command.token, revision=index), rows)

    def _drop_token(self, command: DropToken, change: Change, rows: _Rows) -> None:
        old = self.tokens.get(command.token_id) or self.links.by_id.get(command.token_id)
        if old is None:
            change.outcome = MISSING
            return
        if isinstance(old, Link):
            self.links.remove(old)
        else:
            self._remove_token(old, rows)
            for link in self.links.remove_made_by(command.token_id):
                rows.delete(link)
        # New calls fail without this, too. But only this makes each process end the token's open
        # streams.
        self.tokens_revision += 1
        rows.delete(old)

    def _remove_token(self, token: Token, rows: _Rows) -> None:
        del self.tokens[token.token_id], self.token_ids[bisect_left(self.token_ids, token.token_id)]
        if isinstance(token, WriteKey):
            del self._write_keys[token.tenant][token.token_id]
            if not self._write_keys[token.tenant]:
                del self._write_keys[token.tenant]
        if isinstance(token, WriteKeyV2) and token.foreign:
            del self.foreign_keys[token.digest]
        if isinstance(token, WriteKey) and self.level >= ENDED_KEYS:
            ended, displaced = self.ended_keys.add(token.current())
            rows.put(ended)
            if displaced is not None:
                rows.delete(displaced)

    def _change_write_keys(
        self, command: ChangeWriteKeys, index: int, change: Change, rows: _Rows
    ) -> None:
        # A call may be under way while its token is revoked or its tenant erased. It must not leave
        # a key behind that never expires, and only the order of the log can decide that.
        issuer_id = command.issuer_id
        if issuer_id and issuer_id not in self.tokens and issuer_id not in self.links.by_id:
            change.outcome = REVOKED
            return
        new, old, expired_holder = command.new, None, None
        by_customer = isinstance(command, ChangeWriteKeysV2) and command.by_customer
        before = self.write_keys_of(command.tenant)
        valid = [key for key in before if not key.has_expired(command.now_ms)]
        after = {key.token_id: key for key in valid}
        if command.old_id:
            old = after.pop(command.old_id, None)
            if old is None or (new is not None and new.source != old.source):
                change.outcome = MISSING
                return
            # A second rotation must not prolong a grace period.
            expires_ms = min(command.old_expires_ms, old.expires_ms or command.old_expires_ms)
            if expires_ms > command.now_ms:
                after[old.token_id] = replace(old, expires_ms=expires_ms)

        if isinstance(new, WriteKeyV2):
            change.outcome, change.item = self.key_conflict(new, command.now_ms)
            if change.outcome != OK:
                return
            expired_holder = change.item
            limiting = valid
            if not key_limits.lowest_operator_limit(valid):
                # Otherwise a customer could escape the limit of its keys by adding a source.
                limiting = self.write_keys_of(split_source(command.tenant)[0])
            new = key_limits.new_key(new, old, limiting, by_customer=by_customer)
        elif new is not None and new.token_id in self.tokens:
            change.outcome = EXISTS
            return
        if new is not None:
            change.item = after[new.token_id] = replace(new, revision=index)
            if len(after) > TENANT_WRITE_KEYS_MAX or (
                len(after) > len(before) and len(self.tokens) >= TOKENS_MAX_FOR_WRITE_KEYS
            ):
                change.outcome = FULL
                return
        limit, limit_after = map(key_limits.lowest_operator_limit, (valid, after.values()))
        if by_customer and key_limits.is_lifted(limit, by=limit_after):
            change.outcome, change.why = LIMITED, str(limit)
            return

        self.tokens_revision += 1
        ended: list[Token] = [key for key in before if key.token_id not in after]
        if expired_holder is not None and expired_holder not in ended:
            ended.append(expired_holder)
        for token in ended:
            self._remove_token(token, rows)
            rows.delete(token)
        for key in after.values():
            if key not in before:
                self._put(key, rows)
        if new is not None and (revived := self.ended_keys.remove(new.current())) is not None:
            rows.delete(revived)

    def _update_write_key(self, command: UpdateWriteKey, change: Change, rows: _Rows) -> None:
        old = self._write_keys.get(command.tenant, {}).get(command.token_id)
        if old is None or old.has_expired(command.now_ms):
            change.outcome = MISSING
            return
        key = old.current()
        if (per_second := command.messages_per_second) is not None:
            if not command.by_customer:
                key = key_limits.limited_by_operator(key, per_second)
            elif key_limits.is_lifted(key.operator_limit, by=per_second):
                change.outcome, change.why = LIMITED, str(key.operator_limit)
                return
            else:
                key = replace(key, messages_per_second=per_second)
        if command.label is not None:
            key = replace(key, label=command.label)
        change.item = self._put(key, rows)

    def _put_link(self, link: Link, change: Change, rows: _Rows) -> None:
        if link.token_id in self.links.by_id or link.token_id in self.tokens:
            change.outcome = EXISTS
        elif (replaced := self.links.add(link)) is None:
            change.outcome = FULL
        else:
            for old_link in replaced:
                # This makes each process end the open streams of the displaced link.
                self.tokens_revision += 1
                rows.delete(old_link)
            rows.put(link)

    # The cluster

    def _put_member(self, command: PutMember, index: int, change: Change, rows: _Rows) -> None:
        node_id = command.member.node_id
        change.item = old = self.members.get(node_id)
        change.outcome = _may_put(old, command.create, command.replace, command.etag)
        if (
            change.outcome == OK
            and old is None
            and len(self.members) >= (NODES_MAX if self.level >= LARGE else NODES_MAX_BEFORE)
        ):
            change.outcome = FULL
        if change.outcome == OK:
            self._check_assignments(command.assignments, self.members.keys() | {node_id}, change)
        if change.outcome != OK:
            return

        # `Members` and `Placement` read the directory again only when this changes. Without it,
        # nobody would dial a new node or move replicas to it.
        self.nodes_revision += 1
        change.item = self._put(replace(command.member, revision=index), rows)
        for assignment in command.assignments:
            self._put(replace(assignment, revision=index), rows)

    def _drop_member(self, command: DropMember, change: Change, rows: _Rows) -> None:
        old = self.members.get(command.node_id)
        change.outcome = _may_put(old, create=False, replace=True, etag=command.etag)
        if change.outcome == OK:
            for assignment in self.assignments.values():
                if command.node_id in assignment.nodes:
                    change.outcome, change.why = TAKEN, f"shard {assignment.shard}"
                    break
        if old is None or change.outcome != OK:
            change.item = old
            return

        del self.members[command.node_id]
        # Without this, `Members` would keep the node as a peer.
        self.nodes_revision += 1
        rows.delete(old)
        if (demotion := self.demotions.pop(command.node_id, None)) is not None:
            self.demoted.pop(command.node_id, None)
            rows.delete(demotion)

    def _put_demotion(self, demotion: Demotion, change: Change, rows: _Rows) -> None:
        if demotion.node_id not in self.members:
            change.outcome = MISSING
            return
        self.nodes_revision += 1
        change.item = self._put(demotion, rows)

    def _place_shards(self, command: PlaceShards, index: int, change: Change, rows: _Rows) -> None:
        # `first` founds the cluster with its first nodes, which may happen only once.
        if command.first and self.members:
            change.outcome = EXISTS
            return
        self._check_assignments(
            command.assignments,
            {member.node_id for member in command.members}
            if command.first
            else self.members.keys(),
            change,
        )
        if change.outcome != OK:
            return

        # `Placement` caches the assignments by this number, and would otherwise move no replica.
        self.nodes_revision += 1
        if command.cluster_id and self.identity is None:
            self._put(Identity(command.cluster_id, index), rows)
        for member in command.members if command.first else ():
            self._put(replace(member, revision=index), rows)
        for assignment in command.assignments:
            self._put(replace(assignment, revision=index), rows)

    def _check_assignments(
        self, assignments: Sequence[Assignment], known: Container[str], change: Change
    ) -> None:
        """Refuses a change if a shard would belong to an unknown node."""
        unknown = next(
            (node for assignment in assignments for node in assignment.nodes if node not in known),
            None,
        )
        if unknown is not None:
            change.outcome, change.why = UNKNOWN_TARGET, unknown

    def _raise(self, command: Raise, index: int, change: Change, rows: _Rows) -> None:
        """Raises the cluster's feature level. It is never lowered."""
        if command.level > self.level:
            # In old logs, a new cluster has accepted destinations before its level was first
            # raised. They get the delivery log that they would have got a moment later.
            if self.level == LEVEL_MIN and command.level >= DELIVERY_LOG:
                for destination in list(self.destinations.values()):
                    if destination.http is not None:
                        self._put(with_default_log(destination, old=None, possible=True), rows)
            change.item = self._put(Level(command.level, index), rows)
        else:
            change.outcome = EXISTS


def _may_put(
    old: Destination | Route | Member | None, create: bool, replace: bool, etag: int
) -> int:
    """Returns the outcome OK if an item may be written, or else the outcome that says why not. A
    deletion is checked like a replacement. An `etag` of 0 accepts any revision."""
    if old is not None and not replace:
        return EXISTS
    if old is None and not create:
        return MISSING
    if etag and (old is None or old.revision != etag):
        return ETAG
    return OK

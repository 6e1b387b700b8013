"""Knows what the receivers of one destination may get, and what they must get. Pure.

It follows the manual, and imports nothing of the product:

- A credential goes only to an origin for which it was given, moved or granted.
- An event goes only to the endpoints that were connected and had chosen it when it was sent. It
  reaches each of them, unless that endpoint is deleted first.
- A tenant with its own URL or key never gets the destination's in its place, unless it asks.
- Nothing is removed by omission, and a refused change has no effect.

A change takes a moment to reach the dispatcher. So an event may go out under any settings since
the last ones that were seen at work, and no rule depends on how long that takes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.endpoints import changes as c
from tests.endpoints.changes import KEY, SIGNING, Settings

URL = "url"


class Violation(AssertionError):
    """The product has broken a rule."""


def origin_of(url: str) -> str:
    return urlsplit(url).netloc


class Arrival(NamedTuple):
    """A request that a receiver got. One for an OAuth token has neither endpoint nor event."""

    url: str
    credentials: frozenset[str]
    endpoint: str = ""
    event: int | None = None


class Way(NamedTuple):
    """Where an endpoint's events go, and whether the destination's key may go with them."""

    url: str
    with_shared_key: bool


@dataclass
class Endpoint:
    """One life of an endpoint, from its creation to its deletion."""

    events: tuple[str, ...]
    url: str = ""
    credentials: dict[str, str] = field(default_factory=dict)
    by_customer: set[str] = field(default_factory=set)  # URL, and kinds of credentials
    granted: bool = False
    connected: bool = True
    # Its credentials were given for an origin that the destination has left.
    left_behind: bool = False
    ways: list[Way] = field(default_factory=list)  # all that it has had
    seen_at_work: int = 0  # the newest of them that a receiver has confirmed
    owed: set[int] = field(default_factory=set)
    is_confirmed: bool = False  # an event has arrived with all of its current settings


class Model:
    def __init__(self, destination: Settings) -> None:
        self.shared_url = destination.url
        self.shared = dict(destination.credentials)
        self.endpoints: dict[str, Endpoint] = {}
        self.origins: defaultdict[str, set[str]] = defaultdict(set)  # by credential
        self._shared_keys: set[str] = set()
        self._names: list[str] = []  # of the events, by their numbers
        # For an event and an endpoint's name: the endpoint, and the first way that it may take.
        self._copies: dict[tuple[int, str], tuple[Endpoint, int]] = {}
        self._last_change = 0  # the number of the first event after it
        self._note_ways()

    def url_of(self, endpoint: Endpoint) -> str:
        return endpoint.url or self.shared_url

    def _inherits(self, endpoint: Endpoint) -> bool:
        if not endpoint.url:
            return True
        is_trusted = endpoint.granted or origin_of(endpoint.url) == origin_of(self.shared_url)
        return is_trusted and URL not in endpoint.by_customer

    def delivers(self, endpoint: Endpoint) -> bool:
        """Returns whether an endpoint's events must arrive now, and not wait."""
        conflicts = KEY in endpoint.by_customer and KEY in self.shared and self._inherits(endpoint)
        waits = conflicts or endpoint.left_behind or not self.url_of(endpoint)
        return endpoint.connected and not waits

    def may_refuse(self, change: c.Change, by_customer: bool) -> bool:
        """Returns whether the manual gives a reason to refuse a change. All others must work."""
        match change:
            case c.Create():
                is_full = len(self.endpoints) == len(c.ENDPOINTS)
                return is_full or (by_customer and bool(self.shared_url))
            case c.Edit() | c.Delete() if by_customer:
                endpoint = self.endpoints[change.endpoint]
                parts = {*endpoint.credentials, URL} - {SIGNING}
                return not parts <= endpoint.by_customer
            case c.Edit():
                old = self.endpoints[change.endpoint]
                has_credentials = change.settings.credentials.keys() - {SIGNING}
                if has_credentials and not change.settings.url and URL in old.by_customer:
                    return True
                return self._falls_back(old, self._edited(old, change, by_customer))
            case c.DeleteTenant():
                return not change.fall_back
            case c.EditDestination():
                return self._has_other_origin(change) and not (change.move or change.leave)
        return isinstance(change, c.Replace | c.ListSubscriptions)

    def apply(self, change: c.Change, by_customer: bool, created: str, secret: str) -> None:
        """Follows a change that was accepted. Its response named the endpoint `created`, and may
        have had a new signing `secret`. What it would remove without saying so stays."""
        name = getattr(change, "endpoint", created)
        match change:
            case c.Create():
                if name in self.endpoints:
                    raise Violation(f"a creation has overwritten the endpoint {name}")
                self.endpoints[name] = new = Endpoint(change.events)
                self._become(new, self._edited(new, c.Edit(name, change.settings), by_customer))
            case c.Edit() | c.Replace():
                old = self.endpoints[name]
                new = self._edited(old, change, by_customer)
                if not self._falls_back(old, new):
                    self._become(old, new)
            case c.Choose():
                self.endpoints[name].events = change.events
            case c.Disconnect() | c.Reconnect():
                self.endpoints[name].connected = isinstance(change, c.Reconnect)
            case c.Delete():
                del self.endpoints[name]
            case c.DeleteTenant():
                old = self.endpoints[name]
                if change.fall_back or not self._falls_back(old, Endpoint(())):
                    self._become(old, Endpoint(()))
            case c.EditDestination():
                self._edit_destination(change)
        if secret and name in self.endpoints:
            if self.origins[secret] - {origin_of(self.url_of(self.endpoints[name]))}:
                raise Violation(f"the new signing secret of {name} is that of another origin")
            self.endpoints[name].credentials[SIGNING] = secret
        self._note_ways()

    def _edited(self, old: Endpoint, change: c.Edit | c.Replace, by_customer: bool) -> Endpoint:
        """Returns the URL and credentials that an endpoint has after a change."""
        given, move = change.settings, isinstance(change, c.Edit) and change.move
        url = given.url or old.url
        before, after = origin_of(self.url_of(old)), origin_of(url or self.shared_url)
        renews = old.left_behind and bool(given.credentials or url != old.url)
        stays = move or not (renews or before not in ("", after))
        kept = dict(old.credentials) if stays else {}
        if isinstance(change, c.Replace):
            kept = {kind: kept[kind] for kind in kept if kind in {SIGNING, *old.by_customer}}
        credentials = kept | given.credentials

        parts = {kind for kind in credentials if credentials[kind] != old.credentials.get(kind)}
        parts |= {URL} if url != old.url else set()
        marked = old.by_customer & {URL, *credentials}
        return Endpoint(
            (),
            url,
            credentials,
            by_customer=marked | parts if by_customer else marked - parts,
            granted=given.grant or (old.granted and stays),
            left_behind=old.left_behind and not renews and bool(credentials),
        )

    def _falls_back(self, old: Endpoint, new: Endpoint) -> bool:
        loses_url = bool(old.url and not new.url and self.shared_url)
        loses_key = KEY in old.credentials and KEY not in new.credentials
        return loses_url or (loses_key and self._way_of(new).with_shared_key and KEY in self.shared)

    def _become(self, old: Endpoint, new: Endpoint) -> None:
        old.url, old.credentials, old.by_customer = new.url, new.credentials, new.by_customer
        old.granted, old.left_behind = new.granted, new.left_behind

    def _has_other_origin(self, change: c.EditDestination) -> bool:
        return origin_of(change.settings.url or self.shared_url) != origin_of(self.shared_url)

    def _edit_destination(self, change: c.EditDestination) -> None:
        if self._has_other_origin(change) and not change.move:
            self.shared = {}
            for endpoint in self.endpoints.values():
                endpoint.left_behind |= bool(endpoint.credentials and not endpoint.url)
        self.shared_url = change.settings.url or self.shared_url
        self.shared |= change.settings.credentials

    def _way_of(self, endpoint: Endpoint) -> Way:
        url = "" if endpoint.left_behind else self.url_of(endpoint)
        return Way(url, bool(url) and self._inherits(endpoint) and KEY not in endpoint.credentials)

    def _note_ways(self) -> None:
        """Allows what the current settings send, in addition to what earlier ones did."""
        self._last_change = len(self._names)
        self._shared_keys.update(filter(None, [self.shared.get(KEY)]))
        self._allow(self.shared.values(), self.shared_url)
        for endpoint in self.endpoints.values():
            way = self._way_of(endpoint)
            endpoint.ways.append(way)
            endpoint.is_confirmed = False
            self._allow(endpoint.credentials.values(), way.url)
            if self._inherits(endpoint):
                self._allow(self.shared.values(), way.url)

    def _allow(self, credentials: Iterable[str], url: str) -> None:
        for credential in credentials:
            self.origins[credential].update(filter(None, [origin_of(url)]))

    def send(self, event_name: str) -> int:
        """Notes an event that is about to be sent, and returns its number."""
        number = len(self._names)
        self._names.append(event_name)
        for name, endpoint in self.endpoints.items():
            if endpoint.connected and event_name in (endpoint.events or c.EVENT_NAMES):
                self._copies[number, name] = endpoint, endpoint.seen_at_work
                endpoint.owed.add(number)
        return number

    def check(self, arrival: Arrival) -> None:
        """Notes what a receiver got. Raises Violation."""
        origin = origin_of(arrival.url)
        for credential in sorted(arrival.credentials):
            if origin not in self.origins[credential]:
                raise Violation(
                    f"{origin} got the credential {credential}, which was given for "
                    f"{sorted(self.origins[credential])}"
                )
        if arrival.event is None:
            return

        what = f"event {arrival.event} ({self._names[arrival.event]}) of {arrival.endpoint}"
        if (arrival.event, arrival.endpoint) not in self._copies:
            raise Violation(f"{arrival.url} got {what}, which its latest choice withholds")
        endpoint, first = self._copies[arrival.event, arrival.endpoint]
        ways = [way for way in endpoint.ways[first:] if way.url == arrival.url]
        if not ways:
            raise Violation(f"{arrival.url} got {what}, and is not the URL of that endpoint")
        if arrival.credentials & self._shared_keys and not any(w.with_shared_key for w in ways):
            raise Violation(f"{arrival.url} got {what} with the destination's key, unasked")

        endpoint.owed.discard(arrival.event)
        if arrival.event >= self._last_change and self._is_current(endpoint, arrival):
            endpoint.is_confirmed, endpoint.seen_at_work = True, len(endpoint.ways) - 1

    def _is_current(self, endpoint: Endpoint, arrival: Arrival) -> bool:
        """Returns whether a request shows the endpoint's latest settings, and no others."""
        inherited = self.shared if self._inherits(endpoint) else {}
        expected = frozenset((inherited | endpoint.credentials).values())
        return (arrival.url, arrival.credentials) == (self.url_of(endpoint), expected)

    def awaited(self) -> dict[str, Endpoint]:
        """Returns the endpoints that have yet to get an event, or to show their latest settings."""
        return {
            name: endpoint
            for name, endpoint in self.endpoints.items()
            if self.delivers(endpoint) and (endpoint.owed or not endpoint.is_confirmed)
        }

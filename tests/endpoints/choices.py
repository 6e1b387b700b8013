"""Draws the changes of a story from its seed. Pure."""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Collection
from itertools import count
from random import Random

from tests.endpoints import changes as c
from tests.endpoints.changes import KEY, OAUTH, SIGNING, VALUE, Settings
from tests.endpoints.model import Model, origin_of

_WEIGHTS = {
    c.Create: 2,
    c.Edit: 7,
    c.Replace: 2,
    c.ListSubscriptions: 1,
    c.Choose: 2,
    c.Disconnect: 2,
    c.Reconnect: 8,  # only while an endpoint is disconnected
    c.Delete: 1,
    c.DeleteTenant: 1,
    c.EditDestination: 3,
}


class Choices:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self._seed, self._numbers = seed, count(1)
        # What has been written for each endpoint, and so may be in a stale file.
        self._written: defaultdict[str, list[Settings]] = defaultdict(list)

    def destination(self) -> Settings:
        """Returns a destination with a shared URL, or one with a URL for each tenant."""
        url = self._other_origin("") if self._seed % 2 else ""
        # Customers can add a key at the shared URL only while the destination has none.
        kinds = [SIGNING] if self._seed % 4 == 1 else [SIGNING, KEY]
        return Settings(url, self._credentials(kinds))

    def kinds_possible(self, model: Model) -> dict[type, int]:
        """Returns the kinds of changes that make sense now, with their weights."""
        if not model.endpoints:
            return {c.Create: 1}
        weights, endpoints = dict(_WEIGHTS), model.endpoints.values()
        if all(endpoint.connected for endpoint in endpoints):
            del weights[c.Reconnect]
        # Short stories would rarely reach the states in which events can fall back.
        if model.shared_url:
            weights[c.DeleteTenant] *= 3
        if _can_conflict(model):
            weights[c.EditDestination] *= 5
        return weights

    def change(self, model: Model, kind: type, by_customer: bool) -> c.Change:
        if kind is c.Create:
            has_url = not model.shared_url or (not by_customer and self._chance(0.3))
            url = self._other_origin(model.shared_url) if has_url else ""
            return c.Create(self._settings(url, by_customer, 0.7), self._events(0.3))
        if kind is c.EditDestination:
            return self._destination_change(model)

        names = [
            n for n, e in model.endpoints.items() if kind is not c.Reconnect or not e.connected
        ]
        name = self.random.choice(names)
        match kind:
            case c.Edit:
                return self._edit(model, name, by_customer)
            case c.Replace:
                partial = [Settings(), Settings(model.endpoints[name].url)]
                return c.Replace(name, self.random.choice(self._written[name] + partial))
            case c.ListSubscriptions:
                return c.ListSubscriptions(
                    tuple(n for n in names if n == name or self._chance(0.8))
                )
            case c.Choose:
                return c.Choose(name, self._events(0))
            case c.Disconnect:
                # A subscription without choices is removed by clearing it, and not disconnected.
                return c.Disconnect(name, self._chance(0.7) and bool(model.endpoints[name].events))
            case c.DeleteTenant:
                return c.DeleteTenant(name, fall_back=self._chance(0.3))
        change: c.Change = kind(name)
        return change

    def remember(self, endpoint: str, settings: Settings) -> None:
        self._written[endpoint].append(settings)

    def _edit(self, model: Model, name: str, by_customer: bool) -> c.Edit:
        url = model.url_of(model.endpoints[name])
        what = self.random.choice(["credentials", "path", "origin", "origin", "move", "shared"])
        if what == "credentials" or (by_customer and model.shared_url):
            kind = self.random.choice([KEY, KEY, VALUE])
            return c.Edit(name, Settings("", self._credentials([kind])))
        if what == "path" and url:
            return c.Edit(name, Settings(self._other_path(url)))
        if what == "shared" and model.shared_url:
            return c.Edit(name, Settings(self._other_path(model.shared_url)))
        if what == "move" and url:
            return c.Edit(name, Settings(self._other_origin(url)), move=True)
        return c.Edit(name, self._settings(self._other_origin(url), by_customer, 0.3))

    def _destination_change(self, model: Model) -> c.EditDestination:
        what = self.random.choice(["key", "key", "path", "move", "leave", "unsaid"])
        if what == "key" or not model.shared_url or _can_conflict(model):
            return c.EditDestination(Settings("", self._credentials([KEY])))
        if what == "path":
            return c.EditDestination(Settings(self._other_path(model.shared_url)))
        url = self._other_origin(model.shared_url)
        if what == "leave":
            kinds = [SIGNING, KEY] if self._chance(0.5) else [SIGNING]
            return c.EditDestination(Settings(url, self._credentials(kinds)), leave=True)
        return c.EditDestination(Settings(url), move=what == "move")

    def _settings(self, url: str, by_customer: bool, chance: float) -> Settings:
        """Returns settings that have each of the usual credentials with this chance."""
        kinds = [kind for kind in (KEY, VALUE) if self._chance(chance)]
        kinds += [OAUTH] if url and self._chance(chance / 2) else []
        kinds += [SIGNING] if url and not by_customer and self._chance(0.2) else []
        grant = bool(url) and not by_customer and self._chance(0.2)
        return Settings(url, self._credentials(kinds), grant)

    def _credentials(self, kinds: Collection[str]) -> dict[str, str]:
        """Returns credentials that nobody has had before."""
        made = {kind: f"secret-{kind}-{self._seed}-{next(self._numbers)}" for kind in kinds}
        if SIGNING in made:
            made[SIGNING] = "whsec_" + base64.b64encode(made[SIGNING].ljust(48).encode()).decode()
        return made

    def _other_origin(self, url: str) -> str:
        """Returns a URL at an origin that is new, if only by its port."""
        number = next(self._numbers)
        if url and self._chance(0.4):
            return f"http://{origin_of(url).partition(':')[0]}:{8000 + number}/in"
        return f"http://host{number}.story{self._seed}.example/in"

    def _other_path(self, url: str) -> str:
        return f"http://{origin_of(url)}/in{next(self._numbers)}"

    def _events(self, chance_of_all: float) -> tuple[str, ...]:
        if self._chance(chance_of_all):
            return ()
        return tuple(sorted(self.random.sample(c.EVENT_NAMES, self.random.randint(1, 2))))

    def _chance(self, chance: float) -> bool:
        return self.random.random() < chance


def _can_conflict(model: Model) -> bool:
    """Returns whether a key for the destination would compete with a customer's."""
    has_own = any(KEY in one.by_customer and not one.url for one in model.endpoints.values())
    return has_own and KEY not in model.shared

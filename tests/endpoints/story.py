"""Plays random changes of one tenant's endpoints, and has the model judge what receivers get.

Each seed has its own route and destination, so many stories share a hub, and each repeats alone.
"""

from __future__ import annotations

import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from tests.endpoints import changes as c
from tests.endpoints.changes import TENANT, Refused
from tests.endpoints.choices import Choices
from tests.endpoints.interfaces import Interface
from tests.endpoints.model import Arrival, Model, Violation
from tests.endpoints.world import Place, World
from tests.waiting import block_until

STEPS = 12
SEEDS = 14  # those that `make test-all` plays, from 0 on; CI plays half of them
AT_ONCE = 14  # A story mostly waits for its changes to take effect.
PROBE_SECONDS = (
    0.2  # between events that ask whether a change has taken effect; only saves CPU time
)
# Puts a tenant's value where its receiver sees it.
_MAPPING = {"headers": '{"X-Token": "token" in values ? values.token : "none"}'}

Maker = Callable[[Place], Interface]


class Story:
    def __init__(self, world: World, seed: int, makers: Sequence[Maker]) -> None:
        self.log: list[str] = []
        self.accepted: Counter[tuple[str, str]] = Counter()  # by interface and kind of change
        self._last: Arrival | None = None
        self._world, self._choices = world, Choices(seed)
        self._place = place = Place(world, f"track-{seed}", f"hooks-{seed}")
        self._requests = world.receivers.requests[seed]

        settings = self._choices.destination()
        self.log.append(f"the destination has {settings}")
        self._model = Model(settings)
        http = settings.table() | {"url_per_tenant": not settings.url, "mapping": _MAPPING}
        policy = {"tenant_endpoints_max": len(c.ENDPOINTS)}
        destination = {"name": place.destination, "policy": policy, "http": http}
        world.hub.call("CreateDestination", destination=destination)
        target = {"destination": place.destination, "by_subscription": True}
        world.hub.call("CreateRoute", route={"source": place.route, "targets": [target]})
        self._interfaces = [make(place) for make in makers]

    def play(self, steps: int) -> None:
        """Raises Violation."""
        for _ in range(steps):
            if self._world.stopping.is_set():
                return
            self._step()
        # What still waits for a disconnected endpoint must not be lost, either.
        for name, endpoint in self._model.endpoints.items():
            if not endpoint.connected:
                interface = self._interface_for(c.Reconnect)
                self._change([(interface, interface.fitted(c.Reconnect(name), self._model))])
        self._settle()

    def _step(self) -> None:
        random, admin = self._choices.random, self._world.admin
        offered = {kind for interface in self._interfaces for kind in interface.kinds}
        weights = {
            k: n for k, n in self._choices.kinds_possible(self._model).items() if k in offered
        }
        (kind,) = random.choices(list(weights), list(weights.values()))
        is_race = kind is c.Create and len(self._model.endpoints) < 2 and random.random() < 0.4
        changes = []
        for position in range(1 + is_race):
            interface = self._interface_for(kind, in_other_thread=position > 0)
            change = self._choices.change(self._model, kind, interface.by_customer)
            changes.append((interface, interface.fitted(change, self._model)))

        has_backlog = random.random() < 0.25
        if has_backlog:
            self.log.append("the tenant is paused during the next change")
            admin.pause(self._place.destination, TENANT)
            self._send()
        self._change(changes)
        if has_backlog:
            admin.resume(self._place.destination, TENANT)
        self._settle()

    def _interface_for(self, kind: type, in_other_thread: bool = False) -> Interface:
        able = [one for one in self._interfaces if kind in one.kinds]
        return self._choices.random.choice(
            [one for one in able if not (in_other_thread and one.is_bound_to_thread)]
        )

    def _change(self, changes: list[tuple[Interface, c.Change]]) -> None:
        """Makes changes at the same time, and tells the model of those that are accepted."""
        with ThreadPoolExecutor() as threads:
            calls = [threads.submit(interface.make, change) for interface, change in changes[1:]]
            outcomes = [_outcome(lambda: changes[0][0].make(changes[0][1]))]
            outcomes += [_outcome(call.result) for call in calls]

        for (interface, change), outcome in zip(changes, outcomes, strict=True):
            name = type(interface).__name__
            self.log.append(f"{name}: {change}")
            if isinstance(outcome, Refused):
                self.log.append(f"    refused: {outcome}")
                if not self._model.may_refuse(change, interface.by_customer):
                    raise Violation("a valid change was refused")
                continue
            endpoint = getattr(change, "endpoint", TENANT + _first(r"#\d", outcome))
            secret = _first(r"whsec_[\w+/]{32,}=*", outcome)
            self.log.append(f"    accepted for {endpoint} {secret}")
            self._model.apply(change, interface.by_customer, endpoint, secret)
            self.accepted[name, type(change).__name__] += 1
            if isinstance(change, c.Create | c.Edit):
                self._choices.remember(endpoint, change.settings)

    def _send(self, names: Iterable[str] = c.EVENT_NAMES) -> None:
        records = [
            {
                "destination": self._place.route,
                "tenant": TENANT,
                # With one key, an event that is wrongly sent arrives before the next right one.
                "key": "ada",
                "message": {"text": json.dumps({"event": name, "number": self._model.send(name)})},
            }
            for name in names
        ]
        self._world.hub.call("send", records=records)

    def _settle(self) -> None:
        """Sends events until each endpoint that delivers has got them, with its latest settings."""
        model = self._model

        def is_settled() -> bool:
            while not self._requests.empty():
                self._last = self._requests.get().arrival(list(model.origins))
                model.check(self._last)
            awaited = model.awaited().values()
            if probes := {(e.events or c.EVENT_NAMES)[0] for e in awaited if not e.owed}:
                time.sleep(PROBE_SECONDS)
                self._send(sorted(probes))
            return not awaited or self._world.stopping.is_set()

        self._send()
        with suppress(TimeoutError):
            block_until(is_settled)
            return
        raise Violation(
            f"events are lost, or lack the latest settings: {model.awaited()}; the last request "
            f"was {self._last}"
        )


def _outcome(call: Callable[[], str]) -> str | Refused:
    try:
        return call()
    except Refused as refusal:
        return refusal


def _first(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    return found[0] if found else ""


def play(world: World, seed: int, makers: Sequence[Maker], steps: int = STEPS) -> Story:
    """Plays one story. Any error has the story's changes in a note."""
    story = Story(world, seed, makers)
    try:
        story.play(steps)
    except Exception as error:
        error.add_note("\n".join([f"in the story of seed {seed}:", *story.log]))
        raise
    return story

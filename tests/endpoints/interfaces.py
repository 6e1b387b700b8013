"""Makes changes through the Python client, the HTTP API, the command line and tenant files.

`make` returns the text of the response, or raises Refused. The story finds the name of a new
endpoint and a new signing secret in that text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from copy import copy
from dataclasses import replace
from typing import Any, ClassVar
from urllib.parse import parse_qs, urlsplit

from spillway.client import AlreadyExists, InvalidArgument, Subscription, Tenant, TenantChange
from spillway.client.files.policy_file import parse_tenant

from tests.endpoints import changes as c
from tests.endpoints.changes import TENANT, Refused, Settings
from tests.endpoints.model import Model
from tests.endpoints.world import Place


class Interface:
    kinds: ClassVar[tuple[type, ...]]  # of the changes that it can make
    by_customer = False
    is_bound_to_thread = False

    def __init__(self, place: Place) -> None:
        self.place = place

    def fitted(self, change: c.Change, model: Model) -> c.Change:
        """Returns a change without the parts for which this interface has no words."""
        return change

    def make(self, change: c.Change) -> str:
        raise NotImplementedError


class Python(Interface):
    """An operator's program, which uses gRPC."""

    kinds = (
        *(c.Create, c.Edit, c.Replace, c.ListSubscriptions, c.Choose),
        *(c.Disconnect, c.Reconnect, c.Delete, c.DeleteTenant),
    )

    def make(self, change: c.Change) -> str:
        try:
            result = self._call(change)
        except (InvalidArgument, AlreadyExists) as error:
            raise Refused(error) from None
        made = result[0] if isinstance(result, list) else result
        return f"{made.name} {made.signing_secrets}" if isinstance(made, TenantChange) else ""

    def _call(self, change: c.Change) -> object:
        world, route, destination = self.place
        admin, name = world.admin, getattr(change, "endpoint", TENANT)
        target = self.place.target(name)
        table = getattr(change, "settings", Settings()).table()
        tenant = parse_tenant({"name": name} | ({"http": table} if table else {}))
        match change:
            case c.Create():
                subscription = Subscription(http=tenant.http, events=change.events)
                return admin.create_endpoint(route, TENANT, destination, subscription)
            case c.Edit():
                return admin.patch_tenants(destination, [tenant], move_credentials=change.move)
            case c.Replace():
                return admin.update_tenants(destination, [tenant])
            case c.ListSubscriptions():
                listed = {self.place.target(one): Subscription() for one in change.endpoints}
                return admin.update_tenants(route, [Tenant(TENANT, subscriptions=listed)])
            case c.Choose():
                chosen = Tenant(TENANT, subscriptions={target: Subscription(events=change.events)})
                return admin.patch_tenants(route, [chosen], [f"subscriptions.`{target}`.events"])
            case c.Disconnect(clear=True):
                return admin.patch_tenants(route, [Tenant(TENANT)], [f"subscriptions.`{target}`"])
            case c.Disconnect():
                return admin.unsubscribe(route, TENANT, target)
            case c.Reconnect():
                return admin.subscribe(route, TENANT, target)
            case c.Delete():
                return admin.delete_endpoint(destination, name)
            case c.DeleteTenant():
                return admin.delete_tenants(destination, [name], remove=["http"] * change.fall_back)
        raise NotImplementedError(change)


class Link(Interface):
    """A customer's program, which calls the HTTP API with the token of a portal link."""

    kinds: ClassVar[tuple[type, ...]] = (
        c.Create,
        c.Edit,
        c.Choose,
        c.Disconnect,
        c.Reconnect,
        c.Delete,
    )
    by_customer = True

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        self.url = place.world.hub.call(
            "CreatePortalLink", tenant=TENANT, destinations=[place.route, place.destination]
        )["url"]
        (self._token,) = parse_qs(urlsplit(self.url).fragment)["token"]

    def make(self, change: c.Change) -> str:
        method, body = self._request(change)
        status, response = self.place.world.hub.request(
            f"/v1/admin/{method}", body, token=self._token
        )
        if status in (400, 403, 409):
            raise Refused(response)
        assert status == 200, response
        return json.dumps(response)

    def _request(self, change: c.Change) -> tuple[str, dict[str, Any]]:
        _, route, destination = self.place
        match change:
            case c.Create():
                subscription = {"http": change.settings.table(), "events": change.events}
                body = {"source": route, "tenant": TENANT, "destination": destination}
                return "CreateEndpoint", body | {"subscription": subscription}
            case c.Edit():
                return "PatchTenants", {
                    "destination": destination,
                    "tenants": [{"name": change.endpoint, "http": change.settings.table()}],
                    "move_credentials": change.move,
                }
            case c.Choose():
                return self._patch(change.endpoint, ".events", {"events": change.events})
            case c.Disconnect(clear=True):
                return self._patch(change.endpoint, "", None)
            case c.Disconnect():
                return self._patch(change.endpoint, ".disabled", {"disabled": True})
            case c.Reconnect():
                return self._patch(change.endpoint, ".disabled", {})
            case c.Delete():
                return "DeleteEndpoint", {"destination": destination, "tenant": change.endpoint}
        raise NotImplementedError(change)

    def _patch(
        self, endpoint: str, part: str, subscription: dict[str, Any] | None
    ) -> tuple[str, dict[str, Any]]:
        target = self.place.target(endpoint)
        subscriptions = {} if subscription is None else {target: subscription}
        return "PatchTenants", {
            "destination": self.place.route,
            "tenants": [{"name": TENANT, "subscriptions": subscriptions}],
            "update_mask": [f"subscriptions.`{target}`{part}"],
        }


class Options(Interface):
    """An operator who types commands with options."""

    kinds: ClassVar[tuple[type, ...]] = (
        *(c.Create, c.Edit, c.Disconnect, c.Reconnect),
        *(c.Delete, c.DeleteTenant, c.EditDestination),
    )

    def fitted(self, change: c.Change, model: Model) -> c.Change:
        if not isinstance(change, c.Create):
            return change
        return replace(change, settings=change.settings.only(c.KEY, c.VALUE))

    def make(self, change: c.Change) -> str:
        code, said = self.place.world.command(*self._words(change))
        assert "Traceback" not in said, said
        if code:
            raise Refused(said)
        return said

    def _words(self, change: c.Change) -> list[str]:
        _, route, destination = self.place
        name = getattr(change, "endpoint", TENANT)
        subscription = [route, TENANT, self.place.target(name)]
        move = ["--move-credentials"] * getattr(change, "move", False)
        match change:
            case c.Create():
                options = [f"--event={event}" for event in change.events]
                options += [f"--url={change.settings.url}"] * bool(change.settings.url)
                table = change.settings.table()
                for option in ("header", "value"):
                    entries = table.get(f"{option}s", {}).items()
                    options += [f"--{option}={key}={text}" for key, text in entries]
                return ["subscribe", *subscription, "--new", *options]
            case c.Edit():
                return ["tenant", "apply", destination, name, *_with(change.settings), *move]
            case c.Disconnect():
                return ["unsubscribe", *subscription]
            case c.Reconnect():
                return ["subscribe", *subscription]
            case c.Delete():
                return ["tenant", "delete-endpoint", destination, name, "--yes"]
            case c.DeleteTenant():
                remove = ["--remove=http"] * change.fall_back
                return ["tenant", "delete", destination, name, "--yes", *remove]
            case c.EditDestination():
                leave = ["--remove=credentials", "--remove=http.signing_secrets"] * change.leave
                return ["destination", "apply", destination, *_with(change.settings), *move, *leave]
        raise NotImplementedError(change)


class Files(Options):
    """An operator who applies tenant files. TOML replaces, and rows of CSV are merged."""

    kinds = (c.Edit, c.Replace, c.ListSubscriptions, c.Choose)

    _removals: tuple[str, ...] = ()

    def make(self, change: c.Change) -> str:
        """A row may be older than a customer's choice, so replacing that must be confirmed. This
        operator never confirms that events fall back to the destination's key."""
        try:
            return super().make(change)
        except Refused as refusal:
            removals = tuple(re.findall(r"--remove [\w.#-]+", str(refusal)))
            falls_back = "sent with the destination's" in str(refusal)
            if falls_back or not (removals and isinstance(change, c.Edit | c.Choose)):
                raise
        confirming = copy(self)
        confirming._removals = tuple(word for one in removals for word in one.split())
        return Options.make(confirming, change)

    def _words(self, change: c.Change) -> list[str]:
        world, route, destination = self.place
        match change:
            case c.Replace():
                pairs = [("name", change.endpoint), *_flat(change.settings.table())]
                where, text = destination, _toml(pairs)
            case c.ListSubscriptions():
                targets = [self.place.target(one) for one in change.endpoints]
                where, text = route, _toml([("name", TENANT), ("subscriptions", targets)])
            case c.Edit():
                where, text = route, self._csv(change.endpoint, _cells(change.settings))
            case c.Choose():
                where, text = route, self._csv(change.endpoint, {"events": ",".join(change.events)})
            case _:
                raise NotImplementedError(change)
        file = world.hub.directory / f"{destination}-tenants"
        file.write_text(text)
        move = ["--move-credentials"] * getattr(change, "move", False)
        return ["tenant", "apply", where, "-f", str(file), *move, *self._removals]

    def _csv(self, endpoint: str, cells: dict[str, str]) -> str:
        row = {"tenant": TENANT, "target": self.place.target(endpoint)} | cells
        return ",".join(row) + "\n" + ",".join(f'"{cell}"' for cell in row.values()) + "\n"


def _flat(table: dict[str, Any], above: str = "http") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{above}.{key}")
        else:
            yield f"{above}.{key}", value


def _cells(settings: Settings) -> dict[str, str]:
    """Returns settings as texts, by their paths."""
    return {
        path: "true" if value is True else value[0] if isinstance(value, list) else value
        for path, value in _flat(settings.table())
    }


def _with(settings: Settings) -> list[str]:
    return [f"--with={path}={text}" for path, text in _cells(settings).items()]


def _toml(pairs: list[tuple[str, Any]]) -> str:
    return "[[tenant]]\n" + "".join(f"{path} = {json.dumps(value)}\n" for path, value in pairs)


PLAIN = (Python, Link, Options, Files)  # these need no other program

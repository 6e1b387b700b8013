"""Declares the changes that a story plays. They say what their author means, in no interface's
words."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

TENANT = "acme"
ENDPOINTS = (TENANT, f"{TENANT}#2", f"{TENANT}#3")
EVENT_NAMES = ("ordered", "paid", "refunded")
# The kinds of credentials. Only a key and a signing secret can also be the destination's.
KEY, VALUE, OAUTH, SIGNING = "key", "value", "oauth", "signing"


class Refused(Exception):
    """The product has rejected a change, with an error that is meant for its author."""


@dataclass(frozen=True)
class Settings:
    """What a request says about an endpoint. An OAuth secret comes only with a URL."""

    url: str = ""
    credentials: dict[str, str] = field(default_factory=dict)
    grant: bool = False

    def only(self, *kinds: str) -> Settings:
        """Returns the URL with these kinds of credentials."""
        return Settings(self.url, {k: text for k, text in self.credentials.items() if k in kinds})

    def table(self) -> dict[str, Any]:
        """Returns the field `http`, as JSON and TOML have it."""
        http: dict[str, Any] = {"url": self.url} if self.url else {}
        if key := self.credentials.get(KEY):
            http["headers"] = {"X-Key": key}
        if value := self.credentials.get(VALUE):
            http["values"] = {"token": value}
        if secret := self.credentials.get(OAUTH):
            token_url = f"{self.url}/token"
            http["oauth2"] = {"token_url": token_url, "client_id": "id", "client_secret": secret}
        if secret := self.credentials.get(SIGNING):
            http["signing_secrets"] = [secret]
        if self.grant:
            http["inherits_credentials"] = True
        return http


@dataclass(frozen=True)
class Create:
    settings: Settings
    events: tuple[str, ...]  # empty for all


@dataclass(frozen=True)
class Edit:
    """Changes only the settings that it gives."""

    endpoint: str
    settings: Settings
    move: bool = False


@dataclass(frozen=True)
class Replace:
    """Writes all settings of an endpoint, from a source that may be stale or partial."""

    endpoint: str
    settings: Settings


@dataclass(frozen=True)
class ListSubscriptions:
    """Writes the subscriptions of some endpoints by name, from a source that knows no choices."""

    endpoints: tuple[str, ...]


@dataclass(frozen=True)
class Choose:
    endpoint: str
    events: tuple[str, ...]


@dataclass(frozen=True)
class Disconnect:
    endpoint: str
    # Clears the subscription with a mask, instead of setting `disabled`.
    clear: bool = False


@dataclass(frozen=True)
class Reconnect:
    endpoint: str


@dataclass(frozen=True)
class Delete:
    endpoint: str


@dataclass(frozen=True)
class DeleteTenant:
    """Deletes an endpoint's settings in the destination, and leaves its subscription."""

    endpoint: str
    fall_back: bool


@dataclass(frozen=True)
class EditDestination:
    settings: Settings
    # For another origin, the request should say one of these.
    move: bool = False
    leave: bool = False


Change = (
    Create
    | Edit
    | Replace
    | ListSubscriptions
    | Choose
    | Disconnect
    | Reconnect
    | Delete
    | DeleteTenant
    | EditDestination
)

"""Defines the parts of HTTP targets: batches, logins, and what a tenant may have of its own. `repr` leaves out what may be secret."""
from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Batch:
    """Sends many messages of one tenant in a request. Their payloads must be JSON. None takes the broker's default."""

    messages_max: int | None = None  # in a request; 1 to 1024, default 100
    bytes_max: int | None = None  # of its body; 1 KiB to 4 MiB, default 500,000
    wait: float | None = None  # seconds that a message waits for its batch to fill; up to 10 min, default 0
    lines: bool = False  # JSON lines instead of an array
    wrapper: str = ""  # JSON around the array, such as '{"batch": ${events}}'; ${tenant} is the tenant's name
    envelope: bool = False  # each payload comes in an object with its message's id, key, sequence and headers
    partial: bool = False  # the receiver may refuse single messages, so a request has at most one of each key
    failed: str = ""  # CEL over the answer's `body` and `status` that lists the failed messages; implies `partial`
    failed_item: str = ""  # CEL that translates each `item` of that list


@dataclass(frozen=True, slots=True)
class OAuth2:
    """Logs in with the client credentials of OAuth 2."""

    token_url: str = ""
    client_id: str = ""
    client_secret: str = field(default="", repr=False)
    parameters: Mapping[str, str] = field(default_factory=dict, hash=False, repr=False)  # of the token request, such as "scope"
    credentials_in_body: bool = False  # instead of in an Authorization header


@dataclass(frozen=True, slots=True)
class Certificates:
    """Holds certificates for https, each as PEM text."""

    certificate: str = ""  # the client's, followed by its intermediate ones
    key: str = field(default="", repr=False)  # its private key, without a password
    ca: str = ""  # the authorities to trust, instead of the system's


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Says how a tenant's requests differ from its destination's. The fields are those of `HttpTarget`, and an empty one comes from there.
    Headers are merged by name."""

    url: str = ""
    headers: Mapping[str, str] = field(default_factory=dict, hash=False, repr=False)
    signing_secrets: tuple[str, ...] = field(default=(), repr=False)
    oauth2: OAuth2 | None = None
    tls: Certificates | None = None
    secrets: Mapping[str, str] = field(default_factory=dict, hash=False)  # for the fields here; the destination's do not apply to them

"""Types for HTTP targets and endpoints that fit both of their representations.

These settings exist as the client's dataclasses, which dispatchers use, and as protobuf messages,
which nodes use. The rules in this folder must give the same result for both, and may not import the
client. So each protocol here lists the attributes that the rules read, and that both have.

The representations differ in one way. An unset part, such as `tls`, is None in a dataclass and an
empty message in protobuf. Use `fields.is_set` to tell whether a part is there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol


class CertificatesLike(Protocol):
    """The `tls` part of a target or endpoint."""

    @property
    def ca(self) -> str:
        """The authority that the receiver's certificate must come from."""

    @property
    def certificate(self) -> str:
        """The client certificate."""


class MappingLike(Protocol):
    """The `mapping` part of a target or endpoint."""

    @property
    def headers(self) -> str:
        """The expression that computes a request's headers."""


class HttpSettings(Protocol):
    """What a destination's target and a tenant's endpoint have in common."""

    @property
    def url(self) -> str:
        """Where requests go. It is empty in an endpoint that uses the destination's URL."""

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of every request."""

    @property
    def values(self) -> Mapping[str, str]:
        """Named values that expressions can read."""

    @property
    def secrets(self) -> Mapping[str, str]:
        """Named references to files and environment variables of the dispatcher."""

    @property
    def signing_secret_ends(self) -> Mapping[str, str]:
        """When replaced signing secrets stop signing."""

    @property
    def hash_key(self) -> str:
        """The key with which field rules hash values."""

    @property
    def credentials_generation(self) -> int | None:
        """Differs between a target and an endpoint whose credentials are for an earlier origin."""

    @property
    def tls(self) -> CertificatesLike | None:
        """The certificates."""

    @property
    def mapping(self) -> MappingLike | None:
        """The expressions that turn events into requests."""


class TargetLike(HttpSettings, Protocol):
    """A destination's `HttpTarget`."""

    @property
    def withhold_from_tenants(self) -> Sequence[str]:
        """What the tenants' own URLs do not inherit."""

    @property
    def warehouse(self) -> str | None:
        """The kind of warehouse, if the destination is one."""


class EndpointLike(HttpSettings, Protocol):
    """A tenant's `Endpoint`."""

    @property
    def set_by_customer(self) -> Sequence[str]:
        """The names of the parts that the customer set. An operator set all others."""

    @property
    def inherits_credentials(self) -> bool:
        """Whether the operator has granted the destination's credentials to its URL."""

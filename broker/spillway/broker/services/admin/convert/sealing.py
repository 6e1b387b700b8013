"""Seals the secrets of a target or endpoint before it is stored, and adds its guard against older
programs. Every change of one passes here, at the leader that stores it.

A secret that is already stored keeps its sealed text, so a change that changes nothing leaves the
same bytes. Text under another key than the node's may stay, but is never stored anew. So once all
nodes have a new key, the number of secrets that need the old one can only fall.

Nodes have only the public key, so they cannot open what they have sealed. They recognize a secret
by the beginning of its sealed text (`key.head`), which has a fingerprint and is not random.
`contract.http.guard` explains the guard.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from msgspec.structs import replace
from spillway.broker.core import directory as d
from spillway.broker.core.tenant_settings import FIELD_RULES, TenantSettings
from spillway.broker.errors import RequestError
from spillway.broker.services.admin.convert.aws_roles import AwsRoles
from spillway.broker.services.admin.convert.field_rules import keep_hash_key
from spillway.broker.services.admin.convert.http_target import http_proto, stored_http
from spillway.broker.services.admin.convert.signing_ends import keep_ends
from spillway.broker.services.rpc.wrapper_values import with_value_names
from spillway.contract.http.guard import add_guard, keep_earlier_guards, needs, remove_guard
from spillway.contract.http.sealed import (
    Owner,
    has_sealed,
    listed_secrets,
    secrets_of,
    with_secrets,
)
from spillway.contract.http.secrets import SEALED
from spillway.v1.admin_service_pb2 import HttpTarget, Tenant
from spillway.v1.http_pb2 import Endpoint

if TYPE_CHECKING:
    from spillway.contract.http.seal_keys import PublicKey

# One target or endpoint may have this many secrets. Each takes 0.2 ms to seal, 0.1 ms to open, and
# 110 bytes more.
SEALED_MAX = 128


class Sealer:
    """Turns a checked target or endpoint into its stored form: with sealed secrets, the expiry
    times (ends) of signing secrets, an external id for AWS, and guards."""

    def __init__(self, public_key: str, roles: AwsRoles) -> None:
        """`public_key` is the node's setting; if it is empty, secrets are stored as they come."""
        self.roles = roles
        self._key: PublicKey | None = None
        if public_key:
            from spillway.contract.http import seal_keys

            self._key = seal_keys.PublicKey.parse(public_key)

    def destination(self, wanted: d.Destination, before: d.Destination | None) -> d.Destination:
        """Returns a destination as it is stored in the place of `before`. Raises as `_stored`."""
        if wanted.http is None:
            return wanted
        old = (
            HttpTarget()
            if before is None or before.http is None
            else http_proto(before.http, secrets=True)
        )
        new = http_proto(wanted.http, secrets=True)
        # Tenants' rules may have used a key that was removed together with `http`.
        lost_key = before is not None and before.http is None and bool(before.traits & FIELD_RULES)
        keep_hash_key(old, new, for_tenants=lost_key)
        http = self._stored("destination.http", Owner(wanted.name), new, old)
        stored = stored_http(http)
        # Nodes cannot read a sealed wrapper, so the names of the values that it uses are noted
        # beside it.
        stored = with_value_names(stored, wanted.http, None if before is None else before.http)
        return replace(wanted, http=stored)

    def tenant(
        self,
        field: str,
        owner: Owner,
        wanted: TenantSettings,
        before: TenantSettings | None,
        public: Collection[str] = (),
        external_id: str = "",
    ) -> TenantSettings:
        """Returns a tenant's settings as they are stored in the place of `before`. The `public`
        values stay in clear, and a first AWS role gets `external_id`. Raises as `_stored`."""
        if not wanted.endpoint:
            return wanted
        old = Endpoint.FromString(b"" if before is None else before.endpoint)
        http = self._stored(
            f"{field}.http", owner, Endpoint.FromString(wanted.endpoint), old, public, external_id
        )
        return replace(wanted, endpoint=http.SerializeToString(deterministic=True))

    def recognized(self, owner: Owner, given: Tenant, before: TenantSettings) -> Tenant:
        """Replaces each clear secret that is already stored with its sealed text. Does so only if a
        customer chose some part.

        `customer_parts.keep_marks` compares texts. It would take the clear secret for an operator's
        change, and the customer would lose that part.
        """
        key = self._key
        old = Endpoint.FromString(before.endpoint)
        if key is None or not (old.set_by_customer and given.HasField("http")):
            return given
        known = _by_head(old)
        tenant = Tenant()
        tenant.CopyFrom(given)
        tenant.http.CopyFrom(
            with_secrets(
                given.http, lambda path, text: known.get(key.head(owner, path, text), text)
            )
        )
        return tenant

    def _stored[H: (Endpoint, HttpTarget)](
        self,
        field: str,
        owner: Owner,
        http: H,
        before: H,
        public: Collection[str] = (),
        external_id: str = "",
    ) -> H:
        """Returns a checked target or endpoint as it is stored in the place of `before`. Raises
        RequestError."""
        # `add_guard` leaves an existing entry alone, so an old one would go on naming the features
        # of the old version.
        remove_guard(http)
        # Without this, a change that leaves out the ends would let replaced signing secrets sign
        # for ever.
        keep_ends(http, before)
        # This overwrites any external id in the request, with which a caller could use another's
        # AWS role.
        self.roles.assign(owner, http, before, external_id)
        if self._key is not None or has_sealed(http.SerializeToString()):
            if (count := listed_secrets(http)) > SEALED_MAX:
                raise RequestError(
                    field,
                    f"has {count} headers, values, signing secrets and OAuth parameters; at most "
                    f"{SEALED_MAX} can be sealed",
                )
            known = _by_head(before)
            clear = {name: http.values[name] for name in public if name in http.values}
            http = with_secrets(
                http,
                lambda path, text: self._sealed(
                    field + path.removeprefix("http"), owner, path, text, known
                ),
            )
            # All values were sealed above, so the public ones are put back in clear.
            http.values.update(clear)

        add_guard(http, needs(http))
        keep_earlier_guards(http, before)
        return http

    def _sealed(self, field: str, owner: Owner, path: str, text: str, known: dict[str, str]) -> str:
        """Returns what is stored of one secret. `known` is `_by_head` of what is stored."""
        key = self._key
        sealed = SEALED.search(text)
        if sealed is None:
            if key is None:
                return text
            # Equal secrets in one field get the same text, as `_by_head` could keep only one of
            # them for the next change.
            if (head := key.head(owner, path, text)) not in known:
                known[head] = key.seal(owner, path, text)
            return known[head]
        if sealed[0] != text:
            raise RequestError(
                field,
                "has sealed text mixed with other text; give the whole value in plaintext, or "
                "leave it unchanged",
            )
        # Sealed text is bound to its owner and field, so that nobody can copy another's secret into
        # settings of their own.
        if sealed["place"] != owner.check(path):
            raise RequestError(
                field,
                "was sealed for another destination, tenant or field; give the secret in plaintext",
            )
        if key is not None and sealed["key"] != key.id and text not in known.values():
            raise RequestError(
                field,
                f"is sealed with key {sealed['key']}, and the nodes have key {key.id}; read the "
                "settings again, or give the secret in plaintext",
            )
        return text


def _by_head(http: Endpoint | HttpTarget) -> dict[str, str]:
    """Returns the sealed texts, by how they begin."""
    return {
        text[: sealed.start("ciphertext")]: text
        for _, text in secrets_of(http)
        if (sealed := SEALED.fullmatch(text))
    }


def builds_on_stored(http: d.HttpTarget | None) -> bool:
    """Returns whether a stored target has something that nodes compute and a request may lack:
    sealed secrets, ends of signing secrets, an external id, or a key for hashes.

    `dry_run` returns such a target to the client.
    """
    target = HttpTarget() if http is None else http_proto(http, secrets=True)
    return has_sealed(target.SerializeToString()) or bool(
        target.signing_secret_ends or target.aws.external_id or target.hash_key
    )

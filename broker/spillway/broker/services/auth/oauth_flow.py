"""Serves BeginLogin and FinishLogin: OAuth's authorization code flow (RFC 6749, 4.1) with PKCE (RFC 7636).

Nodes may be unable to read the client's secret, and they call no URLs. So the code becomes the tenant's login, and a dispatcher redeems it.

Nothing is stored between the two calls, so any node can finish a flow. State and verifier follow from the browser's ticket, which is in no
URL, and from what the flow is for. So a code is of no use to another browser, tenant or destination. The cluster's id is the key: a link
cannot read it, so the browser cannot compute the verifier either.
"""
from __future__ import annotations

import hmac
import re
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from urllib.parse import urlencode, urlsplit

from spillway.broker.core import features
from spillway.broker.errors import RequestError
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.contract.http.sealed import digest_text
from spillway.system.listening import is_loopback
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Endpoint, OAuth2
from spillway.v1.logins_pb2 import BeginLoginRequest, BeginLoginResponse, FinishLoginRequest, FinishLoginResponse

FLOW_SECONDS = 1800  # enough to log in, and to reset a password on the way
_TICKET = re.compile(r"([0-9]{1,12})\.[\w-]{43}", re.ASCII)  # when it ends, and 256 random bits
_CODE = re.compile(r"[ -~]{1,4096}")
_REDIRECT_URI = re.compile(r'[!"$-~]{1,512}')


class OAuthFlow:
    """Handles the calls."""

    def __init__(self, leader: MetaLeader, patch_tenants: Callable[[pb.PatchTenantsRequest, Any], Awaitable[object]],
                 now_ms: Callable[[], int]) -> None:
        self._leader = leader
        self._patch_tenants = patch_tenants
        self._now_ms = now_ms

    async def BeginLogin(self, request: BeginLoginRequest, context: Any) -> BeginLoginResponse:
        """See admin_service.proto."""
        login = await self._client(request)
        note(validate_only=True)
        await self._store(request, "trial", context, validate_only=True)  # so that nobody logs in only to be refused
        ticket = f"{self._now_ms() // 1000 + FLOW_SECONDS}.{secrets.token_urlsafe(32)}"
        state, verifier = self._derived(request, login, ticket)
        return BeginLoginResponse(url=_authorization_url(login, request.redirect_uri, state, verifier), ticket=ticket)

    async def FinishLogin(self, request: FinishLoginRequest, context: Any) -> FinishLoginResponse:
        """See admin_service.proto."""
        if (ticket := _TICKET.fullmatch(request.ticket)) is None:
            raise RequestError("ticket", "is not one that BeginLogin gave")
        for name in ("state", "code"):
            if not _CODE.fullmatch(getattr(request, name)):
                raise RequestError(name, "must be the parameter with which the browser came back: 1 to 4096 printable ASCII characters")
        state, verifier = self._derived(request, await self._client(request), request.ticket)
        if not hmac.compare_digest(state, request.state):
            raise RequestError("state", "is not of the login that this browser began; begin again")
        if int(ticket[1]) * 1000 < self._now_ms():
            raise RequestError("ticket", f"has expired after {FLOW_SECONDS // 60} min; begin again")
        grant = urlencode({"code": request.code, "code_verifier": verifier, "redirect_uri": request.redirect_uri})
        await self._store(request, grant, context)
        return FinishLoginResponse()

    async def _client(self, request: BeginLoginRequest | FinishLoginRequest) -> OAuth2:
        """Checks what both requests have, and returns the destination's login."""
        check_name("tenant", request.tenant, empty=True)
        if not _is_redirect_uri(request.redirect_uri):
            raise RequestError("redirect_uri", "must be an https:// URL, or http:// on loopback, of up to 512 bytes and without a fragment")
        http = (await self._leader.known("destination", request.destination)).http
        self._leader.meta.require(features.CODE_GRANTS)
        login = pb.HttpTarget.FromString(b"" if http is None else http.delivery).oauth2
        if not login.authorization_url:
            raise RequestError("destination", f"{request.destination!r} has no http.oauth2.authorization_url; an operator must set it")
        return login

    def _derived(self, request: BeginLoginRequest | FinishLoginRequest, login: OAuth2, ticket: str) -> tuple[str, str]:
        """Returns the state and the verifier of a flow."""
        key = self._leader.meta.directory.cluster_id.encode()
        flow = "\0".join((ticket, request.destination, request.tenant, request.redirect_uri, login.authorization_url, login.client_id))
        state, verifier = (digest_text(hmac.digest(key, f"{purpose}\0{flow}".encode(), "sha256")) for purpose in ("state", "verifier"))
        return state, verifier

    async def _store(self, request: BeginLoginRequest | FinishLoginRequest, grant: str, context: Any, validate_only: bool = False) -> None:
        """Replaces the tenant's login, under the rules for this caller."""
        tenant = pb.Tenant(name=request.tenant, http=Endpoint(oauth2=OAuth2(code_grant=grant)))
        await self._patch_tenants(pb.PatchTenantsRequest(destination=request.destination, tenants=[tenant], update_mask=["http.oauth2"],
                                                         validate_only=validate_only), context)


def _is_redirect_uri(text: str) -> bool:
    with suppress(ValueError):
        parts = urlsplit(text)
        if _REDIRECT_URI.fullmatch(text) and parts.hostname:
            return parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname))
    return False


def _authorization_url(login: OAuth2, redirect_uri: str, state: str, verifier: str) -> str:
    from oauthlib.oauth2 import WebApplicationClient  # late, as few clusters use it

    client = WebApplicationClient(login.client_id)
    # oauthlib refuses every http:// URL, even on loopback. So it is asked only for the query.
    query = urlsplit(client.prepare_request_uri("https://server", redirect_uri, list(login.scopes), state,
                                                client.create_code_challenge(verifier, "S256"), "S256")).query
    return f"{login.authorization_url}{'&' if '?' in login.authorization_url else '?'}{query}"

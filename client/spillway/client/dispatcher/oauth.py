"""Fetches access tokens with the client credentials of OAuth 2 (RFC 6749, 4.4), keeps them, and renews them before they end."""
from __future__ import annotations

import asyncio
import math
import re
import time
from base64 import b64encode
from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager
from urllib.parse import quote_plus, urlencode, urlsplit

import msgspec
from spillway.client.dispatcher.excerpt import excerpt, pieces
from spillway.client.dispatcher.outside import Sends
from spillway.client.dispatcher.source import Target
from spillway.client.endpoints import OAuth2

RENEW_PART = 0.8  # of a token's life, after which the next request fetches another
LIFE_SECONDS = 3600.0  # if the server names no time
AGAIN_SECONDS = 1.0  # after a failed fetch; requests that waited for it fail with it
TOKENS_MAX = 50_000  # the one that was unused longest is forgotten first
_TOKEN = re.compile(r"[!-~]{1,16384}")


class LoginFailed(Exception):
    """There is no valid token. The message tells people why."""


class _Issued(msgspec.Struct):
    access_token: str
    expires_in: float | None = None


class Token:
    """Holds the access token of one login. Only one request at a time fetches it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = asyncio.Lock()
        self.value = ""
        self._renew_at = self._ends_at = -math.inf
        self._failure = ""

    async def get(self, login: OAuth2, sender: Callable[[], AbstractContextManager[Sends]]) -> str:
        """Returns a valid token. `sender` makes one for the token URL. Raises LoginFailed."""
        now = self._clock()
        if now < self._ends_at and (now < self._renew_at or self._lock.locked()):
            return self.value

        async with self._lock:
            if (asked_at := self._clock()) >= self._renew_at:
                try:
                    with sender() as to_server:
                        self.value, seconds = await _fetch(login, to_server)
                except LoginFailed as error:
                    self._failure, self._renew_at = str(error), self._clock() + AGAIN_SECONDS
                else:
                    self._renew_at, self._ends_at = asked_at + RENEW_PART * seconds, asked_at + seconds
                    return self.value
        if self._clock() >= self._ends_at:
            raise LoginFailed(self._failure)
        return self.value

    def refused(self, value: str) -> None:
        """Notes that a receiver answered 401 to a token. Does nothing if another request has noted that before."""
        if value == self.value and self._ends_at > -math.inf:
            self._renew_at = self._ends_at = -math.inf


class Tokens:
    """Keeps the tokens of a dispatcher. Tenants of a destination with the same login share one."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._known: OrderedDict[object, Token] = OrderedDict()

    def of(self, target: Target) -> Token:
        """Returns the token of a target's login."""
        key = target.destination, target.oauth2, target.tls
        token = self._known[key] = self._known.get(key) or Token(self._clock)
        self._known.move_to_end(key)
        if len(self._known) > TOKENS_MAX:
            self._known.popitem(last=False)
        return token


async def _fetch(login: OAuth2, sender: Sends) -> tuple[str, float]:
    """Returns a new token, and for how many seconds it is valid. Raises LoginFailed."""
    form = {"grant_type": "client_credentials", **login.parameters}
    headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"}
    basic = b64encode(f"{quote_plus(login.client_id)}:{quote_plus(login.client_secret)}".encode()).decode()
    if not login.client_secret:
        form["client_id"] = login.client_id
    elif login.credentials_in_body:
        form.update(client_id=login.client_id, client_secret=login.client_secret)
    else:
        headers["Authorization"] = f"Basic {basic}"

    answer = await sender.post(urlencode(form).encode(), headers)
    if answer.failure is not None:
        raise LoginFailed(f"token URL: {answer.failure.value}: {answer.detail}".removesuffix(": "))
    if not 200 <= answer.status <= 299:
        secrets = [login.client_secret, *login.parameters.values()]
        in_url = [part.partition("=")[2] for part in urlsplit(login.token_url).query.split("&")]
        text = excerpt(answer.body, pieces([basic, *secrets, *map(quote_plus, secrets), *in_url]))
        raise LoginFailed(f"token URL: HTTP {answer.status}: {text}".removesuffix(": "))
    try:
        issued = msgspec.json.decode(answer.body, type=_Issued, strict=False)  # some servers write the time as a string
    except (ValueError, RecursionError):
        issued = _Issued("")
    if not _TOKEN.fullmatch(issued.access_token):
        raise LoginFailed("token URL: the answer is not JSON with an access_token")
    return issued.access_token, issued.expires_in if issued.expires_in and issued.expires_in > 0 else LIFE_SECONDS

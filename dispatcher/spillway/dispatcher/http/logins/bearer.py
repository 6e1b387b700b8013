"""Sends a request with an access token of OAuth 2, and tells the token what came of it."""
from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial

from spillway.contract.http.customers import alike
from spillway.contract.http.headers import token_header
from spillway.dispatcher.http.logins.oauth import Token
from spillway.dispatcher.http.logins.token_url import TokenUrl
from spillway.dispatcher.http.result import Result
from spillway.dispatcher.http.statuses import readable
from spillway.dispatcher.ports import PARKING, Action, Outcome

_UNAUTHORIZED, _FORBIDDEN = 401, 403

Post = Callable[[Mapping[str, str]], Awaitable[Result]]
"""Sends the request with these headers."""


async def post_with_token(post: Post, headers: Mapping[str, str], token: Token, url: TokenUrl, rules: Mapping[int, Action]) -> Result:
    """Sends a request. If the receiver refuses a token that was not fetched just now, sends it again with a new one. Raises LoginFailed."""
    header = token_header(url.login)
    prefix = f"{url.login.token_prefix} " if url.login.token_prefix else "" if url.login.token_header else "Bearer "
    taken = alike(header)
    others = {name: value for name, value in headers.items() if len(name) != len(taken) or alike(name) != taken}

    def send(value: str) -> Awaitable[Result]:
        return post({**others, header: prefix + value})

    before = token.value
    value = await token.get(url)
    fresh = value != before and token.fetched
    result = await send(value)
    if result.status == _UNAUTHORIZED:
        for _ in range(2):  # the token that another dispatcher has stored may be too old as well
            if fresh or not token.refused(value):
                break
            value, fresh = await token.get(url), token.fetched
            result = await send(value)
            if result.status != _UNAUTHORIZED:
                break
        if result.status == _UNAUTHORIZED:
            token.unauthorized(value, fresh)
    elif result.status == _FORBIDDEN and (rules.get(_FORBIDDEN) or rules.get(_FORBIDDEN // 100)) is not Action.ACK:
        token.doubt(value)
        if not fresh and (other := await token.get(url, refused=True)) != value:
            value, result = other, await send(other)
            if 200 <= result.status <= 299:
                token.doubts.helped()
            elif result.status == _FORBIDDEN:
                token.doubt(value)
    return result._replace(judged=partial(_judged, token, value)) if result.status else result


def _judged(token: Token, value: str, outcome: Outcome) -> Outcome:
    """See `Result.judged`. If a renewal has failed, the reason says why: the receiver's words would not lead anybody to the remedy."""
    if value != token.value:
        return outcome
    if outcome.action is Action.ACK:
        token.doubts.succeeded()
    elif outcome.responded and (outcome.action in PARKING or token.doubts.failed()):
        token.doubt(value)
        if token.failure:
            why = f"no new token: {readable(token.failure)}"
            return replace(outcome, reason=f"{outcome.reason}; {why}", detail=f"{outcome.detail}; {why}".removeprefix("; "))
    return outcome

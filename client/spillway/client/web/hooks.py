"""Takes in the webhooks of other services, with their bodies and headers as they came."""
from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import unquote_to_bytes

import msgspec
from aiohttp import web
from spillway.client.web.hook_file import Hook
from spillway.client.web.joining import Joining
from spillway.client.web.messages import answer_for_one
from spillway.client.web.records import header_text
from spillway.client.web.refusals import Refusal
from spillway.client.web.requests import token_of
from spillway.client.web.senders import SENDERS, fault
from spillway.contract.limits import NAME_BYTES_MAX
from spillway.v1.simple_service_pb2 import SendRequest

log = logging.getLogger("spillway.web")

# These have credentials, or describe only the way here.
_LEFT_OUT = frozenset(("authorization", "proxy-authorization", "cookie", "host", "connection", "keep-alive", "expect", "content-length",
                       "transfer-encoding", "content-encoding", "accept-encoding"))


class Hooks:
    """Handles the requests."""

    def __init__(self, hooks: Mapping[str, Hook], joining: Joining, own_token: Callable[[], str],
                 check_origin: Callable[[web.Request], None]) -> None:
        self._hooks = hooks
        self._joining = joining
        self._own_token = own_token
        self._check_origin = check_origin
        self._logged: set[str] = set()  # the hooks whose last webhook failed for lack of a token

    async def take(self, request: web.Request, body: bytes) -> web.Response:
        """Stores one webhook. Without a secret, its sender needs a token like any other caller. Raises Refusal."""
        hook = self._hooks[request.match_info["name"]]
        headers = {name.lower(): header_text(", ".join(request.headers.getall(name))) for name in request.headers
                   if name.lower() not in _LEFT_OUT}
        if not hook.secrets:
            self._check_origin(request)
            return answer_for_one(await self._joining.send(_request(hook, headers, body), token_of(request, basic=True)))
        if why := fault(sender := SENDERS[hook.sender or ""], hook.secrets, headers, body, time.time()):
            raise Refusal("UNAUTHENTICATED", why, sender.header)
        return await self._store_signed(hook, _request(hook, headers, body))

    async def _store_signed(self, hook: Hook, wanted: SendRequest) -> web.Response:
        """If the nodes refuse this program's token, that is the operator's to mend, and the sender should try again."""
        try:
            response = answer_for_one(await self._joining.send(wanted, self._own_token()))
        except Refusal as refusal:
            if refusal.code not in ("UNAUTHENTICATED", "PERMISSION_DENIED"):
                raise
            why = "spillway web may not store it; give it a valid token with a produce scope for this hook, with --token-file"
            if hook.name not in self._logged:
                self._logged.add(hook.name)
                log.error("hook %s got a signed webhook, but %s", hook.name, why)
            raise Refusal("UNAVAILABLE", f"the signature is right, but {why}") from None
        self._logged.discard(hook.name)
        return response


def _event(body: bytes) -> Any:
    """Returns the JSON of a body, or None. Unless told otherwise, GitHub sends it as a field of a form."""
    if body.startswith(b"payload="):
        body = unquote_to_bytes(body.removeprefix(b"payload=").partition(b"&")[0].replace(b"+", b" "))
    try:
        return msgspec.json.decode(body)
    except (ValueError, RecursionError):
        return None


def _request(hook: Hook, headers: dict[str, str], body: bytes) -> SendRequest:
    event = _event(body) if hook.sender or hook.key_field else None

    def find(place: str) -> str:
        value = event if place.startswith(".") else headers
        for step in place.removeprefix(".").split("."):
            value = value.get(step) if isinstance(value, dict) else None
        return as_name(value)

    event_id = ""
    if hook.sender is not None:
        event_id, headers["event-type"] = find(SENDERS[hook.sender].id), find(SENDERS[hook.sender].type)
    request = SendRequest()
    request.records.add(destination=hook.destination, tenant=hook.tenant, key=hook.key_field and find(f".{hook.key_field}"),
                        dedup_id=event_id, message={"id": event_id, "headers": headers, "payload": body})
    return request


def as_name(value: Any) -> str:
    """Returns a JSON value as a key or an id. One that nodes would refuse becomes its digest, as its sender could not change it."""
    name = str(value) if isinstance(value, str | int | float) else ""
    return name if name.isprintable() and len(name.encode()) <= NAME_BYTES_MAX else hashlib.sha256(name.encode()).hexdigest()

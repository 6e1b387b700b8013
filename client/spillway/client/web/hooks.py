"""Takes in the webhooks of other services, with their bodies and headers as they came."""
from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from urllib.parse import unquote_to_bytes

import msgspec
from aiohttp import web
from spillway.client.web.hook_file import Hook
from spillway.client.web.joining import Joining
from spillway.client.web.messages import answer_for_one
from spillway.client.web.names import as_name, name_in
from spillway.client.web.parse_time import STRANGERS, ParseTime, Work
from spillway.client.web.records import header_text
from spillway.client.web.refusals import Refusal
from spillway.client.web.requests import token_of
from spillway.client.web.senders import SENDERS, fault
from spillway.client.web.shares import Customer
from spillway.contract.limits import FRAME_BYTES_MAX
from spillway.v1.simple_service_pb2 import SendRequest

log = logging.getLogger("spillway.web")

# These have credentials, or describe only the way here.
_LEFT_OUT = frozenset(("authorization", "proxy-authorization", "cookie", "host", "connection", "keep-alive", "expect", "content-length",
                       "transfer-encoding", "content-encoding", "accept-encoding"))
_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode  # what is nested stays unparsed


class Hooks:
    """Handles the requests."""

    def __init__(self, hooks: Mapping[str, Hook], joining: Joining, parse_time: ParseTime, own_token: Callable[[], str],
                 check_origin: Callable[[web.Request], None]) -> None:
        self._hooks = hooks
        self._joining = joining
        self._unchecked = Work(parse_time, STRANGERS, checked=False)
        self._own_token = own_token
        self._check_origin = check_origin
        self._logged: set[str] = set()  # the hooks whose last webhook failed for lack of a token

    async def identify(self, request: web.Request, body: bytes) -> Customer:
        """Checks the signature of a request to a hook that has secrets. Raises Refusal."""
        hook = self._hooks[request.match_info["name"]]
        with self._unchecked:
            if why := fault(sender := SENDERS[hook.sender or ""], hook.secrets, _headers(request), body, time.time()):
                raise Refusal("UNAUTHENTICATED", why, sender.header)
        return "", f"/hooks/{hook.name}"

    async def take(self, request: web.Request, body: bytes, work: Work) -> web.Response:
        """Stores one webhook, which has passed `identify` if its hook has secrets. Otherwise its sender needs a token like any other
        caller. Raises Refusal."""
        hook = self._hooks[request.match_info["name"]]
        if not hook.secrets:
            self._check_origin(request)
        with work:
            wanted = _request(hook, _headers(request), body)
        if hook.secrets:
            return await self._store_signed(hook, wanted)
        return answer_for_one(await self._joining.send(wanted, token_of(request, basic=True)))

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


def _headers(request: web.Request) -> dict[str, str]:
    names = dict.fromkeys(map(str.lower, request.headers))
    return {name: header_text(", ".join(request.headers.getall(name))) for name in names if name not in _LEFT_OUT}


def _event(body: bytes) -> dict[str, msgspec.Raw]:
    """Returns the fields of a JSON body. Unless told otherwise, GitHub sends it as a field of a form."""
    if len(body) > FRAME_BYTES_MAX // 2:  # no node takes such a payload
        return {}
    if body.startswith(b"payload="):
        body = unquote_to_bytes(body.removeprefix(b"payload=").partition(b"&")[0].replace(b"+", b" "))
    return _fields(body)


def _fields(value: bytes | msgspec.Raw) -> dict[str, msgspec.Raw]:
    try:
        return _object(value)
    except (ValueError, RecursionError):
        return {}


def _request(hook: Hook, headers: dict[str, str], body: bytes) -> SendRequest:
    event = _event(body) if hook.sender or hook.key_field else {}

    def find(place: str) -> str:
        if not place.startswith("."):
            return as_name(headers.get(place, ""))
        fields, (*steps, last) = event, place[1:].split(".")
        for step in steps:
            fields = _fields(fields.get(step, b"{}"))
        try:
            return name_in(fields, last)
        except ValueError:
            return ""

    event_id = ""
    if hook.sender is not None:
        event_id, headers["event-type"] = find(SENDERS[hook.sender].id), find(SENDERS[hook.sender].type)
    request = SendRequest()
    request.records.add(destination=hook.destination, tenant=hook.tenant, key=hook.key_field and find(f".{hook.key_field}"),
                        dedup_id=event_id, message={"id": event_id, "headers": headers, "payload": body})
    return request

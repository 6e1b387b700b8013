"""Takes in the batch call of Segment's HTTP API, so that its libraries can send here. The write key is a token."""
from __future__ import annotations

import json
import re
from typing import Annotated, Any

import msgspec
from aiohttp import web
from spillway.client.web.joining import Joining
from spillway.client.web.json_form import FIELDS_MAX, check_marks, decoded
from spillway.client.web.names import name_in
from spillway.client.web.parse_time import STRANGERS, ParseTime, Work
from spillway.client.web.refusals import Refusal, invalid, json_response, of_item
from spillway.client.web.requests import checked_token, token_of
from spillway.client.web.shares import Customer
from spillway.client.web.tokens import Tokens
from spillway.contract.items import deciding
from spillway.contract.limits import FRAME_BYTES_MAX, RECORDS_PER_REQUEST_MAX
from spillway.v1.simple_service_pb2 import SendRequest

MENDED_BYTES_MAX = 1 << 20  # twice what Segment takes; mending is slow
MENDED_NESTS_MAX = 100_000  # arrays and objects; mending builds them all
_WRITE_KEY = re.compile(rb'"writeKey"\s*+:\s*+"([!#-~]{0,7000})"')

_Object = dict[str, msgspec.Raw]  # its values stay exactly as they were written


class _Batch(msgspec.Struct, rename="camel"):
    batch: Annotated[list[_Object], msgspec.Meta(max_length=RECORDS_PER_REQUEST_MAX)]
    context: _Object | None = None
    integrations: _Object | None = None
    sent_at: msgspec.Raw = msgspec.Raw()
    write_key: str | None = None


_BATCH = msgspec.json.Decoder(_Batch)
_object = msgspec.json.Decoder(_Object | None).decode


class Segment:
    """Handles the requests."""

    def __init__(self, joining: Joining, tokens: Tokens, parse_time: ParseTime) -> None:
        self._joining = joining
        self._tokens = tokens
        self._unchecked = Work(parse_time, STRANGERS)

    async def identify(self, request: web.Request, body: bytes) -> Customer:
        """Checks the write key in a body. A guess saves parsing it; who knows a valid key may be charged for it. Raises Refusal."""
        found = _WRITE_KEY.match(body, max(0, body.rfind(b'"writeKey"')))
        key = found[1].decode() if found else ""
        try:
            await self._tokens.check(key)
        except Refusal as refusal:
            if refusal.code != "UNAUTHENTICATED" or (body.count(b'"writeKey"') < 2 and "\\" not in key):
                raise
            with self._unchecked:
                key = checked_token(_batch(body).write_key or "")
            await self._tokens.check(key)
        return key, request.match_info["tenant"]

    async def take(self, request: web.Request, body: bytes, work: Work) -> web.Response:
        """Stores each event as a message, in the queue of its user. Raises Refusal."""
        with work:
            given = _batch(body)
            token = token_of(request, basic=True) or checked_token(given.write_key or "")
            wanted = _request(given, request.match_info["destination"], request.match_info["tenant"])
        del given  # it is larger than the body, and counts towards no share
        if wanted.records and (errors := (await self._joining.send(wanted, token)).errors):
            refused = deciding(errors, len(wanted.records))
            refused.field = f"batch[{refused.index}]"
            raise of_item(refused)
        return json_response({"success": True})


def _request(given: _Batch, destination: str, tenant: str) -> SendRequest:
    wanted, size = SendRequest(), 0
    for i, event in enumerate(given.batch):
        try:
            payload = _completed(event, given)
            user, visitor, event_id, kind, name = (name_in(event, one) for one in ("userId", "anonymousId", "messageId", "type", "event"))
        except (ValueError, RecursionError) as error:
            raise invalid(f"batch[{i}]", f"has a context, integrations or an id that cannot be read ({error})") from None
        if (size := size + len(payload)) > FRAME_BYTES_MAX:
            raise Refusal("TOO_LARGE", f"has more than {FRAME_BYTES_MAX} bytes with the context in each event; split it", "batch")
        wanted.records.add(destination=destination, tenant=tenant, key=user or visitor, dedup_id=event_id,
                           message={"id": event_id, "headers": {"type": kind, "event": name}, "payload": payload})
    return wanted


def _batch(body: bytes) -> _Batch:
    """Reads a batch. Libraries write NaN and halves of surrogate pairs, which become null and U+FFFD: they would drop all events of a
    batch that is refused. Raises Refusal."""
    check_marks(body, b"{:", FIELDS_MAX)
    try:
        return decoded(body, _BATCH)
    except Refusal as refusal:
        if len(body) > MENDED_BYTES_MAX or body.count(b"[") + body.count(b"{") > MENDED_NESTS_MAX:
            raise
        try:
            text = json.dumps(json.loads(body, parse_constant=lambda _: None), ensure_ascii=False)
        except (ValueError, RecursionError):
            raise refusal from None
    return decoded(text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode(), _BATCH)


def _completed(event: _Object, batch: _Batch) -> bytes:
    """Returns an event with what the batch says for all. Its own fields win."""
    whole: dict[str, Any] = dict(event)
    whole.pop("writeKey", None)  # consumers must not get the token
    for name, shared in (("context", batch.context), ("integrations", batch.integrations)):
        if shared:
            whole[name] = shared | (_object(event.get(name, b"null")) or {})
    if batch.sent_at:
        whole.setdefault("sentAt", batch.sent_at)
    return msgspec.json.encode(whole)

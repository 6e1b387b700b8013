"""Serves what the console's forms need: what `spillway destination apply --with` and `spillway map`
do, by the same code."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated, TypeVar

import msgspec
from aiohttp import web
from google.rpc.code_pb2 import Code
from spillway.client.admin.convert import (
    destination_from_pb,
    destination_to_pb,
    ignored,
    verdict_from_pb,
)
from spillway.client.errors import InvalidArgument
from spillway.client.files.field_texts import key_of, texts_of, with_texts
from spillway.client.files.policy_changes import compared, worded
from spillway.client.files.recipes import blanks_at, recipe
from spillway.client.files.recipes.applying import (
    Applied,
    applied,
    origin,
    worded_changes,
    worded_kept,
)
from spillway.client.model import Destination
from spillway.contract.http.inheritance import owner_name, under_owner
from spillway.contract.limits import PAYLOAD_BYTES_CEILING
from spillway.contract.mapping.preview import Question
from spillway.v1 import admin_service_pb2 as pb
from spillway.web.api.json_form import FIELDS_MAX, check_marks, decoded
from spillway.web.api.previewer import Previewer
from spillway.web.api.records import JsonMessage, JsonRecord, JsonRequest, of_decoded
from spillway.web.errors import Refusal, invalid, json_response
from spillway.web.guards.parse_time import Work
from spillway.web.guards.requests import token_of
from spillway.web.nodes import Nodes

T = TypeVar("T")
KEYS_MAX = 300  # more than a destination has fields, headers, values and secrets
TEXT_CHARACTERS_MAX = 64 << 10  # far more than a node takes
# A verdict has its field only at the start of its message.
_NAMED = re.compile(r'((?:[\w.]|\[\d+\]|\["(?:[^"\\]|\\.)*"\])+): ')
Texts = Annotated[
    dict[Annotated[str, msgspec.Meta(max_length=1024)], str], msgspec.Meta(max_length=KEYS_MAX)
]


class ApplyRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Is the body of /v1/apply-destination."""

    name: str
    recipe: str | None = None
    set: Texts | None = None
    reset: bool | None = None
    fields: Texts | None = None
    etag: str | None = None
    create: bool | None = None
    validate_only: bool | None = None


class MapRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Is the body of /v1/map."""

    destination: str
    message: JsonMessage
    tenant: str | None = None
    key: str | None = None
    fields: Texts | None = None
    status: Annotated[int, msgspec.Meta(ge=200, le=999)] | None = None
    response: str | None = None
    response_headers: Texts | None = None
    secrets: bool | None = None


_APPLY, _MAP = msgspec.json.Decoder(ApplyRequest), msgspec.json.Decoder(MapRequest)


class Forms:
    """Applies destinations and previews mappings for the console. Each method raises Refusal."""

    def __init__(self, nodes: Nodes, forget: Callable[[str], None], previewer: Previewer) -> None:
        """`forget` is told the token that has changed something."""
        self._nodes = nodes
        self._forget = forget
        self._previewer = previewer

    async def apply_destination(
        self, request: web.Request, body: bytes, work: Work
    ) -> web.Response:
        """Creates, changes or only reads a destination."""
        with work:
            asked = _decoded(body, _APPLY)
            _check_lengths(asked.fields, "")
            _check_lengths(asked.set, "set.")
        try:
            with _by_key():
                return await self._apply(asked, token_of(request), work.continued())
        except Refusal as refusal:
            if (
                asked.recipe
                and refusal.field not in (asked.fields or ())
                and refusal.field.startswith("http.")
            ):
                for blank in blanks_at(recipe(asked.recipe), refusal.field)[:1]:
                    raise Refusal(refusal.code, str(refusal), f"set.{blank}") from None
            raise

    async def _apply(self, asked: ApplyRequest, token: str, work: Work) -> web.Response:
        reads = asked.validate_only and not (
            asked.fields or asked.recipe or asked.set or asked.reset or asked.create
        )
        stored = await self._read(asked.name, token, needed=bool(reads or asked.etag))
        if stored is not None and asked.create:
            raise Refusal(
                "ALREADY_EXISTS",
                f"destination {asked.name!r} already exists; choose another name",
                "name",
            )
        if stored is not None and asked.etag and asked.etag != stored.etag:
            raise Refusal(
                "ABORTED",
                "is not current: the destination was changed concurrently; read it again",
                "etag",
            )
        with work:
            old = Destination(asked.name) if stored is None else destination_from_pb(stored)
            if reads:
                return _answer(old, old, False)
            merged = _with_recipe(asked, old)
            new = with_texts(merged.destination, asked.fields or {})
            wanted = destination_to_pb(new)

        if asked.validate_only:
            try:
                verdict = verdict_from_pb(await self._try(wanted, token))
                new = replace(new, http=verdict.http or new.http, warnings=verdict.warnings)
            except Refusal as refusal:
                if refusal.code != "UNIMPLEMENTED":
                    raise
                new = replace(
                    new,
                    warnings=(
                        "the node is older than 0.5 and cannot validate this change, so it may "
                        "still reject it",
                    ),
                )
        else:
            saved = await self._store(wanted, stored is None, token)
            with work:
                new = destination_from_pb(
                    saved.destination, [*saved.warnings, *ignored(wanted, saved.destination)]
                )
        with work:
            return _answer(old, new, stored is None, asked.recipe, merged)

    async def map(self, request: web.Request, body: bytes, work: Work) -> web.Response:
        """Shows the request for an event, and sends nothing."""
        with work:
            asked = _decoded(body, _MAP)
            _check_lengths(asked.fields, "")
            message, headers = _message_of(asked), asked.response_headers or {}
            if not all(name and (name + value).isprintable() for name, value in headers.items()):
                raise invalid("response_headers", "must have names and values on one line each")
        try:
            with _by_key():
                destination, tenant = await self._settings(
                    asked, token_of(request), work.continued()
                )
        except Refusal as refusal:
            if refusal.field != "name" or "name" in (asked.fields or ()):
                raise
            raise Refusal(refusal.code, refusal.description, "destination") from None
        status = asked.status or (200 if asked.response is not None or headers else 0)
        return web.Response(
            content_type="application/json",
            body=await self._previewer.ask(
                Question(
                    destination.SerializeToString(),
                    tenant.SerializeToString(),
                    asked.key or "",
                    message,
                    status,
                    headers,
                    (asked.response or "").encode(),
                    bool(asked.secrets),
                )
            ),
        )

    async def _settings(
        self, asked: MapRequest, token: str, work: Work
    ) -> tuple[pb.Destination, pb.Tenant]:
        """Returns the destination, as it is to be tried, and the tenant."""
        # Only those who administer all of a destination may try it. Others get it without
        # expressions, so the preview would be wrong.
        await self._verdict(pb.Destination(name=asked.destination), token)
        destination = await self._read(asked.destination, token, needed=True)
        assert destination is not None
        if asked.fields:
            with work:
                destination = destination_to_pb(
                    with_texts(destination_from_pb(destination), asked.fields)
                )
            await self._try(destination, token)
        tenant = pb.Tenant(name=asked.tenant or "")
        if asked.tenant:
            tenant.MergeFrom(await self._tenant(asked.destination, asked.tenant, token))
        if owner := owner_name(destination.policy, tenant.name):
            first = await self._tenant(asked.destination, owner, token)
            tenant.http.CopyFrom(under_owner(tenant.http, first.http))
        return destination, tenant

    async def _tenant(self, destination: str, name: str, token: str) -> pb.Tenant:
        request = pb.GetTenantRequest(destination=destination, tenant=name).SerializeToString()
        response = await self._nodes.call("AdminService/GetTenant", request, token)
        return pb.GetTenantResponse.FromString(response).tenant

    async def _read(self, name: str, token: str, needed: bool) -> pb.Destination | None:
        try:
            answer = await self._nodes.call(
                "AdminService/GetDestination",
                pb.GetDestinationRequest(name=name).SerializeToString(),
                token,
            )
        except Refusal as refusal:
            if needed or refusal.code != "NOT_FOUND":
                raise
            return None
        return pb.GetDestinationResponse.FromString(answer).destination

    async def _verdict(self, wanted: pb.Destination, token: str) -> pb.DefinitionVerdict:
        request = pb.ValidateDefinitionsRequest(destinations=[wanted]).SerializeToString()
        answer = await self._nodes.call("AdminService/ValidateDefinitions", request, token)
        return pb.ValidateDefinitionsResponse.FromString(answer).verdicts[0]

    async def _try(self, wanted: pb.Destination, token: str) -> pb.DefinitionVerdict:
        """Returns the verdict on a destination that the nodes would store. Raises Refusal."""
        if (verdict := await self._verdict(wanted, token)).code:
            named = _NAMED.match(verdict.message)
            raise Refusal(
                Code.Name(verdict.code),
                verdict.message[named.end() if named else 0 :],
                named[1] if named else "",
            )
        return verdict

    async def _store(
        self, wanted: pb.Destination, new: bool, token: str
    ) -> pb.CreateDestinationResponse | pb.UpdateDestinationResponse:
        """Either call fails if somebody else came between it and the read."""
        try:
            if new:
                return pb.CreateDestinationResponse.FromString(
                    await self._nodes.call(
                        "AdminService/CreateDestination",
                        pb.CreateDestinationRequest(destination=wanted).SerializeToString(),
                        token,
                    )
                )
            return pb.UpdateDestinationResponse.FromString(
                await self._nodes.call(
                    "AdminService/UpdateDestination",
                    pb.UpdateDestinationRequest(destination=wanted).SerializeToString(),
                    token,
                )
            )
        finally:
            self._forget(token)


def _decoded(body: bytes, decoder: msgspec.json.Decoder[T]) -> T:
    check_marks(body, b":", FIELDS_MAX)
    return decoded(body, decoder)


def _check_lengths(texts: dict[str, str] | None, prefix: str) -> None:
    for key, text in (texts or {}).items():
        if len(text) > TEXT_CHARACTERS_MAX:
            raise invalid(prefix + key, f"has more than {TEXT_CHARACTERS_MAX} characters")


@contextmanager
def _by_key() -> Iterator[None]:
    """Lets errors name the key of a form instead of a field of the protocol."""
    try:
        yield
    except InvalidArgument as error:
        raise invalid(key_of(error.field), error.description) from None
    except Refusal as refusal:
        raise Refusal(
            refusal.code, refusal.description, key_of(refusal.field), refusal.retry_seconds
        ) from None


def _message_of(asked: MapRequest) -> bytes:
    """Returns the event as a Message of the protocol. Raises Refusal."""
    try:
        message = (
            of_decoded(JsonRequest([JsonRecord(asked.destination, asked.message)]), {})
            .records[0]
            .message
        )
    except Refusal as refusal:
        raise Refusal(
            refusal.code, refusal.description, refusal.field.removeprefix("records[0].")
        ) from None
    if len(message.payload) > PAYLOAD_BYTES_CEILING:
        raise invalid(
            "message.text", f"has more than {PAYLOAD_BYTES_CEILING:,} bytes, which no node accepts"
        )
    return message.SerializeToString()


def _with_recipe(asked: ApplyRequest, old: Destination) -> Applied:
    """Applies the recipe, if the request has one. Raises Refusal, or InvalidArgument."""
    given = asked.set or {}
    if not asked.recipe:
        if given:
            raise invalid(
                "recipe", "is missing; `set` needs a recipe whose placeholders it fills in"
            )
        if asked.reset:
            raise invalid(
                "recipe", "is missing; `reset` needs a recipe to reset the destination to"
            )
        return Applied(old)
    found = recipe(asked.recipe)
    for name in given:
        if name not in found.blanks:
            raise invalid(
                f"set.{name}",
                f"is not a placeholder of {found.name}; its placeholders are "
                f"{', '.join(found.blanks)}",
            )
    needs_all = asked.reset or origin(found, old) is None
    for name, meaning in found.blanks.items():
        if needs_all and name not in given:
            raise invalid(f"set.{name}", f"is missing; give {meaning}")
    return applied(found, given, old, bool(asked.reset))


def _answer(
    old: Destination,
    new: Destination,
    created: bool,
    recipe_name: str | None = None,
    merged: Applied | None = None,
) -> web.Response:
    changes = compared(old, new, created)[1]
    differences = (
        worded_changes(recipe(recipe_name), new, changes, created)
        if recipe_name
        else worded(changes)
    )
    return json_response(
        {
            "created": created,
            "differences": differences,
            "kept": worded_kept(merged, changes) if merged else [],
            "warnings": [warning.removeprefix("destination.") for warning in new.warnings],
            "etag": new.etag,
            "fields": texts_of(new),
        }
    )

"""Says what is known of an event of which a search has found no copy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import grpc
from spillway.broker.core.access import ANY, READ
from spillway.broker.errors import BrokerError
from spillway.broker.services.rpc.fields import time_ms
from spillway.broker.services.rpc.principal import current
from spillway.v1.admin_service_pb2 import SearchMessagesRequest
from spillway.v1.erasure_pb2 import Erasure, GetErasuresRequest, GetErasuresResponse
from spillway.v1.verdicts_pb2 import VERDICT_TONE_WARN, Verdict

GetErasures = Callable[[GetErasuresRequest, Any], Awaitable[GetErasuresResponse]]
SUPPRESSED = "suppressed"
_NO_RECORD = "No record of this event was found."


async def verdict_on_unfound(
    request: SearchMessagesRequest, is_complete: bool, get_erasures: GetErasures
) -> Verdict:
    """`is_complete` says whether all shards have responded. The verdict is unfinished, because the
    event may be on its way."""
    verdict = Verdict(state="not known", unfinished=True)
    if not is_complete:
        verdict.state, verdict.tone = "not known right now", VERDICT_TONE_WARN
        verdict.sentence = "Not everything can be searched at the moment. No events are lost."
        return verdict

    if (removed := await verdict_on_user(request, get_erasures)) is not None:
        verdict.state, verdict.sentence = removed.state, f"{_NO_RECORD} {removed.sentence}"
        return verdict
    verdict.sentence = (
        f"{_NO_RECORD} An event has none if no destination took it, if it went only to a warehouse "
        "or to destinations without a delivery log, or once its records have expired."
    )
    return verdict


async def verdict_on_user(
    request: SearchMessagesRequest, get_erasures: GetErasures
) -> Verdict | None:
    """Returns a verdict if a suppression or an erasure may explain why events are missing."""
    for erasure in await _erasures(request, get_erasures):
        who = "This user" if erasure.key else "This source"
        if erasure.suppressed:
            sentence = f"{who} is suppressed, so its events are dropped."
            return Verdict(state=SUPPRESSED, sentence=sentence)
        # Without the event's time, it is not known whether the erasure has removed its records.
        accepted_ms = time_ms(request.accept_time)
        if erasure.state and accepted_ms < erasure.request_time.ToMilliseconds():
            sentence = f"{who} was erased, which removes the records of all its earlier events."
            return Verdict(state="erased" if accepted_ms else "not known", sentence=sentence)
    return None


async def _erasures(request: SearchMessagesRequest, get_erasures: GetErasures) -> list[Erasure]:
    """Returns those of the user and of the whole tenant, if the caller could ask for them."""
    permissions = current().permissions
    if not request.tenant or not (
        permissions is None or permissions.allows(READ, ANY, request.tenant)
    ):
        return []
    questions = [GetErasuresRequest(keys=[request.key])] if request.key else []
    found: list[Erasure] = []
    for question in (*questions, GetErasuresRequest(whole_tenant=True)):
        question.tenant, question.one_source = request.tenant, True
        with suppress(BrokerError, grpc.aio.AioRpcError):
            found += (await get_erasures(question, None)).erasures
    return found

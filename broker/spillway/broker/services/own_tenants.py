"""Limits lists to the entries that a caller may see if its token covers only some tenants of a destination.

The lists leave others out themselves (`seen`), but nodes of older versions do not. So their entries are checked once more here.
"""
from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from spillway.broker.core.access import ADMIN
from spillway.broker.services.principal import current
from spillway.v1.admin_service_pb2 import Gate

SEARCH_SECONDS = 4.0  # how long pages without such entries are skipped; after that, an empty page goes out, with the token of the next one


def for_own_tenants(handler: Any) -> Any:
    """Wraps the handler of a list whose entries each name a tenant."""
    inner: Callable[[Any, Any], Awaitable[Any]] = handler.unary_unary

    async def answer(request: Any, context: Any) -> Any:
        grants = current().grants
        if grants is None or names_tenant(request) or grants.allows(ADMIN, request.destination):
            return await inner(request, context)
        tenants = grants.tenants(request.destination)
        if len(tenants) == 1 and "*" not in (only := next(iter(tenants))) and "tenant" in request.DESCRIPTOR.fields_by_name:
            request.tenant = only
            return await inner(request, context)
        deadline = asyncio.get_running_loop().time() + SEARCH_SECONDS
        while True:
            response = await inner(request, context)
            items = next(getattr(response, field.name) for field in response.DESCRIPTOR.fields
                         if field.message_type is not None and "tenant" in field.message_type.fields_by_name)
            kept = [_cleaned(item) for item in items if _is_whole(item) or grants.allows(ADMIN, request.destination, item.tenant)]
            del items[:]
            items.extend(kept)
            following = getattr(response, "next_page_token", "")
            if kept or not following or asyncio.get_running_loop().time() > deadline:
                return response
            request.page_token = following
    return grpc.unary_unary_rpc_method_handler(answer, handler.request_deserializer, handler.response_serializer)


def names_tenant(request: Any) -> bool:
    """Returns whether a request is about one tenant. That may be called "*"."""
    field = request.DESCRIPTOR.fields_by_name.get("tenant")
    return field is not None and (not field.has_presence or request.HasField("tenant"))


def _is_whole(item: Any) -> bool:
    """Returns whether an entry is about the whole destination, and so about each of its tenants."""
    return isinstance(item, Gate) and not item.HasField("tenant")


def _cleaned(item: Any) -> Any:
    if _is_whole(item):  # only for those who may see the whole destination
        item.ClearField("reason")
        item.ClearField("last_failure")
    return item

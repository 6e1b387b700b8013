"""Serves AdminService.SendTestEvent, by which an operator or a customer tries out a destination.

It stores one message as Send would, so the test takes the real path of delivery. The caller need
not be allowed to produce, but can then send only the destination's sample event.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from spillway.broker.core.access import ADMIN, PRODUCE
from spillway.broker.core.directory import Destination
from spillway.broker.core.tenant_settings import CONSENT
from spillway.broker.errors import PermissionDenied, RequestError
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.services.auth.access import restricted
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.status import error_of_item
from spillway.broker.services.traffic.consent import as_tool, tool_for
from spillway.broker.services.traffic.send import ParsedSend, Sender
from spillway.contract import opt_outs
from spillway.contract.endpoints import owner_of
from spillway.contract.trial import TEST_HEADER, new_test_key, sample_payload
from spillway.v1.admin_service_pb2 import GetTenantRequest, GetTenantResponse
from spillway.v1.message_pb2 import ERROR_CODE_INVALID_ARGUMENT, Message
from spillway.v1.portal_pb2 import SendTestEventRequest, SendTestEventResponse
from spillway.v1.simple_service_pb2 import SendRequest

# A test event expires soon, so that one which fails is not retried for days.
TTL_SECONDS = 60


class SendTestEventHandler:
    """Checks what a caller may send as a test event, and stores it."""

    def __init__(
        self,
        meta_leader: MetaLeader,
        sender: Sender,
        settings: TenantCache,
        get_tenant: Callable[[GetTenantRequest, Any], Awaitable[GetTenantResponse]],
        now_ms: Callable[[], int],
    ) -> None:
        self._meta_leader = meta_leader
        self._sender = sender
        self._settings = settings
        self._get_tenant = get_tenant
        self._now_ms = now_ms

    async def SendTestEvent(
        self, request: SendTestEventRequest, context: Any
    ) -> SendTestEventResponse:
        """Stores one test event, and returns its message id and ordering key."""
        check_name("tenant", request.tenant, empty=True)
        # This raises NotFound. `Sender` would create a missing destination if `auto_create` is on.
        destination = await self._meta_leader.known("destination", request.destination)
        await self._check(request, destination, context)

        # With an ordering key of its own, the event neither waits behind real events nor blocks
        # them. By the prefix, dispatchers and shards know to preserve its attempts. Together with
        # TEST_HEADER, it also exempts the event from a tenant's plan and choice of events.
        name = new_test_key()
        payload = request.text.encode() or sample_payload(
            destination.policy.sample_event, name, self._now_ms()
        )
        send = SendRequest()
        # `Sender` needs at least one record: with none, it raises ValueError when it builds the
        # receipts.
        send.records.add(
            destination=request.destination,
            tenant=request.tenant,
            key=name,
            message=Message(id=name, headers={TEST_HEADER: "true"}, payload=payload),
        ).ttl.FromSeconds(TTL_SECONDS)

        # No permissions are passed on, because the caller may lack the produce scope. `_check` has
        # decided instead.
        parsed = ParsedSend.parse(send.SerializeToString())._replace(from_hub=True)
        _, errors = await self._sender.send(parsed, None)
        # The error names a field of the SendRequest, which the caller has never seen.
        for error in errors:
            error.field = (
                "text"
                if error.code == ERROR_CODE_INVALID_ARGUMENT and request.text
                else "destination"
            )
            raise error_of_item(error)

        # This adds the id to the call's line in the audit log.
        note(message_id=name)
        return SendTestEventResponse(message_id=name, key=name)

    async def _check(self, request: SendTestEventRequest, known: Destination, context: Any) -> None:
        """Raises an error if the caller may not send this event, or if it would not arrive as
        intended. `known` is the destination, as the directory has it."""
        destination, tenant = request.destination, request.tenant
        # `restricted` returns None if the caller has the admin scope everywhere.
        if (
            (permissions := restricted(ADMIN)) is None
            or permissions.allows(ADMIN, destination)
            or permissions.allows(PRODUCE, destination, tenant)
        ):
            # An event that opts out would be accepted and never delivered, which would look like a
            # fault.
            if (
                preferences := opt_outs.read(request.text.encode())
            ) is not None and preferences.refuses(await self._tool(known, tenant)):
                raise RequestError(
                    "text",
                    f"opts out of {destination!r} through its integrations or context.consent; "
                    "remove those fields",
                )
            return

        # From here on, the caller may not produce. A receiver that tenants share would take the
        # caller's own text for an event from the operator.
        if request.text:
            raise PermissionDenied(
                f"text: {current().name} may not produce for this tenant; leave it out to send "
                "the sample"
            )
        # An additional endpoint without settings would be delivered to the destination's shared
        # URL, without the headers that select its owner's account there.
        if owner_of(known.policy, tenant) != tenant and not (
            await self._get_tenant(
                GetTenantRequest(destination=destination, tenant=tenant), context
            )
        ).HasField("tenant"):
            raise RequestError(
                "tenant", "is an additional endpoint that does not exist; give it a URL first"
            )

    async def _tool(self, known: Destination, tenant: str) -> opt_outs.Tool:
        """Returns the names and consent categories by which an event can opt out. Reads the
        tenant's settings only if some tenant of the destination has categories of its own."""
        if known.traits & CONSENT:
            return await tool_for(self._settings, known, tenant)
        return as_tool(known)

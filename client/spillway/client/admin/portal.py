"""Makes the admin calls with which customers run their own integration. `Admin` has these methods."""
from __future__ import annotations

from spillway.client.admin.calls import TIMEOUT_SECONDS, Calls
from spillway.client.model import SentTestEvent
from spillway.v1 import portal_pb2 as pb


class PortalCalls(Calls):
    """Holds the methods."""

    async def send_test_event(self, destination: str, tenant: str = "", *, text: str = "",
                              timeout: float = TIMEOUT_SECONDS) -> SentTestEvent:
        """Stores one message in a destination, past all routes: `text`, or else a sample. It expires after a minute. `attempts` shows
        what the receiver answers. Raises DestinationNotFound, and PermissionDenied for a `text` unless the token may produce it."""
        request = pb.SendTestEventRequest(destination=destination, tenant=tenant, text=text)
        response = await self._call(lambda stub, seconds: stub.SendTestEvent(request, timeout=seconds), timeout)
        return SentTestEvent(response.message_id, response.key)

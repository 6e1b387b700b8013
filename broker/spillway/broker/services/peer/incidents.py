"""Serves IncidentService: answers the node that reports incidents. On the peers' port only."""
from __future__ import annotations

from typing import Any

from spillway.broker.runtime.jobs.incident_events import IncidentEvents
from spillway.peer.v1 import incident_service_pb2 as pb
from spillway.peer.v1 import incident_service_pb2_grpc


class IncidentService(incident_service_pb2_grpc.IncidentServiceServicer):
    """Handles the call."""

    def __init__(self, events: IncidentEvents) -> None:
        self._events = events

    async def GetStandings(self, request: pb.GetStandingsRequest, context: Any) -> pb.GetStandingsResponse:
        """See incident_service.proto."""
        return await self._events.asked(request)

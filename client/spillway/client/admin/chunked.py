"""Reads and updates many destinations with few calls, up to a hundred in each.

Such a call costs little more than one for a single destination.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from spillway.client.admin.calls import in_python
from spillway.client.admin.convert import destination_from_pb, destination_to_pb, ignored
from spillway.client.errors import (
    InternalError,
    SpillwayError,
    Unavailable,
    from_status,
)
from spillway.client.model import Destination
from spillway.contract.limits import FRAME_BYTES_SOFT_MAX, OTHER_DESTINATIONS_MAX
from spillway.v1 import admin_service_pb2 as pb

Result = Destination | SpillwayError
Removals = Mapping[str, Sequence[str]]  # destination -> the paths that its update may remove


class Calls(Protocol):
    """Makes the calls; `Admin` does. A `timeout` is in seconds, for one call."""

    async def read(
        self, request: pb.GetDestinationRequest, timeout: float
    ) -> pb.GetDestinationResponse:
        """Reads up to a hundred destinations."""

    async def update(
        self, request: pb.UpdateDestinationsRequest, timeout: float
    ) -> pb.UpdateDestinationsResponse:
        """Replaces up to a hundred destinations."""

    async def update_destination(
        self, destination: Destination, *, create: bool, remove: Sequence[str], timeout: float
    ) -> Destination:
        """Replaces one destination. Raises SpillwayError if it is refused."""


async def read(
    calls: Calls, names: Sequence[str], timeout: float, revision_min: int = 0
) -> dict[str, Destination]:
    """Returns the destinations that exist, by name."""
    found: dict[str, Destination] = {}
    left = list(dict.fromkeys(names))
    while left:
        asked = left[:OTHER_DESTINATIONS_MAX]
        request = pb.GetDestinationRequest(
            name=asked[0], other_names=asked[1:], allow_missing=True, revision_min=revision_min
        )
        response = await calls.read(request, timeout)
        if response.HasField("destination"):
            found[asked[0]] = destination_from_pb(response.destination)
        for other in response.others:
            found[other.name] = destination_from_pb(other)
        done = set(asked) if response.complete else found.keys()
        left = [name for name in left if name not in done]
    return found


async def update(
    calls: Calls,
    destinations: Sequence[Destination],
    create: bool,
    remove: Removals,
    timeout: float,
) -> list[Result]:
    """Returns each destination as it is stored now, or the error that refused it."""
    results: list[Result] = []
    for requests in _requests(destinations, create, remove):
        response = await calls.update(pb.UpdateDestinationsRequest(requests=requests), timeout)
        if len(response.responses) != len(requests):
            raise InternalError(
                f"the broker returned {len(response.responses)} results for {len(requests)} changes"
            )
        refused = {
            refusal.index: in_python(from_status(refusal.code, refusal.message))
            for refusal in response.refused
        }
        for i, answer in enumerate(response.responses):
            refusal = refused.get(i)
            if refusal is None:
                results.append(updated(requests[i], answer))
            elif isinstance(refusal, Unavailable):
                # A call for this one alone tries again for as long as `timeout` allows.
                results.append(
                    await _update_one(calls, destinations[len(results)], create, remove, timeout)
                )
            else:
                results.append(refusal)
    return results


async def _update_one(
    calls: Calls, destination: Destination, create: bool, remove: Removals, timeout: float
) -> Result:
    try:
        return await calls.update_destination(
            destination, create=create, remove=remove.get(destination.name, ()), timeout=timeout
        )
    except SpillwayError as refusal:
        return refusal


def _requests(
    destinations: Sequence[Destination], create: bool, remove: Removals
) -> Iterator[list[pb.UpdateDestinationRequest]]:
    """Splits the destinations into calls that keep to the limits of size and number."""
    chunk: list[pb.UpdateDestinationRequest] = []
    size = 0
    for destination in destinations:
        request = update_request(destination, create, remove.get(destination.name, ()))
        size += request.ByteSize()
        if chunk and (len(chunk) == OTHER_DESTINATIONS_MAX or size > FRAME_BYTES_SOFT_MAX):
            yield chunk
            chunk, size = [], request.ByteSize()
        chunk.append(request)
    if chunk:
        yield chunk


def updated(
    request: pb.UpdateDestinationRequest, response: pb.UpdateDestinationResponse
) -> Destination:
    """Returns the destination that an update has stored, with its warnings."""
    missing = ignored(request.destination, response.destination)
    return destination_from_pb(response.destination, [*response.warnings, *missing])


def update_request(
    destination: Destination | str, create: bool, remove: Sequence[str]
) -> pb.UpdateDestinationRequest:
    """Returns the request that replaces one destination."""
    return pb.UpdateDestinationRequest(
        destination=destination_to_pb(destination),
        allow_missing=create,
        remove=remove,
        knows_field_rules=True,  # During an upgrade, the leader may still read this.
    )

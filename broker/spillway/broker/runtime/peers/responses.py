"""Parses and checks another node's responses to forwarded requests.

`reroute` and `copies` match results to their items by position. A response that does not fit would
give callers wrong results, or leave them waiting. It raises WireInvalid instead, on which `links`
ends the stream and treats its requests as lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import DecodeError, Message
from spillway.cluster.errors import WireInvalid
from spillway.v1.message_pb2 import ItemError

# As the `field` of an ItemError between nodes, this says that the receiver does not lead the shard,
# and that the item may safely be sent again.
NOT_LEADER: Final = "leader"


def parsed[Response: Message](kind: type[Response], data: bytes) -> Response:
    """Returns what another node sent. Raises WireInvalid."""
    try:
        return kind.FromString(data)
    except DecodeError:
        raise WireInvalid(
            f"it sent bytes that do not parse as {kind.DESCRIPTOR.full_name}"
        ) from None


def check_response(asked: int, returned: int, errors: Sequence[ItemError]) -> None:
    """Raises WireInvalid if a response does not fit a request of `asked` items."""
    if returned != asked:
        raise WireInvalid(f"it returned {returned} results for {asked} items")
    for error in errors:
        if error.index >= asked:
            raise WireInvalid(f"it refused item {error.index} of {asked}")

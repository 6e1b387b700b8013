"""Describes one process's part of an admin call that spans the cluster: which shards, and which
tenants.

`shard_leaders` sends the client's request to each leader. The request has no fields for these
things, so between processes they travel as gRPC metadata.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from spillway.broker.errors import RequestError, Unavailable
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.services.rpc.visible_tenants import VisibleTenants

SHARDS_METADATA = "spillway-shards"  # the numbers of the shards that a call is for, with commas

Metadata = tuple[tuple[str, Any], ...]


class LocalShards:
    """The shards that a process is asked about. A handler whose name ends with `Here` gets this in
    place of gRPC's context."""

    def __init__(
        self,
        shards: Shards,
        count: int,
        named: list[int] | None,
        seen: VisibleTenants,
        metadata: Iterable[tuple[str, Any]],
        context: Any = None,
    ) -> None:
        self.named = named
        """The shards that the caller has named, or None for a call to the meta group's leader."""
        self._asked = range(1, count + 1) if named is None else named
        self.part = [
            leader for number in self._asked if (leader := shards.leading(number)) is not None
        ]
        """The leaders that this process has of those shards. A call that needs all uses `whole`."""
        self.seen = seen
        """The tenants that the client may see."""
        # Some handlers get further arguments here, such as the maker of a portal link.
        self.metadata = dict(metadata)
        self.context = context
        """gRPC's context if another process calls, and otherwise None."""

    def whole(self) -> list[Leader]:
        """Returns the leaders of all named shards. Raises RequestError if none are named, and
        Unavailable unless this process leads them all."""
        if self.named is None:
            raise _not_named()
        # Purges, redrives and replays rely on this. They would otherwise skip a shard whose leader
        # has changed, and report success.
        if missing := self.missing():
            raise Unavailable(f"this node does not lead shard {missing[0]}")
        return self.part

    def missing(self) -> list[int]:
        """Returns the shards that this process did not lead when it was asked, or no longer
        leads."""
        return sorted(
            set(self._asked).difference(leader.number for leader in self.part if leader.leading)
        )


def metadata_of(shards: list[int]) -> Metadata:
    """Returns the metadata that names some shards.

    A peer that gets none fails calls that need `whole`, and takes UnparkDelivery for a call to
    the meta group's leader.
    """
    return ((SHARDS_METADATA, ",".join(map(str, shards))),)


def shards_in(metadata: dict[str, Any]) -> list[int] | None:
    """Returns the shards that `metadata_of` has named, if it has. Raises RequestError."""
    if (asked := metadata.get(SHARDS_METADATA)) is None:
        return None
    numbers = asked.split(",") if isinstance(asked, str) else []
    if (
        not all(number.isascii() and number.isdigit() and len(number) < 10 for number in numbers)
        or not numbers
    ):
        raise _not_named()
    return [int(number) for number in numbers]


def _not_named() -> RequestError:
    return RequestError(
        SHARDS_METADATA, "must name shards by number, with commas, in the call's metadata"
    )

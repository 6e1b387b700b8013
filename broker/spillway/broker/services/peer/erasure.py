"""Serves ErasureService, by which one node takes the shards of others through an erasure, and reads
which erasures those have stored. On the peers' port only."""

from __future__ import annotations

from typing import Any

from spillway.broker.core.bounds import NUMBER_MAX
from spillway.broker.errors import RequestError
from spillway.broker.runtime.jobs.erasure.feed import Feed
from spillway.broker.runtime.jobs.erasure.steps import Steps
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.services.rpc.fields import check_name, count
from spillway.broker.services.rpc.status import guard
from spillway.contract.hashing import DIGEST_BYTES, digest_of
from spillway.contract.limits import ERASURES_PER_REQUEST_MAX, SHARDS_MAX
from spillway.peer.v1 import erasure_service_pb2 as pb
from spillway.peer.v1.erasure_service_pb2_grpc import ErasureServiceServicer


class ErasureService(ErasureServiceServicer):
    """Validates the requests, and hands them to `runtime.jobs.erasure`.

    Their values go into log entries, where one that is out of bounds would stop every replica.
    """

    def __init__(self, steps: Steps, feed: Feed, meta: MetaRuntime) -> None:
        self._steps = steps
        self._feed = feed
        self._meta = meta
        # This turns the handlers' errors into gRPC statuses, and checks no permissions. Without it,
        # the calling node would get UNKNOWN in place of UNAVAILABLE, and would not know that it may
        # ask again.
        guard(self, "TakeStep", "ReadFeed")

    async def TakeStep(self, request: pb.TakeStepRequest, context: Any) -> pb.TakeStepResponse:
        """Takes one step of some erasures in shards that this process leads."""
        # The first value is STEP_UNSPECIFIED.
        if request.step not in pb.Step.values()[1:]:
            raise RequestError("step", f"{request.step} is not a step")
        check_name("name", request.name, empty=request.step != pb.STEP_FORGET)
        count("shards", len(request.shards), SHARDS_MAX)
        count("orders", len(request.orders), ERASURES_PER_REQUEST_MAX)
        # Each order names one erasure. These steps search by ordering key, so the key must be the
        # one that the digest stands for. An empty digest means the whole tenant, whose erasure must
        # come alone.
        searches = request.step in (pb.STEP_REMOVE, pb.STEP_COUNT)
        for i, order in enumerate(request.orders):
            check_name(f"orders[{i}].key", order.key, empty=True)
            fits = (
                order.digest == digest_of(request.name.encode(), order.key.encode())
                if searches
                else len(order.digest) <= DIGEST_BYTES
            )
            if (
                not fits
                or order.number > NUMBER_MAX
                or (not order.digest and len(request.orders) > 1)
            ):
                raise RequestError(f"orders[{i}]", "names no erasure")
        return await self._steps.here(request)

    async def ReadFeed(self, request: pb.ReadFeedRequest, context: Any) -> pb.ReadFeedResponse:
        """Lists the erasures in the shards that this process leads, and reports the terms of this
        process's replicas."""
        count("places", len(request.places), SHARDS_MAX)
        return await self._feed.here(request)

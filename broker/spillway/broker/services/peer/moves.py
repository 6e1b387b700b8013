"""Serves MoveService, on the peers' port only.

With it, the meta group's leader takes this process's shards through the steps that colocate a
destination with its route. `runtime.jobs.moves` describes them.
"""

from __future__ import annotations

from typing import Any

from spillway.broker.core.bounds import NUMBER_MAX, TIME_MS_MAX
from spillway.broker.errors import RequestError
from spillway.broker.runtime.jobs.moves.steps import MoveSteps
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.services.rpc.fields import count
from spillway.broker.services.rpc.status import guard
from spillway.contract.limits import SHARDS_MAX
from spillway.peer.v1 import move_service_pb2 as pb
from spillway.peer.v1.move_service_pb2_grpc import MoveServiceServicer


class MoveService(MoveServiceServicer):
    """Validates a step's request, and hands it to `MoveSteps`."""

    def __init__(self, steps: MoveSteps, meta: MetaRuntime) -> None:
        self._steps = steps
        self._meta = meta
        # This turns the handlers' errors into gRPC statuses, and checks no permissions. Without it,
        # the calling node would get UNKNOWN in place of UNAVAILABLE, and would not know that it may
        # ask again.
        guard(self, "TakeMoveStep")

    async def TakeMoveStep(
        self, request: pb.TakeMoveStepRequest, context: Any
    ) -> pb.TakeMoveStepResponse:
        """Takes one step in shards that this process leads. It may be repeated."""
        # The first value is MOVE_STEP_UNSPECIFIED. `MoveSteps.here` does not refuse a step that it
        # does not know.
        if request.step not in pb.MoveStep.values()[1:]:
            raise RequestError("step", f"{request.step} is not a step")
        count("shards", len(request.shards), SHARDS_MAX)
        # `count` refuses a value above a limit. A shard counts on from these two values for good,
        # so they must stay well below the highest that can be stored.
        count("sequence", request.sequence, NUMBER_MAX >> 3)
        count("unix_ms", request.unix_ms, TIME_MS_MAX // 2)
        return await self._steps.here(request)

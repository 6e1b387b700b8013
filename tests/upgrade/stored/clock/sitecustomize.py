"""Puts the time of day back by CLOCK_BEHIND_SECONDS, in each program that has this folder in its
PYTHONPATH. Python imports a module of this name when it starts."""

import os
import sys
import time
from types import ModuleType

# This keeps the real module `time`. It computes deadlines that its C core compares with the clock.
import grpc.aio  # noqa: F401


def _time_ns() -> int:
    # The variable is read each time, because a forked node gets its environment later.
    return time.time_ns() - int(os.environ.get("CLOCK_BEHIND_SECONDS", "0")) * 10**9


sys.modules["time"] = ModuleType("time")
vars(sys.modules["time"]).update(vars(time), time_ns=_time_ns, time=lambda: _time_ns() / 1e9)

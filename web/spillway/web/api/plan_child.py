"""Is the child process in which `live_events` checks events against a tracking plan."""

from __future__ import annotations

import time
from contextlib import suppress

import msgspec
from spillway.contract.plans.live import check_each
from spillway.system.child import serve

# A job leaves its remaining events unchecked after this much CPU time, as other tenants wait. Usual
# plans need a few milliseconds.
JOB_SECONDS = 0.2


def respond(job: bytes) -> bytes:
    """Takes a plan's document with names and payloads. Returns the results of the first ones."""
    deadline = time.process_time() + JOB_SECONDS
    document, events = msgspec.msgpack.decode(job, type=tuple[str, list[tuple[str, bytes]]])
    results = []
    with suppress(ValueError):  # A newer version has stored the plan.
        for checked in check_each(document, events):
            results.append(checked)
            if time.process_time() > deadline:
                break
    return msgspec.msgpack.encode(results)


if __name__ == "__main__":
    import jsonschema_rs  # noqa: F401  # so that loading it counts for no job

    serve(respond)

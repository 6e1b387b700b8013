"""Is the Python worker of test_behaviours.py. go/internal/testcmd/worker is its twin.

Its argument has the options, as JSON. It prints "payload@attempt" when a job begins, and the
payload says what the job does:

| payload | the job |
| --- | --- |
| hold | waits for a line of input |
| work:SECONDS | takes that long |
| hang | never ends, even if it is interrupted |
| exit | tries to end its thread |
| kill | ends the process at once, as running out of memory does |
| trace | prints the trace of a span of its own |
| any other | succeeds |
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time

from spillway.client import Client, Worker


def say(line):
    os.write(1, f"{line}\n".encode())


def handle(message):
    say(f"{message.payload.decode()}@{message.attempt}")
    match message.payload.decode().split(":"):
        case ["hold"]:
            sys.stdin.readline()
        case ["work", seconds]:
            # A time limit interrupts a thread only between two calls.
            end = time.monotonic() + float(seconds)
            while time.monotonic() < end:
                time.sleep(0.02)
        case ["hang"]:
            threading.Event().wait()
        case ["exit"]:
            sys.exit(2)
        case ["kill"]:
            os._exit(1)
        case ["trace"]:
            from opentelemetry import trace

            span = trace.get_tracer("").start_span("job").get_span_context()
            say(f"{span.trace_id:032x} sampled={json.dumps(span.trace_flags.sampled)}")


def main(address, destination, concurrency, credit=None, limit=3600, traces=False):
    if traces:  # Only one test pays for these imports.
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider

        trace.set_tracer_provider(TracerProvider())
    Worker(
        destination,
        handle,
        client=Client(address),
        concurrency=concurrency,
        credit_messages=credit,
        time_limit=limit,
    ).run()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

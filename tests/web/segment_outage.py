"""Takes Segment's own libraries through one outage, side by side: the only node is killed, and then
their budgets are full.

`make segment-outage` runs this file, whose outage lasts the minute that the manual promises.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack

import pytest

from tests.waiting import block_until
from tests.web.browser import NEEDS_CHROMIUM, chromium
from tests.web.segment_libraries import installed, page_with_library
from tests.web.server import running

pytestmark = [pytest.mark.timeout(900), NEEDS_CHROMIUM]

PROGRAMS = {
    "python": [sys.executable, "outage.py"],
    "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", "jars/*", "Outage.java"],
    "go": ["./outage"],
    "node-3": ["node", "outage.mjs", "@segment/analytics-node", "{}"],
    # As docs/deliver/incoming.md advises.
    "node-2": ["node", "outage.mjs", "analytics-node-2", '{"maxRetries": 20}'],
    # Its defaults last less than a minute, so it starts late.
    "node-2-late": ["node", "outage.mjs", "analytics-node-2", "{}"],
}
BUILT_BY = {"java": "mvn", "go": "go"}
IN_ORDER = ("python", "java")  # these send one batch at a time
# Several batches; a browser has six connections.
EVENTS = {**dict.fromkeys(PROGRAMS, 600), "browser": 6}
BUDGET_BYTES = 3000  # less than any of them sends
RESTART_SECONDS = 8  # after the kill
LATE_SECONDS = 5  # before the end
BACKOFF_SECONDS_MAX = 300  # Java's last wait is up to two minutes

TRACK_IN_PAGE = """async ([settings, count]) => {
    const [analytics] = await AnalyticsNext.AnalyticsBrowser.load(settings);
    for (let number = 0; number < count; number++) analytics.track("Step", {number, padding: "x".repeat(500)});
}"""  # noqa: E501


def test_the_libraries_keep_every_event_through_a_restart_and_a_minute_of_a_full_budget(tmp_path):
    check_outage(tmp_path, seconds=60, names=EVENTS)


def check_outage(directory, seconds, names):
    events = {name: EVENTS[name] for name in names}
    programs = [name for name in names if name in PROGRAMS]
    libraries = installed(directory, "npm", *(BUILT_BY[one] for one in programs if one in BUILT_BY))
    with (
        running(directory, 1, "--shards", "1", tokens=True) as server,
        ExitStack() as stack,
    ):
        server.call(
            "CreateDestination",
            destination={
                "name": "events",
                "policy": {"tenant_retention": {"bytes_max": BUDGET_BYTES}},
            },
        )
        keys = {
            name: server.make_token("produce", destinations="events", tenants=name)
            for name in events
        }
        host = f"http://{server.address}"
        if "browser" in names:
            page = page_with_library(stack.enter_context(chromium()), libraries, server)
        senders = {name: start(stack, libraries, name, host, keys[name]) for name in programs}
        assert [one.stdout.readline() for one in senders.values()] == ["ready\n"] * len(senders)

        (node,) = server.nodes.nodes.values()
        node.kill()
        began = time.monotonic()
        for name in senders.keys() - {"node-2-late"}:
            let_go(senders[name])
        if "browser" in names:
            settings = {"writeKey": keys["browser"], "cdnURL": host}
            page.evaluate(TRACK_IN_PAGE, [settings, events["browser"]])

        wait_until(began + RESTART_SECONDS)
        node.start()
        wait_until(began + seconds - LATE_SECONDS)
        let_go(senders["node-2-late"])
        wait_until(began + seconds)
        assert [name for name, one in senders.items() if one.poll() is not None] == [], (
            "these gave up, or were not refused"
        )
        server.call(
            "UpdateDestination",
            destination={"name": "events", "policy": {"tenant_retention": {"bytes_max": 1 << 30}}},
        )

        ends = {
            name: (one.wait(BACKOFF_SECONDS_MAX), one.stdout.read())
            for name, one in senders.items()
        }
        assert ends == dict.fromkeys(senders, (0, ""))
        total = sum(events.values())
        block_until(
            lambda: int(server.stats("events")["messages"]) >= total,
            "the browser's events are stored",
            BACKOFF_SECONDS_MAX,
        )
        stored = defaultdict(list)
        for one in server.take("events", total):
            stored[one["tenant"]].append(json.loads(one["message"]["text"])["properties"]["number"])
        assert int(server.stats("events")["enqueued_total"]) == total
    for name, count in events.items():
        assert (stored[name] if name in IN_ORDER else sorted(stored[name])) == list(range(count)), (
            name
        )


def start(stack, libraries, name, host, key):
    errors = stack.enter_context((libraries / f"{name}.log").open("w"))
    process = stack.enter_context(
        subprocess.Popen(
            [*PROGRAMS[name], host, key, str(EVENTS[name])],
            cwd=libraries,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
        )
    )
    stack.callback(process.kill)
    return process


def let_go(sender):
    sender.stdin.write("go\n")
    sender.stdin.close()


def wait_until(moment):
    """Follows the schedule of the outage. The libraries wait on real time, so no virtual clock can
    shorten it."""
    while (left := moment - time.monotonic()) > 0:
        time.sleep(left)

"""Holds the Go client and the Python client to one list of behaviours. What one of them learns gets
a row here, or a test below if it needs a worker in a process of its own."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pytest
from spillway.broker.core.features import EXPIRY_ATTEMPTS
from spillway.client import (
    Client,
    Closed,
    DeliveryPolicy,
    Destination,
    InvalidArgument,
    NackPolicy,
    PartialFailure,
    Receipt,
    Record,
    Reject,
    Release,
    Retry,
    SpillwayError,
    Throttled,
)

from testkit import signals
from tests.checkout import ROOT
from tests.go.tofu import started
from tests.go.toolchain import build
from tests.go.workplace import Workplace
from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("go-behaviours")
HOUR, DAY = 3600, 86400  # a client that lingers for an hour fails by the test's timeout
SCRIPT_SECONDS = 60


class Behaviour(NamedTuple):
    steps: list[dict]
    told: list[str]  # the fate of each record, and each delivery as "payload@attempt"
    left: int  # messages in the destination afterwards
    linger: float = 0
    buffer: int = 64 << 20


def start(*records):
    """Hands records to the producer, and does not wait for their outcomes."""
    return {"do": "start", "records": records}


def send(*records):
    return {"do": "send", "records": records}


def consume(*outcomes):
    """Gives each delivery the next outcome: a kind, or a kind and its delay."""
    pairs = [(one, 0) if isinstance(one, str) else one for one in outcomes]
    return {"do": "consume", "outcomes": [{"kind": kind, "after": after} for kind, after in pairs]}


A, B, FLUSH, CLOSE = {"text": "a"}, {"text": "b"}, {"do": "flush"}, {"do": "close"}
FIRST = {"do": "first"}  # waits for the outcome of the first record that was started
TWO = ["stored", "stored"]
BEHAVIOURS = {
    "flush does not linger": Behaviour([start(A), FLUSH, start(B), FLUSH], TWO, 2, linger=HOUR),
    "close does not linger": Behaviour([start(A, B), CLOSE], TWO, 2, linger=HOUR),
    "lingering ends by itself": Behaviour([send(A), send(B)], TWO, 2, linger=0.01),
    "a request that fills up goes": Behaviour(
        [start({"size": 600_000}), start({"size": 600_000}), FIRST, CLOSE], TWO, 2, HOUR
    ),
    "a wait for room ends lingering": Behaviour(
        [start(A), start({"size": 10_000}), FIRST, CLOSE], TWO, 2, HOUR, 10_000
    ),
    "a record may exceed the buffer": Behaviour(
        [send({"size": 5000}), send(A)], TWO, 2, buffer=1000
    ),
    "a closed producer refuses records, and may be closed again": Behaviour(
        [CLOSE, send(A), FLUSH, CLOSE], ["closed"], 0
    ),
    "a time that has passed means now": Behaviour(
        [send(A | {"delay": -0.001}, B | {"at": -70 * 365 * DAY}), consume("ack", "ack")],
        [*TWO, "a@1", "b@1"],
        0,
    ),
    "a wrong time names its field": Behaviour(
        [
            send({"delay": 8 * DAY}),
            send({"ttl": -1}),
            send({"at": 8 * DAY}),
            send({"delay": -1, "at": 5}),
        ],
        ["invalid delay", "invalid ttl", "invalid deliverat", "invalid deliverat"],
        0,
    ),
    "a refused record leaves the others alone": Behaviour(
        [send(A, {"at": 8 * DAY}, B), consume("ack", "ack")],
        ["stored", "invalid deliverat", "stored", "a@1", "b@1"],
        0,
    ),
    "a dedup id is stored once": Behaviour(
        [send(A | {"dedup": "x"}), send(B | {"dedup": "x"})], ["stored", "duplicate"], 1
    ),
    "a message is given up only by a reject": Behaviour(
        [send(A, B), consume("crash", "retry", "release", ("throttled", 0.001), "reject", "ack")],
        [*TWO, "a@1", "a@2", "a@3", "a@3", "a@3", "b@1"],
        0,
    ),
    "a retry's delay may have passed": Behaviour(
        [send(A), consume(("retry", -5), "ack")], ["stored", "a@1", "a@2"], 0
    ),
    "a retry's delay may be too long": Behaviour(
        [send(A), consume(("retry", 30 * DAY))], ["stored", "a@1"], 1
    ),
    "a consumer that stops gives back the rest": Behaviour(
        [send(A, B), consume("ack"), consume("ack")], [*TWO, "a@1", "b@1"], 0
    ),
}


def in_go(program, address, script):
    done = subprocess.run(
        [program, address],
        input=json.dumps(script),
        capture_output=True,
        text=True,
        timeout=SCRIPT_SECONDS,
    )
    assert not done.returncode, done.stderr
    return json.loads(done.stdout)


def fate(result):
    if isinstance(result, Receipt):
        return "duplicate" if result.duplicate else "stored"
    if isinstance(result, InvalidArgument):
        return "invalid " + result.field.rpartition(".")[2].replace("_", "")
    return {Closed: "closed"}[type(result)]


async def in_python(client, script):
    producer, told, sending = (
        client.producer(linger=script["linger"], in_flight_bytes_max=script["buffer"]),
        [],
        [],
    )

    async def send_all(records):
        try:
            results = await producer.send_many(
                Record(
                    script["destination"],
                    one.get("text", "").encode() + bytes(one.get("size", 0)),
                    delay=one.get("delay"),
                    ttl=one.get("ttl"),
                    deliver_at=datetime.now(UTC) + timedelta(seconds=one["at"])
                    if "at" in one
                    else None,
                    dedup_id=one.get("dedup", ""),
                )
                for one in records
            )
        except PartialFailure as failure:
            results = [failure.errors.get(i, receipt) for i, receipt in enumerate(failure.receipts)]
        except SpillwayError as error:
            results = [error] * len(records)
        told.extend(map(fate, results))

    for step in script["steps"]:
        match step["do"]:
            case "start":
                sending.append(asyncio.create_task(send_all(step["records"])))
                await asyncio.sleep(0.05)  # makes it likely that a request lingers by the next step
            case "first":
                await sending[0]
            case "send":
                await send_all(step["records"])
            case "flush":
                await producer.flush()
            case "close":
                await producer.close()
            case "consume":
                async with client.consumer(script["destination"]) as consumer:
                    for one in step["outcomes"]:
                        async with await consumer.next_message() as message:
                            told.append(f"{message.payload.decode()}@{message.attempt}")
                            if one["kind"] != "ack":
                                raise {
                                    "crash": ValueError(),
                                    "retry": Retry(delay=one["after"] or None),
                                    "release": Release(),
                                    "throttled": Throttled(delay=one["after"]),
                                    "reject": Reject(),
                                }[one["kind"]]
    await asyncio.gather(*sending)
    await producer.close(flush=False)
    return told


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """The node has two processes, so that a consumer's credit has to be divided."""
    flags = ["--processes", "2", "--shards", "4"]
    nodes = ClusterProcesses(tmp_path_factory.mktemp("behaviours"), 1, flags)
    with started(nodes, EXPIRY_ATTEMPTS):
        yield nodes.addresses[0]


@pytest.fixture(scope="module")
def program():
    return build("./internal/testcmd/behaviours", ROOT / "go")


@pytest.mark.parametrize("language", ["go", "python"])
@pytest.mark.parametrize("name", BEHAVIOURS)
async def test_both_clients_behave_alike(name, language, program, address):
    behaviour, destination = BEHAVIOURS[name], f"{language}: {name}"
    script = {
        "destination": destination,
        "linger": behaviour.linger,
        "buffer": behaviour.buffer,
        "steps": behaviour.steps,
    }
    async with Client(address) as client, asyncio.timeout(SCRIPT_SECONDS):
        await client.admin.update_destination(
            Destination(destination, DeliveryPolicy(backoff_base=0.001)), create=True
        )
        told = await (
            asyncio.to_thread(in_go, program, address, script)
            if language == "go"
            else in_python(client, script)
        )
        assert (told, (await client.admin.destination_stats(destination)).messages) == (
            behaviour.told,
            behaviour.left,
        )


@pytest.fixture(scope="module", params=["go", "python"])
def command(request):
    if request.param == "go":
        return [build("./internal/testcmd/worker", ROOT / "go")]
    return [sys.executable, "-P", ROOT / "tests/go/worker.py"]


@pytest.fixture
def place(request, client, address, command, tmp_path):
    place = Workplace(client, address, request.node.name, command, tmp_path / "journal")
    yield place
    place.end()


async def test_a_job_that_kills_its_workers_is_the_only_dead_letter(place):
    await place.create(lease_seconds=1, nack_policy=NackPolicy.BLOCK_UNTIL, attempts_max=3)
    await place.send("before", "before", "kill", "behind", key="k")
    await place.send(*["work:0.05"] * 8)

    async def is_empty():
        if not place.workers or place.workers[-1].poll() is not None:
            place.start(concurrency=16)
        return not (await place.stats()).messages

    await until(is_empty, lambda: place.told)
    assert await place.dead_letters() == ["kill"]
    healthy = {line for line in place.told if not line.startswith("kill")}
    assert healthy == {"before@1", "behind@1", "work:0.05@1"}


async def test_a_stop_finishes_the_running_job_and_gives_back_the_others(place):
    await place.create()
    worker = await place.start_busy(credit=8)
    await place.send("a", "b")
    await place.until_stats(leased=3)
    worker.terminate()
    await place.until_stats(leased=1)
    worker.stdin.write(b"\n")
    await until(lambda: worker.poll() is not None)
    stats = await place.stats()
    assert (worker.returncode, place.told) == (0, ["hold@1"])
    assert (stats.acked_total, stats.messages, stats.leased, stats.retried_total) == (1, 2, 0, 0)


async def test_no_job_waits_at_a_busy_worker_beside_an_idle_one(place):
    await place.create()
    await place.start_busy(credit=16)
    await place.send(*["short"] * 4)
    await place.until_stats(leased=5)
    place.start()
    await place.until_stats(messages=1)
    assert place.told == ["hold@1", *["short@1"] * 4]


async def test_a_job_that_exits_uses_up_its_attempts(place):
    await place.create(nack_policy=NackPolicy.BLOCK_UNTIL, attempts_max=2)
    await place.send("exit", "behind", key="k")
    place.start()
    await place.until_stats(messages=0)
    assert (place.told, await place.dead_letters()) == (["exit@1", "exit@2", "behind@1"], ["exit"])


async def test_each_job_of_a_key_gets_the_whole_time_limit(place):
    await place.create()
    await place.send(*["work:0.25"] * 14, key="k")
    place.start(credit=64, limit=3)
    await place.until_stats(messages=0)
    assert place.told == ["work:0.25@1"] * 14


async def test_a_job_that_hangs_loses_an_attempt(place):
    await place.create(lease_seconds=1)
    await place.send("hang")
    place.start(concurrency=16, limit=0.1)
    await place.until_told("hang@2")


async def test_no_job_begins_after_its_lease_has_ended(place):
    await place.create(lease_seconds=1)
    await place.send("hold", "late", "late", key="k")
    worker = place.start(credit=64)
    await place.until_told("hold@1")
    signals.freeze(worker.pid)
    async with place.client.consumer(place.destination, lease_seconds=HOUR) as other:
        for _ in range(3):
            await (await other.next_message()).ack()
    worker.stdin.write(b"\n")
    worker.send_signal(signal.SIGCONT)
    await place.send("last", key="k")
    await place.until_told("last@1")
    assert set(place.told) == {"hold@1", "last@1"}


async def test_a_job_continues_a_trace_that_is_not_sampled(place):
    await place.create()
    trace_id = "0123456789abcdef" * 2
    await place.send("trace", headers={"traceparent": f"00-{trace_id}-{'7' * 16}-00"})
    place.start(traces=True)
    await place.until_stats(messages=0)
    assert place.told == ["trace@1", f"{trace_id} sampled=false"]


async def test_a_purged_job_never_begins(place):
    await place.create()
    worker = await place.start_busy(credit=2)
    await place.send("purged", key="k")
    await place.until_stats(leased=2)
    await place.client.admin.purge(place.destination, tenant="", key="k")
    await place.send("last")
    await place.until_stats(leased=2)  # The worker has credit for it once it knows of the purge.
    worker.stdin.write(b"\n")
    await place.until_stats(messages=0)
    assert place.told == ["hold@1", "last@1"]


async def test_a_quiet_tenant_does_not_wait_behind_prefetched_jobs(place):
    await place.create()
    await place.send(*["work:0.11"] * 100, tenant="noisy")  # too slow to be prefetched
    place.start()
    await until(lambda: len(place.told) >= 2)
    await place.send("quiet", tenant="quiet")
    begun = len(place.told)
    await place.until_told("quiet@1")
    # Each process may have granted one job, and may have the turn for one more.
    assert place.told.index("quiet@1") - begun <= 4

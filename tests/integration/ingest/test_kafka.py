"""Runs `spillway ingest kafka` between librdkafka's mock cluster and a real node. `make kafka` uses
a real Kafka."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    LeasedMessage,
    Retention,
    Route,
    RouteTarget,
    TenantPolicy,
)
from spillway.client.errors import DestinationNotFound, InvalidArgument
from spillway.ingest import metrics
from spillway.ingest.destinations import dedup_seconds, overflow_of, prepare
from spillway.ingest.forwarder import Forwarder
from spillway.ingest.kafka import Reader, fetch
from spillway.ingest.kafka_settings import KafkaSettings
from spillway.ingest.records import Place, Rules
from spillway.ingest.sender import Sender

from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.ingest.mock_kafka import MockKafka, mock_kafka
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("ingest")
SECONDS_MAX = 120.0
SECRET = "not-for-any-log"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcesses]:
    """Provides one node for all tests."""
    cluster = ClusterProcesses(tmp_path_factory.mktemp("ingest"), 1, ["--shards", "2"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
async def client(node: ClusterProcesses) -> AsyncIterator[Client]:
    """Provides a client of the node."""
    async with Client(node.addresses) as opened:
        yield opened


@pytest.fixture
def kafka() -> Iterator[MockKafka]:
    """Provides a cluster of its own to each test."""
    with mock_kafka() as cluster:
        yield cluster


class Program:
    """Runs the program for one target, again and again."""

    def __init__(self, directory: Path, node: ClusterProcesses, kafka: MockKafka) -> None:
        self.log = directory / "log"
        self.config = directory / "kafka.properties"
        # The mock cluster lets a classic group wait for seconds at each rebalance.
        self.config.write_text(
            f"bootstrap.servers={kafka.brokers}\ngroup.protocol=consumer\nsasl.password={SECRET}\n"
        )
        self._argv = [
            str(Path(sys.executable).with_name("spillway")),
            "ingest",
            "kafka",
            "-a",
            node.addresses[0],
            "--topic",
            "t",
            "--group",
            "g",
            "--kafka-config",
            str(self.config),
        ]
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, target: str, *flags: str) -> None:
        """Starts it with a new log."""
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*self._argv, "--to", target, *flags], stdout=log, stderr=log
            )

    async def stop(self) -> None:
        """Stops it as planned."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(self.process.wait, SECONDS_MAX) == 0, self.log.read_text()
        assert SECRET not in self.log.read_text()

    async def until(self, done: Callable[[], Awaitable[Any]]) -> None:
        """Waits for a condition while the program runs."""

        def look():
            assert self.process is not None and self.process.poll() is None, self.log.read_text()
            return done()

        await until(look, self.log.read_text, SECONDS_MAX)

    def page(self, what: str) -> str:
        """Returns the page of the probes or the metrics."""
        url = re.findall(rf"{what} on (\S+)", self.log.read_text())[0]
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                url, timeout=SECONDS_MAX
            ) as response:
                return str(response.read().decode())
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()


@pytest.fixture
def program(tmp_path: Path, node: ClusterProcesses, kafka: MockKafka) -> Iterator[Program]:
    """Provides the program, and ends it."""
    made = Program(tmp_path, node, kafka)
    yield made
    if made.process is not None:
        made.process.kill()
        made.process.wait()


async def take(client: Client, destination: str, count: int) -> list[LeasedMessage]:
    """Consumes that many messages."""
    taken: list[LeasedMessage] = []
    async with client.consumer(destination) as consumer:
        while len(taken) < count:
            run = await consumer.next_run(SECONDS_MAX)
            assert run is not None, f"only {len(taken)} of {count} came"
            taken += run.messages
            await run.ack()
    return taken


def has(client: Client, destination: str, **counts: int) -> Callable[[], Awaitable[bool]]:
    """Returns the condition that a destination has these counts."""

    async def holds() -> bool:
        try:
            stats = await client.admin.destination_stats(destination)
        except DestinationNotFound:
            return False
        return all(getattr(stats, name) == count for name, count in counts.items())

    return holds


def other_member(kafka: MockKafka) -> Consumer:
    """Returns a consumer with which a test reads and writes the offsets of the group."""
    return Consumer(
        {
            "bootstrap.servers": kafka.brokers,
            "group.id": "g",
            "group.protocol": "consumer",
            "enable.auto.commit": False,
        }
    )


async def test_a_tenant_over_its_budget_waits_in_order_and_stops_nobody(
    client: Client, kafka: MockKafka, program: Program
) -> None:
    """Others in its partition arrive. After a restart, its new records stay behind those that wait;
    in the end it goes directly again."""
    budget = {"full": TenantPolicy(retention=Retention(bytes_max=1000))}
    await client.admin.create_destination(Destination("tool", DeliveryPolicy(tenants=budget)))
    await client.admin.create_route(Route("track", (RouteTarget("tool"),)))
    await client.admin.create_destination(
        Destination("kafka.g.track", DeliveryPolicy(backoff_base=0.01, backoff_cap=0.05))
    )

    def produce(numbers: range, *tenants: str) -> None:
        for number in numbers:
            for tenant in tenants:
                kafka.producer.produce(
                    "t", b"%d" % number, f"k{number % 2}", 0, headers={"tenant": tenant}
                )
        kafka.producer.flush()

    def others_have(count: int) -> Callable[[], Awaitable[bool]]:
        async def holds() -> bool:
            return ("other", count) in [
                one[:2] for one in (await client.admin.top_tenants("tool")).tenants
            ]

        return holds

    flags = (
        "--tenant-from",
        "header:tenant",
        "--metrics-listen",
        "127.0.0.1:0",
        "--probe-listen",
        "127.0.0.1:0",
    )
    produce(range(50), "full", "other")
    program.start("track", *flags)
    await program.until(others_have(50))
    await program.stop()
    assert (await client.admin.destination_stats("kafka.g.track")).messages > 0

    # With room in the target and the overflow paused, only the new process's own look keeps records
    # from overtaking.
    await client.admin.pause("kafka.g.track", "full")
    await client.admin.update_destination(Destination("tool"))
    produce(range(50, 100), "full", "other")
    program.start("track", *flags)
    await program.until(others_have(100))
    await client.admin.resume("kafka.g.track", "full")
    taken = await take(client, "tool", 200)

    async def direct_again() -> bool:
        return (
            "spillway_ingest_diverted_tenants 0\n" in program.page("metrics")
            and program.page("probes") == "ready\n"
        )

    await program.until(direct_again)
    overflowed = (await client.admin.destination_stats("kafka.g.track")).enqueued_total
    produce(range(100, 102), "full")
    taken += await take(client, "tool", 2)
    page = program.page("metrics")
    await program.stop()
    assert await has(client, "kafka.g.track", enqueued_total=overflowed)() and all(
        one.name in page for one in metrics.ALL
    )
    for tenant, count in (("full", 102), ("other", 100)):
        for key in range(2):
            assert [
                int(one.payload) for one in taken if (one.tenant, one.key) == (tenant, f"k{key}")
            ] == list(range(key, count, 2))
    assert (await client.admin.destination_stats("tool")).deduplicated_total == 0 and await has(
        client, "tool", messages=0
    )()


async def test_bad_records_are_dead_letters_that_can_be_sent_again(
    client: Client, kafka: MockKafka, program: Program
) -> None:
    """Each has its reason. After the rules and the limit have changed, a redrive stores them as
    they are in Kafka."""
    await client.admin.create_destination(
        Destination("bad", DeliveryPolicy(message_bytes_max=1000))
    )
    long, huge = (
        json.dumps({"tenant": "a", "text": "x" * size}).encode() for size in (2000, 1 << 20)
    )
    many_headers, dated = {"h": "x" * 70_000}, {"kafka-timestamp": "7"}
    for value, headers in (
        (b"\xff{", {"h": b"\xff"}),
        (None, {}),
        (long, {}),
        (huge, {}),
        (b'{"tenant":"a"}', many_headers),
        (b'{"tenant": "a"} ', {"h": "é"}),
    ):
        kafka.producer.produce("t", value, "k", 0, headers=headers, timestamp=7)
    kafka.producer.flush()
    kafka.produce_header(b"\xff")
    program.start("bad", "--tenant-from", "field:tenant")
    await program.until(has(client, "kafka.g.bad", dead_letters=6))
    (good,) = await take(client, "bad", 1)
    assert (good.tenant, good.key, good.payload, dict(good.headers)) == (
        "a",
        "k",
        b'{"tenant": "a"} ',
        {"h": "é", **dated},
    )
    await program.stop()
    letters = {
        int(one.id.split("/")[2]): one
        async for one in client.admin.list_dead_letters("kafka.g.bad")
    }
    for offset, reason in {
        0: "field:tenant: JSON is malformed",
        1: "field:tenant is missing",
        2: "message_bytes_max",
        3: "payload_bytes_max",
        4: "the headers have 70001 bytes",
        6: "the name of a header is not UTF-8",
    }.items():
        assert reason in letters[offset].reason

    await client.admin.update_destination(Destination("bad"))
    program.start("bad", "--tenant-from", "field:tenant", "--tenant-from", "const:unknown")
    async for _ in client.admin.redrive_dead_letters("kafka.g.bad"):
        pass
    again = {
        (one.tenant, one.key, one.payload): dict(one.headers)
        for one in await take(client, "bad", 3)
    }
    assert again == {
        ("unknown", "k", b"\xff{"): {"h-bin": "/w==", **dated},
        ("unknown", "k", b""): {"kafka-tombstone": "true", **dated},
        ("a", "k", long): dated,
    }
    await program.until(has(client, "kafka.g.bad", dead_letters=3, messages=0))
    await program.stop()
    assert fetch(KafkaSettings(None, kafka.brokers, "g"), Place("t", 0, 7)) is None


async def test_a_batch_that_was_cut_off_is_stored_once_or_named(
    client: Client, kafka: MockKafka, program: Program
) -> None:
    """The group's offset is put back, as a crash before the commit leaves it. The log names a batch
    that is older than the dedup window."""
    await client.admin.create_destination("once")
    for partition in range(2):
        for number in range(5):
            kafka.producer.produce("t", b"%d" % number, f"k{partition}", partition)
    kafka.producer.flush()
    program.start("once")
    await program.until(has(client, "once", enqueued_total=10))
    await program.stop()
    member = other_member(kafka)
    try:
        assert [
            (one.offset, one.metadata or "")
            for one in member.committed([TopicPartition("t", n) for n in range(2)])
        ] == [(5, "")] * 2
        member.subscribe(["t"])
        while not member.assignment():
            member.poll(0.1)
        member.commit(
            offsets=[
                TopicPartition(
                    "t", partition, 1, f"spillway sends up to 4 since {int(time.time()) - age}"
                )
                for partition, age in enumerate((0, 90_000))
            ],
            asynchronous=False,
        )
    finally:
        member.close()
    program.start("once")

    async def all_repeated() -> bool:
        return (
            sum(
                [
                    (await client.admin.destination_stats(name)).deduplicated_total
                    for name in ("once", "kafka.g.once")
                ]
            )
            == 8
        )

    await program.until(all_repeated)
    await program.stop()
    assert await has(client, "once", enqueued_total=10)()
    assert re.findall(r"offsets (.*) may be stored twice", program.log.read_text()) == [
        "1 to 4 of t/1"
    ]


def test_a_batch_is_handed_out_only_after_kafka_has_noted_it(
    kafka: MockKafka, program: Program
) -> None:
    """After a refused commit the same records come again. Records that were not stored stay
    uncommitted, with a note."""
    for number in range(3):
        kafka.producer.produce("t", b"%d" % number, partition=0)
    kafka.producer.flush()
    reader = Reader(KafkaSettings(program.config, "", "g"), ["t"])
    commit, refusals = reader._commit, [False]
    reader._commit = lambda starts=(): refusals.pop() if starts and refusals else commit(starts)  # type: ignore[method-assign]
    member = other_member(kafka)
    try:
        while not (records := reader.read().records):
            pass
        assert not refusals and records[0].value() == b"0"
        (noted,) = member.committed([TopicPartition("t", 0)])
        assert noted.offset == 0 and noted.metadata.startswith(
            f"spillway sends up to {records[-1].offset()} since "
        )
    finally:
        reader.close()
        member.close()


def test_it_is_ready_only_with_all_its_topics(kafka, program):
    """Records of the other topic do not make up for one that is missing."""
    kafka.producer.produce("t", b"x", partition=0)
    kafka.producer.flush()
    reader = Reader(KafkaSettings(program.config, "", "g"), ["t", "late"])
    try:
        while not reader.read().records:
            pass
        assert "cannot read late" in golden(reader.problem)
        kafka.producer.produce("late", b"x", partition=0)
        kafka.producer.flush()
        while reader.problem:
            reader.read()
    finally:
        reader.close()


async def test_records_that_retention_took_are_counted(client, kafka, program):
    """The mock cluster keeps 5 MiB of a partition."""
    await client.admin.create_destination("behind")
    member = other_member(kafka)
    try:
        for number in range(12):
            kafka.producer.produce("t", bytes(500_000), partition=0)
            kafka.producer.flush()
            if not number:
                member.commit(offsets=[TopicPartition("t", 0, 1)], asynchronous=False)
        start, _ = member.get_watermark_offsets(TopicPartition("t", 0))
    finally:
        member.close()
    program.start("behind", "--metrics-listen", "127.0.0.1:0")
    await program.until(has(client, "behind", messages=12 - start))
    assert start > 1 and f"spillway_ingest_lost_records_total {start - 1}\n" in program.page(
        "metrics"
    )
    await program.stop()
    assert f"of t/0 are lost: offsets 1 to {start - 1} " in program.log.read_text()


async def test_nothing_is_sent_after_an_outage_that_outlasts_its_lease(client, node):
    """An erasure may have come meanwhile. A producer that is left to itself would send the record
    as soon as the node is back."""
    for name in ("after", "kafka.g.after"):
        await client.admin.create_destination(name)
    await client.producer().send("kafka.g.after", b"erased", key="ada", id="t/0/0/0")
    sender = Sender(client.producer(), renew=client.producer)
    rules = Rules("after", "kafka.g.after", [], [])
    first = rules.restored("t/0/1/0", "", "ada", b"first", {})
    assert not await sender.to_target([first])
    async with client.consumer("kafka.g.after", lease_seconds=1.0) as consumer:
        run = await consumer.next_run(SECONDS_MAX)
        node.nodes["n1"].kill()
        try:
            await Forwarder(rules, sender, None).forward([run])
        finally:
            await asyncio.to_thread(node.start)
    assert not await sender.to_target([rules.restored("t/0/2/0", "", "ada", b"last", {})])
    assert [one.payload for one in await take(client, "after", 2)] == [b"first", b"last"]
    await client.admin.pause("kafka.g.after")  # Or its record stops later importers.


def test_a_record_is_gone_with_its_topic_or_partition(kafka: MockKafka) -> None:
    """If that passed for an outage, its pointer would hold up its key for ever."""
    kafka.producer.produce("t", b"x", partition=0)
    kafka.producer.flush()
    settings = KafkaSettings(None, kafka.brokers, "g")
    assert fetch(settings, Place("t", 0, 0)) is not None
    assert fetch(settings, Place("deleted", 0, 0)) is None
    assert fetch(settings, Place("t", 4, 0)) is None


async def test_other_flags_are_refused_while_the_old_overflow_has_records(client: Client) -> None:
    """That includes a return to earlier flags. Importers that run side by side can start."""
    admin, old = client.admin, "kafka.one.old"

    async def start(group: str, target: str) -> None:
        await prepare(admin, target, overflow_of(group, target))

    for target in ("earlier", "old", "new"):
        await admin.create_destination(target)
    await start("one", "earlier")
    await start("one", "old")
    async with client.producer() as producer:
        await producer.send(old, b"1", tenant="acme", key="ada")
        for flags in (("two", "old"), ("one", "new"), ("two", "new"), ("one", "earlier")):
            with pytest.raises(InvalidArgument, match=f"{old}: this overflow still has records"):
                await start(*flags)
        async with client.consumer(old):
            await until(has(client, old, consumers=1))
            with pytest.raises(InvalidArgument, match=r"destination apply kafka\.two\.old"):
                await start("two", "old")
            await start("one", "earlier")
            await start("two", "new")
        await producer.send("kafka.one.earlier", b"1", tenant="acme", key="ada")
    for target in ("earlier", "old"):
        await start("one", target)
    for target in ("earlier", "old"):
        await take(client, overflow_of("one", target), 1)
    await start("two", "old")


async def test_destinations_are_checked_first(client: Client) -> None:
    """A missing target and an overflow that could lose records are refused. A route has the longest
    dedup window of its targets."""
    with pytest.raises(DestinationNotFound, match=r"--to: .* 'typo'", check=golden):
        await prepare(client.admin, "typo", "kafka.g.typo")
    await client.admin.create_destination(
        Destination(
            "lossy",
            DeliveryPolicy(
                ordered=False,
                ttl=60,
                dedup_window=172_800,
                tenant_retention=Retention(bytes_max=1000),
            ),
        )
    )
    with pytest.raises(
        InvalidArgument, match="remove ordered = false, ttl, tenant_retention", check=golden
    ):
        await prepare(client.admin, "lossy", "lossy")
    await client.admin.create_destination("plain")
    await client.admin.create_route(Route("inner", (RouteTarget("lossy"),)))
    await client.admin.create_route(Route("outer", (RouteTarget("plain"), RouteTarget("inner"))))
    assert [await dedup_seconds(client.admin, name) for name in ("plain", "outer")] == [
        86_400,
        172_800,
    ]


def test_a_setting_that_kafka_refuses_shows_no_secret(kafka: MockKafka, program: Program) -> None:
    """librdkafka quotes the value that it refuses."""
    program.config.write_text(f"sasl.password={SECRET}\nsecurity.protocol={SECRET}\n")
    with pytest.raises(InvalidArgument, match=r'--kafka-config: .*"…".*security.protocol'):
        Reader(KafkaSettings(program.config, kafka.brokers, "g"), ["t"])

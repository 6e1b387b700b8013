"""Provides a node without consensus for tests: entries commit at once, and the test decides about
time and turns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from spillway.broker.config import NodeConfig
from spillway.broker.core.directory import HttpTarget, Route, Target, destination
from spillway.broker.core.features import BASELINE, LEVEL_MAX
from spillway.broker.core.policy import Policy
from spillway.broker.core.queue import Counters
from spillway.broker.core.redaction import redacted_text
from spillway.broker.core.scheduler import Consumer
from spillway.broker.runtime.node import Node
from spillway.broker.runtime.requests.calls import Call
from spillway.broker.runtime.requests.lease_buffers import LeaseBuffer
from spillway.broker.serving import admin_service, queue_service
from spillway.cluster.machine import GroupMachine, Role
from spillway.cluster.raft.outgoing import Sent
from spillway.cluster.state_store import StateStore
from spillway.contract.processes import ONLY
from spillway.system.telemetry.metrics import Histogram
from spillway.v1.admin_service_pb2 import UpdateDestinationRequest, UpdateTenantsRequest
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    AckRequest,
    LeasedRun,
    LeaseResponse,
    ProduceRecord,
    ProduceRequest,
    Settlement,
)

from tests.protections import ALL_PROTECTIONS, WHOLE_TENANT
from tests.simulation.plan_child import ask_in_process


class Host:
    """Commits at once whatever the machines propose."""

    def __init__(self) -> None:
        self.machines: dict[int, GroupMachine] = {}
        self.indexes: dict[int, int] = {}
        self.before_collect: Callable[[], None] = lambda: None
        self.largest = 0  # bytes of the largest entry
        self.term: dict[int, int] = {}  # terms of groups whose leader has changed
        self.leader: str | None = None  # leader of the groups that this node does not lead
        self.watchers: list[Callable[[int, str | None, int], None]] = []
        self.cluster_id = ""
        self.recovering = self.idle = False
        self.process = ONLY
        self.busy_at = 0.0
        self.frames_sent = self.pulses_sent = Sent()
        self.present: set[str] = set()
        self.snapshot_bytes_sent = self.snapshot_bytes_received = 0
        self.store = SimpleNamespace(syncs=Histogram())
        self.failed: Callable[[BaseException], None] = self._fail

    def status(self) -> dict[int, Any]:
        """See RaftHost."""
        return {
            number: SimpleNamespace(
                term=1,
                role=Role.LEADER if machine.leading else Role.FOLLOWER,  # type: ignore[attr-defined]
                commit_index=self.indexes[number],
                applied_index=self.indexes[number],
                leader="n1",
                durable_index=0,
                log_first_index=0,
                log_last_index=0,
                configuration_index=0,
                configuration=SimpleNamespace(voters=["n1"], learners=[]),
            )
            for number, machine in self.machines.items()
        }

    def terms(self) -> dict[int, int]:
        """See RaftHost."""
        return {number: self.term.get(number, 1) for number in self.machines}

    def voters_of(self, group: int) -> tuple[str, ...]:
        """See RaftHost."""
        return ("n1",)

    @property
    def connected(self) -> set[str]:
        """See RaftHost. No peer steps aside here."""
        return self.present

    def in_touch(self, node_id: str) -> bool:
        """See RaftHost."""
        return node_id == "n1" or node_id in self.present

    def fatal(self, error: BaseException) -> None:
        """See RaftHost."""
        self.failed(error)

    def _fail(self, error: BaseException) -> None:
        raise error

    def ended(self) -> list[int]:
        """See RaftHost."""
        return []

    def has_replica(self, number: int, founders: list[str]) -> bool:
        """See RaftHost."""
        return "n1" in founders

    def add_group(self, number: int, nodes: list[str], machine: GroupMachine) -> None:
        """See RaftHost."""
        self.machines[number] = machine
        self.indexes[number] = 0

    def wake(self, number: int) -> None:
        """See RaftHost."""

    def on_leadership(self, callback: Callable[[int, str | None, int], None]) -> None:
        """See RaftHost."""
        self.watchers.append(callback)

    def leader_of(self, number: int) -> tuple[str | None, int]:
        """See RaftHost."""
        return self.leader, 1

    def lead(self, *numbers: int) -> None:
        """Makes this node the leader of some groups, or of all if none is named."""
        for number in numbers or self.machines:
            self.machines[number].role_changed(Role.LEADER, 1, "n1")

    def turn(self) -> None:
        """Runs one turn: picks, proposes, commits and applies."""
        self.busy_at += 1
        self.before_collect()
        for number, machine in self.machines.items():
            while (command := machine.collect()) is not None:
                self.largest = max(self.largest, len(command))
                self.indexes[number] += 1
                machine.apply(self.indexes[number], self.term.get(number, 1), command)


class Refused(Exception):
    """Raised when a call was ended with a status."""

    def __init__(self, code: Any, details: str) -> None:
        # Resolves marks as for clients whose token covers everything.
        details = redacted_text(details)
        super().__init__(f"{code.name}: {details}")
        self.code = code
        self.details = details


class Context:
    """Stands in for gRPC's context of a call."""

    def invocation_metadata(self) -> tuple[tuple[str, Any], ...]:
        """Returns the caller's metadata."""
        return ()

    def time_remaining(self) -> float | None:
        """See grpc.aio."""
        return None

    def peer(self) -> str:
        """Returns the caller's address."""
        return "ipv4:127.0.0.1:1"

    async def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> None:
        """Ends the call."""
        raise Refused(code, details)


class World:
    """Holds a node, its service and its host. `now` is the time in ms, and `turn` runs the node's
    turns."""

    def __init__(self, path: Path, admission: bool = False, **settings: Any) -> None:
        """With `admission`, best-effort work waits until the test lets time pass."""
        config = NodeConfig(
            data_dir=str(path), shards=2, replicas=1, admission=admission, **settings
        )
        self.store = StateStore(path / "state")
        self.host = Host()
        self.now = 1_000_000_000_000
        self.busy_seconds = 0.0
        self.node = Node(
            config,
            self.store,
            self.host,  # type: ignore[arg-type]
            {1: ["n1"], 2: ["n1"]},
            self,
            lambda: 0.5,
            ask_plan_child=ask_in_process,
        )
        # A test may lower the directory's level, and a reload forgets it, as it is not stored.
        self.node.meta.level_min, self.node.meta.directory.level = BASELINE, LEVEL_MAX
        self.service = queue_service(self.node)
        queue_service(self.node, peer=True)
        self.clock_runs = False  # whether calls may wait for real time

    def monotonic(self) -> float:
        """See Clock. Returns a constant, so that a slow machine is not noticed."""
        return self.now / 1000

    def unix_ms(self) -> int:
        """See Clock."""
        return self.now

    def busy(self) -> float:
        """See Clock."""
        return self.busy_seconds

    def know(self, *names: str, policy: Policy | None = None, url: str = "") -> None:
        """Creates destinations with a policy and an HTTP target."""
        for name in names:
            self.node.meta.directory.destinations[name] = destination(
                name, policy or Policy(), HttpTarget(url) if url else None
            )
        self._meta_changed()

    def route(self, source: str, *targets: str | Target) -> None:
        """Creates a route."""
        self.node.meta.directory.routes[source] = Route(
            source, 1, tuple(t if isinstance(t, Target) else Target(t) for t in targets)
        )
        self.node.meta.directory.routes_revision += 1
        self._meta_changed()

    def _meta_changed(self) -> None:
        meta = self.node.meta
        meta.revision += 1
        meta._policies.clear()
        meta.changed()
        self.node.granter.follow_meta()

    def ingest(self, *records: ProduceRecord | bytes, producer_id: str = "") -> Call:
        """Sends one ProduceRequest to destinations that exist."""
        request = ProduceRequest(producer_id=producer_id).SerializeToString()
        for record in records:
            data = record if isinstance(record, bytes) else record.SerializeToString()
            request += b"\x12" + varint(len(data)) + data
        call = self.service._intake.ingest(1, request)
        if not isinstance(call, Call):  # the bulk lane, which has nothing to wait for here
            try:
                call.send(None)
            except StopIteration as ended:
                call = ended.value
        assert isinstance(call, Call)
        return call

    def consumer(self, messages: int, size: int = 1 << 20, *patterns: str) -> Consumer:
        """Returns a consumer with credit."""
        consumer = Consumer("c")
        consumer.sink = LeaseBuffer(consumer)
        self.node.scheduler.subscribe(consumer, patterns or ["d"])
        self.node.scheduler.credit(consumer, messages, size)
        return consumer

    async def admin(self, method: str, request: Any) -> Any:
        """Calls AdminService, and runs turns meanwhile. Returns a list if the method streams."""
        service = admin_service(self.node)
        answers = getattr(service, method)(request, Context())

        async def collect() -> list[Any]:
            return [one async for one in answers]

        task = asyncio.ensure_future(collect() if hasattr(answers, "__aiter__") else answers)
        for _ in range(10_000):
            await asyncio.sleep(0)
            # A thread is at work, for which the rounds of this loop do not count.
            while self.node.mapping_checks._lock.locked():
                await asyncio.sleep(0.001)
            if task.done():
                return task.result()
            self.host.turn()
            if self.clock_runs:
                await asyncio.sleep(0.001)
        raise TimeoutError(method)

    async def change(self, **fields: Any) -> None:
        """Replaces the destination "d"."""
        await self.admin(
            "UpdateDestination",
            UpdateDestinationRequest(
                destination={"name": "d", "move_credentials": True, **fields},
                remove=ALL_PROTECTIONS,
            ),
        )

    async def set_tenant(self, name: str = "t", delete_waiting: bool = False, **fields: Any) -> Any:
        """Replaces the settings of a tenant of "d", and returns the change."""
        answer = await self.admin(
            "UpdateTenants",
            UpdateTenantsRequest(
                destination="d",
                tenants=[{"name": name, **fields}],
                remove=WHOLE_TENANT,
                delete_waiting=delete_waiting,
            ),
        )
        return answer.changes[0]

    async def drain(self, consumer: Consumer) -> list[LeasedRun]:
        """Acknowledges runs until no more come, and returns them."""
        taken = []
        while runs := await self.take(consumer):
            taken += runs
            for run in runs:
                self.settle(run)
        return taken

    async def put(
        self, name: str, *payloads: bytes, tenant: str = "t", key: str = "k", **fields: Any
    ) -> list[int]:
        """Stores messages. Returns their sequences. Raises Problem with the first error."""
        call = self.ingest(
            *(
                ProduceRecord(
                    destination=name, tenant=tenant, key=key, message=Message(payload=p), **fields
                )
                for p in payloads
            )
        )
        for _ in range(1000):
            if call.done.done():
                break
            self.host.turn()
            await asyncio.sleep(0)
        if call.errors:
            raise Problem(call.errors[0])
        return call.results

    def tick(self, ms: int) -> None:
        """Lets time pass, and runs what is due."""
        self.now += ms
        node = self.node
        node.granter.fire_timers(self.now)
        for runtime in node.shards.values():
            if runtime.leading:
                runtime.leader.leases.expire_due(self.now, len(runtime.state.leases))
                runtime.leader.maintenance.sweep(self.now)
                runtime.leader.side_rows.sweep(self.now, runtime.leader.led_since_ms)
                runtime.leader.usage_notes.sweep(self.now)
        self.host.turn()
        self.host.turn()

    async def take(self, consumer: Consumer) -> list[LeasedRun]:
        """Runs some turns. Returns the runs that a consumer got since the last call."""
        for _ in range(4):
            self.host.turn()
            await asyncio.sleep(0)
        sink = consumer.sink
        assert isinstance(sink, LeaseBuffer)
        await sink.wait(0.001)
        return [run for frame in sink.take_frames() for run in LeaseResponse.FromString(frame).runs]

    def settle(
        self, run: LeasedRun, outcome: int = OUTCOME_ACK, position: int = -1, **fields: Any
    ) -> Call:
        """Settles a message of a run: the last one, or the one at a position."""
        call = self.service._settle(
            AckRequest(
                settlements=[
                    Settlement(
                        shard=run.shard,
                        fencing_token=run.fencing_token,
                        sequence=run.messages[position].sequence,
                        outcome=outcome,
                        **fields,
                    )
                ]
            ).SerializeToString()
        )  # type: ignore[arg-type]
        self.host.turn()
        self.host.turn()
        return call

    def totals(self, name: str) -> Counters:
        """Returns the counters of a destination over all shards."""
        total = Counters(name.encode())
        for runtime in self.node.shards.values():
            if (c := runtime.state.counters.get(name.encode())) is not None:
                for field in dir(total):
                    if type(getattr(total, field)) is int and not field.startswith("_"):
                        setattr(total, field, getattr(total, field) + getattr(c, field))
        return total


def varint(value: int) -> bytes:
    """Encodes a number as protobuf does."""
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes((*out, value))


def field(number: int, data: bytes) -> bytes:
    """Encodes a length-delimited protobuf field."""
    return varint(number << 3 | 2) + varint(len(data)) + data


class Problem(Exception):
    """Raised when a record was refused: (index, code, field, description)."""

    def __init__(self, error: tuple[int, int, str, str]) -> None:
        super().__init__(error)
        self.index, self.code, self.field, self.description = *error[:3], redacted_text(error[3])


def payloads(runs: list[LeasedRun]) -> list[bytes]:
    """Returns the payloads that were delivered."""
    return [m.message.payload for run in runs for m in run.messages]

"""Lists the decoders of the broker's core: log entries, rows and filters, with the state that is
made from them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import cache
from typing import Any

import msgspec
from msgspec.structs import replace
from spillway.broker.core import directory as d
from spillway.broker.core import drops, rows
from spillway.broker.core import erasure as x
from spillway.broker.core.access import ADMIN, LEASE, Permissions, Scope, Token
from spillway.broker.core.directory.commands import PutV1
from spillway.broker.core.directory.items import DestinationV1, HttpTargetV2
from spillway.broker.core.drops import LeftOut
from spillway.broker.core.entry import (
    ACK,
    DONE,
    EXTEND,
    KEEP,
    REJECT,
    RETRY,
    VERSION_OF_ACCOUNTS,
    VERSION_OF_BLOCKS,
    VERSION_OF_DROPS,
    AddAttempts,
    BreakerChange,
    CopyPlan,
    Enqueue,
    Entry,
    Expire,
    Grant,
    HeadsEntry,
    Keep,
    Label,
    Notes,
    Option,
    PutSettings,
    Settle,
    SwapCredentialState,
    Trim,
    decode_entry,
    encode_entry,
)
from spillway.broker.core.entry import Log as Logs
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.features import LEVEL_MIN
from spillway.broker.core.message import Message as Stored
from spillway.broker.core.outbox import OutboxRecord, decode_outbox_record, encode_outbox_record
from spillway.broker.core.policy import (
    Adaptive,
    Limit,
    Nack,
    Policy,
    Retention,
    TenantPolicy,
    backoff_ms,
    breaker_backoff_ms,
    dead_reason,
)
from spillway.broker.core.queue_names import OUTBOX
from spillway.broker.core.row_values import BlockRecord, DeliveryRecordRow
from spillway.broker.core.scheduler import tallies
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.deliveries import blocks
from spillway.broker.core.shard.deliveries.records import decode_record, encode_record
from spillway.broker.core.tenant_settings import TenantSettings
from spillway.broker.core.view import Checkpoint, MemoryView
from spillway.broker.runtime.requests.lease_frames import run_parts
from spillway.broker.services.admin.convert.destination import destination_proto
from spillway.broker.services.admin.routes import route_proto
from spillway.broker.services.admin.tokens import token_proto
from spillway.contract.filters import Filter, FilterError
from spillway.contract.hashing import BULK, PART, digest_of
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import LeaseResponse

from tests.fuzz.decoder import Decoder, expect, join, pairs, plain
from tests.unit.broker.core.shard_log import NOW, OTHER, QUEUE, Log

INDEX = 100  # for the entries that are applied; above the index of the state
DUE = NOW + 60_000
NAMES = (QUEUE, OTHER, b"d\0t2\0", b"e\0t\0k", OUTBOX)
BODY = Message(id="m", headers={"h": "v"}, payload=b"payload").SerializeToString()


# The state that entries are applied to


def _told() -> Log:
    """Returns a shard that has something of everything: messages that are leased, delayed, dead, in
    the outbox or remembered."""
    log = Log()
    log.enqueue(*[BODY] * 6, producer="p", first=1)
    log.enqueue(BODY, name=OTHER, options={0: Option(DUE, DUE + 1, b"i" * 16, DUE)})
    log.enqueue(BODY, BODY, name=b"d\0t2\0")
    log.enqueue(BODY, BODY, name=b"u\0t\0k" + PART)
    log.enqueue(encode_outbox_record(OutboxRecord(["d", "e"], ["f"], b"t\0k", BODY)), name=OUTBOX)
    log.apply(
        [Enqueue("\x021", 0, [b"e\0t\0k"], [BODY], None, None, [5], 1 << 20)],
        breakers=[BreakerChange(b"e", DUE, 1)],
    )
    log.reject(1)
    log.enqueue(BODY, name=QUEUE + BULK)
    token = log.grant(1, QUEUE + BULK)
    log.apply(
        settles=[Settle(token, 1, log.shard.leases[token].floor, ACK, 0, "")],
        notes=Notes(
            [PutSettings(b"d\0t", rows.encode_row(TenantSettings(1, weight=2.0)))],
            [AddAttempts(b"d\0t", [b"1"], [b"2"])],
            [Keep(b"d", 1000, 1000)],
            credential_states=[SwapCredentialState(b"d\0t", hashlib.sha256().digest(), b"state")],
        ),
    )
    log.grant(2)
    log.checkpoint()
    log.grant(1, b"d\0t2\0")
    log.enqueue(BODY, name=QUEUE)
    log.version_of_notes = VERSION_OF_ACCOUNTS
    sequence = log.enqueue(BODY, name=b"d\0t\0logged").base
    log.apply(
        settles=[Settle(log.grant(1, b"d\0t\0logged"), 1, sequence, ACK, 0, "")],
        notes=Notes(
            [],
            [],
            [],
            logs=[Logs(b"d", 3_600_000, 1 << 20)],
            labels={sequence: Label(b"m", b"Paid", 200)},
        ),
    )
    return log


@cache
def stored() -> dict[bytes, bytes]:
    """Returns the rows of that state."""
    log = _told()
    log.checkpoint()
    return dict(log.view.rows)


def view_of(found: Iterable[tuple[bytes, bytes]]) -> MemoryView:
    """Returns a view of rows."""
    made = Checkpoint()
    made.puts = list(found)
    view = MemoryView()
    view.commit(made)
    return view


def _applied(entry: Entry) -> None:
    """Applies an entry to the state, and saves the result. Reading it back must give the same."""
    view = view_of(stored().items())
    shard = Shard(view)
    shard.apply(INDEX, entry)
    digest = shard.digest()
    view.commit(shard.checkpoint())
    expect(Shard(view).digest() == digest, "another state was read than was saved")


def _entry(data: bytes) -> None:
    entry = decode_entry(data)
    expect(decode_entry(encode_entry(entry)) == entry, entry)
    _applied(entry)


def _erasing() -> bytes:
    """Returns an entry that takes a user and a tenant through all steps."""
    steps: list[x.Step] = []
    dead, kept, logged = (
        [key for key in stored() if key.startswith(kind)]
        for kind in (rows.DEAD, rows.RETAINED, rows.LOG)
    )
    for key in (b"k", x.WHOLE):
        order = x.Order(digest_of(b"t", key), INDEX, bool(key))
        steps += [
            x.File(b"t", [key], True),
            x.Block(b"t", [order]),
            x.Remove(
                b"t",
                order,
                [QUEUE],
                dead,
                kept,
                [(b"d\0t", b"1")],
                [b"d\0t"],
                0,
                [b"d\0t"],
                [b"d\0t"],
            ),
            x.Redact(b"t", order, [(b"d\0t", b"2", b"3")]),
            x.Unlog(b"t", order, logged),
            x.Unblock(b"t", [order]),
            x.UnblockSource(b"t", [order]),
            x.Finish(b"t", [(order, 5, x.no_counts())]),
            x.Lift(b"t", [order.digest]),
        ]
    dropped = Enqueue("", 0, [x.DROPPED + b"d"], [b""], None, {0: Option(0, 0, b"", 0)})
    return encode_entry(
        HeadsEntry(
            4,
            DUE,
            [dropped],
            notes=Notes([], [], [], erasures=[*steps, x.Forget(b"gone"), x.Lapse()]),
        )
    )


def _logging(token: int, sequence: int, version: int, outcome: int) -> bytes:
    """Returns an entry that writes a record to the log of deliveries."""
    return encode_entry(
        HeadsEntry(
            version,
            DUE,
            [],
            [Settle(token, int(outcome == ACK), sequence, outcome, 0, "no")],
            notes=Notes(
                [],
                [],
                [],
                logs=[Logs(b"d", 3_600_000, 1 << 20)],
                labels={sequence: Label(b"m", b"Paid", 400)},
            ),
        )
    )


def _dropping() -> bytes:
    """Returns an entry that counts drops: of a route's record, and of one that an erasure keeps
    out."""
    copy_plan = CopyPlan(
        ("d",),
        ("e",),
        (),
        b"",
        True,
        ("f",),
        (LeftOut("f", drops.CONSENT, "no Ads"), LeftOut("g\0#2", drops.NOT_CHOSEN, "why")),
    )
    records = Enqueue("", 0, [b"s\0t\0k", x.DROPPED + b"\2\0t"], [BODY, b""])
    return encode_entry(
        HeadsEntry(
            VERSION_OF_DROPS,
            DUE,
            [records],
            purges=[QUEUE],
            notes=Notes(
                [],
                [],
                [],
                copy_plans=[copy_plan],
                copy_plan_indexes={0: [0, 0]},
                logs=[Logs(b"g", 3_600_000, 1 << 20)],
                labels={-1: Label(b"m", b"Paid", 0)},
            ),
        )
    )


def _entry_samples() -> tuple[bytes, ...]:
    log = _told()
    token, queue = next(
        (t, q) for t, q in Shard(view_of(stored().items())).leases.items() if q.key == QUEUE
    )
    first = queue.floor
    dead = next(key for key in stored() if key.startswith(rows.DEAD))
    every = Entry(
        2,
        NOW + 5,
        [
            Enqueue("p", 7, [QUEUE, b"new\0\0"], [BODY, BODY], None, {1: Option(DUE, 0, b"", 0)}),
            Enqueue("\x021", 5, [b"e\0t\0k"], [BODY], None, None, [9], 1 << 20),
        ],
        [Settle(token, 1, first, ACK, 0, ""), Settle(token, 1, 0, RETRY, DUE, "later")],
        [Expire(3 << 20, KEEP, DUE, "")],
        [BreakerChange(b"d\0t", DUE, 2)],
        [Grant(b"e\0t\0k", 1, DUE, 0)],
        ["c"],
        [Trim(OUTBOX, 1, 5 << 20, DONE, "")],
        [b"d\0t2\0"],
        [dead],
        [dead],
        [(b"e", 2)],
    )
    old = [
        1,
        NOW,
        [["p", 7, [QUEUE, OTHER], [BODY, BODY], {1: DUE}]],
        [[token, 1, first, ACK, 0, ""]],
        [[token, True, 0, "x"]],
        [],
        [[OTHER, 1, DUE, 0]],
        ["c"],
    ]
    return (
        encode_entry(every),
        msgspec.msgpack.encode(old),
        _erasing(),
        _logging(token, first, VERSION_OF_ACCOUNTS, REJECT),
        _logging(token, first, VERSION_OF_BLOCKS, ACK),
        _dropping(),
        encode_entry(
            Entry(
                2,
                DUE,
                [],
                [Settle(token, 0, 0, REJECT, 0, "no")],
                [Expire(token, KEEP, DUE, "")],
            )
        ),
        encode_entry(
            Entry(
                2,
                DUE,
                [],
                [Settle(token, 0, 0, EXTEND, DUE, "")],
                trims=[Trim(b"e\0t\0k", 1, 6 << 20, 1, "old")],
            )
        ),
        *(command for _, command in log.entries),
    )


# Rows


def _row(kind: type[Any]) -> Any:
    def decode(data: bytes) -> None:
        row = rows.decode_row(kind, data)
        expect(rows.decode_row(kind, rows.encode_row(row)) == row, row)

    return decode


def _message_row(data: bytes) -> None:
    key, value = data[:12], data[12:]
    message = rows.decode_message(key, value)
    expect(rows.decode_message(key, rows.encode_message(message)) == message, message)


def _record(data: bytes) -> None:
    record = decode_record(data)
    expect(decode_record(encode_record(record)) == record, record)


def _block(data: bytes) -> None:
    block = rows.decode_row(rows.BlockRow, data)
    found = blocks.records_in(block)
    again = rows.decode_row(rows.BlockRow, blocks.encode_block(found, block.earlier))
    expect(blocks.records_in(again) == found and again.earlier == block.earlier, block)
    for record in found:
        _, value = blocks.row_of(b"", record)
        _record(value)


def _dedup_row(data: bytes) -> None:
    sequence, until = rows.decode_dedup(data)
    expect(rows.dedup_row(sequence, until) == data, data)
    rows.dedup_due(until, b"i" * 16)


def _every_name(shard: Shard) -> set[bytes]:
    return {key[1:] for key, _ in shard.view.scan(rows.QUEUE, b"r")} | {*NAMES, *shard.queues}


def _state(data: bytes) -> None:
    """Loads rows as a checkpoint or another node's snapshot left them. Reads them in every way,
    delivers from them, changes and saves them."""
    view = view_of(pairs(data))
    shard = Shard(view)
    names = sorted(_every_name(shard))
    list(shard.ready_queues())
    for destination in {name.partition(b"\0")[0] for name in names}:
        shard.oldest(destination)
        shard.top_tenants(destination, 10)
        shard.dead_letters(destination, None, b"", 100)
    for name in names:
        shard.head_ms(name)
        shard.tenant_backlog(name[: name.rfind(b"\0")])
        queue = shard.open(name)
        if queue is not None:
            shard.ensure(queue, 100)
            if queue.front:
                # Only consumers read the bodies.
                _expect_frame(
                    run_parts(1, queue, [replace(m, body=BODY) for m in queue.front], NOW)[0],
                    len(queue.front),
                )
    shard.digest()
    dead = [key for key, _ in view.scan(rows.DEAD, b"e")]
    tokens = list(shard.leases)
    shard.apply(
        INDEX,
        Entry(
            2,
            NOW + 1,
            [
                Enqueue("p", 7, [name], [BODY], None, {0: Option(0, 0, b"i" * 16, DUE)})
                for name in NAMES
            ],
            [Settle(token, 1, 0, ACK, 0, "") for token in tokens],
        ),
    )
    shard.apply(
        INDEX + 1,
        Entry(
            2,
            NOW + 10**7,
            expires=[Expire(token, KEEP, DUE, "") for token in tokens],
            grants=[Grant(name, 1, DUE, 0) for name in names],
            consumers=["c"],
            redrives=dead[:2],
            dead_purges=dead[2:],
            purges=names[::2],
        ),
    )
    view.commit(shard.checkpoint())
    Shard(view).digest()


def _retained(data: bytes) -> None:
    """Loads the rows of a journal of retained messages and of blocks of dedup ids. Then moves the
    messages to the lists of their tenants, or lets everything expire."""
    for now, bytes_max in ((NOW, 0), (DUE + 10**7, 1 << 30)):
        view = view_of(pairs(data))
        shard = Shard(view)
        shard.retained.size(b"d\0t")
        notes = Notes([], [], [Keep(b"d", 1000, bytes_max)])
        shard.apply(INDEX, HeadsEntry(VERSION_OF_BLOCKS, now, notes=notes))
        view.commit(shard.checkpoint())
        Shard(view).digest()


def _retained_samples() -> tuple[bytes, ...]:
    log = Log()
    log.version_of_notes = VERSION_OF_BLOCKS
    for name in (QUEUE, b"d\0t2\0"):
        option = Option(0, 0, name, DUE)
        last = log.enqueue(BODY, BODY, name=name, options={0: option}).base + 1
        log.apply(
            settles=[Settle(log.grant(2, name), 2, last, ACK, 0, "")],
            notes=Notes([], [], [Keep(b"d", 1000, 1 << 30)]),
        )
    log.checkpoint()
    kinds = (rows.RETAINED_JOURNAL, rows.RETAINED_PAGE, rows.DEDUP, rows.DEDUP_BLOCK)
    found = sorted(row for row in log.view.rows.items() if row[0].startswith(kinds))
    return (join(part for row in found for part in row),)


def _expect_frame(pieces: list[bytes], count: int) -> None:
    (run,) = LeaseResponse.FromString(b"".join(pieces)).runs
    expect(len(run.messages) == count, run)


def _state_samples() -> tuple[bytes, ...]:
    found = stored()
    old = {key: _older(key, value) for key, value in found.items()}
    one = {
        key: value for key, value in found.items() if key[1:2] == b"e" or key in (rows.CLOCK, b"pp")
    }
    return tuple(
        join(part for row in sorted(one.items()) for part in row) for one in (found, old, one)
    )


def _older(key: bytes, value: bytes) -> bytes:
    """Returns a row as version 1 wrote it, without the fields that came later."""
    kept = {rows.QUEUE: 12, rows.STATS: 9}.get(key[:1])
    return value if kept is None else msgspec.msgpack.encode(msgspec.msgpack.decode(value)[:kept])


def _tallies(data: bytes) -> None:
    part, total = tallies.decode(data), tallies.decode(data)
    tallies.add(total, part)
    tallies.encode(tallies.without(total, part))


def _promise(data: bytes) -> None:
    promise = decode_outbox_record(data)
    expect(decode_outbox_record(encode_outbox_record(promise)) == promise, promise)


# The meta group

POLICY = Policy(
    16,
    5_000,
    100,
    10_000,
    Nack.BLOCK_UNTIL,
    3,
    60_000,
    3.0,
    0.5,
    False,
    60_000,
    True,
    1_000,
    4096,
    Limit(5.0, 10, 3),
    Limit(1.0),
    Retention(1 << 20, 5_000),
    Retention(1 << 10),
    2.0,
    {"t": TenantPolicy(0.5, Limit(2.0), Retention(5, 6))},
    Adaptive(False, 2, 3),
    60_000,
)
HTTP = d.HttpTarget(
    "https://example.com/x", 5_000, 4, {"A": "b"}, ("whsec_" + "AAAA" * 8,), True, 2
)
HTTP_V2 = HttpTargetV2("https://example.com/x", 5_000, 4)
DESTINATION = d.destination("d", POLICY, HTTP)
RULED = d.destination(
    "d", POLICY, msgspec.structs.replace(HTTP, statuses={"404": 5, "5xx": 2}, content_type="a/b")
)
COMMANDS: list[d.Command] = [
    d.PutDestination("n1", 1, DESTINATION, True, False, 0),
    PutV1("n1", 2, DestinationV1("e", 0, 64, 30_000, 200, 60_000, 1, 0, 0, HTTP_V2), True, True, 0),
    d.PutRoute(
        "n1",
        3,
        d.Route("r", 0, (d.Target("d", 'tenant == "t"', True), d.Target("e"))),
        True,
        True,
        0,
    ),
    d.PutRoute("n1", 3, d.Route("s", 0, (d.Target("d"),), 60_000), True, True, 0),
    d.DropRoute("n2", 4, "r", 0),
    d.SetOperatorStop("n1", 5, b"d\0t", "why", True),
    d.SetOperatorStop("n1", 6, b"d", park_until=DUE, park_why="x"),
    d.PlaceShards(
        "n1",
        7,
        (d.Assignment(1, 0, ("n1", "n2")),),
        (d.Member("n1", 0, "p:1", "c:1"), d.Member("n2", 0, "p:2", "c:2", "z", "h", "i")),
        True,
    ),
    d.PutMember(
        "n2",
        8,
        d.Member("n3", 0, "p:3", "c:3", "z", "h", "i", d.DRAINS, 1, 2),
        True,
        True,
        0,
        (d.Assignment(2, 0, ("n3",)),),
    ),
    d.DropMember("n2", 9, "n9", 0),
    d.Raise("n1", 10, 2),
    d.PutToken(
        "n1",
        11,
        Token(
            "id", 0, "ci", bytes(32), (Scope(LEASE, "a*"), Scope(ADMIN, "b", "")), NOW, NOW, 1, 2, 3
        ),
    ),
    d.DropToken("n2", 12, "other"),
    d.DropDestination("n2", 14, "e", 0),
    d.PutDestination("n1", 13, RULED, True, True, 0),
]


def _command(data: bytes) -> None:
    directory = d.Directory()
    directory.apply(
        1,
        d.encode_command(
            [
                d.PutDestination("n1", 1, d.destination(name, Policy()), True, False, 0)
                for name in "de"
            ]
        ),
    )
    changes, puts, deletes = directory.apply(2, data)
    kept = [row for row in puts if row[0] not in deletes]
    again = d.Directory()
    again.load(iter(kept))
    for change in changes:
        if change.outcome == d.OK and isinstance(
            change.item, d.Destination | d.Route | d.OperatorStop
        ):
            _use(change.item)
    expect(again.level in (LEVEL_MIN, directory.level), again.level)
    expect(again.assignments.items() <= directory.assignments.items(), again.assignments)
    expect(again.tokens.items() <= directory.tokens.items(), again.tokens)
    for one in (again.destinations, again.routes, again.operator_stops, again.members):
        for name, record in one.items():
            current = (
                directory.destinations
                | directory.routes
                | directory.operator_stops
                | directory.members
            )  # type: ignore[operator]
            expect(current.get(name) == record, record)


def _use(record: d.Destination | d.Route | d.OperatorStop) -> None:
    """Does what every node does with a record that it has applied or loaded."""
    if isinstance(record, d.Destination):
        destination_proto(record).SerializeToString()
        for step in (0, 5, 1000):
            expect(backoff_ms(record.policy, step, 0.5) > 0, record)
            expect(breaker_backoff_ms(record.policy, step, 0.5) > 0, record)
            dead_reason(record.policy, step, 1)
    elif isinstance(record, d.Route):
        route_proto(record).SerializeToString()


def _directory(data: bytes) -> None:
    directory = d.Directory()
    directory.load(iter(pairs(data)))
    for record in (
        *directory.destinations.values(),
        *directory.routes.values(),
        *directory.operator_stops.values(),
    ):
        _use(record)
    for token in directory.tokens.values():
        token_proto(token).SerializeToString()
        expect(Permissions(token.scopes).allows(LEASE, "a") in (True, False), token)


def _directory_samples() -> tuple[bytes, ...]:
    directory = d.Directory()
    _, puts, _ = directory.apply(1, d.encode_command(COMMANDS[:3] + COMMANDS[4:]))
    old = (b"e", msgspec.msgpack.encode(DestinationV1("e", 1, 64, 30_000, 200, 60_000, 2, 0, 0)))
    return (join(part for row in puts for part in row), join(old), *(join(row) for row in puts))


# Filters

FILTERS = (
    'headers["type"] == "order"',
    'tenant in ["a", "b"] && !(key == "k")',
    'headers.type.matches(r"^a[b-d]{2,5}\\w+$") || id != ""',
    'headers.exists(h, h.startsWith("x-"))',
    "size(key) > 3 ? has(headers.a) : int(id) + 1 < 5",
    '"x" in headers',
    'timestamp(headers.at) < timestamp("2030-01-01T00:00:00Z")',
    "[1, 2.5, 3u].all(n, n > 0)",
    'duration("1h").getHours() == 1 // why',
    '{"a": [1]}["a"][0] == 1',
)
HEADERS = [{}, {"type": "order", "a": "1", "x-y": "", "at": "2029-01-01T00:00:00Z"}]


def _filter(data: bytes) -> None:
    found = Filter(data.decode("utf-8", "surrogatepass"))
    for headers in HEADERS:
        try:
            found.matches(headers, "t", "key", "7")
        except FilterError:
            pass


def _filter_text(data: bytes) -> None:
    """Returns the text of a filter. Bytes that are not UTF-8 are left out, as they cannot arrive
    from anywhere."""
    try:
        data.decode("utf-8", "surrogatepass")
    except UnicodeDecodeError:
        return
    _filter(data)


# The list

_ROWS: dict[type[Any], list[msgspec.Struct]] = {
    rows.QueueRow: [
        rows.QueueRow(1, 3, 1 << 40, 2, 99, 98, 7 << 20, 3, 1, 1_000, "c", (2, 5, 6), 77, 9),
        rows.QueueRow(1, 1, 5, 0, 0, 0),
    ],
    rows.StatsRow: [rows.StatsRow(1, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15)],
    rows.TenantRow: [rows.TenantRow(1, 2, 3_000)],
    rows.ProducerRow: [rows.ProducerRow(1, 17, 5 << 20)],
    rows.CopierRow: [rows.CopierRow(1, 3 << 20, 17, 1 << 40)],
    rows.BreakerRow: [rows.BreakerRow(1, 1_000, 3)],
    rows.ClockRow: [rows.ClockRow(1, NOW)],
    rows.DeadRow: [rows.DeadRow(1, QUEUE, 3, "no", NOW, DUE, BODY, 12)],
    rows.DueIdsRow: [rows.DueIdsRow(1, [b"i" * 16, b"j" * 16])],
    rows.RetainedJournalRow: [rows.RetainedJournalRow(1, 0, 1, 300, NOW, bytes(28))],
    rows.RetainedPageRow: [rows.RetainedPageRow(1, [rows.RetainedSize(b"d\0t", 7 << 20, 300)])],
}
_CORE = ("spillway.broker.core.entry", "spillway.broker.core.rows")
_DIRECTORY = tuple(
    f"spillway.broker.core.directory.{part}" for part in ("records", "commands", "directory")
)
_STATE = (
    *_CORE,
    *(
        f"spillway.broker.core.shard.{part}"
        for part in (
            "shard",
            "chores",
            "dead_letters",
            "breakers",
            "heads",
            "intake",
            "leases",
            "queues",
            "usage",
            "deliveries.log",
        )
    ),
)


def decoders() -> list[Decoder]:
    """Returns all decoders of this module."""
    corrupt = (CorruptEntry,)
    head = b"mq\0" + b"\0" * 9
    return [
        Decoder("entry", plain(_entry), corrupt, _entry_samples(), _STATE),
        Decoder(
            "delivery-record",
            plain(_record),
            corrupt,
            (encode_record(DeliveryRecordRow(1, b"k", b"m", b"Paid", 3, 2, 503, "why")),),
            ("spillway.broker.core.shard.deliveries.records",),
        ),
        Decoder(
            "delivery-block",
            plain(_block),
            corrupt,
            tuple(
                blocks.encode_block(
                    [BlockRecord(NOW, 1 << 20, b"d", b"k", b"m", b"Paid", 1, 2, 204, "why")] * 2,
                    earlier,
                )
                for earlier in (None, {b"e": bytes(14)})
            ),
            ("spillway.broker.core.shard.deliveries.blocks",),
        ),
        *(
            Decoder(
                f"row-{kind.__name__.removesuffix('Row').lower()}",
                plain(_row(kind)),
                corrupt,
                tuple(rows.encode_row(sample) for sample in samples),
                _CORE,
            )
            for kind, samples in _ROWS.items()
        ),
        Decoder(
            "row-message",
            plain(_message_row),
            corrupt,
            (
                head + rows.encode_message(Stored(7, NOW, 0, BODY)),
                head + rows.encode_message(Stored(7, NOW, DUE, BODY, DUE)),
            ),
            _CORE,
        ),
        Decoder("row-dedup", plain(_dedup_row), corrupt, (rows.dedup_row(7 << 20, DUE),), _CORE),
        Decoder(
            "state",
            plain(_state),
            corrupt,
            _state_samples(),
            (*_STATE, "spillway.broker.runtime.requests.lease_frames"),
        ),
        Decoder(
            "retained",
            plain(_retained),
            corrupt,
            _retained_samples(),
            tuple(
                f"spillway.broker.core.shard.{part}"
                for part in (
                    "dedup",
                    "retained",
                    "retained_journal",
                    "retained_shares",
                    "retained_sizes",
                )
            ),
        ),
        Decoder(
            "promise",
            plain(_promise),
            corrupt,
            (encode_outbox_record(OutboxRecord(["d", "e"], ["f"], b"t\0k", BODY, NOW, DUE)),),
            ("spillway.broker.core.outbox",),
        ),
        Decoder(
            "meta-entry",
            plain(_command),
            corrupt,
            (d.encode_command(COMMANDS), *(d.encode_command([c]) for c in COMMANDS)),
            (*_DIRECTORY, "spillway.broker.core.policy"),
        ),
        Decoder("meta-rows", plain(_directory), corrupt, _directory_samples(), _DIRECTORY),
        Decoder(
            "tallies",
            plain(_tallies),
            corrupt,
            (tallies.encode({b"d\0t": tallies.Tally(1, NOW, 2, 3, 1, DUE, 1, 1)}),),
            ("spillway.broker.core.scheduler.tallies",),
        ),
        Decoder(
            "filter",
            plain(_filter_text),
            (FilterError,),
            tuple(text.encode() for text in FILTERS),
            (
                "spillway.contract.filters",
                "spillway.contract.filter_syntax",
                "spillway.contract.respelling",
            ),
        ),
    ]

"""Admin calls: what goes out, what comes back, and what happens when nodes fail."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from spillway.client import (
    AdaptiveLimit,
    AlreadyExists,
    Batch,
    Certificates,
    Client,
    Conflict,
    DeliveryPolicy,
    Destination,
    DestinationNotFound,
    Explanation,
    FoundMessage,
    Gate,
    GateCause,
    HttpTarget,
    InternalError,
    InvalidArgument,
    Limit,
    MessageFate,
    NackPolicy,
    OAuth2,
    OutcomeUnknown,
    PeekedMessage,
    PermissionDenied,
    Receipt,
    RedriveProgress,
    Retention,
    Route,
    RouteNotFound,
    RouteTarget,
    StallCause,
    Subscription,
    TenantPolicy,
    TenantStats,
    Unavailable,
    WayOut,
    WayOutKind,
    model,
    sync,
)
from spillway.client.admin import admin as admin_module
from spillway.client.admin import chunked, convert
from spillway.client.admin.convert import python_field
from spillway.contract.http.fields import FIELDS as HTTP_FIELDS
from spillway.contract.policy import (
    CHOICE,
    CHOICES,
    COUNT,
    FIELDS,
    SECONDS,
    SWITCH,
    TABLE,
    TEXT,
    Field,
)
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import archives_pb2, token_pb2
from spillway.v1 import message_pb2 as m

from testkit.ports import free_ports
from tests.unit.client.fake_admin import FakeAdmin
from tests.unit.client.serving import serving
from tests.waiting import until

FULL = Destination(
    "full",
    DeliveryPolicy(
        run_messages_max=3,
        lease_seconds=1.5,
        backoff_base=0.25,
        backoff_cap=9.0,
        nack_policy=NackPolicy.BLOCK_UNTIL,
        attempts_max=4,
        age_max=60.0,
        ordered=False,
        lease_seconds_max=90.0,
        dead_letters_kept=False,
        ttl=3600.0,
        message_bytes_max=1 << 18,
        limit=Limit(2.5, 3, 4),
        tenant_limit=Limit(leases_max=1),
        retention=Retention(1 << 40, 7200.0),
        tenant_retention=Retention(age_max=1.0),
        weight=0.5,
        tenants={
            "acme": TenantPolicy(2.0, Limit(1.0), Retention(5)),
            "": TenantPolicy(limit=Limit(), retention=Retention()),
            "plain": TenantPolicy(weight=3.0),
        },
        adaptive_limit=AdaptiveLimit(True, 2, 5),
        dedup_window=30.0,
        backoff_factor=1.5,
        backoff_jitter=0.0,
    ),
    HttpTarget(
        "https://x",
        2.5,
        7,
        {"X-Team": "billing"},
        ("whsec_a", "whsec_b"),
        True,
        3,
        {"404": "park", "5xx": "retry"},
        "a/b",
        "PUT",
        OAuth2(
            "https://y",
            "id",
            "secret",
            {"scope": "s"},
            True,
            "r",
            "p",
            "kid",
            "iss",
            "sub",
            "aud",
            {"a": "b"},
            "json",
            "X-Token",
            "Token",
            "https://z",
            ("read",),
            "code=c",
            True,
            True,
            True,
            "https://i",
            "customer",
            ("*.a.example",),
            "b.a.example",
            "create_time=1",
        ),
        Certificates("c", "k", "a"),
        {"k": "file:k"},
        Batch(5, 2000, 0.5, True, "${events}", True, True, "body", "item", True, auto_wait=True),
        True,
        ("credentials",),
    ),
    "12",
)
STAMP = Timestamp(seconds=1_700_000_000)
MOMENT = datetime.fromtimestamp(1_700_000_000, UTC)


async def test_every_field_makes_the_round_trip() -> None:
    """Every field makes the round trip, whether it is set or not, and also if it is 0 and that has
    a meaning."""
    async with serving() as (_, client):
        assert await client.admin.update_destination(FULL, create=True) == FULL
        assert await client.admin.get_destination("full") == FULL
        assert await client.admin.update_destination("bare", create=True) == Destination("bare")
        unlimited = Destination(
            "u",
            DeliveryPolicy(
                limit=Limit(),
                retention=Retention(),
                adaptive_limit=AdaptiveLimit(),
                ordered=True,
                dead_letters_kept=True,
            ),
            HttpTarget("http://x"),
        )
        assert await client.admin.create_destination(unlimited) == unlimited
        assert len({FULL, unlimited}) == 2  # they can be hashed
        assert "whsec" not in repr(FULL)


async def test_destinations_are_read_a_hundred_at_a_time() -> None:
    """Missing ones are left out."""
    async with serving() as (broker, client):
        names = [f"d{i:03}" for i in range(120)]
        for name in names:
            broker.admin.destinations[name] = pb.Destination(name=name)
        broker.admin.calls.clear()
        found = await client.admin.get_destinations([*names[:60], "none", *names[60:], "d000"])
        assert sorted(found) == names and found["d007"] == Destination("d007")
        assert len(broker.admin.calls) == 2


LATER_HTTP = [field for field in HTTP_FIELDS["HttpTarget"] if field.level > 4]


@pytest.mark.parametrize("field", LATER_HTTP, ids=lambda field: field.name)
def test_a_later_http_field_makes_the_round_trip(field: Field) -> None:
    """A new field of the table needs no line here, unless it is of a new kind."""

    def value(field: Field) -> object:
        if field.kind in HTTP_FIELDS:
            return convert.CLASSES[field.kind](
                **{inner.name: value(inner) for inner in HTTP_FIELDS[field.kind]}
            )
        return {
            "texts": ("a.b",),
            CHOICE: (field.choices or [""])[-1],
            CHOICES: field.choices,
            COUNT: 3,
            SECONDS: 1.5,
            SWITCH: True,
            TEXT: "x",
            TABLE: {"a": "b"},
        }[field.kind]

    sent = Destination("d", http=HttpTarget(**{field.name: value(field)}))
    assert convert.destination_from_pb(convert.destination_to_pb(sent)) == sent


def test_no_field_of_the_protocol_is_forgotten() -> None:
    """The round trip of FULL sets each field of a destination and of all that it holds, up to those
    of later feature levels."""
    from spillway.client.admin.convert import destination_to_pb

    later = {field.proto for fields in FIELDS.values() for field in fields if field.level > 1} | {
        field.name for field in LATER_HTTP
    }
    out = destination_to_pb(FULL)
    policy = out.policy
    for message in (
        out,
        out.http,
        out.http.oauth2,
        out.http.tls,
        out.http.batch,
        policy,
        policy.backoff,
        policy.limit,
        policy.retention,
        policy.adaptive_limit,
        policy.tenants["acme"],
    ):
        unset = {field.name for field in message.DESCRIPTOR.fields} - {
            field.name for field, _ in message.ListFields()
        }
        # The first excludes a number; see test_auto_concurrency. The other is only written.
        assert unset - {"concurrency_auto", "move_credentials"} <= later


@pytest.mark.parametrize(
    ("kind", "read"),
    [
        (pb.DeadLetter, convert.dead_letter_from_pb),
        (pb.DestinationStats, partial(convert.from_pb, model.DestinationStats, shards_missing=())),
        (pb.ExplainResponse, partial(convert.from_pb, model.Explanation)),
        (pb.Gate, partial(convert.from_pb, model.Gate)),
        (pb.FindMessageResponse, partial(convert.from_pb, model.FoundMessage, id="")),
        (pb.FoundMessage, convert.copy_from_pb),
        (pb.PeekedMessage, convert.peeked_from_pb),
        (pb.StuckQueue, partial(convert.from_pb, model.StuckQueue)),
        (pb.WaitingQueue, partial(convert.from_pb, model.WaitingQueue)),
        (token_pb2.Token, convert.token_from_pb),
    ],
)
def test_a_time_that_is_none_is_the_brokers_fault(
    kind: type[Any], read: Callable[[Any], object]
) -> None:
    """An invalid time in any field of an answer raises InternalError, and not an error that callers
    do not expect."""
    times = [
        field.name for field in kind.DESCRIPTOR.fields if field.message_type is Timestamp.DESCRIPTOR
    ]
    assert times
    for name in times:
        with pytest.raises(InternalError, match="an invalid time"):
            read(kind(**{name: Timestamp(seconds=1 << 60)}))


@pytest.mark.parametrize("answered", [0, 1, 3])
async def test_an_answer_for_other_destinations_is_refused(answered: int) -> None:
    """An answer with more or fewer results than changes is refused, as nobody could tell which
    result belongs to which change."""

    class Broker:
        """Answers as many changes as it likes."""

        async def update(
            self, request: pb.UpdateDestinationsRequest, timeout: float
        ) -> pb.UpdateDestinationsResponse:
            """See `chunked.Calls`."""
            return pb.UpdateDestinationsResponse(
                responses=[pb.UpdateDestinationResponse()] * answered
            )

    with pytest.raises(InternalError, match=f"returned {answered} results for 2 changes"):
        await chunked.update(Broker(), [Destination("a"), Destination("b")], False, {}, 1.0)  # type: ignore[arg-type]


async def test_calls_stay_at_the_node_that_answered() -> None:
    """Calls stay at the node that answered, because another one may not know yet what was changed
    there."""
    async with serving(3) as (cluster, _), Client(cluster.nodes["n3"].address) as client:
        await client.admin.create_destination("d")
        await client.wait_ready()
        await client.admin.get_destination("d")
        assert [d.name async for d in client.admin.list_destinations()] == ["d"]
        assert cluster.admin.nodes_called == ["n3"] * 3
        await cluster.nodes["n3"].stop()
        for _ in range(3):
            await client.admin.get_destination("d")
        await cluster.nodes["n3"].start()
        await client.admin.get_destination("d")
        assert (
            cluster.admin.nodes_called[3:] == cluster.admin.nodes_called[3:4] * 4
            and "n3" not in cluster.admin.nodes_called[3:]
        )


@pytest.mark.parametrize(
    ("policy", "field"),
    [
        ({"ttl": -1}, "ttl"),
        ({"lease_seconds": float("nan")}, "lease_seconds"),
        ({"lease_seconds_max": "1h"}, "lease_seconds_max"),
        ({"backoff_base": -0.5}, "backoff_base"),
        ({"run_messages_max": -1}, "run_messages_max"),
        ({"run_messages_max": 1 << 32}, "run_messages_max"),
        ({"attempts_max": 1.5}, "attempts_max"),
        ({"weight": "x"}, "weight"),
        ({"limit": Limit(burst=-1)}, "limit.burst"),
        ({"retention": Retention(bytes_max=1 << 64)}, "retention.bytes_max"),
        (
            {"tenants": {"a": TenantPolicy(limit=Limit(leases_max=-1))}},
            'tenants["a"].limit.leases_max',
        ),
        (
            {"tenants": {"a": TenantPolicy(retention=Retention(age_max=-1))}},
            'tenants["a"].retention.age_max',
        ),
        ({"adaptive_limit": AdaptiveLimit(floor=-1)}, "adaptive_limit.floor"),
    ],
)
async def test_what_the_protocol_cannot_carry_is_refused_by_name(
    policy: dict[str, Any], field: str
) -> None:
    """A value that the protocol cannot carry is refused before anything is sent, and the error
    names its field."""
    async with serving() as (cluster, client):
        with pytest.raises(InvalidArgument) as error:
            await client.admin.update_destination(
                Destination("d", DeliveryPolicy(**policy)), create=True
            )
        assert error.value.field == f"destination.policy.{field}" and not cluster.admin.calls


async def test_refusals_name_fields_as_python_does() -> None:
    """Errors name fields as they are called in Python, and not as in the protocol."""
    async with serving() as (cluster, client):
        cluster.admin.check = lambda _: "destination.policy.backoff.cap: it is too long"
        with pytest.raises(InvalidArgument) as error:
            await client.admin.update_destination("d", create=True)
        assert str(error.value) == "destination.policy.backoff_cap: it is too long"
    for given, expected in (
        ("destination.policy.lease_duration", "destination.policy.lease_seconds"),
        ("route.targets[3].over_budget", "route.targets[3].skip_over_budget"),
        ("destination.policy.limit.burst", "destination.policy.limit.burst"),
        ("", ""),
        ("tenant", "tenant"),
    ):
        assert python_field(given) == expected


async def test_all_counts_are_read() -> None:
    """Every number in the protocol's statistics has a field in Python."""
    async with serving() as (cluster, client):
        numbers = [f for f in pb.DestinationStats.DESCRIPTOR.fields if f.message_type is None]
        cluster.admin.stats.stats.CopyFrom(
            pb.DestinationStats(
                **{f.name: i + 2 for i, f in enumerate(numbers) if f.name != "paused"},
                paused=True,
                oldest_enqueue_time=STAMP,
                parked_until_time=STAMP,
            )
        )
        cluster.admin.stats.shards_missing.extend([2, 3])
        found = await client.admin.destination_stats("d")
        for i, field in enumerate(numbers):
            if field.name not in ("paused", "messages"):
                assert getattr(found, field.name) == i + 2, field.name
        assert found.paused and found.oldest_enqueue_time == found.parked_until_time == MOMENT
        assert found.shards_missing == (2, 3)


async def test_routes_are_created_changed_listed_and_deleted() -> None:
    """Every field of a route makes the round trip. A route that is missing, invalid or was changed
    meanwhile gives its own error."""
    async with serving() as (_, client):
        admin = client.admin
        route = Route(
            "s", (RouteTarget("a"), RouteTarget("b", 'headers["kind"] == "order"', True)), "1"
        )
        assert await admin.create_route(route) == route
        assert await admin.get_route("s") == route
        for source in ("r", "q"):
            await admin.update_route(Route(source, (RouteTarget("a"),)), create=True)
        assert [r.source async for r in admin.list_routes()] == ["q", "r", "s"]
        await admin.delete_route("s", etag="1")
        with pytest.raises(RouteNotFound):
            await admin.get_route("s")
        with pytest.raises(RouteNotFound):
            await admin.delete_route("s")
        with pytest.raises(RouteNotFound):
            await admin.update_route(Route("s", ()))
        with pytest.raises(AlreadyExists):
            await admin.create_route(Route("q", ()))
        with pytest.raises(Conflict):
            await admin.delete_route("q", etag="old")
        with pytest.raises(Conflict):
            await admin.update_route(Route("q", (), "old"))
        with pytest.raises(InvalidArgument) as error:
            await admin.create_route(Route("new", (RouteTarget("a", "wrong"),)))
        assert error.value.field == "route.targets[0].filter"


async def test_gates_close_and_open() -> None:
    """A destination and single tenants can be paused until they are resumed, and parked for a
    time."""
    async with serving() as (cluster, client):
        admin = client.admin
        await admin.pause("d", reason="maintenance")
        await admin.park("d", "", seconds=90.25)
        await admin.park("d", "t", seconds=60, reason="too loud")
        assert [g async for g in admin.list_gates("d")] == [
            Gate("", GateCause.PARKED, datetime.fromtimestamp(90, UTC), 0, ""),
            Gate(None, GateCause.PAUSED, None, 0, "maintenance"),
            Gate("t", GateCause.PARKED, datetime.fromtimestamp(60, UTC), 0, "too loud"),
        ]
        parked = next(c for c in cluster.admin.calls if isinstance(c, pb.ParkDeliveryRequest))
        assert parked.HasField("tenant") and (parked.duration.seconds, parked.duration.nanos) == (
            90,
            250_000_000,
        )
        await admin.unpark("d", "t")
        await admin.unpark("d", "")
        await admin.resume("d")
        assert not [g async for g in admin.list_gates("d")]
        cluster.admin.gates["*"] = pb.Gate(cause=99, step=4, until_time=STAMP)  # type: ignore[arg-type]
        assert [g async for g in admin.list_gates("d")] == [
            Gate(None, GateCause.UNKNOWN, MOMENT, 4, "")
        ]
        with pytest.raises(InvalidArgument):
            await admin.park("d", seconds=-1)


async def test_looking_and_purging() -> None:
    """Explaining, peeking, purging and listing the top tenants send what was asked, and return the
    whole answer."""
    async with serving() as (cluster, client):
        admin, state = client.admin, cluster.admin
        state.explanation = pb.ExplainResponse(
            sentence="It is parked.", cause=pb.STALL_CAUSE_PARKED, until_time=STAMP, messages=5
        )
        assert await admin.explain("d", "t", "k") == Explanation(
            "It is parked.", StallCause.PARKED, MOMENT, 5, None
        )
        state.explanation = pb.ExplainResponse(cause=1000, drain_time=STAMP)  # type: ignore[arg-type]
        found = await admin.explain("d")
        assert (found.cause, found.drain_time) == (StallCause.UNKNOWN, MOMENT)
        assert not state.calls[-1].HasField("tenant") and state.calls[-2].key == "k"
        state.peeked = pb.PeekMessagesResponse(
            messages=[
                pb.PeekedMessage(
                    sequence=9,
                    enqueue_time=STAMP,
                    expire_time=STAMP,
                    attempts=2,
                    leased=True,
                    message=m.Message(id="i", headers={"a": "b"}, payload=b"p"),
                )
            ],
            count=7,
        )
        assert await admin.peek("d", "", "k", 3) == (
            (PeekedMessage(9, MOMENT, None, MOMENT, 2, True, "i", {"a": "b"}, b"p"),),
            7,
        )
        assert state.calls[-1].limit == 3
        assert (
            await admin.purge("d", "t", "k", dry_run=True) == (3, 2)
            and state.calls[-1].validate_only
        )
        assert (
            await admin.purge("d", whole_destination=True) == (3, 2)
            and not state.calls[-1].validate_only
        )
        assert (
            await admin.purge_dead_letters("d", "t", dry_run=True) == 1
            and await admin.purge_dead_letters("d", whole_destination=True) == 1
        )
        state.top = pb.ListTopTenantsResponse(
            tenants=[pb.TenantStats(tenant="t", messages=2, message_bytes=5)], shards_missing=[4]
        )
        assert await admin.top_tenants("d", 5) == ((TenantStats("t", 2, 5),), (4,))
        for call in (
            admin.purge("d", key="k"),
            admin.explain("d", key="k"),
            admin.top_tenants("d", 0),
            admin.peek("d", "", "", -1),
        ):
            with pytest.raises(InvalidArgument):
                await call


async def test_a_message_is_found_by_its_receipt() -> None:
    """The result has every field of the answer. Codes of later brokers become UNKNOWN, and the
    error of earlier ones says to upgrade them."""
    async with serving() as (cluster, client):
        admin, state = client.admin, cluster.admin
        state.found = pb.FindMessageResponse(
            sentence="s",
            remedy="r",
            fate=pb.MESSAGE_FATE_GONE,
            targets=["a"],
            ways_out=[pb.WayOut(kind=pb.WAY_OUT_KIND_PURGED, messages=2), pb.WayOut(kind=99)],
        )  # type: ignore[arg-type]
        found = await admin.find_message("d", Receipt(17, 5, True), "t", "k")
        assert found == FoundMessage(
            "s",
            MessageFate.GONE,
            "r",
            None,
            None,
            "",
            None,
            0,
            targets=("a",),
            ways_out=(WayOut(WayOutKind.PURGED, 2), WayOut(WayOutKind.UNKNOWN, 0)),
        )
        assert state.calls[-1] == pb.FindMessageRequest(
            destination="d", tenant="t", key="k", shard=17, sequence=5, duplicate=True
        )
        state.found = pb.FindMessageResponse(
            fate=pb.MESSAGE_FATE_LEASED,
            tenant="t",
            key="",
            message_id="i",
            enqueue_time=STAMP,
            attempts=2,
            ahead=3,
            ahead_incomplete=True,
            consumer="c",
            lease_end_time=STAMP,
            dead_time=STAMP,
            reason="no",
            deliver_time=STAMP,
            explanation=pb.ExplainResponse(sentence="e"),
        )
        found = await admin.find_message("d", Receipt(17, 5))
        assert found == FoundMessage(
            "",
            MessageFate.LEASED,
            "",
            "t",
            "",
            "i",
            MOMENT,
            2,
            3,
            True,
            MOMENT,
            Explanation("e", StallCause.UNKNOWN, None, 0, None),
            "c",
            MOMENT,
            MOMENT,
            "no",
        )
        for call in (
            admin.find_message("d", Receipt(-1, 5)),
            admin.find_message("d", Receipt(1, 5), key="k"),
        ):
            with pytest.raises(InvalidArgument):
                await call


def progress(redriven: int, done: bool = False) -> pb.RedriveDeadLettersResponse:
    """Returns one answer of a redrive."""
    return pb.RedriveDeadLettersResponse(redriven=redriven, done=done)


async def test_a_redrive_says_how_far_it_is() -> None:
    """A redrive reports its progress, and sends the limits that it was given."""
    async with serving() as (cluster, client):
        cluster.admin.redrives = [([progress(2), progress(3), progress(3, True)], None)]
        got = [
            p async for p in client.admin.redrive_dead_letters("d", "t", "k", messages_per_second=7)
        ]
        assert got == [(2, False), (3, False), RedriveProgress(3, True)]
        request = cluster.admin.calls[-1]
        assert (request.tenant, request.key, request.messages_per_second) == ("t", "k", 7)
        cluster.admin.redrives = [([progress(9, True)], None)]
        assert [p async for p in client.admin.redrive_dead_letters("d", dry_run=True)] == [
            (9, True)
        ]
        assert cluster.admin.calls[-1].validate_only


@pytest.mark.parametrize(
    ("details", "repeated"),
    [
        ("the meta group has no quorum; the outcome is unknown", False),  # not prose
        ("Socket closed", False),
        ("the meta group has no leader", True),  # not prose
    ],
)
async def test_a_call_that_makes_a_secret_is_repeated_only_if_it_had_no_effect(
    monkeypatch: pytest.MonkeyPatch, details: str, repeated: bool
) -> None:
    calls: list[str] = []

    async def fail_at_first(_: Any, request: Any, context: Any) -> Any:
        calls.append(name := request.DESCRIPTOR.name)
        if calls.count(name) == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, details)
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "the second attempt")

    for method in ("CreateToken", "CreateWriteKey", "CreatePortalLink", "CreateEndpoint"):
        monkeypatch.setattr(FakeAdmin, method, fail_at_first)
    async with serving(2) as (_, client):
        for create in (
            partial(client.admin.create_token, "worker", []),
            partial(client.admin.create_write_key, "events", "acme"),
            partial(client.admin.create_portal_link, "acme"),
            partial(client.admin.create_endpoint, "events", "acme", "hooks", Subscription()),
        ):
            with pytest.raises(PermissionDenied if repeated else OutcomeUnknown):
                await create()
    assert len(calls) == (8 if repeated else 4)


@pytest.mark.slow
async def test_a_call_that_makes_a_secret_is_repeated_if_it_reached_no_node() -> None:
    (port,) = free_ports(1)
    async with Client(f"127.0.0.1:{port}") as client:
        with pytest.raises(Unavailable):
            await client.admin.create_portal_link("acme", timeout=1)


async def test_a_redrive_goes_on_at_another_node() -> None:
    """When a redrive goes on at another node, its count goes on, too. The second node finds only
    what the first one has left."""
    async with serving(2) as (cluster, client):
        gone = grpc.StatusCode.UNAVAILABLE
        cluster.admin.redrives = [
            ([progress(5)], gone),
            ([], gone),
            ([progress(2)], None),
            ([progress(1), progress(4, True)], None),
        ]
        got = [p async for p in client.admin.redrive_dead_letters("d")]
        assert got == [(5, False), (7, False), (8, False), (11, True)]
        assert {"n1", "n2"} <= set(cluster.admin.nodes_called)
        # The first node had put back the last one, and could not say so.
        cluster.admin.redrives = [([progress(5)], gone), ([], grpc.StatusCode.NOT_FOUND)]
        assert [p async for p in client.admin.redrive_dead_letters("d")] == [(5, False), (5, True)]


async def test_a_redrive_leaves_a_node_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A redrive leaves a node that hangs, although the connection stays open. It waits for a node
    that just has nothing to report yet."""
    monkeypatch.setattr(admin_module, "SILENCE_SECONDS_MAX", 0.05)
    monkeypatch.setattr(admin_module, "QUESTION_SECONDS_MAX", 0.2)
    async with serving(2) as (cluster, client):
        for node in cluster.nodes.values():
            node.patience = 0.3
        cluster.admin.redrives = [([progress(5), progress(6)], None), ([progress(7, True)], None)]
        got = []
        async for one in client.admin.redrive_dead_letters("d"):
            got.append(one)
            if one.redriven == 5:
                cluster.nodes[cluster.admin.nodes_called[0]].answers.clear()
        assert got == [(5, False), (12, True)] and len({*cluster.admin.nodes_called}) == 2
        for node in cluster.nodes.values():
            node.answers.set()
        cluster.admin.redrives = [([progress(1), progress(2, True)], None)]
        assert [p async for p in client.admin.redrive_dead_letters("d")] == [(1, False), (2, True)]
        assert len(cluster.admin.nodes_called) == 3


async def test_a_redrive_that_cannot_be_done_raises() -> None:
    """A redrive raises at once if the caller made a mistake, and after its timeout if the cluster
    is unavailable."""
    async with serving() as (cluster, client):
        admin = client.admin
        cluster.admin.redrives = [([], grpc.StatusCode.NOT_FOUND)]
        with pytest.raises(DestinationNotFound):
            await anext(admin.redrive_dead_letters("d"))
        cluster.admin.redrives = [([], grpc.StatusCode.UNAVAILABLE)]
        with pytest.raises(Unavailable):
            await anext(admin.redrive_dead_letters("d", timeout=0.1))
        with pytest.raises(InvalidArgument):
            await anext(admin.redrive_dead_letters("d", messages_per_second=0))
        with pytest.raises(InvalidArgument):
            await anext(admin.redrive_dead_letters("d", key="k"))


async def test_closing_a_redrive_stops_it() -> None:
    """When a redrive is closed, its call ends at the broker, too."""
    async with serving() as (cluster, client):
        cluster.admin.redrives = [([progress(n) for n in range(100_000)], None)]
        steps = client.admin.redrive_dead_letters("d")
        assert await anext(steps) == (0, False)
        await steps.aclose()  # type: ignore[attr-defined]
        await until(lambda: cluster.admin.redrives_cancelled)
        assert len(cluster.admin.calls) == 1


async def test_the_same_for_threads() -> None:
    """In the client for threads, lists are complete, and a redrive is an iterator that can be left
    early."""
    async with serving(2) as (cluster, _):
        cluster.admin.redrives = [([progress(2), progress(3, True)], None)]
        cluster.admin.peeked.count = 3

        def work() -> None:
            with sync.Client(cluster.addresses) as client:
                admin = client.admin
                assert admin.update_destination(FULL, create=True) == admin.get_destination("full")
                assert admin.create_route(Route("s", (RouteTarget("a"),))) == admin.get_route("s")
                admin.update_route(Route("r", (RouteTarget("a"),)), create=True)
                assert [r.source for r in admin.list_routes()] == ["r", "s"]
                admin.delete_route("s")
                admin.pause("d")
                admin.park("d", "t", seconds=1)
                assert len(admin.list_gates("d")) == 2
                admin.resume("d")
                admin.unpark("d", "t")
                assert (
                    admin.explain("d").cause is StallCause.NONE
                    and admin.peek("d", "t", "k").total == 3
                )
                assert (
                    admin.purge("d", whole_destination=True).messages == 3
                    and admin.top_tenants("d").tenants == ()
                )
                assert list(admin.redrive_dead_letters("d")) == [
                    (2, False),
                    (3, True),
                ]
                for step in admin.redrive_dead_letters("d"):
                    assert not step.done
                    break
                assert admin.purge_dead_letters("d", whole_destination=True) == 1

        await asyncio.to_thread(work)


async def test_nodes_that_know_no_scrubs_give_no_lease() -> None:
    """An archiver that is upgraded before the nodes goes on archiving."""
    async with serving(2) as (_, client):
        response = await client.admin.record_scrub(archives_pb2.RecordScrubRequest(), 10)
        assert response == archives_pb2.RecordScrubResponse()


def test_a_call_has_no_more_secrets_than_a_node_can_seal_in_time() -> None:
    """Tenants without secrets still go a thousand at a time."""
    from spillway.client import Endpoint, Tenant
    from spillway.client.admin.tenants import _in_calls

    for headers, sizes in ((0, [1000, 100]), (4, [250, 250, 250, 250, 100])):
        http = Endpoint("https://a.example/", {f"H{i}": "x" for i in range(headers)})
        assert [
            len(some) for some in _in_calls(Tenant(f"t{i}", http) for i in range(1100))
        ] == sizes

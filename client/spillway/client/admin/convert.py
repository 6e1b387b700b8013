"""Translates destinations, routes and other values of admin calls between Python and the protocol.

Policies and HTTP targets are translated field by field, as the tables in FIELDS describe them. Most
reports are translated by `from_pb`, which follows the type hints of the Python class.

`*_to_pb` raises InvalidArgument, which names the field, for values that the protocol cannot carry.
The broker checks their ranges. `*_from_pb` raises InternalError if the broker sends a time that
does not exist. A value of an enumeration that only later brokers know is no error: it becomes a
default, or its number as text.
"""

from __future__ import annotations

import enum
import json
import re
from collections.abc import Callable, Iterable, Mapping, MutableSequence
from datetime import UTC, datetime
from functools import cache, partial
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from spillway.client.endpoints import CLASSES as HTTP_CLASSES
from spillway.client.endpoints import Endpoint
from spillway.client.errors import InternalError, InvalidArgument, texts, wrong_type
from spillway.client.model import (
    Attempt,
    DeadLetter,
    Destination,
    DestinationReport,
    DestinationsReport,
    DestinationStats,
    Failure,
    FailureKind,
    History,
    HistoryPoint,
    MessageCopy,
    PeekedMessage,
    Replayed,
    Route,
    RouteTarget,
    Subscription,
    SyncCounts,
    Tenant,
    Token,
    TokenScope,
    UnmappedCount,
    Verdict,
)
from spillway.client.policy import CLASSES as POLICY_CLASSES
from spillway.client.policy import NackPolicy
from spillway.contract import policy as kinds
from spillway.contract.http.customers import ECHO
from spillway.contract.http.fields import FIELDS as HTTP_FIELDS
from spillway.contract.http.guard import GUARDS, add_guard, new_fields
from spillway.contract.policy import COUNT_MAX, Field, given, put
from spillway.contract.reasons import is_throttling
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import counts_pb2, history_pb2, http_pb2, syncs_pb2, token_pb2
from spillway.v1.queue_service_pb2 import Outcome

ACTIONS = {
    token_pb2.TOKEN_ACTION_PRODUCE: "produce",
    token_pb2.TOKEN_ACTION_LEASE: "lease",
    token_pb2.TOKEN_ACTION_ADMIN: "admin",
    token_pb2.TOKEN_ACTION_READ: "read",
    token_pb2.TOKEN_ACTION_MANAGE: "manage",
    token_pb2.TOKEN_ACTION_RESEND: "resend",
    token_pb2.TOKEN_ACTION_ISSUE: "issue",
}
FIELDS, CLASSES = kinds.FIELDS | HTTP_FIELDS, POLICY_CLASSES | HTTP_CLASSES
DURATION_SECONDS_MAX = 315_576_000_000  # google.protobuf.Duration allows no more

_NACK_POLICIES = frozenset(policy.value for policy in NackPolicy)  # later brokers may have others
_OUTCOMES = {
    name.removeprefix("STATUS_OUTCOME_").lower(): number
    for name, number in pb.StatusOutcome.items()
    if number
}
_OUTCOME_NAMES = {number: name for name, number in _OUTCOMES.items()}

# Names in the protocol -> names in Python, where they differ.
_NAMES = {
    "over_budget": "skip_over_budget",
    **{field.proto: field.name for field in FIELDS["DeliveryPolicy"]},
}
# The fields of a policy that nodes of 0.8.0 do not know.
_NEWER_FIELDS = [field for field in FIELDS["DeliveryPolicy"] if field.level > 8]


def python_field(field: str) -> str:
    """Translates the path of a field in a request (`destination.policy.backoff.cap`) to Python
    (`destination.policy.backoff_cap`)."""
    parts = re.fullmatch(r"(destination\.policy\.|route\.targets\[\d+\]\.)(.+)", field)
    return field if parts is None else parts[1] + _NAMES.get(parts[2], parts[2])


# Single values


def duration(field: str, seconds: float) -> Duration:
    """Translates seconds. Raises InvalidArgument if they are negative or too many."""
    if not isinstance(seconds, int | float):
        raise InvalidArgument(field, f"{seconds!r} is not a number of seconds")
    if not 0 <= seconds <= DURATION_SECONDS_MAX:  # this refuses NaN, too
        raise InvalidArgument(
            field, f"{seconds} s is negative" if seconds < 0 else f"{seconds} s is too long"
        )
    out = Duration()
    out.FromMicroseconds(round(seconds * 1e6))
    return out


def count(field: str, value: int | None, bits: int = 32) -> int:
    """Translates a whole number of up to `bits` bits; None becomes 0. Raises InvalidArgument if it
    is negative or too large."""
    if value is None:
        return 0
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidArgument(field, f"{value!r} is not a whole number")
    if not 0 <= value < 1 << bits:
        raise InvalidArgument(
            field, f"{value} is negative" if value < 0 else f"{value} is too large"
        )
    return value


def _number(field: str, value: float | None) -> float:
    if value is None:
        return 0.0
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise InvalidArgument(field, f"{value!r} is not a number")
    return float(value)


def moment(stamp: Timestamp) -> datetime:
    """Translates a moment to a datetime in UTC. Raises InternalError if there is no such time."""
    try:
        return stamp.ToDatetime(UTC)
    except ValueError, OverflowError:
        raise InternalError(
            f"the broker sent an invalid time: {stamp.seconds} s since 1970"
        ) from None


def set_times(request: Any, since: datetime | None, until: datetime | None) -> None:
    """Sets `start_time` and `end_time` of a request. Raises InvalidArgument."""
    for field, time, stamp in (
        ("since", since, request.start_time),
        ("until", until, request.end_time),
    ):
        if time is not None:
            if not isinstance(time, datetime) or time.tzinfo is None:
                raise wrong_type(field, time, "an aware datetime")
            stamp.FromDatetime(time)
    if since is not None and until is not None and until <= since:
        raise InvalidArgument("until", "must be later than since")


def _moment_of(message: Any, name: str) -> datetime | None:
    return moment(getattr(message, name)) if message.HasField(name) else None


def _seconds_of(message: Any, name: str) -> float | None:
    return _seconds(getattr(message, name)) if message.HasField(name) else None


def _seconds(value: Duration) -> float:
    return float(value.seconds + value.nanos / 1e9)


def member[E: enum.Enum](kind: type[E], value: int) -> E:
    """Translates a value of an enumeration. Values that only later brokers know become the one for
    0."""
    try:
        return kind(value)
    except ValueError:
        return kind(0)


# Destinations


def destination_to_pb(destination: Destination | str) -> pb.Destination:
    """Translates a destination, or the name of one, for CreateDestination and UpdateDestination."""
    if isinstance(destination, str):
        return pb.Destination(name=destination)
    out = pb.Destination(name=destination.name, etag=destination.etag)
    out.move_credentials = destination.move_credentials
    _fields_to_pb("destination.policy", "DeliveryPolicy", destination.policy, out.policy)
    if destination.http is not None:
        _fields_to_pb("destination.http", "HttpTarget", destination.http, out.http)
    return out


def ignored(sent: pb.Destination, stored: pb.Destination) -> list[str]:
    """Returns warnings about fields that are missing in what was stored, because the node is too
    old to know them. New HTTP fields need none, as their guard makes such a node refuse them."""
    fields = [
        f"policy.{field.name}"
        for field in _NEWER_FIELDS
        if field.proto in given(sent.policy) and field.proto not in given(stored.policy)
    ]
    fields += [
        f'policy.needs["{part}"].host'
        for part, need in sorted(sent.policy.needs.items())
        if need.host and part in stored.policy.needs and not stored.policy.needs[part].host
    ]
    return [
        f"destination.{field}: the node is too old to support this field, and ignored it; upgrade "
        "every node, then apply the destination again"
        for field in fields
    ]


def _fields_to_pb(path: str, kind: str, values: Any, out: Any) -> None:
    """Writes a policy, an HTTP target or a part of one into its message. Raises InvalidArgument
    naming the field."""
    if kind not in ("DeliveryPolicy", "TenantPolicy"):
        # The part must be present even if it is empty. An empty limit means "unlimited", and
        # overrides the limit that a tenant would otherwise get.
        out.SetInParent()
    for field in FIELDS[kind]:
        value, where = getattr(values, field.name), f"{path}.{field.name}"
        if value is None:
            continue
        if field.kind in kinds.ENTRIES:
            for key, own in value.items():
                _fields_to_pb(
                    f'{where}["{key}"]',
                    kinds.ENTRIES[field.kind],
                    own,
                    getattr(out, field.name)[key],
                )
        elif field.kind in kinds.ITEMS:
            item_kind = kinds.ITEMS[field.kind]
            for i, item in enumerate(value):
                if not isinstance(item, CLASSES[item_kind]):
                    raise wrong_type(f"{where}[{i}]", item, f"a {item_kind}")
                _fields_to_pb(f"{where}[{i}]", item_kind, item, getattr(out, field.name).add())
        elif field.kind in FIELDS:
            _fields_to_pb(where, field.kind, value, getattr(out, field.name))
        elif field.kind == kinds.COUNT_OR_AUTO and value == "auto":
            out.concurrency_auto = True
        else:
            try:
                put(out, field, _value_to_pb(where, field, value))
            except TypeError, UnicodeError:  # their texts may repeat a secret
                raise InvalidArgument(
                    where, "has the wrong type, or text that UTF-8 cannot encode"
                ) from None
    if kind in ("HttpTarget", "Endpoint"):
        # The guard makes older versions refuse a target whose newer fields they would ignore.
        add_guard(out, new_fields(out))


def _value_to_pb(path: str, field: Field, value: Any) -> Any:
    if field.kind == kinds.COUNT_OR_AUTO and isinstance(value, str):
        raise InvalidArgument(path, f'{value!r} is not a whole number or "auto"')
    if field.kind in (kinds.COUNT, kinds.COUNT_OR_AUTO, kinds.BYTES):
        return count(path, value, 32 if field.most <= COUNT_MAX else 64)
    if field.kind == kinds.NUMBER:
        return _number(path, value)
    if field.kind == kinds.SECONDS:
        return duration(path, value)
    if field.kind == kinds.TEXTS and isinstance(value, str):  # each letter would become an entry
        raise InvalidArgument(path, "must be a list of strings, not a single string")
    if field.kind == kinds.CHOICE and value == field.default:
        return ""  # unset, as nodes store the default
    if field.kind == kinds.STATUSES:
        for status, outcome in value.items():
            if outcome not in field.choices:
                raise InvalidArgument(
                    f'{path}["{status}"]', f"{outcome!r} is not one of {', '.join(field.choices)}"
                )
        return {status: _OUTCOMES[outcome] for status, outcome in value.items()}
    return value.value if field.kind == kinds.NACK_POLICY else value


def destination_from_pb(found: pb.Destination, warnings: Iterable[str] = ()) -> Destination:
    """Translates a destination."""
    http = _fields_from_pb("HttpTarget", found.http) if found.HasField("http") else None
    return Destination(
        found.name,
        _fields_from_pb("DeliveryPolicy", found.policy),
        http,
        found.etag,
        tuple(warnings),
    )


def verdict_from_pb(found: pb.DefinitionVerdict) -> Verdict:
    """Translates the verdict on a definition that would be stored."""
    return Verdict(
        tuple(found.warnings),
        _fields_from_pb("HttpTarget", found.http) if found.HasField("http") else None,
        found.dedup_window.ToMilliseconds() / 1000 or None,
    )


def _fields_from_pb(kind: str, message: Any) -> Any:
    """Builds a policy, an HTTP target or a part of one from its protobuf message. What the message
    does not say keeps the default of the class."""
    found = given(message)
    if found.get("concurrency_auto"):
        found["concurrency_max"] = "auto"
    return CLASSES[kind](
        **{
            field.name: _value_from_pb(field, found[field.proto])
            for field in FIELDS[kind]
            if field.proto in found
        }
    )


def _value_from_pb(field: Field, value: Any) -> Any:
    if field.kind == kinds.SECONDS:
        return _seconds(value)
    if field.kind == kinds.SWITCH:
        return value if isinstance(value, bool) else value == 1
    if field.kind == kinds.NACK_POLICY:
        return NackPolicy(value) if value in _NACK_POLICIES else None
    if field.kind in kinds.ENTRIES:
        return {
            key: _fields_from_pb(kinds.ENTRIES[field.kind], own)
            for key, own in sorted(value.items())
        }
    if field.kind in kinds.ITEMS:
        return tuple(_fields_from_pb(kinds.ITEMS[field.kind], item) for item in value)
    if field.kind == kinds.STATUSES:
        return {
            status: _OUTCOME_NAMES.get(outcome, str(outcome))
            for status, outcome in sorted(value.items())
        }
    if field.kind in (kinds.TEXTS, kinds.CHOICES, kinds.TABLE):
        return (
            {name: item for name, item in value.items() if name not in (*GUARDS, ECHO)}
            if field.kind == kinds.TABLE
            else tuple(value)
        )
    return _fields_from_pb(field.kind, value) if field.kind in FIELDS else value


# Endpoints and tenants


def endpoint_from_pb(found: http_pb2.Endpoint) -> Endpoint:
    """Translates a tenant's endpoint."""
    endpoint: Endpoint = _fields_from_pb("Endpoint", found)
    return endpoint


def tenant_to_pb(path: str, tenant: Tenant) -> pb.Tenant:
    """Translates the settings of a tenant."""
    if not isinstance(tenant, Tenant):
        raise wrong_type(path, tenant, "a Tenant")
    try:
        out = pb.Tenant(
            name=tenant.name, disabled=tenant.disabled, filter=tenant.filter, etag=tenant.etag
        )
    except TypeError, UnicodeError:
        raise InvalidArgument(
            path, "name, filter and etag must be text that UTF-8 can encode, and disabled a bool"
        ) from None
    out.must_not_exist = bool(tenant.must_not_exist)
    _names_to_pb(f"{path}.events", tenant.events, out.events)
    _names_to_pb(f"{path}.consent_categories", tenant.consent_categories, out.consent_categories)
    if tenant.http is not None:
        _fields_to_pb(f"{path}.http", "Endpoint", tenant.http, out.http)
    if tenant.policy is not None:
        _fields_to_pb(f"{path}.policy", "TenantPolicy", tenant.policy, out.policy)
    if not isinstance(tenant.subscriptions, Mapping):
        raise wrong_type(
            f"{path}.subscriptions", tenant.subscriptions, "a dict of Subscriptions by target"
        )
    for target, subscription in tenant.subscriptions.items():
        _subscription_to_pb(
            f"{path}.subscriptions[{json.dumps(str(target), ensure_ascii=False)}]",
            target,
            subscription,
            out,
        )
    return out


def _names_to_pb(path: str, names: object, out: MutableSequence[str]) -> None:
    try:
        out.extend(texts(path, names))
    except UnicodeError:
        raise InvalidArgument(path, "must be strings that UTF-8 can encode") from None


def _subscription_to_pb(path: str, target: str, subscription: Subscription, out: pb.Tenant) -> None:
    if not isinstance(subscription, Subscription):
        raise wrong_type(path, subscription, "a Subscription")
    try:
        encoded = out.subscriptions[target]
        encoded.filter, encoded.disabled = subscription.filter, subscription.disabled
        encoded.etag, encoded.must_not_exist = subscription.etag, subscription.must_not_exist
        encoded.keep_disabled = subscription.keep_disabled
    except TypeError, ValueError:
        raise InvalidArgument(
            path, "target, filter and etag must be text that UTF-8 can encode, and disabled a bool"
        ) from None
    _names_to_pb(f"{path}.events", subscription.events, encoded.events)
    if subscription.http is not None:
        if not isinstance(subscription.http, Endpoint):
            raise wrong_type(f"{path}.http", subscription.http, "an Endpoint")
        _fields_to_pb(f"{path}.http", "Endpoint", subscription.http, encoded.http)


def tenant_from_pb(found: pb.Tenant) -> Tenant:
    """Translates the settings of a tenant."""
    subscriptions = {
        target: Subscription(
            subscription.filter,
            subscription.disabled,
            endpoint_from_pb(subscription.http) if subscription.HasField("http") else None,
            tuple(subscription.events),
            tuple(subscription.event_patterns),
        )
        for target, subscription in sorted(found.subscriptions.items())
    }
    return Tenant(
        found.name,
        endpoint_from_pb(found.http) if found.HasField("http") else None,
        _fields_from_pb("TenantPolicy", found.policy) if found.HasField("policy") else None,
        found.disabled,
        found.filter,
        subscriptions=subscriptions,
        etag=found.etag,
        disabled_time=_moment_of(found, "disabled_time"),
        disabled_reason=found.disabled_reason,
        events=tuple(found.events),
        event_patterns=tuple(found.event_patterns),
        consent_categories=tuple(found.consent_categories),
    )


def replayed_from_pb(response: history_pb2.ReplayMessagesResponse) -> Replayed:
    """Converts the result of a replay."""
    replayed = Replayed(response.messages)
    replayed.oldest_time, replayed.evicted_time = (
        _moment_of(response, "oldest_time"),
        _moment_of(response, "evicted_time"),
    )
    return replayed


def attempt_from_pb(one: history_pb2.Attempt) -> Attempt:
    """Translates an attempt."""
    outcome = (
        Outcome.Name(one.outcome).removeprefix("OUTCOME_").lower()
        if one.outcome in Outcome.values()
        else str(one.outcome)
    )
    start = Timestamp(seconds=one.start_unix_ms // 1000, nanos=one.start_unix_ms % 1000 * 1_000_000)
    return Attempt(
        moment(start),
        one.duration_ms / 1000,
        one.status or None,
        outcome,
        one.answer,
        one.key,
        one.message_id or f"{one.shard}-{one.sequence}",
        one.shard,
        one.sequence,
        one.messages,
        one.failed,
        one.tenant,
        one.not_sent,
        _sync_from_pb(one.sync) if one.HasField("sync") else None,
    )


def _sync_from_pb(report: syncs_pb2.SyncReport) -> SyncCounts:
    return from_pb(
        SyncCounts,
        report.counts,
        unmapped=tuple(from_pb(UnmappedCount, one) for one in report.unmapped),
        unmapped_since_reload=tuple(
            from_pb(UnmappedCount, one) for one in report.unmapped_since_reload
        ),
        layout=report.layout,
    )


def history_from_pb(response: counts_pb2.GetHistoryResponse) -> History:
    """Returns the history of the last hour or day."""
    *points, total = [
        from_pb(
            HistoryPoint,
            point,
            latency_mean=point.latency_mean_ms / 1000,
            latency_max=point.latency_max_ms / 1000,
        )
        for point in (*response.points, response.total)
    ]
    return from_pb(
        History, response, step=float(response.step_seconds), points=tuple(points), total=total
    )


# Routes


def route_to_pb(route: Route) -> pb.Route:
    """Translates a route for CreateRoute and UpdateRoute."""
    window = None if route.dedup_window is None else duration("dedup_window", route.dedup_window)
    return pb.Route(
        source=route.source,
        etag=route.etag,
        dedup_window=window,
        targets=[
            pb.RouteTarget(
                destination=target.destination,
                filter=target.filter,
                by_subscription=target.by_subscription,
                over_budget=pb.OVER_BUDGET_SKIP
                if target.skip_over_budget
                else pb.OVER_BUDGET_REFUSE,
            )
            for target in route.targets
        ],
    )


def route_from_pb(found: pb.Route) -> Route:
    """Translates a route."""
    return Route(
        found.source,
        tuple(
            RouteTarget(
                target.destination,
                target.filter,
                target.over_budget == pb.OVER_BUDGET_SKIP
                if target.over_budget
                else target.by_subscription,
                target.by_subscription,
            )
            for target in found.targets
        ),
        found.etag,
        _seconds_of(found, "dedup_window"),
    )


# Tokens


def token_from_pb(token: token_pb2.Token) -> Token:
    """Translates a token."""
    scopes = tuple(
        TokenScope(ACTIONS.get(s.action, str(s.action)), s.destinations, s.tenants)
        for s in token.scopes
    )
    limits = token.limits
    return Token(
        token.token_id,
        token.name,
        scopes,
        moment(token.create_time),
        _moment_of(token, "expire_time"),
        limits.streams_max,
        limits.messages_per_second,
        limits.bytes_in_flight_max,
    )


def scope_to_pb(scope: TokenScope) -> token_pb2.TokenScope:
    """Translates a scope of a token. Raises InvalidArgument for an unknown action and for an empty
    pattern of destinations."""
    action = next((number for number, name in ACTIONS.items() if name == scope.action), None)
    if action is None:
        raise InvalidArgument(
            "scopes", f"{scope.action!r} is not one of {', '.join(ACTIONS.values())}"
        )
    if not scope.destinations:  # in the protocol, that stands for all of them
        raise InvalidArgument("scopes", "destinations is empty; use '*' for all destinations")
    tenants = None if scope.tenants == "*" else scope.tenants
    return token_pb2.TokenScope(action=action, destinations=scope.destinations, tenants=tenants)


# Reports


def from_pb[T](kind: type[T], message: Any, /, **others: Any) -> T:
    """Builds an instance of `kind` from a protobuf message whose fields have the same names.
    `others` gives the values of the fields that cannot be copied in this way."""
    # Classes can be hashed, although mypy denies it in the call of `_fields_of`.
    fields = {
        name: None if optional and not message.HasField(name) else translate(getattr(message, name))
        for name, optional, translate in _fields_of(kind)  # type: ignore[arg-type]
        if name not in others
    }
    return kind(**fields, **others)


@cache
def _fields_of(kind: type) -> list[tuple[str, bool, Callable[[Any], Any]]]:
    """Returns for each field of a class its name, whether it may be None, and what translates its
    value."""
    return [
        (name, isinstance(hint, UnionType), _translator(hint))
        for name, hint in get_type_hints(kind).items()
    ]


def _translator(hint: Any) -> Callable[[Any], Any]:
    if isinstance(hint, UnionType):
        return _translator(get_args(hint)[0])
    if get_origin(hint) is tuple:
        item = _translator(get_args(hint)[0])
        return lambda items: tuple(map(item, items))
    if isinstance(hint, type) and issubclass(hint, enum.Enum):
        return partial(member, hint)
    return _TRANSLATORS.get(hint) or partial(from_pb, hint)


def _failure_from_pb(failure: Any) -> Failure:
    kind = member(FailureKind, failure.outcome)
    if kind is FailureKind.THROTTLED and not is_throttling(failure.reason):
        kind = FailureKind.PARKED
    return from_pb(Failure, failure, kind=kind)


def dead_letter_from_pb(one: pb.DeadLetter) -> DeadLetter:
    """Translates a dead letter."""
    return from_pb(
        DeadLetter,
        one,
        id=one.message.id,
        headers=dict(one.message.headers),
        payload=one.message.payload,
    )


def reports_from_pb(response: pb.ListDestinationStatsResponse) -> DestinationsReport:
    """Translates a report on destinations."""
    totals = response.totals
    missing = tuple(response.shards_missing)
    return DestinationsReport(
        tuple(
            DestinationReport(
                report.name,
                from_pb(DestinationStats, report.stats, shards_missing=missing),
                report.http,
                report.warehouse,
            )
            for report in response.destinations
        ),
        totals.destinations,
        totals.messages,
        totals.message_bytes,
        totals.dead_letters,
        totals.enqueued_total,
        totals.acked_total,
        missing,
    )


def peeked_from_pb(one: pb.PeekedMessage) -> PeekedMessage:
    """Translates a message that waits or is leased."""
    return from_pb(
        PeekedMessage,
        one,
        id=one.message.id,
        headers=dict(one.message.headers),
        payload=one.message.payload,
    )


def copy_from_pb(one: pb.FoundMessage) -> MessageCopy:
    """Translates a copy of a message."""
    whole = one.HasField("message")
    return from_pb(
        MessageCopy,
        one,
        headers=dict(one.message.headers) if whole else None,
        payload=one.message.payload if whole else None,
    )


# For the types that `from_pb` cannot make field by field.
_TRANSLATORS: dict[Any, Callable[[Any], Any]] = {
    str: str,
    bytes: bytes,
    int: int,
    float: float,
    bool: bool,
    datetime: moment,
    Failure: _failure_from_pb,
    Attempt: attempt_from_pb,
    DeadLetter: dead_letter_from_pb,
}

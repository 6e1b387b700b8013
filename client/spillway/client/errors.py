"""Defines everything that the client raises, by whose fault it is.

    SpillwayError
    ├── InvalidArgument          the caller's: a field is missing, too long or out of range; `field`
    │                            names it
    ├── NotFound                 the caller's: what it asked for does not exist
    │   ├── DestinationNotFound  no such destination, and auto-create is off
    │   ├── NodeNotFound         no such node
    │   └── RouteNotFound        no such route
    ├── AlreadyExists            the caller's: the name is taken
    ├── Conflict                 the caller's: someone else changed the destination, route or tenant
    │                            first (etag)
    ├── PermissionDenied         the caller's: it may not do this
    ├── BackupError              the caller's disk: a backup cannot be written, or is damaged, or is
    │                            no backup
    ├── BufferFull               the caller's: it sends faster than the cluster stores; wait (use
    │                            `send`) or shed load
    ├── Closed                   the caller's: the producer, consumer or client is closed
    │   └── Forked               the caller's: it was opened by the process that this one was forked
    │                            from
    ├── Unavailable              the cluster's: no node can serve this now; retry
    ├── ResourceExhausted        the cluster's: a disk is nearly full, or a quota is used up;
    │   │                        nothing was stored, retry later
    │   └── OverBudget           the destination's: too many of its messages, or of a tenant's
    │                            there, wait already
    ├── SendTimeout              time ran out; `outcome_unknown` says whether the record may be
    │                            stored
    ├── OutcomeUnknown           the record or change may or may not be stored, and no retry can
    │                            tell
    ├── PartialFailure           some records of a batch failed; `errors` and `receipts` say which
    ├── StaleLease               the lease expired or was taken away: the message is, or will be,
    │                            someone else's
    └── InternalError            a bug, in the broker or here
        └── NodeTooOld           the operator's: the nodes must be upgraded first

`from_rpc_error` translates gRPC's own exceptions, so none of them leaves this package.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from spillway.contract.text import brief

if TYPE_CHECKING:  # the command line has errors before it needs gRPC
    from collections.abc import Sequence

    import grpc
    from spillway.client.model import Receipt
    from spillway.v1 import message_pb2


class Portable(Exception):
    """Base of exceptions that can be pickled although their constructors take more than a text."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _made_again, (type(self), self.args, self.__dict__)


def _made_again(kind: type[Portable], args: tuple[Any, ...], fields: dict[str, Any]) -> Portable:
    error = kind.__new__(kind, *args)
    error.args = args
    error.__dict__.update(fields)
    return error


class SpillwayError(Portable):
    """Base of everything that this package raises on purpose. Very long texts are cut."""

    def __init__(self, *args: object) -> None:
        super().__init__(*(brief(text) if isinstance(text, str) else text for text in args))


class InvalidArgument(SpillwayError, ValueError):
    """A field is missing, too long or out of range. `field` names it; retrying does not help."""

    def __init__(self, field: str, description: str) -> None:
        super().__init__(f"{field}: {description}" if field else description)
        self.field = brief(field)
        self.description = brief(description)


def wrong_type(field: str, value: object, wanted: str) -> InvalidArgument:
    """Returns the error for a value of the wrong type."""
    return InvalidArgument(
        field, f"got {'None' if value is None else type(value).__name__}; expected {wanted}"
    )


def check_seconds(field: str, value: object) -> None:
    """Raises InvalidArgument unless the value is a number."""
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise wrong_type(field, value, "seconds, as int or float")


def texts(field: str, value: object) -> list[str]:
    """Returns one text, or several, as a list. Raises InvalidArgument for anything else."""
    if isinstance(value, str):
        return [value]
    if not isinstance(value, Iterable) or isinstance(value, bytes | bytearray | Mapping):
        raise wrong_type(field, value, "str, or a list of them")
    found = list(value)
    for i, item in enumerate(found):
        if not isinstance(item, str):
            raise wrong_type(f"{field}[{i}]", item, "str")
    return found


class NotFound(SpillwayError):
    """What was asked for does not exist."""


class DestinationNotFound(NotFound):
    """The destination, or the requested item in it, does not exist."""


class NodeNotFound(NotFound):
    """The cluster has no such node."""


class RouteNotFound(NotFound):
    """The source has no route."""


class AlreadyExists(SpillwayError):
    """The name is taken, by a destination, a route, a tenant or an endpoint."""


class Conflict(SpillwayError):
    """Somebody else changed the destination, route or tenant first, so the etag is outdated. Read
    it again, then update it."""


class PermissionDenied(SpillwayError):
    """The caller may not do this."""


class BackupError(SpillwayError):
    """A backup cannot be written, or it is missing, incomplete or damaged."""


class BufferFull(SpillwayError):
    """The unacknowledged records reach `in_flight_bytes_max`, so the new one was not queued."""


class Closed(SpillwayError):
    """The producer, consumer or client is closed."""


class Forked(Closed):
    """The object was opened before this process was forked, or the client cannot be used in this
    forked process at all."""


class Unavailable(SpillwayError):
    """No node can serve this now. Retry."""


class ResourceExhausted(SpillwayError):
    """A disk is nearly full, a quota is used up, or a message is too large. Nothing was stored."""


class OverBudget(ResourceExhausted):
    """The destination or the tenant has exceeded its storage quota, and the message says which. The
    record was not stored. Retry once part of the backlog has been delivered. Other destinations are
    not affected."""


class SendTimeout(SpillwayError, TimeoutError):
    """A send timed out. If `outcome_unknown` is true, the record was sent, and may be stored now or
    later. Otherwise it was not sent, and never will be."""

    def __init__(self, description: str, *, outcome_unknown: bool) -> None:
        super().__init__(description)
        self.outcome_unknown = outcome_unknown


class OutcomeUnknown(SpillwayError):
    """The record may or may not have been stored, and a retry cannot find out. Either the shard has
    forgotten this producer, or the stream closed permanently after the record was sent. Also raised
    if the response was lost to a tenant update with an etag, or to a call that creates a token, a
    write key, a portal link or a test event."""


# `in_doubt` returns these, so that callers can catch either the refusal or OutcomeUnknown.
class _OverBudgetInDoubt(OverBudget, OutcomeUnknown):
    pass


class _ExhaustedInDoubt(ResourceExhausted, OutcomeUnknown):
    pass


class _DeniedInDoubt(PermissionDenied, OutcomeUnknown):
    pass


class _NotFoundInDoubt(DestinationNotFound, OutcomeUnknown):
    pass


_IN_DOUBT: dict[type[SpillwayError], type[SpillwayError]] = {
    OverBudget: _OverBudgetInDoubt,
    ResourceExhausted: _ExhaustedInDoubt,
    PermissionDenied: _DeniedInDoubt,
    DestinationNotFound: _NotFoundInDoubt,
}


def in_doubt(refusal: SpillwayError) -> SpillwayError:
    """Returns the error for a refused record whose earlier attempt got no response. If the reason
    for the refusal may have arisen only after that attempt, the error is also an OutcomeUnknown."""
    kind = _IN_DOUBT.get(type(refusal))
    return (
        refusal
        if kind is None
        else kind(
            f"{refusal} (the record may be stored anyway, because an earlier send got no response)"
        )
    )


class PartialFailure(SpillwayError):
    """Some records of a batch failed. `receipts[i]` is the receipt of record i, or None. `errors`
    has the error of each failed record, by its position."""

    def __init__(
        self, receipts: Sequence[Receipt | None], errors: Mapping[int, SpillwayError]
    ) -> None:
        position, error = next(iter(errors.items()))
        super().__init__(
            f"{len(errors)} of {len(receipts)} records failed; record {position}: {error}"
        )
        self.receipts = receipts
        self.errors = errors


class StaleLease(SpillwayError):
    """The lease has ended or expired, or somebody else has one now. The settlement changed
    nothing."""


class InternalError(SpillwayError):
    """A bug, in the broker or in this package."""


class NodeTooOld(InternalError):
    """A node is too old for this client, or no node knows a call. Nothing was done."""


def said(error: grpc.Call | grpc.aio.AioRpcError) -> str:
    """Returns why a call failed, without gRPC's own prefixes."""
    details = error.details() or ""
    found = re.search(
        r"last error: \w+: (?:ipv[46]:)?(\S+): (?:Failed to connect to remote host: )?(.*)", details
    )
    return details if found is None else f"no connection to {found[1]}: {found[2]}"


# The errors for gRPC's statuses and for the protocol's ErrorCodes. The keys are names, because
# neither enumeration is imported yet. A status or code that is not handled is an InternalError.
_OF_STATUS: dict[str, type[SpillwayError]] = {
    "NOT_FOUND": DestinationNotFound,
    "ALREADY_EXISTS": AlreadyExists,
    "ABORTED": Conflict,
    "FAILED_PRECONDITION": StaleLease,
    "PERMISSION_DENIED": PermissionDenied,
    "UNAUTHENTICATED": PermissionDenied,
    "RESOURCE_EXHAUSTED": ResourceExhausted,
    "UNAVAILABLE": Unavailable,
    "CANCELLED": Unavailable,
    "DEADLINE_EXCEEDED": Unavailable,
}
_OF_ITEM: dict[str, type[SpillwayError]] = {
    "ERROR_CODE_DESTINATION_NOT_FOUND": DestinationNotFound,
    "ERROR_CODE_UNAVAILABLE": Unavailable,
    "ERROR_CODE_OVER_BUDGET": OverBudget,
    "ERROR_CODE_RESOURCE_EXHAUSTED": ResourceExhausted,
    "ERROR_CODE_STALE_TOKEN": StaleLease,
    "ERROR_CODE_PERMISSION_DENIED": PermissionDenied,
}


def from_rpc_error(error: grpc.RpcError) -> SpillwayError:
    """Returns the package's error for a failed call."""
    import grpc

    code = error.code() if isinstance(error, grpc.Call | grpc.aio.AioRpcError) else None
    return _of_status(
        code,
        (said(error) if isinstance(error, grpc.Call | grpc.aio.AioRpcError) else None)
        or str(error),
    )


def from_status(code: int, details: str) -> SpillwayError:
    """Returns the package's error for a part of a call that failed with a status of its own, given
    by number."""
    import grpc

    return _of_status(
        next((known for known in grpc.StatusCode if known.value[0] == code), None), details
    )


def _of_status(code: grpc.StatusCode | None, details: str) -> SpillwayError:
    name = "UNAVAILABLE" if code is None else code.name
    if name in ("INVALID_ARGUMENT", "OUT_OF_RANGE"):
        field, colon, description = details.partition(": ")
        named = colon and field and " " not in field
        return InvalidArgument(field if named else "", description if named else details)
    if name in ("INTERNAL", "UNKNOWN") and ("from Core" in details or details == "Stream removed"):
        return Unavailable(details)  # gRPC's status for a connection that breaks during a write
    return _OF_STATUS[name](details) if name in _OF_STATUS else InternalError(f"{name}: {details}")


def from_item_error(item: message_pb2.ItemError) -> SpillwayError:
    """Returns the package's error for a refused item of a batch."""
    from spillway.v1 import message_pb2

    if item.code == message_pb2.ERROR_CODE_INVALID_ARGUMENT:
        return InvalidArgument(item.field, item.description)
    # This is None for a code of a later version.
    known = message_pb2.ErrorCode.DESCRIPTOR.values_by_number.get(item.code)
    name = str(item.code) if known is None else known.name
    return (
        _OF_ITEM[name](item.description)
        if name in _OF_ITEM
        else InternalError(f"{name}: {item.description}")
    )

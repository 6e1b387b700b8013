"""Names the reasons for which an event does not reach a destination, and is no dead letter there.

Every event that a tenant's destination should get is waiting, delivered, a dead letter, or counted
under one of these reasons. Code that removes a message, or decides to make no copy of it, must add
it to `Effects.dropped`; the simulation checks that nothing else is missing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from spillway.broker.core.queue_names import TargetName

# These are the numbers of spillway.v1.DropReason. They are stored in entries and rows. NOT_CHOSEN
# means that the event's name is not among those that the tenant has chosen, and OVER_QUOTA that the
# copy did not fit a storage quota or size limit.
NOT_CHOSEN: Final = 1
FILTER: Final = 2
FILTER_ERROR: Final = 3
CONSENT: Final = 4
OPT_OUT: Final = 5
OVER_QUOTA: Final = 6
TTL: Final = 7
GIVEN_UP: Final = 8
PURGE: Final = 9
ERASURE: Final = 10
REJECTED: Final = 11  # only loaders report it
# A row of counts has this many slots for each hour, which leaves room for later reasons.
SLOTS: Final = 32

NAMES: Final = {
    NOT_CHOSEN: "not_chosen",
    FILTER: "filter",
    FILTER_ERROR: "filter_error",
    CONSENT: "consent",
    OPT_OUT: "opt_out",
    OVER_QUOTA: "budget",
    TTL: "ttl",
    GIVEN_UP: "given_up",
    PURGE: "purge",
    ERASURE: "erasure",
    REJECTED: "rejected",
}
"""The values of the label `reason` in metrics."""


class LeftOut(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """Says that a target gets no copy of a record, and why."""

    target: TargetName
    reason: Annotated[int, msgspec.Meta(ge=NOT_CHOSEN, le=ERASURE)]
    # The explanation for the delivery log. NOT_CHOSEN is logged only if it has one (see
    # `left_out_sample`), and FILTER is never logged.
    sentence: str


def refused_by_event(left_out: Iterable[LeftOut]) -> tuple[TargetName, ...]:
    """Returns the targets that the event itself refuses, as a Segment event can: its user has not
    consented, or its field `integrations` opts out.

    They become `CopyPlan.opted_out`, from which the delivery log records them as skipped.
    """
    return tuple(
        [omission.target for omission in left_out if omission.reason in (CONSENT, OPT_OUT)]
    )


def not_copyable(left_out: Iterable[LeftOut]) -> tuple[TargetName, ...]:
    """Returns the targets that miss a copy although nobody chose that: a filter failed, or there
    was no room. Operators are notified.

    They become `CopyPlan.skipped`, from which the delivery log records them as discarded.
    """
    return tuple(
        [omission.target for omission in left_out if omission.reason in (FILTER_ERROR, OVER_QUOTA)]
    )


def sampled(left_out: Iterable[LeftOut]) -> tuple[TargetName, ...]:
    """Returns the targets that have not chosen an event, and that get a record in the delivery log
    all the same.

    The leader (`runtime.replica.labelling`) and the replicas (`shard.intake`) both ask this. A
    record is logged only if the leader has labelled it.
    """
    return tuple(
        [
            omission.target
            for omission in left_out
            if omission.sentence and omission.reason == NOT_CHOSEN
        ]
    )

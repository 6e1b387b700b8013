"""Adds to the explanation of a warehouse's tenant what its last syncs have reported. Pure.

Its queue only has requests for a sync, so an empty one says nothing about its tables. Nodes do not
know which destination feeds a loader's archive, and so rely on the notes in the loader's reports.
"""

from __future__ import annotations

from collections.abc import Sequence

from spillway.contract import warehouses
from spillway.contract.text import printable
from spillway.contract.unmapped import Reason
from spillway.v1.admin_service_pb2 import ExplainResponse
from spillway.v1.counts_pb2 import DROP_REASON_ERASURE, DROP_REASON_FILTER_ERROR
from spillway.v1.history_pb2 import Attempt
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, OUTCOME_SKIP
from spillway.v1.syncs_pb2 import UnmappedCount


def add_syncs(response: ExplainResponse, attempts: Sequence[Attempt]) -> None:
    """Takes the tenant's attempts, the newest first. Connection tests among them do not count."""
    syncs = [attempt for attempt in attempts if attempt.key == warehouses.SYNC_KEY]
    answers = (sync.answer for sync in syncs if sync.outcome == OUTCOME_ACK)
    loaded = next((text for text in answers if text.startswith(warehouses.LOADED_UP_TO)), None)
    if loaded is None:
        response.sentence += " No recent sync says how far its tables are loaded."
    else:
        progress = loaded.removeprefix(warehouses.LOADED_UP_TO)
        # The problems below say more about unmapped values than this note.
        progress = progress.partition(f"; {warehouses.NOTE_UNMAPPED}")[0]
        response.sentence += f" Its tables are loaded up to {progress}."
        _add_notes(response, loaded)

    _add_left_out(response, syncs)
    if (report := next((sync.sync for sync in syncs if sync.HasField("sync")), None)) is not None:
        if report.layout:
            response.sentence += f" The tables' layout has version {report.layout}."
        _add_unmapped(response, report.unmapped_since_reload)

    if not syncs or (last := syncs[0]).outcome == OUTCOME_ACK:
        return
    if last.outcome == OUTCOME_SKIP and warehouses.TABLE_IS_BUSY in last.answer:
        response.problems.add(
            what=f"the last sync had to wait ({last.answer})",
            remedy="if this persists, ask the tenant to end that transaction in its database",
        )
    elif last.outcome == OUTCOME_SKIP and last.answer == warehouses.WAITS_FOR_ROUTE:
        response.problems.add(
            what=last.answer,
            remedy="list the routes to load in the warehouse's http.warehouse_routes",
        )
    elif last.outcome == OUTCOME_SKIP:
        response.problems.add(
            what=f"the loader could not finish the last sync ({last.answer})",
            remedy="if this persists, look for the tenant in the loader's log",
        )
    else:
        response.problems.add(
            what=f"the last sync failed ({last.answer})",
            remedy="fix the tenant's warehouse or its connection settings",
        )


def _add_left_out(response: ExplainResponse, syncs: Sequence[Attempt]) -> None:
    """Most syncs find no event, so this looks at the last one that has found some."""
    counts = next((sync.sync.counts for sync in syncs if sync.sync.counts.ByteSize()), None)
    if counts is None:
        return
    dropped = {one.reason: one.count for one in counts.dropped if one.reason != DROP_REASON_ERASURE}
    if counts.rejected:
        response.problems.add(
            what=f"the last sync with events has rejected {counts.rejected:,} of them",
            remedy="read the reasons in the table _rejects, and reload after a correction",
        )
    if errors := dropped.get(DROP_REASON_FILTER_ERROR):
        response.problems.add(
            what=f"an operator's filter has failed on {errors:,} events, which were dropped",
            remedy="correct the filter of the warehouse or of the route's target, and reload",
        )
    elif dropped and not (counts.loaded or counts.rejected):
        response.problems.add(
            what=f"the last sync with events has dropped all {sum(dropped.values()):,} of them",
            remedy="look up the reasons with spillway counts; if that is not intended, correct "
            "the settings and reload",
        )


def _add_unmapped(response: ExplainResponse, counts: Sequence[UnmappedCount]) -> None:
    """Adds a problem for each reason for which values are missing from their columns."""
    if originals := sum(one.count for one in counts if one.in_column):
        response.sentence += (
            " _unmapped also keeps the originals of values that are in their columns "
            f"({originals:,}), which needs no action."
        )
    missing = [one for one in counts if not one.in_column]
    for word in dict.fromkeys(one.reason for one in missing):
        places = _places([one for one in missing if one.reason == word])
        why, repair = _texts_of(word)
        if "reload" in repair:
            repair += ". To reload, change the tenant's http.values.since"
        response.problems.add(
            what=f"values are in _unmapped instead of their columns ({places}), because {why}",
            remedy=f"tell the customer: {repair}",
        )
    if any(one.reason == Reason.TOO_MANY_TABLES for one in missing):
        response.problems.add(
            what="some event names have no table",
            remedy="raise the warehouse's http.warehouse_tables_max "
            f"(up to {warehouses.EVENT_TABLES_MAX:,}), and reload",
        )


def _texts_of(word: str) -> tuple[str, str]:
    """Returns the description and the remedy of a reason, which a newer loader may have added."""
    try:
        reason = Reason(word)
    except ValueError:
        return f"the loader reports {printable(word)}", "look that reason up in the manual"
    return reason.description, reason.remedy


def _places(counts: Sequence[UnmappedCount]) -> str:
    """Lists counts with their columns, as in "12 of orders.total, 3 of other columns"."""
    others = "other columns" if len(counts) > 1 else "various columns"
    return ", ".join(
        f"{one.count:,} of {printable(warehouses.place_of(one.table, one.column)) or others}"
        for one in counts
    )


def _add_notes(response: ExplainResponse, answer: str) -> None:
    if warehouses.NOTE_DELAYED in answer:
        response.problems.add(
            what="the tenant has a delayed event in the archive's destination",
            remedy="check that an archiver runs; it takes delayed events at once",
        )
    if warehouses.NOTE_BEHIND in answer:
        response.problems.add(
            what="the archive is behind for this tenant",
            remedy="check that an archiver runs, and run spillway explain for its destination",
        )
    if warehouses.NOTE_DEAD_LETTERS in answer:
        response.problems.add(
            what="the tenant has dead letters in the archive's destination",
            remedy="redrive them, and a later sync will load them",
        )
    if warehouses.NOTE_LOST in answer:
        response.problems.add(
            what="the archive's destination has dropped some of the tenant's events",
            remedy="look up the reason in its delivery counts, and have the events sent again",
        )

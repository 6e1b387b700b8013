"""Checks how `spillway check` judges a cluster."""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime, timedelta

import pytest
from spillway.cli.commands.check.formats import nagios, prometheus
from spillway.cli.commands.check.health import Bounds, Finding, Level, judge, worst
from spillway.client.model import (
    ClusterStatus,
    DestinationReport,
    DestinationStats,
    Failure,
    FailureKind,
    GroupReport,
    Problem,
    SettingWarning,
    SettingWarningKind,
    SettingWarnings,
)
from spillway.contract.reasons import RELAY_UNAVAILABLE

from tests.golden import golden

NOW = datetime(2030, 1, 1, tzinfo=UTC)
NONE = Bounds(None, None)
NEVER = {"age": NONE, "backlog": NONE, "dead": NONE}
STATS = DestinationStats(
    messages=5,
    leased=0,
    queues=2,
    dead_letters=1,
    enqueued_total=0,
    acked_total=0,
    dead_lettered_total=0,
    retried_total=0,
    expired_total=0,
    oldest_enqueue_time=NOW - timedelta(seconds=90),
    parked_until_time=None,
    parked_tenants=0,
    shards_missing=(),
)


def group(number: int, leader: str) -> GroupReport:
    """Returns a group with one replica."""
    return GroupReport(number, leader, 1, (), (), (), (), False)


FAILURE = Failure(NOW, FailureKind.DOWN, "HTTP 503")


def reports(**stats: DestinationStats) -> dict[str, DestinationReport]:
    """Returns reports of destinations without a URL."""
    return {name: DestinationReport(name, one, False) for name, one in stats.items()}


FINE = ClusterStatus("c", (), (group(0, "n1"), group(1, "n1")), ())


def test_a_shard_without_a_leader_is_critical_and_comes_first() -> None:
    """A node that refuses messages is critical, too. Other problems are warnings, and say what to
    do."""
    broken = ClusterStatus(
        "c",
        (),
        (group(0, ""), group(1, "n1"), group(2, "")),
        (
            Problem("node n2 does not answer", "start it again"),
            Problem("the disk of node n1 is full", "free some", urgent=True),
        ),
    )
    found = judge(broken, {}, NEVER, NOW)
    assert [one.level for one in found] == [Level.CRITICAL] * 3 + [Level.WARNING]
    golden("\n".join(one.what for one in found))
    assert worst(found) is Level.CRITICAL and worst([]) is Level.OK


def test_bounds_are_reached_by_their_own_value() -> None:
    """Without bounds nothing is wrong. Shards that did not answer are unknown, which is worse than
    a warning and better than critical."""
    assert judge(FINE, reports(d=STATS), NEVER, NOW) == []
    bounds = {"age": Bounds(60, 91), "backlog": Bounds(1, 5), "dead": Bounds(2, None)}
    silent = dataclasses.replace(STATS, messages=0, oldest_enqueue_time=None, shards_missing=(3,))
    found = judge(FINE, reports(d=STATS, e=silent), bounds, NOW)
    assert found == [
        Finding(Level.CRITICAL, "d", "5 messages are queued"),
        Finding(Level.UNKNOWN, "", "shards 3 did not respond"),
        Finding(Level.WARNING, "d", "its oldest message is 1m 30s old"),
    ]


@pytest.mark.parametrize(
    ("change", "http", "says"),
    [
        ({}, False, None),
        ({}, True, "spillway dispatch"),
        ({"consumers": 1}, True, None),
        ({"messages": 0}, True, None),
        ({"paused": True}, True, None),
        (
            {"parked_until_time": NOW + timedelta(seconds=90), "last_failure": FAILURE},
            True,
            "stops deliveries for another 1m 30s",
        ),
        (
            {"consumers": 1, "queues_stuck": 1, "stuck_since_time": NOW - timedelta(seconds=59)},
            True,
            None,
        ),
        (
            {
                "consumers": 1,
                "queues_stuck": 2,
                "stuck_since_time": NOW - timedelta(seconds=300),
                "last_failure": FAILURE,
            },
            False,
            "2 queues cannot advance",
        ),
    ],
)
def test_what_is_not_delivered_is_a_warning_with_the_reason(
    change: dict[str, object], http: bool, says: str | None
) -> None:
    """There is no warning for what an operator paused, for destinations without a URL, and for what
    failed a moment ago."""
    report = DestinationReport("a b", dataclasses.replace(STATS, **change), http)  # type: ignore[arg-type]
    found = judge(FINE, {"a b": report}, NEVER, NOW)
    assert [one.level for one in found] == [Level.WARNING] * (says is not None)
    assert says is None or says in golden(found[0].what, hide=r"\S+(?= ago)"), found


def test_an_outage_of_the_bridge_is_one_warning_until_it_ends() -> None:
    def judged(**change: object) -> list[Finding]:
        failure = Failure(NOW, FailureKind.DOWN, f"{RELAY_UNAVAILABLE}: no connection")
        stats = dataclasses.replace(STATS, last_failure=failure, **change)  # type: ignore[arg-type]
        many = {f"d{n}": DestinationReport(f"d{n}", stats, True) for n in range(130)}
        return judge(FINE, many, NEVER, NOW)

    # While a probe is under way, the time until which the destination is parked has passed.
    for until in (NOW + timedelta(seconds=5), NOW):
        (found,) = judged(
            consumers=1, parked_until_time=until, stuck_since_time=NOW - timedelta(hours=1)
        )
        assert found.level is Level.WARNING and "650 messages" in found.what
    golden(found.what, hide=r"\S+(?= ago)")
    assert not judged(consumers=1) and not judged(consumers=1, parked_until_time=NOW, paused=True)


def test_a_warehouse_needs_a_loader() -> None:
    """A dispatcher would not help, although the destination has an HTTP target."""
    for stats in (STATS, dataclasses.replace(STATS, messages=0)):
        (found,) = judge(FINE, {"w": DestinationReport("w", stats, True, "postgres")}, NEVER, NOW)
        assert found.what.endswith(" load")


def test_lines_for_monitors_stay_whole_whatever_names_are() -> None:
    """Bars in names cannot end the text for Nagios, and quotes cannot end labels of Prometheus."""
    measured = {'a|"b\\': {"age": 1.5, "backlog": 10.0, "dead": 0.0}}
    findings = [Finding(Level.WARNING, f"d{n}|", "x") for n in range(7)]
    line = nagios(findings, 9, measured, {**NEVER, "age": Bounds(1, 2.5)})
    assert line == (
        "SPILLWAY WARNING - d0/: x; d1/: x; d2/: x; d3/: x; d4/: x; 2 more | "
        "age_max=2s;1;2.5;0 backlog_max=10;;;0 dead_max=0;;;0"
    )
    text = prometheus(Level.OK, measured)
    assert 'spillway_check_messages{destination="a|\\"b\\\\"} 10\n' in text and text.endswith(
        "} 0\n"
    )
    assert 'spillway_check_oldest_age_seconds{destination="a|\\"b\\\\"} 1.5\n' in text


@pytest.mark.parametrize(("minutes", "level"), [(59, Level.WARNING), (61, Level.OK)])
@pytest.mark.parametrize("field", ["last_overflow_time", "last_eviction_time"])
def test_skipped_copies_and_evictions_are_a_warning_for_an_hour(
    field: str, minutes: int, level: Level
) -> None:
    """They are one even if nothing waits any longer."""
    stats = dataclasses.replace(STATS, messages=0, **{field: NOW - timedelta(minutes=minutes)})
    assert worst(judge(FINE, reports(d=stats), NEVER, NOW)) is level


def test_a_setting_that_drops_everything_is_a_warning_and_a_rare_name_is_not() -> None:
    """Nor is an operator's filter that takes the events of other tenants. An incomplete search is
    only mentioned."""

    def level(kind: SettingWarningKind, **fields: bool | str) -> Level:
        found = judge(
            FINE,
            {},
            NEVER,
            NOW,
            settings=SettingWarnings(
                (SettingWarning("crm", "acme", kind, "why", **fields),), (), True
            ),
        )
        assert [(one.about, one.what) for one in found if one.about] == [
            ("crm", "tenant 'acme': why")
        ] and len(found) == 2
        return worst(found)

    assert (
        level(SettingWarningKind.NAME_NOT_SENT, drops_all=True)
        == level(SettingWarningKind.LITERAL_WILDCARD)
        == Level.WARNING
    )
    assert level(SettingWarningKind.NAME_NOT_SENT) == Level.OK
    assert level(SettingWarningKind.PATH_NOT_SENT) == Level.OK
    assert level(SettingWarningKind.PATH_NOT_SENT, suggestion="traits.email") == Level.WARNING
    assert (
        level(SettingWarningKind.NOTHING_PASSES, drops_all=True, may_be_intended=True) == Level.OK
    )


def test_held_messages_are_a_warning_at_once() -> None:
    hold = Failure(NOW, FailureKind.HOLD, "violates the tracking plan: total (required)")
    held = dataclasses.replace(STATS, consumers=1, queues_held=2, hold=hold)
    (found,) = judge(FINE, reports(hooks=held), NEVER, NOW)
    assert (found.level, found.about) == (Level.WARNING, "hooks")
    assert "2 queues" in found.what and hold.reason in found.what

"""Tests when people are told of failures. Time passes by hand."""

from __future__ import annotations

from spillway.broker.core.diagnosis.incidents import (
    FORGET_MS,
    DeadLetterWatch,
    DeliveryHealth,
    Incident,
    Incidents,
    Kind,
    Notification,
)

MINUTE = 60_000
AFTER = 5 * MINUTE


class Watcher:
    """Looks once a minute, and notes what is told."""

    def __init__(self, incidents: Incidents | None = None, now: int = 1_000_000 * MINUTE) -> None:
        self.incidents = incidents or Incidents(AFTER)
        self.start = self.now = now
        self.reported: list[tuple[int, str, str]] = []  # minute, kind, subject
        self.ids: list[str] = []

    def look(
        self,
        *standings: DeliveryHealth,
        minutes: int = 1,
        complete: bool = True,
        store: bool = True,
    ) -> list[Notification]:
        """Looks at these standings once a minute. Returns what is told."""
        notices: list[Notification] = []
        for _ in range(minutes):
            found = self.incidents.check(
                {one.subject: one for one in standings}, complete, self.now
            )
            for notice in found:
                if store:
                    self.incidents.mark_reported(notice, self.now)
                    self.reported.append(
                        (
                            (self.now - self.start) // MINUTE,
                            notice.kind,
                            notice.subject.decode().replace("\0", "/"),
                        )
                    )
                    self.ids.append(notice.id)
            notices += found
            self.now += MINUTE
        return notices


def down(name: bytes = b"d", since: int = 0, acked: int = 7) -> DeliveryHealth:
    """Returns the standing of a destination or tenant to which nothing can be delivered."""
    return DeliveryHealth(name, True, since, acked)


def test_what_lasts_is_told_at_growing_distances_and_that_it_is_over_once() -> None:
    """A failure that lasts is told after growing pauses, and its end once. Nothing is told before
    its time."""
    watcher = Watcher()
    watcher.look(down(), minutes=400)
    watcher.look(DeliveryHealth(b"d", acked=8), minutes=60)
    assert watcher.reported == [
        (6, "failing", "d"),
        (21, "still_failing", "d"),
        (81, "still_failing", "d"),
        (321, "still_failing", "d"),
        (400, "recovered", "d"),
    ]
    assert len(set(watcher.ids)) == 5


def test_what_ends_soon_is_nobodys_business() -> None:
    """A failure that ends soon is not told, however often it comes back."""
    watcher = Watcher()
    for i in range(100):
        watcher.look(down(), minutes=4)
        watcher.look(DeliveryHealth(b"d", acked=8 + i))
    assert watcher.reported == []


def test_without_a_delivery_nothing_is_well() -> None:
    """An incident does not end by a purge or an operator, because nothing was delivered. It goes on
    when deliveries fail again."""
    watcher = Watcher()
    watcher.look(down(), minutes=7)
    watcher.look(DeliveryHealth(b"d", acked=7), minutes=10)
    watcher.look(down(), minutes=10)
    assert [kind for _, kind, _ in watcher.reported] == ["failing", "still_failing"]
    watcher.look(DeliveryHealth(b"d", acked=7))
    watcher.now += FORGET_MS
    watcher.look(DeliveryHealth(b"d", acked=7))
    assert watcher.incidents.incidents == {}


def test_what_is_missing_is_not_over() -> None:
    """While a shard has no leader, failures elsewhere are told, but no incident ends."""
    watcher = Watcher()
    watcher.look(down(), minutes=7, complete=False)
    watcher.look(minutes=10, complete=False)
    assert [kind for _, kind, _ in watcher.reported] == ["failing"]
    watcher.look(DeliveryHealth(b"d", acked=8))
    assert [kind for _, kind, _ in watcher.reported] == ["failing", "recovered"]


def test_one_notice_stands_for_many_tenants() -> None:
    """A few tenants that fail are left to `tenant_health`. If many fail, or messages without a
    tenant, the notice is of the destination."""
    watcher = Watcher()
    watcher.look(DeliveryHealth(b"d", acked=7), *(down(b"d\0%d" % i) for i in range(2)), minutes=7)
    assert not watcher.reported
    watcher = Watcher()
    watcher.look(
        DeliveryHealth(b"d", acked=7), *(down(b"d\0%d" % i) for i in range(100)), minutes=7
    )
    assert watcher.reported == [(6, "failing", "d")]
    watcher.look(DeliveryHealth(b"d", acked=8), minutes=7)
    assert watcher.reported[1:] == [(7, "recovered", "d")]
    watcher = Watcher()
    watcher.look(DeliveryHealth(b"d", acked=7), down(b"d\0"), minutes=7)
    assert watcher.reported == [(6, "failing", "d")]


def test_dead_letters_are_summed_up() -> None:
    """New dead letters are summed up in one notice. While more keep coming the pauses grow, and
    after a quiet time they begin anew."""
    watcher = Watcher()
    watcher.look(DeliveryHealth(b"d", dead=3, dead_lettered=10), minutes=10)
    assert watcher.reported == []
    found: list[Notification] = []
    for i in range(1, 201):
        found += watcher.look(DeliveryHealth(b"d", dead=3 + i, dead_lettered=10 + i))
    assert [at for at, _, _ in watcher.reported] == [15, 35, 115] and {
        kind for _, kind, _ in watcher.reported
    } == {"dead_lettered"}
    assert [notice.dead for notice in found] == [6, 20, 80]
    watcher.look(DeliveryHealth(b"d", dead=203, dead_lettered=210), minutes=2000)
    assert sum(notice.dead for notice in found) + 94 == 200 and watcher.reported[3][0] == 115 + 320
    watcher.look(
        DeliveryHealth(b"d", dead=204, dead_lettered=211),
        DeliveryHealth(b"new", dead=2, dead_lettered=5),
        minutes=7,
    )
    assert [(at - 2210, name) for at, _, name in watcher.reported[4:]] == [(5, "d"), (5, "new")]


def test_what_is_not_stored_is_told_again() -> None:
    """A notice that was not stored comes again, with the same id."""
    watcher = Watcher()
    watcher.look(down(), minutes=6)
    first, again = watcher.look(down(), minutes=2, store=False)
    assert first.id == again.id and first.kind is Kind.FAILING


def test_another_node_goes_on() -> None:
    """A node that takes over tells what the last one had not told, and nothing twice. If both tell
    the same, it has one id."""
    one = Watcher()
    one.look(down(), DeliveryHealth(b"lost", dead=1, dead_lettered=1), minutes=3)
    one.look(down(), DeliveryHealth(b"lost", dead=2, dead_lettered=2), minutes=2)
    known = one.incidents
    other = Watcher(Incidents(AFTER), one.now)
    other.incidents.restore(
        known.checks,
        [Incident(*i) for i in known.incidents.values()],
        [DeadLetterWatch(*x) for x in known.dead_letter_watches.values()],
    )
    standings = (down(), DeliveryHealth(b"lost", dead=2, dead_lettered=2))
    one.look(*standings, minutes=5)
    other.look(*standings, minutes=5)
    assert one.ids == other.ids and [kind for _, kind, _ in other.reported] == [
        "failing",
        "dead_lettered",
    ]
    other.incidents.restore(
        known.checks, known.incidents.values(), known.dead_letter_watches.values()
    )
    other.look(*standings, minutes=5)
    assert len(other.reported) == 2


def test_what_ended_with_the_node_that_told_it_has_an_end() -> None:
    """If a node may have told an incident before it was lost, the beginning is told again, with the
    same id, and then the end."""
    one = Watcher()
    one.look(down(), minutes=6)
    other = Watcher(now=one.now)
    other.incidents.restore(one.incidents.checks, one.incidents.incidents.values(), [])
    one.look(down())
    other.look(DeliveryHealth(b"d", acked=8), minutes=5)
    assert [kind for _, kind, _ in other.reported] == [
        "failing",
        "recovered",
    ] and one.ids == other.ids[:1]


def test_notes_of_what_is_no_longer_known_change_nothing() -> None:
    """A notice that is stored after another node has taken over changes nothing."""
    watcher = Watcher()
    watcher.look(down(), minutes=6)
    notices = watcher.look(down(), store=False)
    watcher.incidents.clear()
    watcher.incidents.mark_reported(notices[0], watcher.now)
    assert watcher.incidents.incidents == {}

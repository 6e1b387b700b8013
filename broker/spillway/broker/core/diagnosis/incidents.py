"""Decides when to notify people that deliveries fail, that there are new dead letters, or that all
is well again. Pure.

`runtime.jobs.incident_watch` checks regularly. It passes the health of destinations and tenants and
the time, and gets back the notifications to send. An incident is reported when it has lasted for
`after_ms`, again after four times as long, sixteen times, and so on. So there are few
notifications, however many messages fail and for however long. Each has the same id on every node
that decides on it, so receivers recognise one that they get twice.

During an outage, only the destination is reported, and not each of its tenants. Notifications about
single tenants come from `tenant_health`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from hashlib import blake2b
from heapq import nsmallest
from typing import NamedTuple

from spillway.broker.core.queue_names import Subject, destination_of, is_tenant, tenant_of
from spillway.primitives.backoff import exponential

# If more tenants of a destination fail, and nothing is delivered, it has an outage.
TENANTS_APART_MAX = 3
AGAIN = 4  # an incident is reported again once it has lasted this many times as long
# The longest pause between notifications of dead letters that keep coming.
PAUSE_MS_MAX = 86_400_000
# The dead letters of this many destinations are watched. They are the first by name, so that every
# node chooses the same.
WATCHED_DESTINATIONS_MAX = 2_000
STEPS_MAX = 16  # caps `DeadLetterWatch.steps`, the exponent of that pause
CALM = 5  # an incident ends once nothing has failed for a fifth of `after_ms`
# An incident that ended without any delivery, as after a purge, is forgotten after this time.
FORGET_MS = 7 * 86_400_000
ID_BYTES = 16
# Separates the fields that are hashed into an id. All releases must compute the same ids.
_ID_SEPARATOR = b"\0"


class Kind(StrEnum):
    """What a notification is about. Receivers get it as `type`, and rows store these values."""

    FAILING = "failing"
    STILL_FAILING = "still_failing"
    RECOVERED = "recovered"
    DEAD_LETTERED = "dead_lettered"
    DISABLED = "disabled"
    COPIES_SKIPPED = "copies_skipped"


class DeliveryHealth(NamedTuple):
    """How deliveries to a destination or a tenant go, in one shard or in several."""

    subject: Subject
    # Failures have tripped its breaker, or the first message of a tenant's queue fails.
    fails: bool = False
    since_ms: int = 0  # since when it fails, as far as is known
    acked: int = 0  # messages acknowledged so far; of destinations only, as are the next two
    dead: int = 0  # dead letters that are there
    dead_lettered: int = 0  # dead letters that there ever were
    # When a message was last acknowledged, or 0 if that is not known. For a destination, deliveries
    # to tenants' own URLs do not count.
    delivered_ms: int = 0

    def joined(self, other: DeliveryHealth) -> DeliveryHealth:
        """Merges two reports about the same subject from different shards."""
        since = min(filter(None, (self.since_ms, other.since_ms)), default=0)
        return DeliveryHealth(
            self.subject,
            self.fails or other.fails,
            since,
            self.acked + other.acked,
            self.dead + other.dead,
            self.dead_lettered + other.dead_lettered,
            max(self.delivered_ms, other.delivered_ms),
        )


class Incident(NamedTuple):
    """A destination whose deliveries fail, or did a moment ago."""

    subject: Subject
    since_ms: int
    seen_ms: int  # when deliveries last failed
    due: int  # how many notifications were due so far
    reported: int  # the number of the last one that was sent; 0: none
    acked: int  # messages of the destination that had been acknowledged at `seen_ms`


class DeadLetterWatch(NamedTuple):
    """Tracks which of a destination's dead letters have been reported."""

    destination: Subject
    reported: int  # its total of dead letters at the last notification
    reported_ms: int = 0  # when that was sent
    new_ms: int = 0  # when new ones were noticed; 0: no new ones
    steps: int = 0  # notifications in close succession; each makes the next pause longer


class Notification(NamedTuple):
    """A notification that is due."""

    kind: Kind
    subject: Subject
    since_ms: int
    # Distinguishes the notifications of an incident: their number, the total of dead letters, or
    # the time of disabling.
    step: int
    dead: int = 0  # with DEAD_LETTERED: how many dead letters are new

    @property
    def id(self) -> str:
        """The id of this notification, the same on every node.

        It is also the dedup id. So a notification that is sent again is stored once, and of two
        different ones with the same id, the second would be dropped.
        """
        fields = _ID_SEPARATOR.join((self.kind.encode(), b"%d" % self.step, self.subject))
        # Each node may notice dead letters at another time, so their id must not depend on it.
        # Their total in `step` identifies them.
        if self.kind is not Kind.DEAD_LETTERED:
            fields = b"%d" % self.since_ms + _ID_SEPARATOR + fields
        return blake2b(fields, digest_size=ID_BYTES).hexdigest()

    def id_in(self, cluster_id: str) -> str:
        """Returns the id that receivers see. An `id` of dead letters has no time in it, so another
        cluster would repeat it unless the cluster's id is mixed in."""
        if self.kind is not Kind.DEAD_LETTERED:
            return self.id
        return blake2b(f"{self.id} {cluster_id}".encode(), digest_size=ID_BYTES).hexdigest()


class Incidents:
    """Remembers incidents from one check to the next.

    `check` makes a check, and returns the notifications that are due. The caller confirms each with
    `mark_reported` once it is stored. Any other is returned again by the next check.

    An incident is reported one check after its time has come. By then the other nodes know when it
    began, so a node that takes over gives it the same id.
    """

    def __init__(self, after_ms: int) -> None:
        self._after_ms = after_ms
        self.clear()

    def clear(self) -> None:
        """Forgets everything. Call it while nobody wants notifications."""
        self.incidents: dict[Subject, Incident] = {}
        self.dead_letter_watches: dict[Subject, DeadLetterWatch] = {}
        # Counts the checks of this node and of those before it, from the first that saw every
        # shard. When nodes exchange what they remember, the higher count wins.
        self.checks = 0

    def restore(
        self,
        checks: int,
        incidents: Iterable[Incident],
        dead_letter_watches: Iterable[DeadLetterWatch],
    ) -> None:
        """Takes over what another node remembers."""
        self.checks = checks
        self.incidents = {incident.subject: incident for incident in incidents}
        self.dead_letter_watches = {watch.destination: watch for watch in dead_letter_watches}

    def check(
        self, health_by_subject: Mapping[Subject, DeliveryHealth], complete: bool, now: int
    ) -> list[Notification]:
        """Updates the incidents, and returns the notifications to send now.

        `complete` says that every shard has reported. Otherwise no incident ends, because a missing
        shard may still fail.
        """
        failing = self._failing(health_by_subject, now)
        notifications = []
        for subject, since in failing.items():
            known = self.incidents.get(subject) or Incident(
                subject, min(since or now, now), now, 0, 0, _acked(health_by_subject, subject)
            )
            due = known.due
            if due > known.reported:
                notifications.append(
                    Notification(
                        Kind.STILL_FAILING if known.reported else Kind.FAILING,
                        subject,
                        known.since_ms,
                        due,
                    )
                )
            # This comes after the decision above, so it takes effect only at the next check.
            due = max(due, steps_due(now - known.since_ms, self._after_ms))
            self.incidents[subject] = known._replace(
                seen_ms=now,
                due=due,
                acked=_acked(health_by_subject, subject) if complete else known.acked,
            )
        if complete:
            notifications += self._end_incidents(health_by_subject, failing, now)
            notifications += self._report_dead_letters(health_by_subject, now)
        if complete or self.checks:
            self.checks += 1
        return notifications

    def mark_reported(self, notification: Notification, now: int) -> None:
        """Notes that a notification is stored, so that `check` does not return it again."""
        if notification.kind is Kind.RECOVERED:
            self.incidents.pop(notification.subject, None)
        elif notification.kind is Kind.DEAD_LETTERED:
            watch = self.dead_letter_watches.get(notification.subject)
            steps = 1 if watch is None else min(watch.steps + 1, STEPS_MAX)
            self.dead_letter_watches[notification.subject] = DeadLetterWatch(
                notification.subject, notification.step, now, 0, steps
            )
        elif (incident := self.incidents.get(notification.subject)) is not None:
            self.incidents[notification.subject] = incident._replace(reported=notification.step)

    def _failing(
        self, health_by_subject: Mapping[Subject, DeliveryHealth], now: int
    ) -> dict[Subject, int]:
        """Returns the destinations that fail, and since when; 0: that is not known."""
        failing = outages(health_by_subject, now, self._after_ms // CALM)
        for subject, health in health_by_subject.items():
            destination, tenant = destination_of(subject), tenant_of(subject)
            # Failures of messages without a tenant count as those of the destination.
            if health.fails and not tenant:
                failing[destination] = min(
                    filter(None, (health.since_ms, failing.get(destination, 0))), default=0
                )
        return failing

    def _end_incidents(
        self,
        health_by_subject: Mapping[Subject, DeliveryHealth],
        failing: Mapping[Subject, int],
        now: int,
    ) -> list[Notification]:
        """Returns the last notifications of incidents that have ended, and forgets those that need
        none. A destination has recovered only if something was delivered since."""
        notifications = []
        for subject, incident in list(self.incidents.items()):
            calm_ms = now - incident.seen_ms
            if subject in failing:
                continue
            delivered = _acked(health_by_subject, subject) > incident.acked
            if not incident.reported:
                # Another node may have reported this incident, so its end must be reported. Nobody
                # should hear of an end without its beginning, so that is sent first.
                if incident.due:
                    notifications.append(
                        Notification(Kind.FAILING, subject, incident.since_ms, incident.due)
                    )
                else:
                    del self.incidents[subject]
            elif calm_ms >= self._after_ms // CALM and delivered:
                notifications.append(Notification(Kind.RECOVERED, subject, incident.since_ms, 0))
            elif calm_ms > FORGET_MS:
                del self.incidents[subject]
        return notifications

    def _report_dead_letters(
        self, health_by_subject: Mapping[Subject, DeliveryHealth], now: int
    ) -> list[Notification]:
        """Returns notifications of the dead letters that came since the last one, one for each
        destination."""
        notifications = []
        dead_letter_watches: dict[Subject, DeadLetterWatch] = {}
        for subject in nsmallest(
            WATCHED_DESTINATIONS_MAX,
            (subject for subject, health in health_by_subject.items() if health.dead),
        ):
            health = health_by_subject[subject]
            known = self.dead_letter_watches.get(subject)
            if known is None:
                # Dead letters that exist at the very first check are not reported. Later, an
                # unknown destination's dead letters all count as new.
                known = DeadLetterWatch(
                    subject, health.dead_lettered - (health.dead if self.checks else 0)
                )
            unreported = health.dead_lettered - known.reported
            if unreported > 0:
                interval_ms = (
                    exponential(self._after_ms, PAUSE_MS_MAX, known.steps, AGAIN)
                    if known.steps
                    else 0
                )
                if not known.new_ms:
                    known = known._replace(
                        new_ms=now,
                        steps=known.steps if now - known.reported_ms < interval_ms else 0,
                    )
                # Waiting for `after_ms` lets one notification cover a whole burst.
                if now >= max(known.new_ms + self._after_ms, known.reported_ms + interval_ms):
                    notifications.append(
                        Notification(
                            Kind.DEAD_LETTERED,
                            subject,
                            known.new_ms,
                            health.dead_lettered,
                            unreported,
                        )
                    )
            dead_letter_watches[subject] = known
        self.dead_letter_watches = dead_letter_watches
        return notifications


def steps_due(lasted_ms: int, after_ms: int) -> int:
    """Returns how many notifications are due for an incident that has lasted this long."""
    step, due = 0, after_ms
    while lasted_ms >= due:
        step += 1
        due *= AGAIN
    return step


def joined(parts: Iterable[DeliveryHealth]) -> dict[Subject, DeliveryHealth]:
    """Returns the health of each subject, merged from the reports of all shards."""
    total: dict[Subject, DeliveryHealth] = {}
    for part in parts:
        total[part.subject] = total[part.subject].joined(part) if part.subject in total else part
    return total


def failing_tenants(
    health_by_subject: Mapping[Subject, DeliveryHealth],
) -> dict[Subject, list[int]]:
    """Returns for each destination since when its tenants fail."""
    found: dict[Subject, list[int]] = {}
    for subject, health in health_by_subject.items():
        destination, tenant = destination_of(subject), tenant_of(subject)
        if health.fails and tenant:
            found.setdefault(destination, []).append(health.since_ms)
    return found


def outages(
    health_by_subject: Mapping[Subject, DeliveryHealth], now: int, calm_ms: int
) -> dict[Subject, int]:
    """Returns the destinations whose circuit breaker has tripped, or to which nothing was delivered
    for `calm_ms` while several tenants began to fail; and since when. Tenants that went on failing
    while others succeeded say nothing about their destination."""
    found = {
        subject: health.since_ms
        for subject, health in health_by_subject.items()
        if health.fails and not is_tenant(subject)
    }
    for destination, since in failing_tenants(health_by_subject).items():
        delivered_ms = health_by_subject.get(destination, DeliveryHealth(destination)).delivered_ms
        if (
            now - delivered_ms >= calm_ms
            and sum([began_ms >= delivered_ms - calm_ms for began_ms in since]) > TENANTS_APART_MAX
        ):
            # The outage began when one tenant too many failed, but no earlier than `calm_ms` ago: a
            # node that was not asked about this destination yet may know of later deliveries.
            found.setdefault(
                destination, max(sorted(since)[TENANTS_APART_MAX] or now, now - calm_ms)
            )
    return found


def _acked(health_by_subject: Mapping[Subject, DeliveryHealth], subject: Subject) -> int:
    """Returns how many messages of a subject's destination have been acknowledged."""
    health = health_by_subject.get(destination_of(subject))
    return health.acked if health is not None else 0

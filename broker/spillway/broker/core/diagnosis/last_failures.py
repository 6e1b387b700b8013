"""Remembers what failed last in a destination, a tenant and a queue, so that diagnoses can say why.

Every replica notes failures while it applies the log, so a new leader knows them, too. They are
kept in memory, and their number is bounded. After a restart, only the failures of messages that
still wait come back, from the rows of their queues. So what is known may differ between replicas,
and applying an entry must not depend on it. Leaders do use it: for some backoffs, and to judge
whether a failed request reached its receiver.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from spillway.broker.core.queue_names import (
    QueueName,
    Subject,
    count_parts,
    destination_of,
    tenant_subject_of,
)
from spillway.broker.core.row_values import Failure as Failure
from spillway.contract.reasons import without_answer
from spillway.primitives.bounded_map import BoundedMap

REASON_CHARACTERS_MAX = 256  # longer reasons are cut
# How many of each a shard remembers. What failed longest ago is forgotten first.
DESTINATIONS_MAX, TENANTS_MAX, QUEUES_MAX = 16_384, 1024, 1024


class Failures:
    """Keeps one shard's last failure for each destination, each tenant and each queue."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        # There are three maps, so that many failing queues cannot displace a destination. Each
        # failure is kept with its queue's name: `forget` must find it even after the queue's own
        # item is displaced.
        self._known: tuple[BoundedMap[bytes, tuple[QueueName, Failure]], ...] = (
            BoundedMap(DESTINATIONS_MAX),
            BoundedMap(TENANTS_MAX),
            BoundedMap(QUEUES_MAX),
        )

    def clear(self) -> None:
        """Forgets everything."""
        for known in self._known:
            known.clear()

    def note(self, queue: QueueName, attempts: int, now: int, outcome: int, reason: str) -> None:
        """Notes that the first message of a queue has failed, for the `attempts`-th time."""
        before = self.of(queue)
        # `runtime.replica.settlements` lets the backoff grow with this age where failures add no
        # attempts. If it began anew each time, such a queue would keep its short waits.
        since = before.since_ms if before is not None and attempts > 1 else now
        failure = Failure(now, outcome, reason[:REASON_CHARACTERS_MAX], since)
        for known, subject in zip(
            self._known, (destination_of(queue), tenant_subject_of(queue), queue), strict=True
        ):
            known.put(subject, (queue, failure))

    def recall(self, queue: QueueName, failure: Failure) -> None:
        """Adds the failure that is stored with a queue, wherever none as recent is known."""
        for known, subject in zip(
            self._known, (destination_of(queue), tenant_subject_of(queue), queue), strict=True
        ):
            found = known.get(subject)
            if found is None or found[1].at_ms < failure.at_ms:
                known.put(subject, (queue, failure))

    def forget(self, applies_to: Callable[[QueueName], bool]) -> None:
        """Forgets the failures of some queues, also where they are the last ones of their tenant or
        destination.

        Each erasure needs this. Otherwise diagnoses could still show a reason that quotes an erased
        user, or one of a deleted destination.
        """
        for known in self._known:
            for subject in [subject for subject, (queue, _) in known.items() if applies_to(queue)]:
                del known[subject]

    def redact(self, applies_to: Callable[[QueueName], bool]) -> None:
        """Forgets what receivers have said in the failures of some queues.

        This is needed for the tenant of an erased user, because a response to another user's
        message may quote that user.
        """
        for known in self._known:
            known.update(
                {
                    subject: (
                        queue,
                        msgspec.structs.replace(failure, reason=without_answer(failure.reason)),
                    )
                    for subject, (queue, failure) in known.items()
                    if applies_to(queue)
                }
            )

    def of(self, subject: Subject | QueueName) -> Failure | None:
        """Returns the last failure of a subject or a queue, or None if none is known."""
        found = self._known[count_parts(subject) - 1].get(subject)
        return None if found is None else found[1]

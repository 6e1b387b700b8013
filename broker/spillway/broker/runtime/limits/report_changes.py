"""Passes a list of tallies from one process to another, mostly as its changes.

With many failing tenants the list is long, and little of it changes between two reports. So each
call has a number, and a call with changes names the one that it follows. A receiver that does not
have that one, as after a restart, says so. The sender then sends the whole list, and also after any
call that has failed. `report_tree` has one `Sender` and one `Receiver` for each direction between
two processes.

A total comes with a second list, `included`, which is the receiver's own report within it. Its
subjects are among those of the total, and a change of a subject covers both lists.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue_names import Subject
from spillway.broker.core.scheduler import tallies
from spillway.broker.core.scheduler.tallies import Tallies, Tally
from spillway.peer.v1.share_service_pb2 import PoolRequest

log = logging.getLogger(__name__)

# A list that has not changed is confirmed this often, unless it is empty.
REPEAT_SECONDS = 1.0
# The whole list is sent this often, so that no error in the changes could last.
WHOLE_SECONDS = 30.0
# Among changes, this removes a subject.
REMOVED = Tally()


class Sender:
    """Knows what another process has yet to hear."""

    def __init__(self, now: float) -> None:
        self.sent_at = now
        """When a list that is not empty was last sent or confirmed."""
        self.calling = False
        self._changed: dict[Subject, None] = {}
        # The number of the last call, or 0 if the next one needs the whole list.
        self._follows = 0
        self._whole_at = now
        self._is_withdrawn = False  # whether the receiver has heard that the list is empty

    def note(self, changed: Iterable[Subject]) -> None:
        """Notes subjects for the next call. Every change of the lists must be noted."""
        self._changed.update(dict.fromkeys(changed))

    def is_due(self, listed: Tallies, now: float) -> bool:
        """Returns whether a call should begin."""
        if self.calling:
            return False
        if not listed:
            return not self._is_withdrawn
        return bool(self._changed) or not self._follows or now - self.sent_at >= REPEAT_SECONDS

    def begin(self, number: int, listed: Tallies, included: Tallies, now: float) -> PoolRequest:
        """Begins a call, and returns a request with its lists and numbers."""
        changed, self._changed = self._changed, {}
        request = PoolRequest(number=number)
        if self._follows and len(changed) < len(listed) and now - self._whole_at < WHOLE_SECONDS:
            request.follows = self._follows
            request.tallies = tallies.encode(
                {subject: listed.get(subject, REMOVED) for subject in changed}
            )
            request.included = tallies.encode(tallies.only(included, changed))
        else:
            self._whole_at = now
            request.tallies = tallies.encode(listed)
            request.included = tallies.encode(included)

        self.calling = True
        self._is_withdrawn = not listed
        self._follows = number if listed else 0
        # An empty list keeps the time of the one that it withdraws. So it is retried only until
        # that is forgotten anyway.
        if listed:
            self.sent_at = now
        return request

    def end(self, *, is_taken: bool) -> None:
        """Ends a call."""
        self.calling = False
        if not is_taken:
            self._follows = 0
            self._is_withdrawn = False


class Receiver:
    """Has the lists of another process. They change only in `update`, so they stay the same
    throughout an exchange."""

    def __init__(self) -> None:
        self.listed: Tallies = {}
        self.included: Tallies = {}
        self.heard_at = 0.0
        self.is_withdrawn = False
        """Whether the sender has said that its list is empty."""
        self._number = 0  # of the last call that was taken
        self._arrived: list[PoolRequest] = []

    def take(self, request: PoolRequest, now: float) -> bool:
        """Keeps a call for `update`. Returns False if it follows one that is not known here."""
        if not request.follows:
            self._arrived.clear()
        elif request.follows != self._number:
            return False
        self._arrived.append(request)
        self._number = request.number
        self.heard_at = now
        self.is_withdrawn = not request.follows and not request.tallies
        return True

    def update(self) -> list[Subject]:
        """Applies the calls that were taken. Returns the subjects that have changed, some of them
        repeatedly."""
        changed: list[Subject] = []
        arrived, self._arrived = self._arrived, []
        for request in arrived:
            try:
                listed, included = tallies.decode(request.tallies), tallies.decode(request.included)
            except CorruptEntry as error:
                log.warning("%s; ignoring it", error)
                self._number = 0  # the sender's next changes are refused
                continue
            if request.follows:
                remaining = {name: tally for name, tally in listed.items() if tally != REMOVED}
                changed += tallies.replace(self.listed, listed, remaining)
                changed += tallies.replace(self.included, listed, included)
            else:
                changed += tallies.replace_all(self.listed, listed)
                changed += tallies.replace_all(self.included, included)
        return changed

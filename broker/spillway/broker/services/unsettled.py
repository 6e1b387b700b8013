"""Remembers which messages each worker received from this process, and has not settled here."""
from __future__ import annotations

from collections import OrderedDict

UNSETTLED_MAX = 100_000  # handles of workers that are remembered; older ones come back when their worker's receiver is opened anew


class Unsettled:
    """Holds handles, each with the session of its worker."""

    def __init__(self) -> None:
        self._sessions: OrderedDict[str, str] = OrderedDict()  # by handle
        self._handles: dict[str, dict[str, None]] = {}  # by session

    def add(self, session: str, handle: str) -> None:
        self._sessions[handle] = session
        self._handles.setdefault(session, {})[handle] = None
        if len(self._sessions) > UNSETTLED_MAX:
            self.remove(next(iter(self._sessions)))

    def remove(self, handle: str) -> None:
        if (session := self._sessions.pop(handle, None)) is not None:
            del self._handles[session][handle]
            if not self._handles[session]:
                del self._handles[session]

    def of(self, session: str) -> list[str]:
        return list(self._handles.get(session, ()))

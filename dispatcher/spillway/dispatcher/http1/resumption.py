"""Remembers a server's TLS session. Resuming it halves the CPU time of a handshake."""

from __future__ import annotations

import ssl
import sys
from collections.abc import Callable

# Older versions of Python leak about 6 KB whenever a session is read (CPython's gh-116810).
CAN_RESUME = sys.version_info >= (3, 12, 7)
# A resumed handshake shows no certificate, so this bounds how long an expired one goes unnoticed.
SESSION_SECONDS_MAX = 600.0
# A session holds the server's certificate and ticket, whose sizes the server chooses. A usual
# handshake brings 3 to 8 KiB.
HANDSHAKE_BYTES_MAX = 16 << 10


class Resumption:
    """Holds at most one session, which is valid only with `context`."""

    __slots__ = ("_clock", "_session", "_until", "context")

    def __init__(self, context: ssl.SSLContext, clock: Callable[[], float]) -> None:
        self.context = context
        self._clock = clock
        self._session: ssl.SSLSession | None = None
        self._until = 0.0

    def session(self) -> ssl.SSLSession | None:
        """Returns the session to offer in the next handshake, if there is one."""
        return self._session if self._clock() < self._until else None

    def keep(self, connection: ssl.SSLObject, handshake_bytes: int) -> None:
        """Stores the session of a full handshake, if the previous session has expired.

        Python does not expose a session's size, so the limit applies to `handshake_bytes` instead.
        """
        now = self._clock()
        if now >= self._until and handshake_bytes <= HANDSHAKE_BYTES_MAX:
            session = self._session = connection.session
            lifetime = 0 if session is None else session.ticket_lifetime_hint
            self._until = now + min(lifetime or SESSION_SECONDS_MAX, SESSION_SECONDS_MAX)

    def refused(self) -> None:
        """Drops a session that the server refused. No other is stored until it has expired."""
        self._session = None

"""Names the message header in which W3C baggage travels from a producer to a handler.

Baggage often has the ids of users and sessions, and the client adds it without being asked. So it
must reach only the application's own consumers: no HTTP receiver, mapping, archive or customer may
see it, and it counts towards no limit that could refuse a message.
"""

from __future__ import annotations

from collections.abc import Mapping

# It is not called `baggage`, because dispatchers pass on all headers without this prefix.
BAGGAGE = "spillway-baggage"


def without_baggage(headers: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of a message's headers that others may see."""
    kept = dict(headers)
    kept.pop(BAGGAGE, None)
    return kept

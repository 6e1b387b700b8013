"""Writes and reads the reason of the pause with which a restored cluster starts.

A backup has the events of users who were erased after it was taken. So a restore pauses every
destination, until the operator has repeated those erasures. It also has the tokens that were
revoked since, so nodes accept no stored token while such a pause lasts. These are ordinary pauses,
which every version can store and end. Only their reason tells them from others, so its text is a
stored format.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import NamedTuple

_BEFORE, _AFTER = "restored from a backup of ", "; repeat the erasures made since, then run "
_COMMAND, _EARLIER = "`spillway cluster resume`", "; it was paused before: "
_REASON = re.compile(
    rf"{_BEFORE}(\d{{4}}-\d\d-\d\dT\d\d:\d\d:\d\dZ){_AFTER}{_COMMAND}(?:{_EARLIER}(.*))?", re.DOTALL
)


class RestorePause(NamedTuple):
    """Describes the pause of one destination."""

    backup_time: datetime
    earlier: str | None = None  # the reason of the pause that the destination had in the backup

    @property
    def reason(self) -> str:
        """The text that is stored and shown."""
        moment = f"{self.backup_time.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
        earlier = "" if self.earlier is None else _EARLIER + self.earlier
        return f"{_BEFORE}{moment}{_AFTER}{_COMMAND}{earlier}"


def restore_pause_of(reason: str | None) -> RestorePause | None:
    """Returns None for the reason of any other pause."""
    if reason is None or (found := _REASON.fullmatch(reason)) is None:
        return None
    try:
        return RestorePause(datetime.fromisoformat(found[1]), found[2])
    except ValueError:
        return None

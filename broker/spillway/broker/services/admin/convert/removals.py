"""Refuses a change that would remove something important without saying so.

A request that replaces a whole destination, route or tenant removes all that it leaves out. Its
author may never have seen what was added since, such as a field rule or a customer's choice of
events. So the request's field `remove` must name each such thing that is meant to go.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from spillway.broker.errors import RequestError

# A refusal must fit a gRPC status. The next one names the rest.
LISTED_MAX = 20


class Removal(NamedTuple):
    """Something that a change would remove."""

    # Its name in `remove`, such as "http.drop_fields".
    path: str
    # What would go, in words and without secrets, such as "the rule that drops traits.email".
    what: str


def check_removals(field: str, removals: Iterable[Removal], remove: Sequence[str]) -> None:
    """Raises RequestError unless `remove` names each removal, or a message that contains it."""
    unnamed = [
        removal
        for removal in removals
        if not any(f"{removal.path}.".startswith(f"{named}.") for named in remove)
    ]
    if unnamed:
        unnamed = unnamed[:LISTED_MAX]
        listed = "; ".join(f"{removal.what} ({removal.path})" for removal in unnamed)
        paths = dict.fromkeys(removal.path for removal in unnamed)
        options = " ".join(f"--remove {path}" for path in paths)
        raise RequestError(
            field,
            f"would remove {listed}. To keep that, include it in your settings. To remove it, "
            f"name it in `remove` ({options})",
        )

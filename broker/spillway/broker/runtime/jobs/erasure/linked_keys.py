"""Bounds the linked keys in a response: a user's other ids, from `contract.identity_links`. Pure.

Events from before a user signed in have the `anonymousId` as their ordering key, so erasing the
`userId` alone would miss them. `steps` collects such linked keys while it counts a user's data, and
the response names them, so that the caller can erase them, too.
"""

from __future__ import annotations

from collections.abc import Iterable, MutableSequence

# The limit of linked keys in one response, which keeps it within 2 MiB.
LINKED_MAX = 8000


def share_of(users: int) -> int:
    """Returns how many linked keys a response has for each of its users."""
    return LINKED_MAX // max(1, users)


def add_linked(known: MutableSequence[str], keys: Iterable[str], users: int) -> None:
    """Adds the keys that are new, up to one more than a user's share. That one shows that there are
    more."""
    known[:] = list(dict.fromkeys([*known, *keys]))[: share_of(users) + 1]

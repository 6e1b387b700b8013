"""Remembers the write keys that were revoked or have expired, so that no import revives one by
accident. Pure.

Only the digest of a secret is kept, and nothing about its tenant, who may have been erased.
"""

from __future__ import annotations

from collections.abc import Iterable

from spillway.broker.core.access import WriteKeyV2
from spillway.broker.core.directory.items import EndedKey

# Of each kind of key; each takes about 200 bytes on every node. This is part of the format.
ENDED_KEYS_MAX = 50_000


class EndedKeys:
    """Has the keys that have ended last. Customers can make and revoke any number of Spillway's own
    keys, so those of other services have a list of their own, from which that displaces none."""

    def __init__(self, stored: Iterable[EndedKey] = ()) -> None:
        # The oldest first, by digest, for own and for foreign keys.
        self._lists: tuple[dict[bytes, EndedKey], ...] = ({}, {})
        for ended in sorted(stored, key=lambda ended: ended.number):
            self._lists[ended.foreign][ended.digest] = ended

    def has(self, key: WriteKeyV2) -> bool:
        """Returns whether a key with the same secret has ended."""
        return key.digest in self._lists[key.foreign]

    def add(self, key: WriteKeyV2) -> tuple[EndedKey, EndedKey | None]:
        """Returns the item of a key that ends, and the one that it displaces."""
        self.remove(key)
        known = self._lists[key.foreign]
        number = next(reversed(known.values())).number + 1 if known else 0
        ended = known[key.digest] = EndedKey(key.digest, key.foreign, number)
        return ended, known.pop(next(iter(known))) if len(known) > ENDED_KEYS_MAX else None

    def remove(self, key: WriteKeyV2) -> EndedKey | None:
        """Forgets that a key has ended. Returns its item, if it had one."""
        return self._lists[key.foreign].pop(key.digest, None)

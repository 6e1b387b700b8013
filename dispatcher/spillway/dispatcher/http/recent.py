"""Keeps what was made of tenants' settings. Each change of them makes a new entry, and that must not displace those of others. Pure."""
from __future__ import annotations

from collections import OrderedDict
from typing import Final, Generic, TypeVar

from spillway.contract.http.sealed import Owner

EACH_MAX: Final = 2  # entries of one owner: for a moment after a change, leases come with the old settings and with the new
Value = TypeVar("Value")


class Recent(Generic[Value]):
    """Forgets an owner's oldest entry if it has too many, and the least recently used one if all have."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._entries: OrderedDict[object, tuple[Owner, Value]] = OrderedDict()
        self._keys: dict[Owner, list[object]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: object) -> Value | None:
        """Returns an entry, whoever owns it."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        self._entries.move_to_end(key)
        return entry[1]

    def add(self, owner: Owner, key: object, value: Value) -> Value | None:
        """Adds an entry with a new key. Returns the one that is forgotten for it."""
        self._entries[key] = owner, value
        keys = self._keys.setdefault(owner, [])
        keys.append(key)
        if len(keys) > EACH_MAX:
            return self._forget(keys[0])
        return self._forget(next(iter(self._entries))) if len(self._entries) > self._most else None

    def _forget(self, key: object) -> Value:
        owner, value = self._entries.pop(key)
        self._keys[owner].remove(key)
        if not self._keys[owner]:
            del self._keys[owner]
        return value

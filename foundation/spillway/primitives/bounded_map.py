"""Provides a dictionary that evicts its oldest entries when it is full.

The bound is a number of entries, or a total weight such as their size in bytes. Only writing is
overridden, so reading runs at the speed of a plain OrderedDict and does not make an entry newer.
For an LRU cache, call `move_to_end` after each hit.

Because it inherits from OrderedDict, this module is not compiled.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any


class BoundedMap[Key, Value](OrderedDict[Key, Value]):
    """Holds at most `most` entries, or that much weight. Assigning to a key leaves it in its place;
    `put` makes it the newest."""

    def __init__(
        self,
        most: int,
        weigh: Callable[[Key, Value], int] | None = None,
        evicted: Callable[[Key, Value], object] | None = None,
    ) -> None:
        """
        Args:
            most: the bound. An entry that exceeds it alone is evicted at once, after all others.
            weigh: returns an entry's weight, which must not change while it is in the map. Without
                it, entries are counted.
            evicted: is called with each entry that has had to make room, and not with those that
                are replaced or removed.
        """
        super().__init__()
        self.most = most
        self._weigh = weigh
        self._evicted = evicted
        self._weight = 0

    def put(self, key: Key, value: Value) -> None:
        """Stores an entry as the newest."""
        if key in self:
            self.move_to_end(key)
        self[key] = value

    def __setitem__(self, key: Key, value: Value) -> None:
        weigh = self._weigh
        if weigh is not None:
            self._weight += weigh(key, value) - (weigh(key, self[key]) if key in self else 0)
        OrderedDict.__setitem__(self, key, value)
        while (len(self) if weigh is None else self._weight) > self.most:
            oldest = self.popitem(last=False)
            if self._evicted is not None:
                self._evicted(*oldest)

    def __delitem__(self, key: Key) -> None:
        self.pop(key)

    def pop(self, key: Key, *default: Any) -> Any:
        """See dict."""
        if self._weigh is not None and key in self:
            self._weight -= self._weigh(key, self[key])
        return OrderedDict.pop(self, key, *default)

    def popitem(self, last: bool = True) -> tuple[Key, Value]:
        """See OrderedDict."""
        entry = OrderedDict.popitem(self, last)
        if self._weigh is not None:
            self._weight -= self._weigh(*entry)
        return entry

    def clear(self) -> None:
        """See dict."""
        OrderedDict.clear(self)
        self._weight = 0

"""Defines the interface of an object store, its errors, and the check of paths.

`Bucket` implements the interface for the clouds, and `Directory` for a local disk.
"""

from __future__ import annotations

import builtins
import re
from abc import ABC, abstractmethod

_PART = re.compile(r"(?!\.\.?\Z)[^/\x00-\x1f\x7f]+")


class StoreError(Exception):
    """A store failed. The text is one line for an operator, without secrets: where, and why."""


class Missing(StoreError):
    """The object does not exist. A missing bucket is a plain StoreError."""


class Full(StoreError):
    """The disk of a directory has no room for the object."""


class Cold(StoreError):
    """The object is in a storage class that cannot be read until somebody restores it."""


class Interrupted(StoreError):
    """A request failed for a reason that is gone by now, such as old credentials. Single requests
    are repeated by the store; an upload must be begun again by its caller."""


class Store(ABC):
    """Holds objects by path. Paths are relative to the store's URL, with "/" between their parts;
    the folder "" is the whole store.

    All methods raise StoreError, and ValueError for a path that would leave the store. A request to
    a cloud is tried three to five times, and given up within 80 s. A write that failed or was
    cancelled may still take effect.
    """

    url: str
    """The store's address, to be shown. It never has a secret."""

    @abstractmethod
    async def put(self, path: str, data: bytes) -> None:
        """Writes or replaces an object atomically. It is durable when this returns."""

    @abstractmethod
    async def get(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        """Returns an object's bytes from `start` up to `end`, or fewer if it is shorter. Raises
        Missing."""

    @abstractmethod
    async def list(self, folder: str) -> dict[str, int]:
        """Returns the sizes of all objects below a folder, by path, sorted."""

    @abstractmethod
    async def folders(self, folder: str) -> builtins.list[str]:
        """Returns the names of the folders directly below a folder, sorted. A folder exists while
        there is an object below it."""

    @abstractmethod
    async def delete(self, path: str) -> None:
        """Removes an object, if it exists."""

    def where(self, path: str) -> str:
        """Returns the address of an object or folder, to be shown."""
        return f"{self.url.rstrip('/')}/{path}" if path else self.url

    def __str__(self) -> str:
        return self.url

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.url}>"


def checked_path(path: str) -> str:
    """Returns `path`. Raises ValueError unless it names something inside a store: paths may come
    from objects that are damaged."""
    if not all(map(_PART.fullmatch, path.split("/"))):
        raise ValueError(
            f"{path!r} is not a path in a store: it has a control character, or a part that is "
            "empty, '.' or '..'"
        )
    return path


def checked_folder(folder: str) -> str:
    """Returns `folder` without a final slash. Raises ValueError."""
    return folder and checked_path(folder.removesuffix("/"))

"""Decrypts the sealed secrets in a destination's HTTP settings, and caches the results.

A sealed secret is encrypted with a public key, and is bound to its owner and its field. The private
keys are in a file (`--seal-keys`), which is read again when a secret names an unknown key.
Decrypting is slow, so the clear texts stay in an LRU cache of bounded size.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from spillway.contract.http.sealed import Owner, with_secrets
from spillway.contract.http.secrets import SEALED
from spillway.primitives.bounded_map import BoundedMap

if TYPE_CHECKING:
    from spillway.contract.http.seal_keys import PrivateKeys

REREAD_SECONDS = 2.0  # between readings of the file, while a key is missing
# The cache has room for about 200,000 secrets. A dispatcher caches far fewer HTTP senders, so a
# sender that it has to make again usually finds its secrets here.
OPENED_BYTES_MAX = 64 << 20
# The memory that a cached secret takes in addition to its text.
ENTRY_BYTES = 250


class Keyring:
    """Opens the secrets of all destinations."""

    def __init__(self, path: Path | None, clock: Callable[[], float]) -> None:
        """`path` is the file of keys. It is read again when a secret needs a key that it did not
        have."""
        self._path = path
        self._clock = clock
        self._keys: PrivateKeys | None = None
        self._read_at = -math.inf
        self._unreadable = ""
        # An entry's cache key is a digest of the sealed text, its owner and its field. With the
        # text alone, a tenant could copy another's sealed text and have it opened from this cache.
        self._opened: BoundedMap[bytes, str] = BoundedMap(
            OPENED_BYTES_MAX, lambda _, secret: len(secret) + ENTRY_BYTES
        )

    def opened[T](self, http: T, owner: Owner, prefix: str = "http.") -> T:
        """Returns a target, an endpoint or a part of one with its secrets in clear; the same object
        if none is sealed. Raises ValueError, which shows no secret."""
        return with_secrets(
            http,
            lambda field_path, text: SEALED.sub(
                lambda found: self._secret(owner, field_path, found[0], found["key"]), text
            ),
            prefix,
        )

    def _secret(self, owner: Owner, field_path: str, text: str, key_id: str) -> str:
        cache_key = hashlib.blake2b(
            owner.place(field_path) + b"\1" + text.encode(), digest_size=16
        ).digest()
        if (secret := self._opened.get(cache_key)) is not None:
            self._opened.move_to_end(cache_key)
            return secret
        secret = self._opened[cache_key] = self._keys_for(key_id, field_path).open(
            owner, field_path, text
        )
        return secret

    def _keys_for(self, key_id: str, field_path: str) -> PrivateKeys:
        """Returns the private keys, after reading their file again if they lack `key_id`. The file
        is read at most every REREAD_SECONDS, and the result may still lack that key. Raises
        ValueError if there are no keys at all."""
        if self._path is None:
            raise ValueError(
                f"{field_path} is sealed with key {key_id}, which needs a dispatcher with "
                "--seal-keys"
            )
        if (
            self._keys is None or key_id not in self._keys.public
        ) and self._clock() >= self._read_at + REREAD_SECONDS:
            from spillway.contract.http import seal_keys

            self._read_at = self._clock()
            try:
                self._keys = seal_keys.PrivateKeys(self._path)
            except ValueError as error:  # the keys that were read earlier stay in use
                self._unreadable = str(error)
        if self._keys is None:
            raise ValueError(
                f"{field_path} is sealed, and the dispatcher's --seal-keys {self._unreadable}"
            )
        return self._keys

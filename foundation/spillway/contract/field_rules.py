"""Drops and hashes fields of an event, before a destination or a warehouse gets it. Pure.

Receivers join their data on the hashes, so the way in which they are made never changes.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final
from urllib.parse import unquote_plus

from spillway.contract import exact_json
from spillway.contract.field_paths import Path, covers, parse_path, stands_for_items
from spillway.contract.hidden_message import Hidden

UNREADABLE: Final = "the payload is not a JSON object or array, so its fields cannot be hidden"
# A hidden value of this length is also looked for inside longer texts. Shorter ones would match by
# chance.
PART_LENGTH_MIN: Final = 6
# Segment's API makes one of these the ordering key.
_IDENTITIES: Final = (("userId",), ("anonymousId",), (None,))
_BLOCK_BYTES: Final = 64
_INNER_PAD: Final = bytes([byte ^ 0x36 for byte in range(256)])
_OUTER_PAD: Final = bytes([byte ^ 0x5C for byte in range(256)])


def tenant_secret(hash_key: str, tenant: str) -> bytes:
    """Returns the secret for a tenant's hashes. Tenants may share the key of their destination, and
    must not be able to compute each other's hashes."""
    return hmac.digest(hash_key.encode(), tenant.encode(), "sha256")


def hashed(secret: bytes, text: str) -> str:
    """Returns the HMAC-SHA-256 of a text under a `tenant_secret`."""
    # This is RFC 2104 written out, because the module hmac takes three times as long.
    block = secret.ljust(_BLOCK_BYTES, b"\0")
    inner = sha256(block.translate(_INNER_PAD) + text.encode()).digest()
    return sha256(block.translate(_OUTER_PAD) + inner).hexdigest()


class Hasher:
    """Hashes each text only once. Use it for a few events of one user, which repeat its id."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._hashes: dict[str, str] = {}

    def of(self, text: str) -> str:
        """Returns what `hashed` does."""
        if (digest := self._hashes.get(text)) is None:
            digest = self._hashes[text] = hashed(self._secret, text)
        return digest


class FieldRules:
    """Applies two lists of paths. A field that is in both is dropped."""

    def __init__(self, drop_fields: Sequence[str], hash_fields: Sequence[str]) -> None:
        """Raises ValueError."""
        self._dropped = [parse_path(text) for text in drop_fields]
        self._hashed = [parse_path(text) for text in hash_fields]
        named = zip([*drop_fields, *hash_fields], self._dropped + self._hashed, strict=True)
        self._outermost_first = sorted(named, key=lambda rule: len(rule[1]))
        self._hides_user = any(path in _IDENTITIES for path in self._dropped + self._hashed)

    def apply(
        self, secret: bytes, payload: bytes, key: str, message_id: str, headers: Mapping[str, str]
    ) -> Hidden | None:
        """Returns None if the payload cannot be read. A key or id that repeats a hidden value is
        hashed, and such a header is left out."""
        try:
            event = exact_json.decode(payload)
        except (ValueError, RecursionError):
            return None
        return self.apply_to(Hasher(secret), event, key, message_id, headers)

    def apply_to(
        self, hasher: Hasher, event: Any, key: str, message_id: str, headers: Mapping[str, str]
    ) -> Hidden | None:
        """Works as `apply`, on the result of `exact_json.decode`, which it changes."""
        if not isinstance(event, dict) and not isinstance(event, list):
            return None
        values: list[str] = []
        try:
            for field in _fields(event, self._dropped):
                _collect(field.value, values)
                if field.name in field.parent:  # unless another path has named it, too
                    del field.parent[field.name]
            self._hash(event, hasher, values)
            if _repeats(message_id, values):
                original_id, message_id = message_id, hasher.of(message_id)
                if type(event) is dict and event.get("messageId") == original_id:
                    event["messageId"] = message_id
            # Even if nothing was found: the original may have a key twice, with the value in the
            # one that was not read.
            payload = exact_json.encode(event)
        except (ValueError, RecursionError):
            return None

        if key and (self._hides_user or _repeats(key, values)):
            key = hasher.of(key)
        kept: dict[str, str] = {}
        for header in headers:
            if not _repeats(text := headers[header], values):
                kept[header] = text
        return Hidden(payload, key, message_id, kept)

    def _hash(self, event: Any, hasher: Hasher, values: list[str]) -> None:
        for field in _fields(event, self._hashed):
            value = field.value
            # With a hash for "no value", all anonymous users would look like one user.
            if value is not None and value != "":
                _collect(value, values)
                text = value if isinstance(value, str) else exact_json.encode(value).decode()
                field.parent[field.name] = hasher.of(text)

    def hides(self, field: str) -> str:
        """Returns the path of the outermost rule that covers a field, or "". The field's own path
        may have keys that are hidden data, too."""
        for text, path in self._outermost_first:
            # The first test is quick, and rules out nearly all paths.
            if (path[0] is None or path[0] in field or "\\" in field) and covers(path, field):
                return text
        return ""


class _Field:
    """Has the value that was found, so that a field which two paths name is not hashed twice."""

    def __init__(self, parent: dict[str, Any], name: str, value: Any) -> None:
        self.parent = parent
        self.name = name
        self.value = value


def _fields(event: Any, paths: list[Path]) -> list[_Field]:
    """Returns each field that the paths name."""
    found: list[_Field] = []
    for path in paths:
        _find(event, path, 0, found)
    return found


def _find(value: Any, path: Path, depth: int, found: list[_Field]) -> None:
    wanted = path[depth]
    if isinstance(value, dict):
        if wanted is None:
            for name in value:
                _follow(value, name, path, depth + 1, found)
        elif wanted in value:
            _follow(value, wanted, path, depth + 1, found)
    elif isinstance(value, list):
        step = int(depth + 1 < len(path) and stands_for_items(wanted))
        for item in value:
            _find(item, path, depth + step, found)


def _follow(parent: dict[str, Any], name: str, path: Path, depth: int, found: list[_Field]) -> None:
    """Goes on from a field that the first `depth` keys of a path lead to."""
    value = parent[name]
    # A path that ends with the items of an array hides the array.
    if depth == len(path) or (isinstance(value, list) and all(map(stands_for_items, path[depth:]))):
        found.append(_Field(parent, name, value))
    else:
        _find(value, path, depth, found)


def _collect(value: Any, values: list[str]) -> None:
    """Adds the texts and whole numbers in a value."""
    if isinstance(value, str):
        if value:
            values.append(value)
    elif type(value) is int:
        values.append(str(value))
    elif type(value) is dict or type(value) is list:
        for item in value.values() if type(value) is dict else value:
            _collect(item, values)


def _repeats(text: str, values: list[str]) -> bool:
    if not text:
        return False
    # A header such as Referer has its values percent-encoded.
    return _contains(text, values) or ("%" in text and _contains(unquote_plus(text), values))


def _contains(text: str, values: list[str]) -> bool:
    for value in values:
        if value in text and (len(value) >= PART_LENGTH_MIN or len(value) == len(text)):
            return True
    return False

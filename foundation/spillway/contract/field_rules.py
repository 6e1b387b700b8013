"""Applies field rules: it drops or hashes private fields of an event, before a destination or a
warehouse gets it. Pure.

A hidden value may be repeated in the message's key, id or headers. Such a key or id is hashed, too,
and such a header is left out.

Receivers join their data on the hashes, so the way in which they are made never changes.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final
from urllib.parse import unquote, unquote_plus

from spillway.contract import exact_json
from spillway.contract.event_names import NAME_FIELDS
from spillway.contract.field_paths import FieldMatcher, Path, keys_of, path_text, paths_of_rule
from spillway.contract.field_search import FieldSearch, Spelling
from spillway.contract.hidden_message import Hidden

UNREADABLE: Final = "the payload is not a JSON object or array, so its fields cannot be hidden"
# A hidden value of this length is also looked for inside longer texts. Shorter ones would match by
# chance.
PART_LENGTH_MIN: Final = 6
# The paths that cover a user's id, which Segment's API makes the ordering key. None is a star.
_IDENTITIES: Final = (("userId",), ("anonymousId",), (None,))
# `is_short` estimates work in steps of up to about 0.2 µs. One step visits one value of an event,
# or searches for it in _STEP_CHARACTERS characters of the headers.
_STEP_CHARACTERS: Final = 64
_VALUE_STEPS: Final = 50  # for hashing a value
_SHORT_STEPS: Final = 75_000
_SECRETS_CACHED: Final = 8192  # each takes about 1 KiB
_BLOCK_BYTES: Final = 64
_INNER_PAD: Final = bytes([byte ^ 0x36 for byte in range(256)])
_OUTER_PAD: Final = bytes([byte ^ 0x5C for byte in range(256)])


@lru_cache(_SECRETS_CACHED)
def tenant_secret(hash_key: str, tenant: str) -> bytes:
    """Returns the secret for a tenant's hashes. Tenants may share the key of their destination, and
    must not be able to compute each other's hashes."""
    return hmac.digest(hash_key.encode(), tenant.encode(), "sha256")


def hashed(secret: bytes, text: str) -> str:
    """Returns the HMAC-SHA-256 of a text under a `tenant_secret`."""
    return _hmac(_keyed_hashes(secret), text)


def _hmac(keyed: tuple[Any, Any], text: str) -> str:
    # This is RFC 2104 written out, because the module hmac takes several times as long.
    inner, outer = keyed[0].copy(), keyed[1].copy()
    inner.update(text.encode())
    outer.update(inner.digest())
    return str(outer.hexdigest())


@lru_cache(_SECRETS_CACHED)
def _keyed_hashes(secret: bytes) -> tuple[Any, Any]:
    """Returns HMAC's inner and outer hash, which have already consumed the padded secret."""
    block = secret.ljust(_BLOCK_BYTES, b"\0")
    return sha256(block.translate(_INNER_PAD)), sha256(block.translate(_OUTER_PAD))


class Hasher:
    """Hashes each text only once. The events of one user repeat its id, and so does their key."""

    def __init__(self, secret: bytes) -> None:
        self._keyed = _keyed_hashes(secret)
        self._hashes: dict[str, str] = {}

    def of(self, text: str) -> str:
        """Returns what `hashed` does."""
        if (digest := self._hashes.get(text)) is None:
            digest = self._hashes[text] = _hmac(self._keyed, text)
        return digest


class FieldRules:
    """Applies two lists of paths. A field that is in both is dropped."""

    def __init__(
        self,
        drop_fields: Sequence[str],
        hash_fields: Sequence[str],
        spellings: Sequence[Spelling] = (),
    ) -> None:
        """With `spellings`, a path also covers the fields that have the same words; see
        `field_search`. Raises ValueError."""
        named_dropped, named_hashed = _paths_of(drop_fields), _paths_of(hash_fields)
        dropped, to_hash = list(named_dropped.values()), list(named_hashed.values())
        self._dropped = FieldSearch(dropped, spellings=spellings)
        self._hashed = FieldSearch(to_hash, each_item=True, spellings=spellings)
        self._has_spellings = bool(spellings)
        named = [*named_dropped.items(), *named_hashed.items()]
        self._outermost_first = sorted(named, key=lambda rule: len(rule[1]))
        self.path_keys = sum([len(path) for path in dropped + to_hash])
        """The number of keys in all paths, which bounds the work of `hides`."""

        self._hides_user = any(path in _IDENTITIES for path in dropped + to_hash)
        self.hides_name = any(self.hides(field) for field in NAME_FIELDS)
        """Whether a field that may hold the event's name is hidden."""

    def is_short(self, payload: bytes, headers: Mapping[str, str]) -> bool:
        """Returns whether `apply` is certain to take only milliseconds. Each value may be visited
        for each branch of the paths, and be looked for in each header."""
        each_value = _VALUE_STEPS + self._dropped.branches + self._hashed.branches
        if headers:
            each_value += len(headers) + sum(map(len, headers.values())) // _STEP_CHARACTERS
        values = _SHORT_STEPS // each_value
        # A value takes at least two bytes, so the first test usually saves counting the values.
        return len(payload) <= 2 * values or exact_json.values_max(payload) <= values

    def apply(
        self, secret: bytes, payload: bytes, key: str, message_id: str, headers: Mapping[str, str]
    ) -> Hidden | None:
        """Returns a message with its private fields dropped or hashed, or None if the payload
        cannot be read. A key or id that repeats a hidden value is hashed, and such a header is left
        out."""
        try:
            event = exact_json.decode(payload)
        except ValueError, RecursionError:
            return None
        return self.apply_to(Hasher(secret), event, key, message_id, headers)

    def apply_to(
        self, hasher: Hasher, event: Any, key: str, message_id: str, headers: Mapping[str, str]
    ) -> Hidden | None:
        """Works as `apply`, on the result of `exact_json.decode`, which it changes."""
        if not isinstance(event, dict) and not isinstance(event, list):
            return None
        hidden_values = [key] if key and self._hides_user else []
        try:
            for field in self._dropped.fields_in(event):
                _collect_values(field.value, hidden_values)
                del field.parent[field.name]
            self._hash(event, hasher, hidden_values)
            if _reveals_any(message_id, hidden_values):
                original_id, message_id = message_id, hasher.of(message_id)
                if type(event) is dict and event.get("messageId") == original_id:
                    event["messageId"] = message_id
            # The event is encoded again even if no field was found. The original may have a key
            # twice, with the private value in the one that the parser has discarded.
            payload = exact_json.encode_event(event)
        except ValueError, RecursionError:
            return None

        if _reveals_any(key, hidden_values):
            key = hasher.of(key)
        if headers:
            headers = {
                name: text
                for name, text in headers.items()
                if not _reveals_any(text, hidden_values)
            }
        return Hidden(payload, key, message_id, headers)

    def _hash(self, event: Any, hasher: Hasher, values: list[str]) -> None:
        for field in self._hashed.fields_in(event):
            value = field.value
            # With a hash for "no value", all anonymous users would look like one user.
            if value is not None and value != "":
                _collect_values(value, values)
                text = value if isinstance(value, str) else exact_json.encode(value).decode()
                field.parent[field.name] = hasher.of(text)

    def hides(self, field: str) -> str:
        """Returns the path of the outermost rule that covers a field, or "". The field's own path
        may have keys that are hidden data, too."""
        matcher = FieldMatcher(field)
        for text, path in self._outermost_first:
            if matcher.is_covered_by(path):
                return text
        if self._has_spellings:
            keys = keys_of(field)
            depths = self._dropped.depth_of(keys), self._hashed.depth_of(keys)
            return path_text(keys[: min([depth for depth in depths if depth], default=0)])
        return ""


def _paths_of(rules: Sequence[str]) -> dict[str, Path]:
    return {text: path for rule in rules for text, path in paths_of_rule(rule).items()}


def _collect_values(value: Any, values: list[str]) -> None:
    """Adds the texts and numbers in a value."""
    if isinstance(value, str):
        if value:
            values.append(value)
    elif type(value) is dict or type(value) is list:
        for item in value.values() if type(value) is dict else value:
            _collect_values(item, values)
    elif value is not None and not isinstance(value, bool):
        values.append(exact_json.encode(value).decode())


def _reveals_any(text: str, values: list[str]) -> bool:
    """Returns whether a text is or contains one of the hidden values."""
    if not text:
        return False
    # A header such as Referer has its values percent-encoded, with or without + for a space.
    return (
        _contains(text, values)
        or ("%" in text and _contains(unquote(text), values))
        or ("+" in text and _contains(unquote_plus(text), values))
    )


def _contains(text: str, values: list[str]) -> bool:
    return any(
        value == text or (len(value) >= PART_LENGTH_MIN and value in text) for value in values
    )

"""Finds the field rules that probably do not hide what they are meant to. Pure.

A mistyped path causes no error: the field is simply delivered. So paths are compared with the
fields that a tenant has lately sent. A text may go to a customer. It quotes no value, and no key
that looks like one or lies below a hidden field.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from difflib import get_close_matches
from functools import cached_property
from itertools import islice

import msgspec
from spillway.broker.core.directory import Destination, Directory
from spillway.broker.core.hub.outlines import DEPTH_MAX, Outline, add_keys
from spillway.broker.runtime.hub.warehouses import routes_of, warehouse_of
from spillway.broker.services.diagnosis.setting_rules import REPORTED_MAX, letters_of
from spillway.contract.field_paths import Path, parts_of, path_text, paths_of_rule, stands_for_items
from spillway.contract.field_rules import FieldRules
from spillway.v1 import warnings_pb2 as pb
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

# Outlines are merged up to this size, which is about 2,000 keys. It bounds the time for one path.
OUTLINES_BYTES_MAX = 32 << 10
# How many of the fields that are nearest to a path are tried as its suggestion.
CANDIDATES_MAX = 20
# Objects may have users' addresses, numbers or ids as their keys, and those do not match this.
_NAME = re.compile(r"(?!.*\d{3})[$_]?[^\W\d][\w -]{0,47}")

Keys = tuple[str, ...]


def sources_of(directory: Directory, destination: Destination) -> set[str]:
    """Returns the destination's name, and the sources of the routes whose events it can get."""
    if warehouse_of(destination) and not routes_of(destination):
        return set(directory.routes)
    found = {destination.name, *routes_of(destination)}
    while more := {
        source
        for source, route in directory.routes.items()
        if source not in found and any(target.destination in found for target in route.targets)
    }:
        found |= more
    return found


def rules_in(http: Endpoint | HttpTarget) -> list[str]:
    """Returns the rules of both lists."""
    return list(dict.fromkeys([*http.drop_fields, *http.hash_fields]))


def target_of(destination: Destination) -> HttpTarget:
    """Returns the part of a destination's HTTP target that has its field rules."""
    return HttpTarget.FromString(b"" if destination.http is None else destination.http.delivery)


def several_path_warnings(rules: Iterable[str]) -> Iterator[pb.SettingWarning]:
    """Yields the rules that hide other paths than the one that they spell."""
    joined = ((rule, parts) for rule in rules if (parts := parts_of(rule)) not in ([], [rule]))
    for rule, parts in islice(joined, REPORTED_MAX):
        hidden = [part for part in parts if part in paths_of_rule(rule)]
        if hidden:
            yield pb.SettingWarning(
                kind=pb.SETTING_WARNING_KIND_SEVERAL_PATHS,
                name=rule,
                suggestion=", ".join(hidden),
                text=(
                    f"the field rule {rule!r} looks like a list, so it hides "
                    f"{' and '.join(map(repr, hidden))}; give each path as a separate entry, or "
                    "put a backslash before the separator if it is part of a key"
                ),
            )


class SentOutline:
    """Has the fields of the sampled events that one caller may know of."""

    def __init__(self) -> None:
        self.outline: Outline = {}
        self.partial = False
        """Whether the sampled events have further fields."""
        self._added: set[bytes] = set()
        self._size = 0

    def add(self, encoded: bytes, *, partial: bool) -> None:
        """Adds the outline of one kind of event."""
        self.partial |= partial
        if encoded in self._added:
            return
        if self._size >= OUTLINES_BYTES_MAX:
            self.partial = True
            return
        self._added.add(encoded)
        self._size += len(encoded)
        add_keys(self.outline, msgspec.json.decode(encoded))

    def has(self, path: Path) -> bool:
        """Returns whether a path may name one of the fields."""
        if len(path) > DEPTH_MAX:
            return True
        reached = [self.outline]
        for depth, key in enumerate(path):
            if key is None:
                below = [inner for outline in reached for inner in outline.values()]
            else:
                below = [outline[key] for outline in reached if key in outline]
            # An outline does not show arrays, for whose items this key may stand.
            if depth and stands_for_items(key):
                below += reached
            reached = list({id(outline): outline for outline in below}.values())
        return bool(reached)

    def nearest(self, path: Path, rules: FieldRules) -> str:
        """Returns the field that a path was probably meant for, among those that are not hidden
        yet. Returns "" if there is none."""
        wanted = [letters_of(key) for key in path if key and not stands_for_items(key)]
        if not wanted:
            return ""
        by_letters, by_last_key = self._indexes
        # These differ only in case or punctuation, as `context_ip` does from `context.ip`.
        found = by_letters.get("".join(wanted), [])
        if not found:
            last = [wanted[-1]] if wanted[-1] in by_last_key else []
            last = last or get_close_matches(wanted[-1], by_last_key, 1, 0.8)
            found = by_last_key[last[0]] if last else []
        ranked = sorted(found, key=lambda keys: (-_shared(wanted, keys), len(keys), keys))
        texts = (path_text(list(keys)) for keys in ranked[:CANDIDATES_MAX])
        return next((text for text in texts if not rules.hides(text)), "")

    @cached_property
    def _indexes(self) -> tuple[dict[str, list[Keys]], dict[str, list[Keys]]]:
        """Has the fields that may be suggested, by the letters of their path and of their key."""
        by_letters: dict[str, list[Keys]] = {}
        by_last_key: dict[str, list[Keys]] = {}
        to_visit: list[tuple[Keys, str, Outline]] = [((), "", self.outline)]
        for above, letters_above, outline in to_visit:
            for key in filter(_NAME.fullmatch, outline):
                keys, letters = (*above, key), letters_of(key)
                by_letters.setdefault(letters_above + letters, []).append(keys)
                by_last_key.setdefault(letters, []).append(keys)
                to_visit.append((keys, letters_above + letters, outline[key]))
        return by_letters, by_last_key


def _shared(wanted: Sequence[str], keys: Keys) -> int:
    return len(set(wanted).intersection(map(letters_of, keys)))


def unsent_path_warnings(
    rules: Iterable[str], all_rules: FieldRules, sent: SentOutline, *, shared: bool = False
) -> Iterator[pb.SettingWarning | None]:
    """Yields the paths that match no field, and None after other steps, so that the caller can
    pause. `all_rules` are all that apply to the tenant.

    A rule that is `shared` by all tenants need not match the events of each. It is reported only if
    it is near a field, as any rule is if the sample lacks fields.
    """
    left = REPORTED_MAX if sent.outline else 0
    for rule in rules:
        paths = paths_of_rule(rule)
        if rule in paths and len(paths) > 1:
            if sent.has(paths[rule]):
                continue
            del paths[rule]
        for text, path in paths.items():
            if not left:
                return
            yield None
            if sent.has(path):
                continue
            meant = sent.nearest(path, all_rules)
            if meant or not (shared or sent.partial):
                left -= 1
                yield _unsent_warning(text, meant, shared=shared)


def _unsent_warning(path: str, meant: str, *, shared: bool) -> pb.SettingWarning:
    whose = "the destination's" if shared else "the"
    text = f"{whose} field rule {path!r} matches no field in a sample of recent events"
    return pb.SettingWarning(
        kind=pb.SETTING_WARNING_KIND_PATH_NOT_SENT,
        name=path,
        suggestion=meant,
        text=text + (f"; did you mean {meant!r}?" if meant else ", so it may hide nothing"),
    )

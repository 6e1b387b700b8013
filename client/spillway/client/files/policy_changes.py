"""Finds what differs between two versions of a destination, for the output of `apply`.

Both versions get their defaults, and are flattened to dotted keys. They are compared with their
secrets, but the values that are returned have the secrets hidden.
"""

from __future__ import annotations

import dataclasses
from os.path import commonprefix
from typing import Any

from spillway.client.files.plain_values import flat, masked, plain
from spillway.client.files.policy_defaults import filled
from spillway.client.model import Destination
from spillway.contract.http.fields import AUTHENTICATION

Changes = dict[str, tuple[str, str]]  # field -> old and new value, as people read them
WHOLE_MAX = 100  # characters of a value that is shown whole; longer ones are mostly expressions
EXCERPT_MAX = 55  # so that a key and two excerpts fit a wide terminal
CONTEXT = 15  # characters that an excerpt has before the first difference


def compared(
    old: Destination, new: Destination, created: bool, for_programs: bool = False
) -> tuple[str, Changes]:
    """Returns "created", "changed" or "unchanged", and what differs. Hides the values of
    secrets."""
    pair = filled(old), filled(new, None if created else old)
    if pair[0].policy == pair[1].policy and pair[0].http == pair[1].http:
        return "created" if created else "unchanged", {}

    differing_fields = {
        field.name
        for field in dataclasses.fields(pair[0].policy)
        if getattr(pair[0].policy, field.name) != getattr(pair[1].policy, field.name)
    }
    # Each is a pair of the old and the new values by key: with their secrets, and without.
    clear, shown = (
        [flat(_parts(destination, differing_fields, secrets, for_programs)) for destination in pair]
        for secrets in (True, False)
    )
    changes = {
        name: (shown[0].get(name, ""), shown[1].get(name, ""))
        for name in clear[0] | clear[1]
        if clear[0].get(name, "") != clear[1].get(name, "")
    }
    for kind in AUTHENTICATION:
        had, has = (getattr(destination.http, kind, None) is not None for destination in pair)
        # A method of authentication may be switched on without any field, and so without any key.
        if had != has and not any(name.startswith(f"http.{kind}.") for name in changes):
            changes[f"http.{kind}"] = "yes" * had, "yes" * has
    return "created" if created else "changed" if changes else "unchanged", changes


def _parts(
    destination: Destination, fields: set[str], secrets: bool, for_programs: bool
) -> dict[str, Any]:
    """Returns some fields of the policy, and the HTTP target."""
    without_policy = dataclasses.replace(destination, policy=None)  # type: ignore[arg-type]
    bare = (
        masked(without_policy, secrets, for_programs)
        if destination.http is not None
        else {"http": None}
    )
    return {
        **{name: plain(getattr(destination.policy, name)) for name in sorted(fields)},
        "http": bare["http"],
    }


def worded(changes: Changes) -> list[str]:
    """Returns a line for each change. Of long values, it shows the place where they begin to
    differ."""
    lines = []
    for field, (old, new) in changes.items():
        if not _is_short(old + new):
            old, new = " ".join(old.split()), " ".join(new.split())
            # The linter takes these for file paths, but characters are what is to be compared.
            start = max(0, len(commonprefix([old, new])) - CONTEXT)  # noqa: RUF071
            old, new = _excerpt(old, start), _excerpt(new, start)
        lines.append(f"{field}: {old or 'none'} -> {new or 'none'}")
    return lines


def _is_short(text: str) -> bool:
    return len(text) <= WHOLE_MAX and "\n" not in text


def _excerpt(text: str, start: int) -> str:
    end = start + EXCERPT_MAX
    return ("..." if start else "") + text[start:end] + ("..." if end < len(text) else "")

"""Tests what scopes allow: patterns, and decisions that are remembered."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.broker.core import access
from spillway.broker.core.access import (
    ADMIN,
    LEASE,
    PRODUCE,
    Pattern,
    Permissions,
    Scope,
    described,
    of_patterns,
)

TEXTS = st.text("ab*", max_size=8)
NAMES = st.text("ab", max_size=8)


def naive(pattern: str) -> re.Pattern[str]:
    """Returns the same pattern as a regular expression."""
    return re.compile("".join(".*" if c == "*" else re.escape(c) for c in pattern), re.DOTALL)


@given(TEXTS, NAMES)
def test_a_star_stands_for_any_run_of_characters(pattern: str, name: str) -> None:
    """A pattern matches the same names as a regular expression, but never backtracks."""
    assert Pattern(pattern).covers(name) == bool(naive(pattern).fullmatch(name))


@given(TEXTS, TEXTS, st.lists(NAMES, min_size=8, max_size=8))
def test_a_pattern_covers_another_one_only_if_it_covers_all_that_one_stands_for(
    pattern: str, asked: str, runs: list[str]
) -> None:
    """A pattern covers another one if it matches every name that the other one matches, whatever
    its stars stand for."""
    if Pattern(pattern).covers(asked):
        fill = iter(runs)
        assert Pattern(pattern).covers("".join(next(fill) if c == "*" else c for c in asked))


@pytest.mark.parametrize(
    ("pattern", "asked", "covers"),
    [
        ("*", "*", True),
        ("a*", "a*", True),
        ("a*", "ab*", True),
        ("a*", "*", False),
        ("a*b", "a*", False),
        ("*a*", "b*a", True),
        ("a", "a*", False),
        ("a*a", "a", False),
        ("", "", True),
        ("", "a", False),
        ("*", "", True),
        ("a-*-b-*", "a-x-b-", True),
        ("**", "*", True),
    ],
)
def test_patterns(pattern: str, asked: str, covers: bool) -> None:
    """Patterns that are easily got wrong match what they should."""
    assert Pattern(pattern).covers(asked) == covers


def test_scopes_allow_together_what_each_does() -> None:
    """An action needs one scope of its own kind that covers both the destination and the tenant."""
    grants = Permissions(
        [
            Scope(PRODUCE, "a", "t"),
            Scope(PRODUCE, "b", "*"),
            Scope(LEASE, "a*"),
            Scope(ADMIN, "b", ""),
        ]
    )
    assert [
        grants.allows(PRODUCE, d, t)
        for d, t in (("a", "t"), ("a", "u"), ("b", "u"), ("b", "t"), ("c", "t"))
    ] == [True, False, True, True, False]
    assert (
        grants.allows(LEASE, "a")
        and grants.allows(LEASE, "ab*")
        and not grants.allows(LEASE, "*")
        and not grants.allows(LEASE, "b")
    )
    assert (
        grants.allows(ADMIN, "b", "")
        and not grants.allows(ADMIN, "b")
        and not grants.allows(ADMIN, "a", "")
    )
    assert not any(grants.everything)
    everything = Permissions([Scope(LEASE)]).everything
    assert [action for action, has in enumerate(everything) if has] == [LEASE]
    assert grants.settles(b"ab\0t\0k") and not grants.settles(b"b\0t\0k")
    assert of_patterns(grants.lease_patterns()).settles(b"ab\0t\0k") and not of_patterns(
        grants.lease_patterns()
    ).settles(b"b\0t\0k")


def test_a_scope_to_lease_from_some_tenants_allows_nothing() -> None:
    """A scope to lease from some tenants only allows nothing, because consumers get messages of all
    tenants."""
    grants = Permissions([Scope(LEASE, "a", "t")])
    assert (
        not grants.allows_anywhere(LEASE)
        and not grants.allows(LEASE, "a")
        and not grants.allows(LEASE, "a", "t")
        and grants.lease_patterns() == []
    )


def test_decisions_are_remembered_within_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remembered decisions take bounded memory, however many and however long names are asked
    for."""
    monkeypatch.setattr(access, "DECISIONS_MAX", 10)
    grants = Permissions([Scope(PRODUCE, "a*")])
    for n in range(100):
        assert grants.allows(PRODUCE, f"a{n}", "t") and not grants.allows(
            PRODUCE, "b" * 600, str(n)
        )
        assert len(grants._decisions) <= 10 and not any(
            len(d) > 510 for _, d, _ in grants._decisions
        )


def test_scopes_are_told_as_people_write_them() -> None:
    """Lists and errors show scopes as people write them."""
    assert [
        described(s)
        for s in (
            Scope(PRODUCE),
            Scope(LEASE, "a*"),
            Scope(ADMIN, "*", "t"),
            Scope(PRODUCE, "a", ""),
        )
    ] == ["produce", "lease a*", "admin * 't'", "produce a ''"]


def test_names_that_a_token_covers() -> None:
    """Each covered name comes once and in order, even if patterns overlap. Other names are not
    looked at."""
    names = sorted([f"acme-{i}" for i in range(5)] + ["b", "bank", "crm", "crm-x", "z"])
    grants = Permissions(
        [
            Scope(ADMIN, "acme-*"),
            Scope(ADMIN, "acme-1*"),
            Scope(ADMIN, "crm", "t"),
            Scope(ADMIN, "b*k"),
            Scope(PRODUCE, "z"),
        ]
    )
    assert list(grants.among(names, "", ADMIN)) == [
        "acme-0",
        "acme-1",
        "acme-2",
        "acme-3",
        "acme-4",
        "bank",
        "crm",
    ]
    assert list(grants.among(names, "acme-3", ADMIN)) == ["acme-4", "bank", "crm"]
    assert list(Permissions([Scope(ADMIN)]).among(names, "c", ADMIN)) == ["crm", "crm-x", "z"]

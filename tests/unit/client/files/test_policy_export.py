"""What is exported, `apply` reads."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import tomli_w
from hypothesis import given
from hypothesis import strategies as st
from spillway.client import (
    AdaptiveLimit,
    DeliveryPolicy,
    Destination,
    HttpTarget,
    Limit,
    NackPolicy,
    Retention,
    Route,
    RouteTarget,
    TenantPolicy,
)
from spillway.client.files.policy_defaults import filled
from spillway.client.files.policy_export import as_tables
from spillway.client.files.policy_file import load_destinations, load_routes

TEXT = st.text(st.characters(exclude_categories=("Cs",)), max_size=8)
NAME = TEXT.filter(bool)
SECONDS = st.integers(1, 10**8).map(lambda ms: ms / 1000)
COUNT = st.integers(1, 10**6)


def some(kind: Callable[..., Any], **fields: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Each field is given or not."""
    return st.fixed_dictionaries({}, optional=fields).map(lambda given: kind(**given))


LIMIT = some(Limit, messages_per_second=SECONDS, burst=COUNT, leases_max=COUNT)
RETENTION = some(Retention, bytes_max=COUNT, age_max=SECONDS)
POLICY = some(
    DeliveryPolicy,
    run_messages_max=COUNT,
    lease_seconds=SECONDS,
    backoff_base=SECONDS,
    backoff_cap=SECONDS,
    backoff_jitter=st.floats(0, 1),
    nack_policy=st.sampled_from(NackPolicy),
    attempts_max=COUNT,
    ordered=st.booleans(),
    dead_letters_kept=st.booleans(),
    ttl=SECONDS,
    limit=LIMIT,
    tenant_limit=LIMIT,
    retention=RETENTION,
    weight=SECONDS,
    adaptive_limit=some(AdaptiveLimit, disabled=st.booleans(), floor=COUNT, pinned=COUNT),
    tenants=st.dictionaries(
        TEXT, some(TenantPolicy, weight=SECONDS, limit=LIMIT, retention=RETENTION), max_size=3
    ),
)
HTTP = NAME.flatmap(
    lambda url: some(
        partial(HttpTarget, url),
        timeout=SECONDS,
        concurrency_max=COUNT,
        headers=st.dictionaries(TEXT, TEXT, max_size=3),
        signing_secrets=st.lists(TEXT, max_size=2).map(tuple),
        allow_private_addresses=st.booleans(),
        statuses=st.dictionaries(
            st.sampled_from(["404", "5xx"]), st.sampled_from(["retry", "dead_letter"])
        ),
        content_type=TEXT,
    )
)
EVERY_FIELD = """\
[[destination]]
name = "full"
run_messages_max = 3
lease_seconds = "1.5s"
backoff_base = "250ms"
backoff_cap = "9s"
nack_policy = "block_until"
attempts_max = 4
age_max = "1m"
ordered = false
lease_seconds_max = "90s"
dead_letters_kept = false
ttl = "1h"
message_bytes_max = 262144
weight = 0.5
dedup_window = "30s"
backoff_factor = 1.5
backoff_jitter = 0.0

[destination.limit]
messages_per_second = 2.5
burst = 3
leases_max = 4

[destination.tenant_limit]
leases_max = 1

[destination.retention]
bytes_max = 1099511627776
age_max = "2h"

[destination.tenant_retention]
age_max = "1s"

[destination.tenants.""]
weight = 1.0

[destination.tenants."".limit]

[destination.tenants."".retention]

[destination.tenants.acme]
weight = 2.0

[destination.tenants.acme.limit]
messages_per_second = 1.0

[destination.tenants.acme.retention]
bytes_max = 5

[destination.adaptive_limit]
disabled = true
floor = 2
pinned = 5
"""
DESTINATION = st.builds(Destination, NAME, POLICY, st.none() | HTTP)
ROUTE = st.builds(
    Route,
    NAME,
    st.lists(st.builds(RouteTarget, NAME, TEXT, st.booleans()), min_size=1, max_size=3).map(tuple),
)


@given(
    st.lists(DESTINATION, min_size=1, max_size=3, unique_by=lambda one: one.name),
    st.lists(ROUTE, min_size=1, max_size=3, unique_by=lambda one: one.source),
)
def test_a_file_says_all(destinations: list[Destination], routes: list[Route]) -> None:
    """An export as TOML or JSON reads back the same, whatever the names and values are."""
    tables = as_tables(destinations, routes)
    with TemporaryDirectory() as folder:
        for name, text in (("a.toml", tomli_w.dumps(tables)), ("a.json", json.dumps(tables))):
            file = Path(folder) / name
            file.write_text(text, encoding="utf-8", newline="")
            assert [filled(one) for one in load_destinations(file).values()] == [
                filled(one) for one in destinations
            ]
            assert list(load_routes(file).values()) == routes


def test_a_file_is_the_same_byte_for_byte(tmp_path: Path) -> None:
    """A file with every field of a policy is exported as the same bytes, because people keep
    exports in git and compare them."""
    file = tmp_path / "a.toml"
    file.write_text(EVERY_FIELD)
    (destination,) = load_destinations(file).values()
    assert tomli_w.dumps(as_tables([destination], [])) == EVERY_FIELD


def test_a_file_is_short() -> None:
    """An export leaves out defaults."""
    assert as_tables([Destination("d", DeliveryPolicy(ttl=60.0, run_messages_max=64))], []) == {
        "destination": [{"name": "d", "ttl": "1m"}]
    }

"""Tests that a proposed plan is accepted, and that its events pass it."""

from __future__ import annotations

import json
from functools import reduce

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.cli.commands.plans import trial
from spillway.cli.commands.plans.inference import Inference
from spillway.contract.plans.plan import EVENTS_MAX, parse_plan
from spillway.contract.plans.review import reviewed

KEYS = st.sampled_from(["a", "id", "$id", "$ref", "type", "properties", "items", "", "é\n"])
VALUES = st.recursive(
    st.sampled_from([None, True, 1, 2**63, 1.5, "text"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=10,
)


def inferred(events):
    """Returns the inference for (header name, event) pairs, once it is shown to fit them."""
    payloads = [(name, json.dumps(event).encode()) for name, event in events]
    inference = Inference()
    for name, payload in payloads:
        inference.add(name, payload)
    plan = parse_plan(reviewed(msgspec.json.encode(inference.plan())).document)
    counted = trial.Trial(plan)
    for name, payload in payloads:
        counted.add(name, payload)
    assert not counted.rows()
    return inference


@given(st.lists(st.tuples(st.sampled_from(["A", "A", ""]), VALUES), max_size=5))
def test_any_events_pass_their_plan(events):
    inferred(events)


def test_a_schema_is_looser_than_its_sample():
    call = {"type": "track", "event": "A", "userId": "u", "properties": {"sum": 1, "coupon": None}}
    properties = {"type": "object", "properties": {"coupon": {}, "sum": {"type": "number"}}}
    assert inferred([("A", call)]).plan()["events"] == {
        "A": {"type": "object", "properties": {"properties": properties}}
    }


def wide(count, prefix=""):
    return {f"{prefix}{number}": 1 for number in range(count)}


@pytest.mark.parametrize(
    "events",
    [
        pytest.param(lambda: [(f"E{i}", {}) for i in range(EVENTS_MAX + 1)], id="names"),
        pytest.param(lambda: [("A", {"by_id": wide(5000)})], id="keys"),
        pytest.param(lambda: [(f"E{i}", wide(80, "k" * 1000)) for i in range(40)], id="bytes"),
        pytest.param(lambda: [("A", reduce(lambda x, _: {"a": [x]}, range(30), 1))], id="depth"),
        pytest.param(lambda: [("A", dict.fromkeys(wide(290), [0] * 80))], id="steps"),
    ],
)
def test_a_plan_stays_within_each_limit(events):
    assert inferred(events()).is_partial


def test_further_kinds_of_violations_are_counted_together(monkeypatch):
    monkeypatch.setattr(trial, "KINDS_MAX", 1)
    counted = trial.Trial(parse_plan(b'{"events": {"A": {}}}'))
    for name in "BCDEB":
        counted.add(name, b"{}")
    assert counted.rows() == [
        trial.Counted(*trial.OTHERS_SHOWN, 3),
        trial.Counted("B", "", "unplanned_event", "report", 2),
    ]


def test_a_trial_names_all_wrong_types_of_a_field_in_one_row():
    schema = b'{"events": {"A": {"properties": {"a": {"type": "number"}}}}}'
    counted = trial.Trial(parse_plan(schema))
    for payload in b'{"a": null}', b'{"a": "1"}':
        counted.add("A", payload)
    assert counted.rows() == [("A", "a", "type", "report", 2, "number", "string or null")]


def test_calls_are_described_by_their_type_first():
    call = {"userId": "ada", "event": "screen"}
    events = [
        ("", call | {"type": "track", "properties": {"a": 1}}),
        ("", call | {"type": "screen", "event": "Home", "properties": {"a": "text"}}),
    ]
    plan = inferred(events).plan()
    assert list(plan["events"]) == ["screen"]
    assert [(one["type"], one["name"]) for one in plan["calls"]] == [("track", "screen")]


def test_a_header_outranks_the_type_in_a_payload():
    events = [("invoice.paid", {"type": "card"}), ("team.created", {"event": "party"})]
    assert sorted(inferred(events).plan()["events"]) == ["invoice.paid", "team.created"]

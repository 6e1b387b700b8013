"""Tests how much work checking a tracking plan may do on the event loop."""

import json
from unittest.mock import Mock

import jsonschema_rs
from spillway.contract import exact_json
from spillway.contract.plans.plan import parse_plan
from spillway.dispatcher.mapping.cleaning_steps import PlanEvaluator, check_step


def test_the_errors_of_the_most_expensive_short_event_are_listed_only_once(monkeypatch):
    """Parsing keeps 9.90 as text, for which the validator raises after all its other work."""
    schema = {"properties": {"a": {"items": {"allOf": [False] * 50}}, "z": {"type": "number"}}}
    validator = Mock(wraps=jsonschema_rs.validator_for(schema))
    monkeypatch.setattr(jsonschema_rs, "validator_for", lambda *_, **__: validator)
    plan = parse_plan(json.dumps({"events": {"Paid": schema}}).encode())
    evaluator = PlanEvaluator(check_step(plan.rule_for("Paid")))
    payloads = [b'{"a": [%b0], "z": 9.90}' % (b"0," * count) for count in range(100)]
    payload = [one for one in payloads if evaluator.is_short(one, {})][-1]

    assert evaluator.evaluate(payload, {"event": exact_json.decode(payload)}).violations
    assert validator.iter_errors.call_count == 1

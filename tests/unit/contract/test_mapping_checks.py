"""Tests what is refused when a mapping is applied, and that the error says where."""

import pytest
from spillway.client import Batch, HttpMapping
from spillway.contract.mapping.checks import fault_of
from spillway.dispatcher.mapping.mapper import Mapper
from spillway.dispatcher.mapping.parts import REQUEST, Mapped, Step

from tests.golden import golden


@pytest.mark.parametrize(
    ("fields", "batch", "field", "text"),
    [
        ({"body": '{"a": 1,\n  "b": foo(1)}'}, None, "body", "line 2, column 11: "),
        ({"body": "{user: event.id}"}, None, "body", "line 1, column 2: "),
        ({"body": '["é😀", true ? 1 : null, evnt.a]'}, None, "body", "line 1, column 29: "),
        ({"body": '{"a": }'}, None, "body", "line 1, column 7: "),
        ({"body": '{"a": 1, "a": 2}'}, None, "body", "line 1, column 10: "),
        ({"body": "1 + " * 200 + "1"}, None, "body", "nests too deep"),
        ({"body": "(" * 5000}, None, "body", "nests too deep"),
        ({"body": "[1]" + ".map(x, {x: x})" * 25}, None, "body", "map keys are computed"),
        ({"body": '{"ip": event.?context.?ip}'}, None, "body", "put ? before its key"),
        ({"body": "google.protobuf.Struct{}"}, None, "body", "message literals are not supported"),
        ({"body": "5 % 2.0"}, None, "body", "% does not take (int, double)"),
        ({"body": "1\0"}, None, "body", "NUL"),
        ({"path": '"/" + 1'}, None, "path", "line 1, column 5: "),
        ({"filter": '"yes"'}, None, "filter", "returns string"),
        ({"filter": "event.?a"}, None, "filter", ".orValue("),
        ({"outcome": "values.key"}, None, "outcome", "status, headers, body, text"),
        ({"body": "1", "format": "form"}, None, "body", "must return map"),
        ({"format": "text"}, None, "format", "needs `body`"),
        ({"body": "{}", "format": "form"}, Batch(), "format", "with batches"),
        ({"path": "event.id"}, Batch(), "path", "there is no event"),
        ({"action": "{}"}, Batch(), "action", "needs batch.lines"),
    ],
    ids=lambda one: str(one)[:30],
)
def test_faults(fields, batch, field, text):
    found = fault_of(HttpMapping(**fields), batch)
    assert found[0] == field and text in golden(found[1]), found


@pytest.mark.parametrize(
    "body",
    [
        "true ? 1 : null",
        "2.5 * 2",
        "int(math.round(event.a * 100))",
        "[1, ?event.?a]",
        "double(event.a) > 1",
        "values.?a.orValue(null)",
        '{"a": 1, "b": "x"}',
        "tenant == null",
        "event" + ".?a" * 12 + ".orValue(1)",
        " + ".join(["event.a"] * 25),
        '{"a": ' * 20 + "event.a + 1" + "}" * 20,
    ],
)
def test_what_is_accepted_can_be_evaluated(body):
    assert fault_of(HttpMapping(body=body), None) is None
    event = b"{}" if ".?a.?a" in body else b'{"a": 1}'
    assert isinstance(
        Mapper(Step(REQUEST, (("body", body),))).evaluate(event, {"tenant": "", "values": {}}),
        Mapped,
    )

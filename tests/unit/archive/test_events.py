"""A leased message becomes exactly the line that the format of the archive describes."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from spillway.archive.events import Event, is_too_deep, line_of, lines_of, ms_of, parse

from tests.unit.archive.test_format import T0

BEGINNING = b'{"time":"2030-01-31T08:00:00.000Z","shard":3,"sequence":7,"tenant":"acme","key":"ada"'


def test_a_line_has_all_that_is_known_of_its_message_and_no_defaults():
    plain = {"enqueue_unix_ms": T0, "sequence": 7, "id": "", "headers": {}, "route": ""}
    plain |= {"deliver_unix_ms": 0, "payload": b"{}"}
    full = plain | {"id": "m", "route": "r", "deliver_unix_ms": T0 + 1}
    full["headers"] = {"a": "b", "spillway-baggage": "user=ada"}  # Baggage is not archived.

    def lines(lane, *messages):
        messages = [SimpleNamespace(**message) for message in messages]
        run = SimpleNamespace(tenant="acme", key="ada", lane=lane, shard=3, count=len(messages))
        run.message_at = messages.__getitem__
        return lines_of(run)

    assert lines("live", plain, plain) == [("acme", T0, BEGINNING + b',"json":{}}')] * 2
    ((_, _, line),) = lines("bulk", full)
    assert line == BEGINNING + (
        b',"id":"m","lane":"bulk","headers":{"a":"b"},"json":{},"route":"r",'
        b'"due":"2030-01-31T08:00:00.001Z"}'
    )
    event = parse(BEGINNING + b"}")
    assert (event.id, event.lane, event.headers, event.route, event.due) == ("", "live", {}, "", "")


@pytest.mark.parametrize(
    ("payload", "stored"),
    [
        (b"[1]", b'"json":[1]'),
        (b'{"a":1}', b'"json":{"a":1}'),
        (b"12", b'"text":"12"'),
        (b"", b'"text":""'),
        (b"[,]", b'"text":"[,]"'),
        (b"[\n]", b'"text":"[\\n]"'),
        (b"[\r]", b'"text":"[\\r]"'),
        (b"\xff", b'"payload":"/w=="'),
    ],
)
def test_a_payload_stands_as_json_as_text_or_in_base64(payload, stored):
    line = line_of(Event("2030-01-31T08:00:00.000Z", 3, 7, "acme", "ada"), payload)
    assert line == b"%b,%b}" % (BEGINNING, stored) and parse(line).content == payload


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"X[":', b"}")])
def test_json_may_have_64_levels_whatever_its_strings_and_siblings(opening, closing):
    def nested(levels):
        return opening * levels + b"1" + closing * levels

    assert not is_too_deep(nested(64)) and is_too_deep(nested(65))
    assert not is_too_deep(b"[%b,%b]" % (nested(63), nested(63)))
    assert is_too_deep(b"[[],{},%b]" % nested(64))


def test_a_time_is_rounded_up_to_a_millisecond():
    moments = [datetime(2030, 1, 31, 8, microsecond=micro, tzinfo=UTC) for micro in (0, 1, 1000)]
    assert [ms_of(moment) - T0 for moment in moments] == [0, 1, 1]

"""Tests what becomes of the events in a body of Segment's HTTP API. No node is needed."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.web.errors import Refusal
from spillway.web.incoming.json_repair import repair_json
from spillway.web.incoming.segment_events import read, records

NOW, RECEIVED = datetime(2030, 1, 31, 8, 0, 0, 250_999, UTC), "2030-01-31T08:00:00.250Z"
NUMBERS = b"[1.123456789012345678,90071992547409.93,19.90,1e400,1E-400,-0.0,%b]" % (b"9" * 5000)


def made(body, event_type=""):
    return records(
        read(body if isinstance(body, bytes) else json.dumps(body).encode(), event_type),
        "d",
        "t",
        NOW,
    )


def events(*batch, **shared):
    return [
        json.loads(one.message.payload) for one in made({"batch": batch, **shared}).request.records
    ]


@pytest.mark.parametrize(
    ("event", "sent", "timestamp", "original"),
    [
        ({}, None, RECEIVED, None),
        (
            {"timestamp": None, "receivedAt": "1999-01-01T00:00:00Z"},
            "2001-01-01T00:00:10Z",
            RECEIVED,
            None,
        ),
        (
            {"timestamp": "2001-01-01T00:00:00Z"},
            "2001-01-01T00:00:10Z",
            "2030-01-31T07:59:50.250Z",
            "2001-01-01T00:00:00Z",
        ),
        (
            {"timestamp": "2001-01-01T02:00:00.123456789+0200"},
            "2001-01-01T00:00:10",
            "2030-01-31T07:59:50.373Z",
            "2001-01-01T02:00:00.123456789+0200",
        ),
        (
            {"originalTimestamp": "2001-01-01T00:00:00Z"},
            "2001-01-02T00:00:00Z",
            "2030-01-30T08:00:00.250Z",
            "2001-01-01T00:00:00Z",
        ),
        (
            {"timestamp": "2001-01-01T00:00:00Z", "sentAt": "2001-01-01T00:00:00Z"},
            "2002-01-01T00:00:00Z",
            RECEIVED,
            "2001-01-01T00:00:00Z",
        ),
        (
            {"timestamp": "2001-01-01T00:00:00Z", "originalTimestamp": "2000-01-01"},
            "2002-01-01",
            "2001-01-01T00:00:00Z",
            "2000-01-01",
        ),
        *(
            ({"timestamp": stays}, sent, stays, stays)
            for stays, sent in (
                ("2001-01-01T00:00:00Z", None),
                ("2001-01-01T00:00:00Z", "soon"),
                ("today", RECEIVED),
                (1798234567, RECEIVED),
                ({}, RECEIVED),
                ("0001-01-01T00:00:00Z", "9999-01-01T00:00:00Z"),
            )
        ),
    ],
)
def test_an_event_is_dated_as_the_spec_says(event, sent, timestamp, original):
    (got,) = events(event, **({"sentAt": sent} if sent else {}))
    assert (got["receivedAt"], got["timestamp"], got.get("originalTimestamp")) == (
        RECEIVED,
        timestamp,
        original,
    )


def test_an_event_without_an_id_gets_one_of_its_own():
    *without, own = made(
        {"batch": [{}, {}, {"messageId": None}, {"messageId": ""}, {"messageId": "m"}]}
    ).request.records
    assert len({UUID(one.message.id) for one in without}) == 4 and not any(
        one.dedup_id for one in without
    )
    assert all(json.loads(one.message.payload)["messageId"] == one.message.id for one in without)
    assert own.message.id == own.dedup_id == "m" and own.is_event


@pytest.mark.parametrize("odd", [b"1", b"NaN", b"-Infinity", b'"\\ud83d"', b'"\xe9"'])
def test_numbers_keep_their_digits_whatever_is_beside_them(odd):
    event = b'{"userId":19.90,"n":%b,"context":{"own":%b},"odd":%b}' % (NUMBERS, NUMBERS, odd)
    (in_batch,) = made(b'{"batch":[%b],"context":{"all":%b}}' % (event, NUMBERS)).request.records
    (alone,) = made(event, "track").request.records
    assert [(one.key, one.message.payload.count(NUMBERS)) for one in (in_batch, alone)] == [
        ("19.90", 3),
        ("19.90", 2),
    ]


@given(
    st.lists(
        st.floats()
        | st.lists(
            st.sampled_from(["NaN", "-Infinity", '"', "\\", "ud83d", "\ud83d", "\ude00", "é"])
        ).map("".join)
    )
)
def test_mending_changes_only_what_is_not_json(values):
    def expected(one):
        if isinstance(one, str):
            return one.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        return one if one - one == 0 else None

    assert json.loads(repair_json(json.dumps(values).encode())) == [expected(one) for one in values]


def test_names_stay_as_they_are():
    names = ["Commande\u00a0passée", "\u0645\u06cc\u200c\u062e", "Liked \U0001fa77", "a\u3000b"]
    for name in names:
        (one,) = made(
            {"batch": [{"userId": name, "messageId": name, "event": name}]}
        ).request.records
        assert one.key == one.message.id == one.message.headers["event"] == name
    for name, stays in (
        ("a\tb", True),
        ("é" * 1024, True),
        ("é" * 40_000, False),
        ("cut \ud83d", False),
    ):
        (one,) = made({"batch": [{"userId": name, "event": name}]}).request.records
        assert (
            (one.message.headers["event"] == name) == stays
            and len(one.message.headers["event"]) <= 1024
            and one.key != name
        )


def test_an_odd_context_concerns_only_its_event():
    got = events(
        {"context": {"a": 1}},
        {"context": []},
        {"context": None},
        {},
        {"context": "odd"},
        context={"a": 0, "b": 2},
    )
    assert [one["context"] for one in got] == [{"a": 1, "b": 2}, *[{"a": 0, "b": 2}] * 3, "odd"]
    assert [
        one.get("context")
        for one in events({"context": {"a": 1}}, {}, context=[], integrations=None)
    ] == [{"a": 1}, None]


def test_what_can_be_no_message_is_listed_and_the_rest_is_kept():
    _, positions, rejected = made(
        {"batch": [None, {}, "text", [{}], {"big": "x" * (5 << 20)}, 7, {}]}
    )
    assert (positions, list(rejected)) == ([1, 6], [0, 2, 3, 4, 5])


@pytest.mark.parametrize("size", [100_000, 3 << 20])
@pytest.mark.parametrize("field", ["context", "integrations", "sentAt"])
def test_what_a_batch_says_for_all_is_not_copied_without_end(field, size):
    with pytest.raises(Refusal, match="split it"):
        made({"batch": [{}] * 4000, field: {"big": "x" * size}})


ADDRESS, BROWSER = "203.0.113.7", {"library": {"name": "analytics.js"}}


@pytest.mark.parametrize(
    ("own", "shared", "ip"),
    [
        (BROWSER, None, ADDRESS),
        (None, BROWSER, ADDRESS),
        ({"locale": "de"}, {"library": {"name": "analytics-swift"}}, ADDRESS),
        ({"library": {"name": "@segment/analytics-react-native"}}, None, ADDRESS),
        (BROWSER | {"ip": None}, None, ADDRESS),
        ({"direct": True}, None, ADDRESS),
        ({"library": {"name": "analytics-go"}}, {"direct": True}, ADDRESS),
        (BROWSER | {"ip": "0.0.0.0"}, None, "0.0.0.0"),
        ({"direct": True}, {"ip": "given"}, "given"),
        (BROWSER | {"direct": False}, None, None),
        ({"library": {"name": "analytics-python"}, "campaign": {"source": "direct"}}, None, None),
        ({"library": "analytics.js"}, None, None),
        ({"locale": "de"}, {"app": "analytics.js"}, None),
        (None, None, None),
    ],
)
def test_only_an_event_from_a_device_gets_the_senders_address(own, shared, ip):
    body = json.dumps({"batch": [{"context": own}] * 2, "context": shared}).encode()
    for record in records(read(body, ""), "d", "t", NOW, ADDRESS).request.records:
        assert (json.loads(record.message.payload)["context"] or {}) == (shared or {}) | (
            own or {}
        ) | ({"ip": ip} if ip else {})


@pytest.mark.parametrize("context", ["direct", ["direct"], 7])
def test_a_context_that_is_no_object_gets_no_address(context):
    (record,) = records(
        read(json.dumps({"context": context}).encode(), "track"), "d", "t", NOW, ADDRESS
    ).request.records
    assert json.loads(record.message.payload)["context"] == context

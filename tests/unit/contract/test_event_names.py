"""Tests how an event's name is found, and which names a choice takes."""

from __future__ import annotations

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.contract import event_names
from spillway.contract.event_names import (
    choice_in,
    filter_of,
    is_chosen,
    literal_wildcards,
    name_of,
    name_of_message,
    patterns_in,
)
from spillway.contract.filters import compile_filter, passes
from spillway.contract.odd_json import (
    CHUNK_BYTES,
    FIELDS_MAX,
    NAME_BYTES_MAX,
    STRINGS_MAX,
    TooLarge,
    fields_in,
    text_of,
)
from spillway.v1.message_pb2 import Message

ODD = {
    "half a pair": rb'"thanks \ud83d"',
    "other half": rb'"\ude00"',
    "NaN": b"[NaN, -Infinity, undefined]",
    "bare": b"nan",
    "controls": b'"a\tb\nc\0"',
    "not UTF-8": b'"\xff\xed\xa0\xbd"',
    "escape": rb'"C:\Users\x \u12 \\"',
    "comma": b'{"a": [1,],}',
    "number": b"007",
    "lists": b"[" * 200_000 + b"]" * 200_000,
    "objects": b'{"event":' * 5000 + b'"}]"' + b"}" * 5000,
    "brackets in texts": rb'[NaN, "]\"}", {"event": "Inner"}]',
}


@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
def test_the_name_is_found_before_and_after_an_odd_value(odd):
    assert name_of(b'{"type": "track", "a": %b, "event": "Paid"}' % odd) == "Paid"
    assert name_of(b'{"event": "Paid", "a": %b}' % odd) == "Paid"
    assert name_of(b'{"event": 7, "a": %b, "event_type": "", "type": "page"}' % odd) == "page"
    assert name_of(b'{"a": %b}' % odd) == ""


@pytest.mark.parametrize(
    "payload",
    [
        *(
            '{"event": "Größe"}'.encode(encoding)
            for encoding in ("utf-8-sig", "utf-16", "utf-16-be", "utf-16-le", "utf-32")
        ),
        *(
            text.encode()
            for text in (
                " " * 100 + '{"event": "Größe"}',
                '{"event": "Größe", "a": {"cut',
                '{"event": "Größe"}\0',
                r'{"\ud83d": 1, "\u0065vent": "Gr\u00f6ße"}',
                '{"event": "Größe", ' + '"a": NaN, ' * FIELDS_MAX,
            )
        ),
    ],
    ids=range(10),
)
def test_the_name_is_found_however_the_object_is_written(payload):
    assert name_of(payload) == "Größe"


@pytest.mark.parametrize(
    ("written", "name"),
    [
        (rb"Liked \ud83d", "Liked \ufffd"),
        (rb"\ude00\ud83d\ude00", "\ufffd\U0001f600"),
        (b"Caf\xe9", "Caf\ufffd"),
        (b"a\tb", "a b"),
        (rb"a\d\\d", r"a\d\d"),
        (rb"NaN \ud83d", "NaN \ufffd"),
        (b"x" * 200 + b"\xff", "x" * 100),
    ],
    ids=range(7),
)
def test_an_odd_name_is_repaired(written, name):
    assert name_of(b'{"event": "%b"}' % written) == name


@pytest.mark.parametrize(
    "payload",
    [b"", b"{", b'[{"event": "a"}]', b'{"event": "cut', b"\0{\0", b'{"a": NaN} {"event": "a"}'],
)
def test_other_payloads_have_no_name(payload):
    assert name_of(payload) == ""


VALUES = st.recursive(
    st.none() | st.floats() | st.text('"\\[]{},:a\né') | st.just("x" * (CHUNK_BYTES - 5)),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=NAME_BYTES_MAX // 13), VALUES), st.sampled_from((None, 1)))
def test_fields_are_those_that_a_parser_finds(value, indent):
    found = {
        name: json.loads(text)
        for name, text in fields_in(json.dumps(value, indent=indent).encode())
    }
    assert json.dumps(found) == json.dumps(value)


@given(
    st.lists(
        st.sampled_from(
            (
                b'"',
                b"\\",
                b"\\u",
                b"d83d",
                b"\xff",
                b"\0",
                b"{",
                b"}",
                b"[",
                b":",
                b",",
                b'"event":',
            )
        )
    ).map(b"".join)
)
def test_no_bytes_raise(noise):
    name_of(b"{" + noise).encode()
    name_of(b'{"event": "' + noise + b'"}').encode()
    for _, value in fields_in(b'{"a":' + noise):
        if value.startswith(b'"'):
            text_of(value).encode()


@pytest.mark.parametrize(
    "rest",
    [b'"a": 1, ' * FIELDS_MAX, b'"a": [' + b'"", ' * STRINGS_MAX + b"],"],
    ids=["fields", "strings"],
)
def test_reading_ends_at_its_limits_and_says_so(rest):
    payload = b'{"type": "first", "odd": NaN, %b "event": "beyond"}' % rest
    assert name_of(payload) == "first"
    with pytest.raises(TooLarge):
        list(fields_in(payload))


def test_a_header_names_an_event_whose_payload_does_not():
    headers = {"event-type": "orders/paid"}
    assert name_of_message(Message(payload=b'{"id": 7}', headers=headers)) == "orders/paid"
    assert name_of_message(Message(payload=b'{"type": "own"}', headers=headers)) == "orders/paid"
    assert name_of_message(Message(payload=b"{}")) == ""
    assert passes([filter_of(["orders/paid"], "")], headers, "", "", "", b"payload=form")


@given(st.text("ab.*", max_size=6), st.text("ab.*", max_size=6).filter(lambda text: "*" in text))
def test_a_wildcard_stands_for_any_text(name, pattern):
    fits = re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), name) is not None
    assert is_chosen(name, [pattern], [pattern]) is fits
    assert compile_filter(filter_of([pattern], "", [pattern])).matches({}, "", "", "", name) is fits


def test_what_version_0_6_stored_stays_literal():
    stored = "events:\torder.*\tPaid\nkey != 'bot'"
    events, expression = choice_in(stored)
    assert (patterns_in(stored), literal_wildcards(events, []), filter_of(events, expression)) == (
        [],
        ["order.*"],
        stored,
    )
    assert [compile_filter(stored).chooses(name) for name in ("order.*", "order.paid", "Paid")] == [
        True,
        False,
        True,
    ]

    mixed = filter_of([*events, "user.*"], expression, ["user.*"])
    assert (choice_in(mixed), patterns_in(mixed)) == (([*events, "user.*"], expression), ["user.*"])
    assert [compile_filter(mixed).chooses(name) for name in ("order.paid", "user.new", "")] == [
        False,
        True,
        False,
    ]
    assert not compile_filter(mixed).matches({}, "", "bot", "", "user.new") and compile_filter(
        expression
    ).chooses("")


def test_a_large_odd_payload_is_read_only_once(monkeypatch):
    payload, reads = (
        b'{"pad": "%b", "sum": NaN, "event": "Paid"}'
        % (b"once" * event_names.REMEMBERED_BYTES_MIN),
        [],
    )
    monkeypatch.setattr(
        event_names, "fields_in", lambda text: reads.append(text) or fields_in(text)
    )
    assert [name_of(payload), name_of(payload), name_of(payload.replace(b"Paid", b"Left"))] == [
        "Paid",
        "Paid",
        "Left",
    ]
    assert len(reads) == 2

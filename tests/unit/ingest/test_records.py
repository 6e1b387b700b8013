"""Tests how Kafka's records become Spillway's."""

from __future__ import annotations

import random

import pytest
from spillway.client import EventRecord
from spillway.client.net import frames
from spillway.contract.limits import PAYLOAD_BYTES_CEILING
from spillway.ingest.records import BadRecord, Rules, id_of, place_of, source_of

from tests.unit.ingest.kafka_record import kafka_record


def rules(tenant: str = "", key: str = "key") -> Rules:
    """Returns rules with these sources, which spaces divide."""
    return Rules(
        "target",
        "overflow",
        [source_of(one) for one in tenant.split()],
        [source_of(one) for one in key.split()],
    )


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("key", '{"id":7}'),
        ("key-field:id", "7"),
        ("header:h", "last"),
        ("field:a.b", "é"),
        ("const:x:y", "x:y"),
        ("field:big", "123456789012345678901234567890"),
        ("field:none field:missing field:a header:no field:a.b", "é"),
    ],
)
def test_names_come_from_the_first_source_that_has_one(source: str, found: str) -> None:
    """That holds for tenants and keys, and the payload stays as it is."""
    value = (
        b'{"a": {"b": "\\u00e9"}, "none": null, "x": 1.50, "big": 123456789012345678901234567890}'
    )
    record = rules(source, source).convert(
        kafka_record(value, b'{"id":7}', [("h", b"first"), ("h", b"last")])
    )
    assert record[:4] == ("target", value, found, found) and record.dedup_id == record.id
    assert isinstance(record, EventRecord)


@pytest.mark.parametrize(
    "source", ["", "value", "field:", "field:a..b", "header:", "const:", "key:x"]
)
def test_unknown_sources_are_refused(source: str) -> None:
    """The error lists those that exist."""
    with pytest.raises(ValueError, match="must be key, header:NAME"):
        source_of(source)


def test_any_key_of_kafka_orders_its_records() -> None:
    """Keys that are binary or long stay different from each other, and a record needs none."""
    keys = [
        rules().convert(kafka_record(b"", key)).key
        for key in (None, b"\0\1", b"\xff", b"a" * 256, b"a" * 257)
    ]
    assert keys[:3] == ["", "0001", "ff"] and len(set(keys)) == 5 and len(keys[4]) == 32


def test_no_header_is_lost() -> None:
    """Repeated, binary and empty ones arrive, and a tombstone differs from an empty value."""
    headers = [("a", b"1"), ("b", b"\xff"), ("a", b"2"), ("c", None), ("a", b"3")]
    assert rules().convert(kafka_record(b"", headers=headers)).headers == {
        "a.1": "1",
        "a.2": "2",
        "a": "3",
        "b-bin": "/w==",
        "c": "",
        "kafka-timestamp": "1",
    }
    assert rules().convert(kafka_record(None)).headers == {
        "kafka-tombstone": "true",
        "kafka-timestamp": "1",
    }


def test_a_record_keeps_its_time():
    """That replaces no header of its own, and takes no record over a limit."""

    def time_of(time_ms=1614765600123, **headers):
        record = rules().convert(kafka_record(b"", headers=list(headers.items()), time_ms=time_ms))
        assert record.destination == "target"
        return record.headers.get("kafka-timestamp")

    assert [time_of(), time_of(0), time_of(-1), time_of(**{"kafka-timestamp": b"own"})] == [
        "1614765600123",
        "0",
        None,
        "own",
    ]
    assert [time_of(h=b"x" * size) for size in (8191, 8192, 65535)] == [None, "1614765600123", None]


@pytest.mark.parametrize(
    ("number", "name"),
    [(5, "AAAABQ=="), (127, "AAAAfw=="), (200, "AAAAyA=="), (0x41424344, "QUJDRA==")],
)
@pytest.mark.parametrize("before", [[], [("account", b"\xff")], [("account", b"\1")]])
def test_a_binary_header_is_found_whatever_its_value(number, name, before):
    """Mappings find it under one name, too, unless it reads as text."""
    record = rules("header:account-bin").convert(
        kafka_record(b"", headers=[*before, ("account", number.to_bytes(4, "big"))])
    )
    assert (record.destination, record.tenant) == ("target", name)
    assert record.headers.get("account-bin") == (None if number == 0x41424344 else name)


def test_headers_that_are_utf_8_keep_their_names():
    """So do the tenants and keys that come from them, and a dead letter that has only that name can
    be redriven."""
    record = rules("header:a-bin header:a", "header:n").convert(
        kafka_record(b"", headers=[("a", b"acme"), ("n", b"\0\5"), ("t", b"a\nb")])
    )
    assert (record.tenant, record.key) == ("acme", "0005")
    assert record.headers == {
        "a": "acme",
        "n": "\0\5",
        "n-bin": "AAU=",
        "t": "a\nb",
        "kafka-timestamp": "1",
    }
    assert (
        rules("header:n-bin")
        .restored("unnamed:t/0/0/0", "", "k", b"", {"n": "\0\5", "kafka-key-bin": "aw=="})
        .tenant
        == "AAU="
    )


def test_json_is_found_behind_the_prefix_of_a_registry():
    """The payload keeps it. The reason for other formats names the registry."""
    value = b'\0\0\0\0\x2a{"account": "acme"}'
    assert rules("field:account", "key-field:id").convert(
        kafka_record(value, b'\0\0\0\1{{"id": 7}')
    )[:4] == ("target", value, "acme", "7")
    for value, reason in (
        (b"\0\0\0\0\x2a\x08acme", "schema registry prefix"),
        (b"\0\0\0\0\x2a{}", "missing required field"),
    ):
        with pytest.raises(BadRecord, match=reason):
            rules("field:account").restored("unnamed:t/0/0/0", "", "k", value, {})


def test_a_record_without_a_tenant_waits_under_its_users_key():
    """An erasure has nothing else to find it by."""
    record = kafka_record(b'{"user": "ada"}')
    for made in (
        rules("field:account", "field:user").convert(record),
        rules("field:account", "field:user").pointer(record, {}),
    ):
        assert (made.destination, made.tenant, made.key) == ("overflow", "", "ada")


def test_ids_differ_where_offsets_repeat() -> None:
    """A recreated topic has other times or other values. The id is stored data: a new version must
    recognise an old one's records."""
    records = [
        kafka_record(b"a"),
        kafka_record(b"b"),
        kafka_record(b"a", time_ms=-1),
        kafka_record(b"a", offset=1),
        kafka_record(b"a", topic="t" * 249),
        kafka_record(b"a", topic="t" * 248 + "u"),
    ]
    assert len({id_of(one) for one in records}) == len(records)
    assert id_of(records[0]) == "t/0/0/d2f6d0996f37a720"


def test_a_pointer_leads_only_to_its_own_record() -> None:
    """Another record at its place is not taken for it."""
    large = kafka_record(b"x" * 100, offset=5)
    pointer = rules("const:a").pointer(large, {})
    assert (pointer.tenant, pointer.key, place_of(pointer.payload).offset) == ("a", "k", 5)
    assert rules("const:a").fetched(pointer.id, large) == rules("const:a").convert(large)
    for other in (None, kafka_record(b"y", offset=5)):
        with pytest.raises(BadRecord, match="Kafka no longer has it"):
            rules().fetched(pointer.id, other)


def test_the_client_takes_whatever_kafka_has() -> None:
    """One record that it refused would fail its whole batch. Under rules that find its names, a bad
    record becomes what it would have been at once."""
    chance = random.Random(1)
    texts = [
        None,
        b"",
        b"a",
        b"\xff",
        b"\n",
        "\x85".encode(),
        b"a" * 256,
        b"a" * 60_000,
        b"[" * 50_000,
        b'{"a":"\\ud800"}',
        b'{"a":"\xff"}',
        b'{"b":' + b"[" * 50_000,
        b'{"a":1.5}',
        b'{"a":"\\u0000"}',
        b'{"a":"ok"}',
        b"\xef\xbb\xbf{}",
    ]
    sources, forms = ["key", "field:a", "key-field:a", "header:a"], set()
    for number in range(1000):
        value = bytes(PAYLOAD_BYTES_CEILING + 1) if number == 0 else chance.choice(texts)
        record = kafka_record(
            value,
            chance.choice(texts),
            [("a", chance.choice(texts)) for _ in range(chance.randrange(3))],
            topic="t" * 249,
            offset=2**63 - 1,
        )
        made = rules(chance.choice(sources), chance.choice(sources)).convert(record)
        options = frames.record_options(None, None, None, made.dedup_id)
        frames.record(
            frames.queue_name(made.destination, made.tenant, made.key, 1)[1],
            made.payload,
            made.headers,
            made.id,
            options,
            PAYLOAD_BYTES_CEILING,
        )
        forms.add(made.id[:7])
        if made.id.startswith("unnamed:"):
            assert rules().restored(
                made.id, made.tenant, made.key, made.payload, made.headers or {}
            ) == rules().convert(record)
    assert forms == {"ttttttt", "unnamed", "pointer"}

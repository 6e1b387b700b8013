"""Tests that the ways in mark their records as events, which nodes deduplicate for a day."""

from __future__ import annotations

from spillway.client import EventRecord, Record
from spillway.v1.queue_service_pb2 import ProduceRequest
from spillway.web.api.records import of_json
from spillway.web.incoming.hook_file import Hook
from spillway.web.incoming.hooks import _send_request

from tests.unit.client.serving import serving


def test_an_incoming_webhook_is_an_event():
    hook = Hook("github", "builds", "github")
    (record,) = _send_request(hook, {"x-github-delivery": "1"}, b"{}", lambda path: "").records
    assert record.is_event and record.dedup_id


def test_a_record_of_the_http_api_is_an_event_only_if_it_says_so():
    for field, expected in (b"", False), (b',"is_event":true', True), (b',"isEvent":true', True):
        body = b'{"records":[{"destination":"d","message":{}%b}]}' % field
        assert of_json(body, {}).records[0].is_event is expected


async def test_the_producer_marks_the_records_that_the_kafka_importer_makes():
    async with serving() as (_, client):
        for kind in Record, EventRecord:
            _, encoded = client.producer()._encode(kind("d", b"x", dedup_id="1"))
            # The producer appends the sequence number when it sends the record.
            (record,) = ProduceRequest.FromString(encoded + b"\x21" + bytes(8)).records
            assert record.is_event is (kind is EventRecord)

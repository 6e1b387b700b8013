"""Tests the calls over HTTP with a real node that asks for tokens."""

from __future__ import annotations

import gzip
import socket
import ssl
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme
from google.protobuf import json_format
from spillway.v1.admin_service_pb2 import PeekMessagesResponse
from spillway.v1.simple_service_pb2 import ReceiveResponse
from spillway.web.api import records

from tests.golden import golden
from tests.web.openapi import SCHEMAS, check_against_openapi
from tests.web.server import serving

pytestmark = pytest.mark.xdist_group("web-calls")


def test_a_body_is_a_message_and_comes_back_as_it_was(server):
    path = "/v1/send/a/%7Bb%7D?tenant=Zo%C3%AB&key=k&id=e1&lane=bulk&ttl=1h&header.kind=x"
    status, receipt = server.request(path, b"\xff\x00", {"Content-Type": "image/png"})
    (got,) = server.take("a/{b}", 1)
    assert (status, got["tenant"], got["key"], got["lane"], got["sequence"]) == (
        200,
        "Zoë",
        "k",
        "LANE_BULK",
        receipt["sequence"],
    )
    assert got["message"] == {
        "id": "e1",
        "headers": {"kind": "x", "Content-Type": "image/png"},
        "payload": "/wA=",
    }
    check_against_openapi("/v1/send/{destination}", receipt)
    check_against_openapi("/v1/receive", {"messages": [got]})
    assert server.stats("a/{b}")["messages"] == "0"


def test_payloads_in_json_stay_exact_and_a_repeated_request_stores_nothing(server):
    forms = (
        b'"json": {"n": 12345678901234567890.10}',
        b'"text": "\\u00e9"',
        b'"payload": "aGk="',
        b'"json": null',
    )
    body = b'\xef\xbb\xbf{"records": [%b]}' % b",".join(
        b'{"destination": "forms", "message": {%b}}' % one for one in forms
    )
    for duplicate in (False, True):
        _, answer = server.request(
            "/v1/send", gzip.compress(body), {"Idempotency-Key": "k", "Content-Encoding": "gzip"}
        )
        assert [one["duplicate"] for one in answer["receipts"]] == [duplicate] * 4
    check_against_openapi("/v1/send", answer)
    assert [one["message"]["text"] for one in server.take("forms", 4)] == [
        '{"n": 12345678901234567890.10}',
        "é",
        "hi",
        "null",
    ]


def test_protobufs_own_parser_reads_the_responses_that_are_asked_for_in_its_json(server):
    server.send("typed", "é")
    for path, kind in (("admin/PeekMessages", PeekMessagesResponse), ("receive", ReceiveResponse)):
        _, answer = server.request(
            f"/v1/{path}", {"destination": "typed"}, {"Accept": "application/protobuf+json"}
        )
        assert json_format.ParseDict(answer, kind()).messages[0].message.payload == "é".encode()


def test_the_quick_reader_has_the_fields_of_the_protocol():
    # accepted, but without effect over HTTP, and so not documented.
    ignored = {"producer_sequence", "prompt_only", "request_sizes"}
    for name, kind in (
        ("SendRequest", records.JsonRequest),
        ("ProduceRecord", records.JsonRecord),
        ("Message", records.JsonMessage),
    ):
        assert set(filter(str.islower, kind.__struct_fields__)) - ignored == set(
            SCHEMAS[name]["properties"]
        )


def one(**fields):
    return {"records": [{"destination": "d", "message": {}, **fields}]}


@pytest.mark.parametrize(
    ("path", "body", "status", "field"),
    [
        ("send", b"{", 400, "body"),
        ("send", b"[" * 100_000, 400, "body"),
        ("send", b'{"records": "\xff"}', 400, "body"),
        ("send", {"records": []}, 400, "records"),
        ("send", one(key=7), 400, "records[0].key"),
        ("send", one(key="\ud800"), 400, "body"),
        ("send", one(tenant="a\nb"), 400, "records[0].tenant"),
        ("send", one(delay="soon"), 400, "records[0].delay"),
        ("send", one(delay="8d"), 400, "records[0].delay"),
        ("send", one(ttl=1e30), 400, "records[0].ttl"),
        ("send", one(deliver_at=5), 400, "records[0].deliver_at"),
        ("send", one(lane="fast"), 400, "records[0].lane"),
        ("send", one(ttl=[]), 400, "records[0].ttl"),
        ("receive", b"[" + b"[]," * 30_000 + b"1]", 413, "body"),
        ("send", one(message={"text": "a", "json": 1}), 400, "records[0].message"),
        ("send/d?tennant=a", b"", 400, "tennant"),
        ("send/d?key=%00", b"", 400, "key"),
        ("send/d", bytes(2 << 20), 400, "body"),
        ("send/d", bytes(5 << 20), 413, ""),
        ("send/d", bytes(9 << 20), 413, "body"),
        ("send", {}, 400, "records"),
        ("send", one(text="x"), 400, "records[0].text"),
        ("send/d?tenant=a&tenant=b", b"", 400, "tenant"),
        ("send/d?tenant=Zo%EB", b"", 400, "URL"),
        ("send/%EB", b"", 400, "URL"),
        ("send/d/", b"", 400, "destination"),
        ("send/a%0Ab", b"", 400, "destination"),
        ("a%0Ab", b"", 404, ""),
        (
            "admin/CreateDestination",
            {"destination": {"policy": {"weight": 10**400}}},
            400,
            "destination.policy.weight",
        ),
        ("receive", {}, 400, "destination"),
        ("receive", {"destination": "d", "wait": 61}, 400, "wait"),
        ("receive", {"messages_max": -1}, 400, "messages_max"),
        ("receive", {"queue": "d"}, 400, "queue"),
        ("settle", {}, 400, "handles"),
        ("settle", {"handles": "1-1-1"}, 400, "handles"),
        ("settle", {"handles": ["x"]}, 400, "handles[0]"),
        ("settle", {"handles": ["1-1-1"]}, 409, "handles[0]"),
        ("settle", {"handles": ["1-1-1"], "outcome": "done"}, 400, "outcome"),
        ("admin/Explane", {}, 404, ""),
        ("admin/Explain", {"destination": "nowhere"}, 404, "destination"),
        ("admin/Explain", [], 400, "body"),
        ("admin/PurgeMessages?tenant=a", {"destination": "d"}, 400, "tenant"),
        ("elsewhere", {}, 404, ""),
        (
            "admin/CreateDestination",
            {"destination": {"name": "d", "policy": {"weight": "heavy"}}},
            400,
            "destination.policy.weight",
        ),
        (
            "admin/CreateDestination",
            {"destination": {"name": "d", "http": {"url": "x"}}},
            400,
            "destination.http.url",
        ),
    ],
    ids=lambda value: str(value)[:20],
)
def test_an_error_names_its_field(server, path, body, status, field):
    got, answer = server.request(f"/v1/{path}", body)
    assert (got, answer["error"]["field"]) == (status, field) and answer["error"][
        "message"
    ].startswith(field), answer


@pytest.mark.parametrize(
    ("body", "said"),
    [
        (one(dedupId="a", dedup_id="b"), "records[0].dedupId: is another name for dedup_id"),
        (one(lane=9), "one of: live, bulk"),
        (one(dedup="a"), "records[0].dedup: is not a field"),
        (one(message={"body": "a"}), "valid fields: id, headers"),
        (one(key=7), "a string, not a number"),
        ({"records": [{"destination": "d"}]}, "records[0].message: is missing"),
        ({"records": []}, "must have 1 to 4096 entries"),
        (one(message={"payload": "hello world"}), "use text or json"),
        (one(message={"payload": {}}), "use text or json"),
    ],
)
def test_an_error_in_a_list_of_records_says_what_to_write(server, body, said):
    assert said in golden(server.request("/v1/send", body)[1]["error"]["message"])


@pytest.mark.parametrize(
    ("encoding", "pack"),
    [("gzip", gzip.compress), ("X-Gzip", gzip.compress), ("deflate", zlib.compress)],
)
def test_a_packed_body_is_stored_whole_or_not_at_all(server, encoding, pack):
    path, text = f"/v1/send/{encoding}", "an event " * 5000
    packed = pack(text.encode())
    for body, named, field in (
        (packed[:-30], encoding, "body"),
        (packed + b"more", encoding, "body"),
        (b"plain", encoding, "body"),
        (packed, "br", "Content-Encoding"),
        (packed, "snappy", "Content-Encoding"),
    ):
        status, answer = server.request(path, body, {"Content-Encoding": named})
        assert status == 400 and answer["error"]["field"] == field
    assert server.request(path, packed, {"Content-Encoding": encoding})[0] == 200
    assert (
        server.take(encoding, 1)[0]["message"]["text"] == text
        and server.stats(encoding)["enqueued_total"] == "1"
    )


def test_what_is_not_http_leaves_no_traceback_in_the_log(server):
    with socket.create_connection(server.address.split(":")) as connection:
        connection.sendall(b"\x16\x03\x01 a caller that expects https\r\n\r\n")
        assert b" 400 " in connection.recv(100)
    assert "Traceback" not in server.log.read_text()


def test_a_body_that_unpacks_to_too_much_is_refused(server):
    assert (
        server.request("/v1/send/d", gzip.compress(bytes(50 << 20)), {"Content-Encoding": "gzip"})[
            0
        ]
        == 413
    )


def test_requests_that_share_a_call_get_their_own_results(server):
    token = server.make_token("produce", destinations="joined", tenants="mine")

    def send(i):
        return server.request(
            f"/v1/send/joined?tenant={'mine' if i % 3 else 'other'}&key={i % 20}",
            b"%d" % i,
            token=token,
        )

    with ThreadPoolExecutor(30) as threads:
        answers = list(threads.map(send, range(150)))
    assert [status for status, _ in answers] == [200 if i % 3 else 403 for i in range(150)]
    assert {int(one["message"]["text"]): one["sequence"] for one in server.take("joined", 100)} == {
        i: answer["sequence"] for i, (_, answer) in enumerate(answers) if i % 3
    }
    assert server.stats("joined")["enqueued_total"] == "100"


@pytest.mark.parametrize(
    "path", ["send/d", "receive", "admin/ListDestinations", "admin/RedriveDeadLetters"]
)
def test_every_call_needs_a_valid_token(server, path):
    assert [server.request(f"/v1/{path}", token=token)[0] for token in ("", "wrong", "é")] == [
        401
    ] * 3


def test_it_serves_https(server, tmp_path):
    authority, trusting = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trusting)
    issued, cert, key = (
        authority.issue_cert("127.0.0.1"),
        str(tmp_path / "web.crt"),
        str(tmp_path / "web.key"),
    )
    issued.cert_chain_pems[0].write_to_path(cert)
    issued.private_key_pem.write_to_path(key)
    with serving(server.nodes, "--https-cert", cert, "--https-key", key, tls=trusting) as secure:
        assert [
            secure.request("/v1/send/secure", b"x", token=token)[0] for token in ("", server.token)
        ] == [401, 200]


def test_a_recent_answer_is_not_shared_with_another_token(server):
    server.send("private", "x")
    tokens = server.token, server.make_token("admin", destinations="other"), ""
    assert [
        server.request(
            "/v1/admin/Explain", {"destination": "private"}, {"Cache-Control": "max-stale"}, token
        )[0]
        for token in tokens
    ] == [200, 403, 401]


def test_administrative_answers_fit_the_openapi_file_and_can_be_sent_back(server):
    made = server.call(
        "CreateDestination",
        destination={
            "name": "admin",
            "policy": {
                "ttl": "1h",
                "nack_policy": "skip",
                "tenants": {"a": {"limit": {}}},
                "retention": {"bytesMax": 9999},
            },
            "http": {
                "url": "https://x.example/",
                "statuses": {"404": "park"},
                "headers": {"A": "b"},
            },
        },
    )["destination"]
    assert (made["policy"]["ttl"], made["http"]["statuses"]) == (
        "3600s",
        {"404": "STATUS_OUTCOME_PARK"},
    )
    assert server.call("UpdateDestination", destination=made)["destination"] | {
        "etag": ""
    } == made | {"etag": ""}
    server.send("admin", "1", "2")
    server.take("admin", 1, "reject")
    for name in (
        "ListDeadLetters",
        "PeekMessages",
        "Explain",
        "ListQueues",
        "RedriveDeadLetters",
        "PurgeMessages",
    ):
        extent = {"whole_destination": True} if name.startswith("Purge") else {}
        check_against_openapi(f"/v1/admin/{name}", server.call(name, destination="admin", **extent))
    for name in (
        "ListDestinations",
        "ListDestinationStats",
        "ListTokens",
        "GetClusterStatus",
        "GetCaller",
    ):
        check_against_openapi(f"/v1/admin/{name}", server.call(name))
    assert server.stats("admin")["purged_total"] == "2"


def test_receivers_that_share_a_call_get_each_message_once(server):
    server.call(
        "send",
        records=[{"destination": "shared", "key": str(key), "message": {}} for key in range(90)],
    )
    with ThreadPoolExecutor(30) as threads:
        got = list(threads.map(lambda _: server.take("shared", 3), range(30)))
    assert sorted((int(one["key"]), one["attempt"]) for some in got for one in some) == [
        (key, 1) for key in range(90)
    ]


def test_a_token_is_checked_before_a_body_is_unpacked(server):
    assert (
        server.request("/v1/receive", b"not gzip", {"Content-Encoding": "gzip"}, token="wrong")[0]
        == 401
    )


def test_a_token_is_checked_before_the_smallest_body_has_arrived(server):
    with socket.create_connection(server.address.split(":")) as connection:
        connection.sendall(
            b"POST /v1/send HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n"
        )
        assert b" 401 " in connection.recv(100)


def test_a_write_key_in_the_body_is_checked_before_the_body_is_parsed(server):
    path, event = "/segment/keys/acme/v1/batch", {"properties": {"writeKey": "of another service"}}
    assert server.request(path, b'{"writeKey": "wrong", "batch": not JSON', token="")[0] == 401
    assert server.request(path, {"writeKey": server.token, "batch": [event]}, token="")[0] == 200
    assert (
        server.request(
            path, {"writeKey": "wrong", "batch": [{"writeKey": server.token}]}, token=""
        )[0]
        == 401
    )


def test_one_request_settles_part_of_a_run_and_receives_the_rest(server):
    def texts(got):
        return [(one["message"]["text"], one["attempt"]) for one in got["messages"]]

    server.send("runs", "a", "b", "c")
    asked = {"destination": "runs", "messages_max": 5, "run_messages_max": 5}
    got = server.call("settle-and-receive", receive=asked)
    assert texts(got) == [("a", 1), ("b", 1), ("c", 1)] and got["errors"] == []
    a, b, c = (one["handle"] for one in got["messages"])
    got = server.call(
        "settle-and-receive",
        settle=[{"handles": [a, c]}, {"handles": [b], "outcome": "retry", "delay": 0}],
        receive=asked,
    )
    assert texts(got) == [("b", 2), ("c", 1)] and [one["field"] for one in got["errors"]] == [
        "settle[0].handles[1]"
    ]
    status, refused = server.request("/v1/settle-and-receive", {"settle": []})
    assert (status, refused["error"]["field"]) == (400, "receive.destination")


def test_requests_that_come_together_do_not_divide_a_run(server):
    server.send("undivided", *"abcdefgh")
    with ThreadPoolExecutor(8) as threads:
        got = threads.map(
            lambda _: server.call(
                "receive", destination="undivided", messages_max=2, run_messages_max=8, wait=3
            ),
            range(8),
        )
        assert [
            [one["message"]["text"] for one in some["messages"]] for some in got if some["messages"]
        ] == [["a", "b"]]

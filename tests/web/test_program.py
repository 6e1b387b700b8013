"""Tests `spillway web` beside three nodes without tokens: whom it keeps out, and what happens when
nodes die."""

from __future__ import annotations

import socket
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from spillway.client.programs.servers import host_and_port
from spillway.v1 import simple_service_pb2 as pb
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub

from tests.waiting import block_until
from tests.web.server import running, serving

pytestmark = pytest.mark.xdist_group("web-program")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("three"), 3) as made:
        yield made


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://other.example"},
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:1"},
        {"Host": "other.example:8070", "Origin": "http://other.example:8070"},
        {"Host": "intranet:8070", "Origin": "http://intranet:8070"},
    ],
)
def test_pages_of_other_sites_cannot_make_calls(server, headers):
    assert server.request("/v1/admin/ListDestinations", headers=headers)[0] == 403


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "web:8070"},
        {"Host": "localhost:8070", "Origin": "http://localhost:8070"},
        {"Authorization": "Basic YTpiIGM="},
        {"Authorization": "Negotiate abc"},
    ],
)
def test_short_names_of_containers_and_the_password_of_a_proxy_do_no_harm(server, headers):
    assert server.request("/v1/admin/ListDestinations", headers=headers)[0] == 200


def test_a_console_behind_a_proxy_that_changes_the_host_is_told_the_remedy(server):
    said = server.request("/v1/admin/GetCaller", headers={"Origin": "https://console.example"})[1][
        "error"
    ]["message"]
    assert "--behind-proxy" in said and "proxy_set_header Host" in said


@pytest.mark.parametrize("cut", [20, -3])
def test_a_stop_finishes_a_request_whose_head_or_body_is_still_arriving(server, cut):
    request = f"POST /v1/send/half{cut} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nwhole".encode()  # noqa: E501
    with (
        serving(server.nodes, "--grace-seconds", "60") as stopping,
        connect(stopping) as sender,
        connect(stopping),
    ):
        block_until(lambda: stopping.answers("/readyz"))
        sender.sendall(request[:cut])
        assert stopping.answers("/livez")
        stopping.process.terminate()
        block_until(lambda: not stopping.answers("/livez"))
        sender.sendall(request[cut:])
        with sender.makefile("rb") as response:
            said = response.read()
        assert said.startswith(b"HTTP/1.1 200") and b"Connection: close" in said
        stopping.process.wait(30)  # the idle connection does not hold it up
    assert server.take(f"half{cut}", 1)[0]["message"]["text"] == "whole"


def test_a_stop_does_not_wait_for_ever_for_a_body(server):
    with serving(server.nodes, "--grace-seconds", "0") as stopping, connect(stopping) as sender:
        sender.sendall(
            b"POST /v1/send/never HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n"
        )
        assert stopping.answers("/livez")
        stopping.process.terminate()
        stopping.process.wait(30)
    assert "1 requests did not finish" in stopping.log.read_text()


def connect(server):
    return socket.create_connection(host_and_port(server.address), 60)


def test_it_does_not_open_a_cluster_without_tokens_to_the_network(server):
    with serving(server.nodes, "--behind-proxy") as public:
        block_until(lambda: "--auth tokens" in str(public.request("/readyz", method="GET")))
        assert public.request("/v1/admin/ListDestinations")[0] == 503


def test_a_stop_answers_the_calls_that_wait(server):
    server.send("awaited", "later", delay="1h")
    with ThreadPoolExecutor() as threads:
        with serving(server.nodes) as stopping:
            block_until(lambda: stopping.answers("/readyz"))
            waiting = threads.submit(
                stopping.request, "/v1/receive", {"destination": "awaited", "wait": 60}
            )
            block_until(lambda: server.stats("awaited")["consumers"])
        assert waiting.result() == (200, {"messages": []})


def test_a_stop_does_not_hide_what_became_of_settlements(server):
    server.send("exchanged", "only")
    asked = {
        "settle": [
            {"handles": [server.call("receive", destination="exchanged")["messages"][0]["handle"]]}
        ],
        "receive": {"destination": "exchanged", "wait": 60},
    }
    with ThreadPoolExecutor() as threads:
        with serving(server.nodes) as stopping:
            block_until(lambda: stopping.answers("/readyz"))
            waiting = threads.submit(stopping.request, "/v1/settle-and-receive", asked)
            block_until(lambda: server.stats("exchanged")["messages"] == "0")
        assert waiting.result()[0] == 503


def test_a_worker_that_restarts_at_another_node_gets_its_message_again(server):
    server.send("moved", "first", "second")
    got = []
    for address in server.nodes.addresses:
        with grpc.insecure_channel(address) as channel:
            got += (
                SimpleServiceStub(channel)
                .Receive(pb.ReceiveRequest(destination="moved", worker="w"))
                .messages
            )
    assert [one.message.payload for one in got] == [b"first"] * 3
    assert [server.request("/v1/settle", {"handles": [one.handle]})[0] for one in got] == [
        409,
        409,
        200,
    ]


@pytest.mark.long
def test_callers_that_only_repeat_lose_and_reorder_nothing_while_each_node_is_killed(server):
    done, sent, handled = threading.Event(), [0], defaultdict(list)

    def produce():
        while not done.is_set():
            records = [
                {"destination": "killed", "key": str(key), "message": {"json": sent[0] + n}}
                for n in (0, 1)
                for key in range(12)
            ]
            sent[0] += 2 * (
                server.request("/v1/send", {"records": records}, {"Idempotency-Key": str(sent[0])})[
                    0
                ]
                == 200
            )
            block_until(lambda: done.is_set() or progress() >= sent[0] - 6)

    def consume(worker):
        while not done.is_set():
            asked = {"destination": "killed", "worker": worker, "messages_max": 5, "wait": 1}
            for one in server.request("/v1/receive", asked)[1].get("messages", ()):
                handled[one["key"]].append((int(one["message"]["text"]), one["sequence"]))
                server.request("/v1/settle", {"handles": [one["handle"]]})

    def progress():
        return min(len(set(handled[str(key)])) for key in range(12))

    def go_on():
        before = progress()
        block_until(lambda: progress() >= before + 8)

    with ThreadPoolExecutor() as threads:
        work = [threads.submit(produce), threads.submit(consume, "a"), threads.submit(consume, "b")]
        try:
            for node in server.nodes.nodes.values():
                go_on()
                node.kill()
                go_on()
                node.start()
                server.nodes.wait_ready()
        finally:
            done.set()
        for one in work:
            one.result()
    for got in handled.values():
        assert got == sorted(got) and [number for number, _ in dict.fromkeys(got)] == list(
            range(len(set(got)))
        )

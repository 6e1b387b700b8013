"""Idle connections keep nobody out of the server or a node, and requests that were refused or given
up leave their memory."""

from __future__ import annotations

import resource
import socket
import ssl
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest
import trustme
from spillway.v1.simple_service_pb2 import SendRequest
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub
from spillway.web.errors import Refusal
from spillway.web.guards.connection_room import ConnectionRoom

from testkit.ports import free_ports
from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import block_until
from tests.web.server import serving

LIMITED = [
    sys.executable,
    "-c",
    "import os, resource, sys; resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024)); "
    "os.execv(sys.argv[1], sys.argv[1:])",
]
# With settings, and their receipt.
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000 000000040100000000")
APART = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


@contextmanager
def crowded(address, count, first=b""):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))
    with ExitStack() as leaked:
        for _ in range(count):
            with suppress(ConnectionError):
                leaked.enter_context(socket.create_connection(tuple(address.split(":")))).sendall(
                    first
                )
        yield


@pytest.mark.parametrize(
    "first", [b"", b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n"], ids=["silent", "used"]
)
def test_idle_connections_make_room_and_an_upload_goes_on(server, first):
    with (
        serving(server.nodes, prefix=LIMITED) as web,
        closing(HTTPConnection(web.address, timeout=60)) as upload,
    ):
        web.token = server.token
        web.send("crowd", "first")
        upload.request(
            "POST",
            "/v1/send/crowd",
            b"a",
            {"Authorization": f"Bearer {web.token}", "Content-Length": "2"},
        )
        with crowded(web.address, 1200, first):
            web.send("crowd", "second")
            upload.send(b"b")
            assert upload.getresponse().status == 200


def test_connections_without_a_tls_handshake_make_room(server, tmp_path):
    authority, tls, pem = trustme.CA(), ssl.create_default_context(), str(tmp_path / "pem")
    authority.configure_trust(tls)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    with (
        serving(
            server.nodes, "--https-cert", pem, "--https-key", pem, tls=tls, prefix=LIMITED
        ) as web,
        crowded(web.address, 1200),
    ):
        assert web.request("/v1/send/crowd", b"a", token=server.token)[0] == 200


def test_a_token_leaves_connections_to_others():
    room = ConnectionRoom(files_max=8)
    assert [room.enter(one) for one in "abcd"] == [None] * 4
    for one in "abc":
        room.serve(one, "greedy")
    with pytest.raises(Refusal, match="too many requests"):
        room.serve("d", "greedy")
    assert room.enter("e") == "d"
    room.serve("e", "quiet")
    assert room.enter("f") == "f"
    room.rest("a")
    assert room.enter("g") == "a"
    room.serve("g", "greedy")


def test_idle_connections_make_room_at_each_port_of_a_node_and_a_silent_stream_stays(tmp_path):
    def responds(address):
        with grpc.insecure_channel(address, APART) as channel:
            return (
                channel.unary_unary("/no.Such/Call").future(b"", timeout=5).code()
                is grpc.StatusCode.UNIMPLEMENTED
            )

    probes = f"127.0.0.1:{free_ports(1)[0]}"
    nodes = ClusterProcesses(tmp_path, 1, ["--shards", "1", "--probe-listen", probes])
    node = nodes.nodes["n1"]
    node.argv[:0] = LIMITED
    # A frame that is ignored; the stream's connection is then the least used.
    padding = bytes.fromhex("001000ff0000000000") + bytes(4096)
    try:
        nodes.start()
        with grpc.insecure_channel(node.address, APART) as channel:
            next(stream := channel.unary_stream("/spillway.v1.ClusterService/WatchTopology")(b""))
            for address in (probes, node.argv[node.argv.index("--peer-listen") + 1], node.address):
                with crowded(address, 700, HTTP2 + padding):
                    block_until(lambda address=address: responds(address))
                assert f"port {address.partition(':')[2]} has" in node.text()
            assert stream.is_active()
    finally:
        nodes.end()


def megabytes(process):
    return (
        int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) >> 10
    )


@pytest.mark.parametrize(
    "code", ["UNAUTHENTICATED", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"]
)
def test_a_node_keeps_no_call_that_has_failed(server, code):
    node = server.nodes.nodes["n1"]
    scope = {
        "action": "produce",
        "destinations": "other" if code == "PERMISSION_DENIED" else "large",
    }
    limits = {} if code == "PERMISSION_DENIED" else {"messages_per_second": 1}
    token = (
        "wrong"
        if code == "UNAUTHENTICATED"
        else server.call("CreateToken", scopes=[scope], limits=limits)["secret"]
    )
    request = SendRequest(
        records=[{"destination": "large", "message": {"payload": bytes(10_000)}}] * 400
    )
    with grpc.insecure_channel(node.address, APART) as channel:
        before, calls = megabytes(node.process), []
        for _ in range(60):
            calls.append(
                SimpleServiceStub(channel).Send.future(
                    request,
                    0.08 if code == "DEADLINE_EXCEEDED" else 60,
                    [("authorization", f"Bearer {token}")],
                )
            )
            with suppress(grpc.FutureTimeoutError):
                calls[-1].exception(0.2)
        assert calls[-1].code().name == code
        assert megabytes(node.process) < before + 180


def test_the_server_keeps_no_request_that_a_node_has_refused(server):
    token, before = server.make_token("lease"), megabytes(server.process)
    for _ in range(100):
        assert server.request("/v1/send/large", bytes(1_000_000), token=token)[0] == 403
    assert megabytes(server.process) < before + 60

"""Checks when a TLS session is kept, and that resuming one never replaces a check."""

import re
import ssl
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import replace

import pytest
import trustme
from spillway.client.endpoints import Certificates
from spillway.dispatcher.http.network import HttpNetwork
from spillway.dispatcher.http.result import Failure
from spillway.dispatcher.http1.dial import tls_context_with
from spillway.dispatcher.http1.resumption import SESSION_SECONDS_MAX, Resumption
from spillway.dispatcher.http1.tls import Tls

from tests.checkout import ROOT
from tests.unit.dispatcher.http1.test_cheap_connections import CERTIFICATE, CLOSING, TRUST, https
from tests.unit.dispatcher.sending import MESSAGE, local


class Server:
    """Makes handshakes in memory, with a client that remembers its session."""

    def __init__(self):
        self.now = 0.0
        self.resumption = Resumption(tls_context_with(TRUST), lambda: self.now)
        self.restart()

    def restart(self):
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        CERTIFICATE.configure_cert(self.context)

    def shake(self):
        """Returns the client, and the tickets that it has not yet received."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.peer = self.context.wrap_bio(incoming, outgoing, server_side=True)
        client = Tls(self.resumption.context, "hooks.test", self.resumption)
        while not client.ready:
            client.shake(outgoing.read())
            assert client.error is None
            incoming.write(client.replies())
            with suppress(ssl.SSLWantReadError):
                self.peer.do_handshake()
        return client, outgoing.read()

    def resumes(self):
        client, tickets = self.shake()
        client.receive(b"")
        client.receive(tickets)
        return self.peer.session_reused


def test_a_ticket_that_comes_with_the_end_of_the_handshake_is_kept_at_once():
    """Go's servers send it there. Nothing more arrives until the first response."""
    server = Server()
    client, tickets = server.shake()
    client.shake(tickets)  # leaves them unread, like any bytes behind the end of the handshake
    client.receive(b"")
    assert server.resumes()


def test_a_ticket_may_arrive_in_pieces():
    server = Server()
    client, tickets = server.shake()
    for piece in (b"", tickets[:20], tickets[20:]):
        client.receive(piece)
    assert server.resumes()


def test_a_session_of_tls_1_2_is_kept_without_a_ticket():
    server = Server()
    server.context.maximum_version = ssl.TLSVersion.TLSv1_2
    client, _ = server.shake()
    first_peer = server.peer  # a server forgets the session of a connection that breaks off
    client.receive(b"")
    assert server.resumes() and not first_peer.session_reused


def test_nothing_is_offered_to_a_server_that_sends_no_tickets():
    server = Server()
    server.context.num_tickets = 0
    assert not server.resumes() and not server.shake()[0].offered


def test_a_session_that_the_server_has_forgotten_is_replaced():
    server = Server()
    assert [server.resumes() for _ in range(3)] == [False, True, True]
    server.restart()
    assert [server.resumes() for _ in range(3)] == [False, True, True]


def test_resuming_does_not_postpone_the_next_check_of_the_certificate():
    server, resumed = Server(), []
    for _ in range(6):
        resumed.append(server.resumes())
        server.now += SESSION_SECONDS_MAX / 3
    assert resumed == [False, True, True] * 2


def test_sessions_leak_no_memory():
    program = f"""
from {Server.__module__} import SESSION_SECONDS_MAX, Server, Tls
server = Server()
client, tickets = server.shake()
client.receive(tickets)
for rounds in (20, 500):
    for _ in range(rounds):
        server.now += SESSION_SECONDS_MAX
        assert server.resumption.keep(client._session)
        assert Tls(server.resumption.context, "hooks.test", server.resumption).offered
    print(open("/proc/self/status").read())
"""
    status = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)
    before, after = map(int, re.findall(r"RssAnon:\s*(\d+) kB", status))
    assert after - before < 500


@pytest.mark.parametrize(
    ("host", "tls", "outcome"),
    [
        ("hooks.test", TRUST, "resumed"),
        ("other.test", TRUST, "refused"),
        ("hooks.test", None, "refused"),
        ("hooks.test", Certificates(ca=trustme.CA().cert_pem.bytes().decode()), "refused"),
        (
            "hooks.test",
            replace(TRUST, certificate=CERTIFICATE.private_key_and_cert_chain_pem.bytes().decode()),
            "full",
        ),
    ],
    ids=["alike", "another name", "the system's CAs", "another CA", "a client certificate"],
)
async def test_tenants_share_a_session_only_if_they_would_make_the_same_checks(host, tls, outcome):
    handshakes = []

    async def answer(connection, request, writer):
        is_resumed = writer.get_extra_info("ssl_object").session_reused
        handshakes.append("resumed" if is_resumed else "full")
        writer.write(CLOSING)

    async with https(answer) as scene:
        with closing(HttpNetwork(scene.connections).senders()) as senders:
            first = senders.of(
                local(f"https://hooks.test:{scene.receiver.port}/a", tls=TRUST, timeout=60)
            )
            second = senders.of(
                local(f"https://{host}:{scene.receiver.port}/b", tls=tls, timeout=60)
            )
            assert (await first.post(b"", MESSAGE)).status == 200
            result = await second.post(b"", MESSAGE)
    if result.failure is Failure.CONNECT and "bad certificate" in result.detail:
        handshakes.append("refused")
    assert handshakes == ["full", outcome]


MISDIRECTED = b"HTTP/1.1 421 Misdirected Request\r\nContent-Length: 0\r\n\r\n"


@pytest.mark.parametrize(
    "reject",
    [
        lambda writer: writer.close(),
        lambda writer: writer.transport.abort(),
        lambda writer: writer.write(MISDIRECTED),
    ],
    ids=["closes", "breaks off", "421"],
)
async def test_a_server_that_rejects_resumed_connections_after_the_handshake_gets_full_ones(reject):
    """Servers that route by the TLS server name may lose that name when a session is resumed."""
    resumed = []

    async def answer(connection, request, writer):
        resumed.append(writer.get_extra_info("ssl_object").session_reused)
        if resumed[-1]:
            reject(writer)
        else:
            writer.write(CLOSING)

    async with https(answer) as scene:
        for _ in range(3):
            await scene.post()
    assert resumed == [False, True, False, False]


async def test_a_request_that_also_fails_after_a_full_handshake_is_not_sent_again():
    async def answer(connection, request, writer):
        if len(scene.receiver.requests) == 1:
            writer.write(CLOSING)
        else:
            writer.close()

    async with https(answer) as scene:
        await scene.post()
        assert (await scene.sender.post(b"", MESSAGE)).failure is Failure.BROKEN
        assert len(scene.receiver.requests) == 3

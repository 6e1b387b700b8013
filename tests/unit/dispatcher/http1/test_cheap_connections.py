"""Counts the handshakes that HTTPS receivers see, and checks whom a handshake may delay."""

import asyncio
import ssl
import threading
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trustme
from spillway.client.endpoints import Certificates
from spillway.dispatcher.http.sender import Sender
from spillway.dispatcher.http1 import connect_pacer, pool
from spillway.dispatcher.http1.handshakes import Handshakes
from spillway.dispatcher.http1.read_shares import Receiver, Shares
from spillway.dispatcher.http1.resumption import SESSION_SECONDS_MAX
from spillway.dispatcher.http1.timeouts import Ticks
from spillway.dispatcher.http1.tls import Tls

from tests.unit.dispatcher.http1.test_pool import ANSWER, receiving
from tests.unit.dispatcher.sending import MESSAGE, Names, connecting, local
from tests.waiting import until

AUTHORITY = trustme.CA()
CERTIFICATE = AUTHORITY.issue_cert("hooks.test")
TRUST = Certificates(ca=AUTHORITY.cert_pem.bytes().decode())
CLOSING = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Scene:
    now = 1000.0

    async def post(self, count=1):
        results = await asyncio.gather(*(self.sender.post(b"", MESSAGE) for _ in range(count)))
        assert {result.status for result in results} == {200}


@asynccontextmanager
async def https(answer=None, own_url=True, tls=TRUST, timeout=60, load=1.0):
    scene = Scene()
    scene.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    CERTIFICATE.configure_cert(scene.context)
    scene.names = Names(["127.0.0.1"])
    async with receiving(answer, scene.context) as scene.receiver:
        url = f"https://hooks.test:{scene.receiver.port}/"
        target = replace(local(url, tls=tls, timeout=timeout, concurrency_max=16), own_url=own_url)
        with (
            connecting(scene.names, clock=lambda: scene.now, load=load) as scene.connections,
            closing(Sender(target, scene.connections, "test")) as scene.sender,
        ):
            yield scene


async def test_a_burst_to_a_tenants_own_url_shares_a_connection(monkeypatch):
    monkeypatch.setattr(pool, "SLOW_START_SECONDS", 3600)
    async with https() as scene:
        await scene.post(16)
        assert scene.receiver.connections == 1


@pytest.mark.parametrize(("own_url", "load"), [(False, 1.0), (True, 0.3)])
async def test_no_request_waits_for_another_at_a_shared_url_or_with_time_to_spare(
    monkeypatch, own_url, load
):
    monkeypatch.setattr(pool, "SLOW_START_SECONDS", 3600)
    everyone = asyncio.Barrier(16)

    async def answer(connection, request, writer):
        await everyone.wait()
        writer.write(ANSWER)

    async with https(answer, own_url, load=load) as scene:
        await scene.post(16)
        assert scene.receiver.connections == 16


async def test_requests_use_a_free_connection_instead_of_queuing_for_handshakes(monkeypatch):
    monkeypatch.setattr(connect_pacer, "RAMP_UP_SECONDS", 3600)
    async with https(own_url=False) as scene:
        await scene.post()
        thread_is_free, shake = threading.Event(), Tls.shake
        monkeypatch.setattr(Tls, "shake", lambda *call: thread_is_free.wait() and shake(*call))
        burst = asyncio.create_task(scene.post(16))
        try:
            await until(lambda: len(scene.receiver.requests) == 1 + 16 - connect_pacer.OPENING_MAX)
        finally:
            thread_is_free.set()
        await burst
        assert scene.receiver.connections == 1 + connect_pacer.OPENING_MAX


async def test_no_request_waits_for_the_openings_of_others_while_there_is_time_to_spare(
    monkeypatch,
):
    monkeypatch.setattr(connect_pacer, "RAMP_UP_SECONDS", 3600)
    async with https(own_url=False, load=0.3) as scene:
        under_way = scene.sender.idle_pool.pacer
        with under_way.opening(), under_way.opening():
            await scene.post()


async def test_a_tenant_does_not_wait_for_the_openings_of_another_at_the_same_server(monkeypatch):
    monkeypatch.setattr(connect_pacer, "RAMP_UP_SECONDS", 3600)
    async with https() as scene:
        target = local(scene.sender.endpoint.url + "quiet", tls=TRUST)
        quiet, noisy = Sender(target, scene.connections, "test"), scene.sender.idle_pool
        quiet.idle_pool = noisy
        with noisy.pacer.opening(), noisy.pacer.opening():
            assert (await quiet.post(b"", MESSAGE)).status == 200


async def test_openings_double_while_they_wait_for_the_network_and_not_for_the_thread(monkeypatch):
    monkeypatch.setattr(connect_pacer, "RAMP_UP_SECONDS", 3600)
    pace, connected, opened, counts = connect_pacer.ConnectPacer(), asyncio.Event(), [], []

    async def request(number):
        await pace.idle_or_turn(lambda: None)
        with pace.opening():
            opened.append(number)
            await connected.wait()

    requests = asyncio.gather(*map(request, range(32)))
    for computing in (0, 1, 0, 0):
        pace.handshake_steps = computing
        await asyncio.sleep(0)
        counts.append(len(opened))
        pace._ramp_up()
    connected.set()
    await requests
    assert counts == [2, 4, 4, 8] and opened == list(range(32))


async def test_a_slow_receiver_gets_its_whole_concurrency(monkeypatch):
    monkeypatch.setattr(pool, "SLOW_START_SECONDS", 0.001)
    everyone = asyncio.Barrier(16)

    async def answer(connection, request, writer):
        await everyone.wait()
        writer.write(ANSWER)

    async with https(answer) as scene:
        await scene.post(32)
        monkeypatch.setattr(pool, "SLOW_START_SECONDS", 3600)
        scene.now += 20
        await scene.post(16)  # The open connections need no slow start.
        assert scene.receiver.connections == 16

        scene.now += pool.SPARE_IDLE_SECONDS + 1
        await scene.receiver.until(lambda: scene.receiver.open == 1)


async def test_a_connection_lasts_until_it_is_old_or_its_addresses_change(monkeypatch):
    monkeypatch.setattr("spillway.dispatcher.http1.resolver.PATIENCE_SECONDS", 60)
    async with https() as scene:
        for _ in range(4):
            await scene.post()
            scene.now += pool.LONG_AGE_SECONDS / 3
        assert [connection for connection, _ in scene.receiver.requests] == [0, 0, 0, 1]
        scene.names.answers = [["127.0.0.1", "127.0.0.2"]]
        await scene.post()
        assert scene.receiver.connections == 3


async def test_a_request_is_repeated_if_the_receiver_has_just_closed_the_connection():
    async def answer(connection, request, writer):
        writer.close() if request else writer.write(ANSWER)

    async with https(answer) as scene:
        await scene.post()
        await scene.post()
        assert scene.receiver.requests == [(0, 0), (0, 1), (1, 0)]


@pytest.mark.parametrize("client_certificate", [False, True])
async def test_a_session_is_resumed_for_a_while(client_certificate):
    resumed = []

    async def answer(connection, request, writer):
        resumed.append(writer.get_extra_info("ssl_object").session_reused)
        writer.write(CLOSING)

    own = CERTIFICATE.private_key_and_cert_chain_pem.bytes().decode() * client_certificate
    async with https(answer, tls=replace(TRUST, certificate=own)) as scene:
        for _ in range(4):
            await scene.post()
            scene.now += SESSION_SECONDS_MAX / 2
    assert resumed == [False, not client_certificate] * 2


async def test_a_failed_resumption_is_followed_by_a_full_handshake():
    async def answer(connection, request, writer):
        assert not writer.get_extra_info("ssl_object").session_reused
        writer.write(CLOSING)

    alerts = [None, ssl.ALERT_DESCRIPTION_INTERNAL_ERROR, None, None]
    async with https(answer) as scene:
        scene.context.sni_callback = lambda *_: alerts.pop(0)
        for _ in range(3):
            await scene.post()
    assert not alerts


async def test_requests_go_on_during_a_handshake_whose_time_does_not_count(monkeypatch):
    entered, go_on, shake = threading.Event(), threading.Event(), Tls.shake

    def held(tls, data):
        entered.set()
        assert go_on.wait(60)
        shake(tls, data)

    monkeypatch.setattr(Tls, "shake", held)
    async with https() as scene, receiving() as plain:
        waiting = asyncio.create_task(scene.post())
        await asyncio.to_thread(entered.wait, 60)
        with closing(Sender(local(plain.url()), scene.connections, "test")) as other:
            assert (await other.post(b"", MESSAGE)).status == 200
        ticks = scene.connections.ticks
        ticks._seconds += 100
        ticks.tick()
        ticks.tick()
        go_on.set()
        await waiting


async def test_quiet_receivers_and_other_destinations_do_not_wait_behind_many_handshakes():
    ticks = Ticks(lambda: 0.0)
    later = SimpleNamespace(submit=asyncio.get_running_loop().call_soon)
    shares, handshakes, order = Shares(ticks), Handshakes(lambda: 1000.0, later), []

    async def shake(share):
        limit = ticks.limit(100)
        async with limit:
            await handshakes.begin(share, limit)(partial(order.append, share))

    noisy = [shares.of(Receiver("hooks", f"noisy{n}")) for n in range(30)]
    await asyncio.gather(*map(shake, noisy))
    order.clear()
    crowd = [shares.of(Receiver("backlog", str(n))) for n in range(100)]
    quiet = [shares.of(Receiver("hooks", "quiet")), shares.of(Receiver("crm", "shared"))]
    await asyncio.gather(*map(shake, noisy * 3 + crowd + quiet))
    assert len(order) == 192 and set(quiet) <= set(order[:4])


async def test_handshakes_go_on_while_the_event_loop_is_busy():
    ticks, steps_done = Ticks(lambda: 0.0), threading.Semaphore(0)
    share, handshakes = Shares(ticks).of(Receiver("d", "url")), Handshakes(lambda: 0.0)
    running = asyncio.gather(
        *(handshakes.begin(share, ticks.limit(100))(steps_done.release) for _ in range(20))
    )
    await asyncio.sleep(0)
    assert all(steps_done.acquire(timeout=60) for _ in range(20))
    await running


async def test_a_large_session_is_not_kept():
    resumed = []

    async def answer(connection, request, writer):
        resumed.append(writer.get_extra_info("ssl_object").session_reused)
        writer.write(CLOSING)

    large = AUTHORITY.issue_cert("hooks.test", *(f"{n:060}.test" for n in range(300)))
    async with https(answer) as scene:
        large.configure_cert(scene.context)
        await scene.post()
        await scene.post()
    assert resumed == [False, False]


async def test_a_connection_needs_a_look_up_until_it_has_had_one():
    async with https() as scene:
        connections, sender = scene.connections, scene.sender
        await scene.post()
        scene.now += pool.AGE_SECONDS_MAX
        connection = connections.take(sender.idle_pool, sender.endpoint.origin)
        connections.keep(sender.idle_pool, connection, None)
        assert connections.needs_look_up(connection) and connections.needs_look_up(connection)
        await scene.post()
        assert not connections.needs_look_up(connection)

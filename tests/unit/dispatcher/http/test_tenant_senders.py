"""Tests how requests log in, with real servers: OAuth 2, client certificates, secrets by reference,
signatures, and the proxy."""

from __future__ import annotations

import asyncio
import gzip
import json
import ssl
from base64 import b64decode, b64encode
from contextlib import asynccontextmanager, suppress

import pytest
import trustme
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from spillway.client import AwsLogin, Batch, Certificates, HttpMapping, OAuth2
from spillway.client.spans import Tracing
from spillway.dispatcher.engine.attempts import AttemptLog
from spillway.dispatcher.engine.batch_courier import BatchCourier
from spillway.dispatcher.engine.courier import Courier
from spillway.dispatcher.engine.pipeline import deliver_run
from spillway.dispatcher.http.auth.oauth import AGAIN_SECONDS
from spillway.dispatcher.http.delivery import HttpChannel
from spillway.dispatcher.http.failure_text import no_response
from spillway.dispatcher.http.network import HttpNetwork
from spillway.dispatcher.http.result import Failure, Result
from spillway.dispatcher.http.statuses import decide
from spillway.dispatcher.http.tenant_senders import Shared, TenantSender
from spillway.dispatcher.http.tenant_target import SECRETS_SECONDS
from spillway.dispatcher.http1.proxy import Proxy
from spillway.dispatcher.mapping.runner import Runner
from spillway.dispatcher.ports import DELIVERED, Action, Clocks
from spillway.v1.http_pb2 import Endpoint

from tests.golden import golden
from tests.unit.dispatcher.broker_model import FakeBroker
from tests.unit.dispatcher.sending import MESSAGE, connecting, local, public


class Api:
    """Issues tokens at /token, and takes other requests unless their token is revoked. Also makes
    senders, whose time is `now`."""

    def __init__(self, connections, folder):
        self.now = 0.0
        self.shared = Shared(HttpNetwork(connections), Clocks(lambda: self.now), folder)
        self.logins, self.requests, self.revoked, self.made = [], [], set(), []
        self.refusal = None
        self.revoked_status = 401
        self.basic = None  # the only Authorization header that gets a token
        self.echoed = ()  # names of the headers that answers repeat
        self.runner = web.ServerRunner(web.Server(self._handle))

    async def listen(self, context=None):
        await web.TCPSite(self.runner, "127.0.0.1", 0, ssl_context=context).start()
        return f"http{'s' if context else ''}://127.0.0.1:{self.runner.addresses[-1][1]}"

    async def _handle(self, request):
        if request.path.startswith("/token"):
            self.logins.append((request.headers.get("Authorization"), dict(await request.post())))
            if self.basic not in (None, self.logins[-1][0]):
                return web.json_response({"error": "invalid_client"}, status=401)
            return (
                web.Response(**self.refusal)
                if self.refusal
                else web.json_response(
                    {"access_token": f"token-{len(self.logins)}", "expires_in": "100"}
                )
            )
        await request.read()
        self.requests.append(request)
        if self.echoed:
            return web.Response(text=" ".join(request.headers[name] for name in self.echoed))
        return web.Response(
            status=self.revoked_status
            if request.headers.get("Authorization") in self.revoked
            else 204
        )

    def channel(self, target=None, tracing=None, **fields):
        self.made.append(HttpChannel(target or local(self.url, **fields), self.shared, tracing))
        return self.made[-1]

    def sender(self, target=None, own=None, **fields):
        return self.channel(target, **fields).senders.of(
            "t", Endpoint(**own or {}).SerializeToString()
        )

    def with_login(self, **fields):
        return self.sender(oauth2=OAuth2(f"{self.url}/token", "my id", "very:secret", **fields))

    def seen(self, header="Authorization"):
        return [request.headers.get(header) for request in self.requests]


@pytest.fixture
async def api(tmp_path):
    with connecting() as connections:
        made = Api(connections, tmp_path)
        await made.runner.setup()
        made.url = await made.listen()
        yield made
        for channel in made.made:
            channel.close()
        await made.runner.cleanup()


def post(sender):
    return sender.post(b"{}", MESSAGE)


async def test_one_token_serves_all_requests_and_is_renewed_before_it_ends(api):
    sender = api.with_login(parameters={"scope": "a b"})
    await asyncio.gather(*(post(sender) for _ in range(4)))
    for api.now in (79, 81):
        await post(sender)
    assert api.seen() == ["Bearer token-1"] * 5 + ["Bearer token-2"]
    assert api.logins[0] == (
        f"Basic {b64encode(b'my+id:very%3Asecret').decode()}",
        {"grant_type": "client_credentials", "scope": "a b"},
    )


async def test_a_tenant_that_keeps_changing_its_login_displaces_only_its_own_tokens_and_senders(
    api,
):
    senders = api.channel(oauth2=OAuth2(f"{api.url}/token", "shared")).senders

    def sender(tenant, client):
        return senders.of(
            tenant,
            Endpoint(
                oauth2={"token_url": f"{api.url}/token", "client_id": client}
            ).SerializeToString(),
        )

    await post(senders.of("restless", Endpoint(headers={"A": "b"}).SerializeToString()))
    await post(steady := sender("steady", "steady"))
    for number in range(20):
        await post(sender("restless", str(number)))
    assert (len(api.shared.logins.tokens._cache), len(api.shared.tenant_senders)) == (4, 3)
    assert sender("steady", "steady") is steady
    for one in (
        senders.of("other", b""),
        steady,
        sender("restless", "18"),
        sender("restless", "19"),
    ):
        await post(one)
    assert len(api.logins) == 22


async def test_tenants_with_certificates_of_their_own_do_not_displace_each_others_tokens(api):
    senders = api.channel(oauth2=OAuth2(f"{api.url}/token", "shared")).senders
    own = {
        name: Endpoint(tls={"ca": trustme.CA().cert_pem.bytes().decode()}).SerializeToString()
        for name in "abcd"
    }
    for name in "abcd" * 2:
        assert (await post(senders.of(name, own[name]))).status == 204
    assert len(api.logins) == 4


async def test_credentials_can_be_in_the_body(api):
    await post(api.with_login(credentials_in_body=True))
    assert api.logins == [
        (
            None,
            {
                "grant_type": "client_credentials",
                "client_id": "my id",
                "client_secret": "very:secret",
            },
        )
    ]


async def test_a_401_gets_one_new_token(api):
    sender = api.with_login()
    await post(sender)
    api.revoked.add("Bearer token-1")
    assert [one.status for one in await asyncio.gather(*(post(sender) for _ in range(4)))] == [
        204
    ] * 4 and len(api.logins) == 2
    api.revoked.update(("Bearer token-2", "Bearer token-3"))
    assert (await post(sender)).status == 401 and len(api.logins) == 3


@pytest.mark.parametrize(
    "refusal",
    [
        {"status": 400, "text": "very:secret is wrong"},
        {"text": "<html>"},
        {"text": '{"access_token": "a\\r\\nX-Smuggled: 1"}'},
    ],
)
async def test_a_token_is_used_to_its_end_while_its_server_fails(api, refusal):
    sender = api.with_login()
    await post(sender)
    api.now, api.refusal = 90, refusal
    assert (await post(sender)).status == 204
    api.now = 100
    for answer in await asyncio.gather(*(post(sender) for _ in range(4))):
        assert (
            answer.failure is Failure.LOGIN
            and answer.detail.startswith("token URL")
            and "very:secret" not in answer.detail
        )
    assert (len(api.logins), len(api.requests)) == (3, 2)
    api.now, api.refusal = 100 + AGAIN_SECONDS, None
    assert (await post(sender)).status == 204


async def test_a_token_server_that_repeats_the_request_shows_no_secret(api):
    api.refusal = {"status": 400, "text": "bad request: key=query-hush password=p%40s%2Fs+w%2Bd"}
    answer = await post(
        api.sender(
            oauth2=OAuth2(
                f"{api.url}/token?key=query-hush", "id", "secret", {"password": "p@s/s w+d"}
            )
        )
    )
    assert answer.detail == "token URL: HTTP 400: bad request: key=*** password=***"


async def test_an_attempt_hides_the_secrets_that_its_own_request_had(api, tmp_path):
    """Attempts are reported later, when the secret may be another one. A message can have secrets,
    too."""
    channel, broker = (
        api.channel(headers={"X-Key": "${key}"}, secrets={"key": "file:key"}),
        FakeBroker(),
    )
    log = AttemptLog(broker)
    broker.put("d", b"{}", headers={"X-Session": "of-the-message"})
    run = broker._lease(*broker.queues.values(), 1, 30.0)
    api.echoed = ("X-Key", "X-Session")
    for secret in ("first-hush", "another"):
        (tmp_path / "key").write_text(secret)
        api.now += SECRETS_SECONDS
        delivery = channel.delivery(run)
        report = await delivery.classify(await delivery.send(run.messages[0], None, False))
        log.note(report, 0, run, run.messages[0], DELIVERED, 1, 0)
    await log.report()
    assert [one.answer for one in broker.reported.tenants[0].attempts] == ["*** ***"] * 2


async def test_a_secret_in_a_path_is_hidden_even_if_it_looks_like_a_word(api, tmp_path):
    (tmp_path / "hook").write_text("OnlyLetters")
    api.refusal = {"status": 404, "text": "there is no hook OnlyLetters"}
    answer = await post(
        api.sender(own={"url": f"{api.url}/token/${{hook}}", "secrets": {"hook": "file:hook"}})
    )
    assert answer.text == "there is no hook ***"


@pytest.mark.parametrize("password", ["x/a#b", "a@b?c", "100%41"])
async def test_a_password_in_a_url_may_have_any_character(api, tmp_path, password):
    """Unescaped, its start would be taken for the port, and its end be sent as the path."""
    (tmp_path / "password").write_text(password)
    (tmp_path / "rest").write_text("a/b?c=%2B&d")
    url = api.url.replace("//", "//127.0.0.1:${password}@") + "/${rest}"
    await post(api.sender(local(url, secrets={"password": "file:password", "rest": "file:rest"})))
    assert (
        api.seen() == ["Basic " + b64encode(f"127.0.0.1:{password}".encode()).decode()]
        and api.requests[0].raw_path == "/a/b?c=%2B&d"
    )


async def test_a_traced_message_to_a_tenant_with_an_unusable_url_is_settled(api):
    broker, spans, provider = FakeBroker(), InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    broker.put("d", b"{}", headers={"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"})
    run = broker._lease(*broker.queues.values(), 1, 30.0)
    run.endpoint = Endpoint(url="http://127.0.0.1\\events/").SerializeToString()
    tracing = Tracing(provider)
    channel = api.channel(tracing=tracing, method="PUT")
    await deliver_run(Courier(channel, Clocks(), AttemptLog(broker), tracing), run)
    assert broker.parked == {("d", "t")} and spans.get_finished_spans()[0].name == "PUT"


@pytest.mark.parametrize("sampled", [True, False])
async def test_a_batch_goes_on_with_the_trace_of_its_messages(api, sampled):
    broker, spans, provider = FakeBroker(), InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    tracing, parent = Tracing(provider), f"00-{'1' * 32}-{'2' * 16}-0{sampled:d}"
    broker.put("d", b"1", b"2", headers={"traceparent": parent})
    courier = Courier(
        api.channel(tracing=tracing, batch=Batch()), Clocks(), AttemptLog(broker), tracing
    )
    await BatchCourier(courier, Batch()).deliver([broker._lease(*broker.queues.values(), 2, 30.0)])
    if sampled:
        request, processing = spans.get_finished_spans()
        assert (
            request.parent == processing.context
            and request.attributes["http.response.status_code"] == 204
        )
        parent = tracing.header_of(request)
    assert api.seen("traceparent") == [parent] and len(spans.get_finished_spans()) == 2 * sampled


@pytest.mark.parametrize(
    ("url", "keys", "outcomes"),
    [
        ("http://own.example", "abcd", "retry retry throttled throttled"),
        # Only these messages may hang it, so their attempts must count.
        ("http://own.example", "ababab", "retry " * 6),
        ("http://own.example", "abc+de", "retry retry throttled ack retry retry"),
        ("", "abcd", "retry retry throttled throttled"),
    ],
)
@pytest.mark.interpreted
async def test_a_tenant_is_parked_when_none_of_its_messages_is_answered(
    api, monkeypatch, url, keys, outcomes
):
    """Otherwise each of its queues would hold a request for a whole timeout, and a few hundred such
    tenants would hold all."""

    async def post(self, payload, headers, line=None):
        return Result(204) if payload == b"+" else Result(0, failure=Failure.TIMEOUT)

    monkeypatch.setattr(TenantSender, "post", post)
    broker = FakeBroker()
    courier = Courier(api.channel(), api.shared.clocks, AttemptLog(broker))
    for key in keys:
        broker.put("d", key.encode(), key=key)
        run = broker._lease(broker.queues["d", "t", key], 1, 30.0)
        run.endpoint = Endpoint(url=url, headers={"X-Own": "1"}).SerializeToString()
        await deliver_run(courier, run)
    assert [one[1] for one in broker.settlements] == outcomes.split()


async def test_the_token_url_must_be_public_too(api):
    answer = await post(
        api.sender(public(api.url, oauth2=OAuth2(f"{api.url}/token", "id", "secret")))
    )
    assert "token URL: address not allowed" in answer.detail and not api.logins


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_a_tenant_overrides_some_fields_and_inherits_the_rest(api, method):
    own = {"url": f"{api.url}/mine", "headers": {"x-a": "own", "Authorization": "Key own"}}
    await post(
        api.sender(
            own=own,
            method=method,
            headers={"X-A": "all", "X-B": "all"},
            oauth2=OAuth2(f"{api.url}/token", "id"),
        )
    )
    (request,) = api.requests
    assert (
        request.method,
        request.path,
        request.headers.getall("X-A"),
        request.headers["X-B"],
    ) == (method, "/mine", ["own"], "all")
    assert (api.seen(), api.logins) == (["Key own"], [])


async def test_secrets_are_read_again_and_their_faults_are_named(api, tmp_path, monkeypatch):
    monkeypatch.setenv("SPILLWAY_SECRET_USER", "me")
    sender = api.sender(
        headers={"X-Key": "${user}:${key}"},
        secrets={"key": "file:key", "user": "env:SPILLWAY_SECRET_USER"},
    )
    assert "file:key is missing" in golden((await post(sender)).detail)
    for content in (b"one\n", "two\r\n".encode("utf-16"), b"three\nX-Smuggled: 1"):
        (tmp_path / "key").write_bytes(content)
        api.now += SECRETS_SECONDS
        answer = await post(sender)
    assert (
        api.seen("X-Key") == ["me:one", "me:two"]
        and answer.failure is Failure.LOGIN
        and "three" not in answer.detail
    )


@pytest.mark.interpreted
async def test_a_batch_reuses_mapped_headers_only_for_the_same_tenant_and_secrets(
    api, tmp_path, monkeypatch
):
    evaluate, evaluated = Runner.evaluate, []

    def counted(runner, subject, *arguments):
        evaluated.append(subject[1])
        return evaluate(runner, subject, *arguments)

    monkeypatch.setattr(Runner, "evaluate", counted)
    channel = api.channel(
        batch=Batch(),
        mapping=HttpMapping(headers='{"X-Key": tenant + ":" + values.key}'),
        values={"key": "${key}"},
        secrets={"key": "file:key"},
    )
    for api.now, tenant, secret in (
        (0, "a", "one"),
        (0, "a", "one"),
        (0, "b", "one"),
        (SECRETS_SECONDS, "b", "two"),
    ):
        (tmp_path / "key").write_text(secret)
        broker = FakeBroker()
        broker.put("d", b"{}", tenant=tenant)
        courier = Courier(channel, api.shared.clocks, AttemptLog(broker))
        await BatchCourier(courier, Batch()).deliver(
            [broker._lease(*broker.queues.values(), 1, 300.0)]
        )
    assert api.seen("X-Key") == ["a:one", "a:one", "b:one", "b:two"]
    assert evaluated == ["a", "b", "b"]


async def test_a_tenant_cannot_use_the_secrets_of_its_destination(api, tmp_path):
    (tmp_path / "key").write_text("hush")
    await post(api.sender(own={"headers": {"X-Key": "${key}"}}, secrets={"key": "file:key"}))
    assert api.seen("X-Key") == ["${key}"]


async def test_an_asymmetric_signature_is_checked_with_the_public_key(api):
    key = Ed25519PrivateKey.generate()
    await post(
        api.sender(own={"signing_secrets": ["whsk_" + b64encode(key.private_bytes_raw()).decode()]})
    )
    headers = api.requests[0].headers
    version, signature = headers["webhook-signature"].split(",")
    assert version == "v1a"
    key.public_key().verify(
        b64decode(signature),
        f"{headers['webhook-id']}.{headers['webhook-timestamp']}.{{}}".encode(),
    )


async def with_certificates(api):
    """Returns a URL that wants a client certificate, and what a client needs for it."""
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    own = authority.issue_cert("client.example")
    pems = own.cert_chain_pems[0], own.private_key_pem, authority.cert_pem
    return await api.listen(context), Certificates(*(one.bytes().decode() for one in pems))


async def test_a_client_certificate_is_not_lent_to_other_tenants(api):
    url, tls = await with_certificates(api)
    own = {"tls": {"certificate": tls.certificate, "key": tls.key, "ca": tls.ca}}
    sender = api.sender(local(url, tls=Certificates(ca=tls.ca)), own)
    assert (await post(sender)).status == 204
    assert (await post(sender.group.of("other", b""))).failure is not None and len(
        api.requests
    ) == 1


@asynccontextmanager
async def proxy_to(api, url, refusal=b""):
    """Makes senders use a proxy that passes everything to the port of `url`. Yields the first
    request of each connection."""
    heads = []

    async def pipe(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
        writer.close()

    async def serve(reader, writer):
        heads.append(head := await reader.readuntil(b"\r\n\r\n"))
        back, onward = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        if refusal or head.startswith(b"CONNECT"):
            writer.write(refusal or b"HTTP/1.1 200 OK\r\n\r\n")
        else:
            onward.write(head)
        await asyncio.gather(pipe(reader, onward), pipe(back, writer))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    api.shared.network.connections.proxy = Proxy(
        f"http://u:p@127.0.0.1:{server.sockets[0].getsockname()[1]}"
    )
    yield heads
    server.close()


async def test_https_goes_through_a_tunnel_and_the_receiver_sees_no_proxy_login(api):
    url, tls = await with_certificates(api)
    async with proxy_to(api, url) as heads:
        assert (await post(api.sender(local(url, tls=tls)))).status == 204
    assert (
        heads[0].startswith(f"CONNECT {url.removeprefix('https://')} ".encode())
        and b"Proxy-Authorization: Basic dTpw" in heads[0]
    )
    assert api.seen("Proxy-Authorization") == [None]
    async with proxy_to(api, url, b"HTTP/1.1 407 No\r\n\r\n"):
        assert (
            await post(api.sender(local(url, tls=tls)))
        ).detail == "the proxy responded with 407"


async def test_http_goes_through_the_proxy_and_private_addresses_stay_forbidden(api):
    async with proxy_to(api, api.url) as heads:
        assert (await post(api.sender(public(api.url)))).failure is Failure.FORBIDDEN and not heads
        assert (await post(api.sender())).status == 204
    assert heads[0].startswith(f"POST {api.url}/ ".encode())


async def test_a_403_gets_a_new_token(api):
    sender, api.revoked_status = api.with_login(), 403
    await post(sender)
    for count in (1, 2):
        api.revoked.add(f"Bearer token-{count}")
        assert [one.status for one in await asyncio.gather(*(post(sender) for _ in range(4)))] == [
            204
        ] * 4
        assert len(api.logins) == count + 1


async def test_a_403_that_no_token_mends_costs_few_tokens_and_nobody_theirs(api):
    sender, api.revoked_status = api.with_login(), 403
    api.revoked.update(f"Bearer token-{count}" for count in range(100))
    for api.now in range(60):
        assert (await post(sender)).status == 403
    assert len(api.logins) == 7
    api.now, api.refusal = 70, {"status": 500}
    assert (await post(sender)).status == 403 and len(api.logins) == 8
    api.revoked.clear()
    assert (await post(sender)).status == 204


@pytest.mark.parametrize("login", ["my+id:very%3Asecret", "my id:very:secret"])
async def test_a_token_server_may_want_the_secret_escaped_or_not(api, login):
    sender, api.basic = api.with_login(), f"Basic {b64encode(login.encode()).decode()}"
    assert (await post(sender)).status == 204
    api.now, tried = 90, len(api.logins)
    assert (await post(sender)).status == 204 and [one for one, _ in api.logins[tried:]] == [
        api.basic
    ]


@pytest.mark.parametrize(
    ("expires_in", "tokens"), [(0, 2), ("0", 2), (1.5, 2), (None, 1), (-1, 1), ("", 1)]
)
async def test_a_token_response_as_servers_write_it(api, expires_in, tokens):
    body = json.dumps({"access_token": "t", "expires_in": expires_in}).encode("utf-8-sig")
    sender, api.refusal = (
        api.with_login(),
        {"body": gzip.compress(body), "headers": {"Content-Encoding": "gzip"}},
    )
    for api.now in (0, 0.5, 2):
        assert (await post(sender)).status == 204
    assert len(api.logins) == tokens


async def test_a_token_server_is_left_alone_for_as_long_as_it_asks(api):
    sender, api.refusal = api.with_login(), {"status": 429, "headers": {"Retry-After": "600"}}
    assert "wait 600 s" in golden((await post(sender)).detail)
    api.now, api.refusal = 599, None
    assert (await post(sender)).failure is Failure.LOGIN and len(api.logins) == 1
    api.now = 600
    assert (await post(sender)).status == 204


async def test_no_secret_by_reference_and_no_decoded_password_is_shown(api, tmp_path):
    (tmp_path / "id").write_text("hush/hush")
    api.refusal = {"status": 401, "text": r"no hush/hush, hush\/hush or hush%2Fhush"}
    login, secrets = OAuth2(f"{api.url}/token", "${id}", "secret"), {"id": "file:id"}
    assert (
        await post(api.sender(oauth2=login, secrets=secrets))
    ).detail == "token URL: HTTP 401: no ***, *** or ***"
    api.now, api.refusal = AGAIN_SECONDS, None
    assert (await post(api.sender(oauth2=login, secrets=secrets))).status == 204
    api.echoed = ("X-Client",)
    answer = await api.sender(oauth2=login, secrets=secrets).post(
        b"", {**MESSAGE, "X-Client": "hush/hush"}
    )
    assert answer.excerpt(answer.body) == "***"

    api.refusal = {"status": 401, "text": "pa55 is wrong"}
    basic = {"Authorization": f"Basic {b64encode(b'me:pa55').decode()}"}
    assert (await post(api.sender(local(f"{api.url}/token", headers=basic)))).text == "*** is wrong"


async def test_credentials_can_be_withheld_from_a_tenants_url(api, tmp_path):
    url, tls = await with_certificates(api)
    (tmp_path / "key").write_text("hush")
    fields = {
        "headers": {"X-Key": "${key}"},
        "secrets": {"key": "file:key"},
        "oauth2": OAuth2(f"{api.url}/token", "id"),
        "tls": tls,
        "signing_secrets": ("whsec_" + "A" * 32,),
        "withhold_from_tenants": ("credentials",),
    }
    for own in ({"url": f"{api.url}/mine"}, {"headers": {"X-Own": "1"}}):
        await post(api.sender(own=own, **fields))
    assert (api.seen(), api.seen("X-Key")) == ([None, "Bearer token-1"], [None, "hush"]) and all(
        api.seen("webhook-signature")
    )
    for own in (
        {"url": url},
        {"oauth2": {"token_url": f"{url}/token", "client_id": "mine"}},
        {"url": api.url, "headers": {"X": "${it}"}, "secrets": {"it": "file:key"}},
    ):
        assert (await post(api.sender(own=own, **fields))).failure is not None
    assert (len(api.requests), len(api.logins)) == (2, 1)


async def test_private_addresses_can_be_withheld_from_a_tenants_urls(api):
    """The destination's idle connection to the same server must not serve the tenant either."""
    senders = api.channel(withhold_from_tenants=("private_addresses",)).senders
    assert (await post(senders.of("shared", b""))).status == 204
    for own in (
        {"url": f"{api.url}/mine"},
        {"oauth2": {"token_url": f"{api.url}/token", "client_id": "mine"}},
    ):
        assert (
            "address not allowed"
            in decide(await post(senders.of("t", Endpoint(**own).SerializeToString())), 0).reason
        )
    assert (len(api.requests), api.logins) == (1, [])


@pytest.mark.parametrize(
    ("head", "own"),
    [
        ("500 Unable to connect\r\nServer: tinyproxy/1.11.1", True),
        ("403 Filtered\r\nServer: tinyproxy/1.11.1", True),
        ("407 No", True),
        ("504 No\r\nServer: squid\r\nVia: 1.1 a\r\nX-Squid-Error: ERR_CONNECT_FAIL 110", True),
        ("502 No\r\nProxy-Status: a; error=dns_error", True),
        ("502 No\r\nX-Smokescreen-Error: Failed to connect to remote host", True),  # not prose
        ("500 No", False),
        ("500 No\r\nServer: nginx\r\nVia: 1.1 tinyproxy", False),
        ("500 No\r\nProxy-Status: a; received-status=500", False),
        ("504 No\r\nServer: squid\r\nX-Squid-Error: ERR_READ_TIMEOUT 0", False),
    ],
)
async def test_a_proxy_that_has_not_reached_the_receiver_costs_no_attempt(api, head, own):
    async with proxy_to(
        api, api.url, f"HTTP/1.1 {head}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode()
    ):
        outcome = decide(await post(api.sender()), 0.0)
    assert (outcome.action, outcome.responded) == (
        (Action.DOWN, False) if own else (Action.RETRY, True)
    )


async def deliver(courier, tenant, **own):
    broker = FakeBroker(courier.target)
    broker.put(courier.target.destination, b"{}", tenant=tenant)
    run = broker._lease(next(iter(broker.queues.values())), 1, 1000.0)
    run.endpoint = Endpoint(**own).SerializeToString()
    if (batch := courier.target.http.batch) is not None:
        return await BatchCourier(courier, batch).deliver([run])
    return await deliver_run(courier, run)


def courier_of(api, target):
    return Courier(api.channel(target), api.shared.clocks, AttemptLog(FakeBroker()))


@pytest.mark.parametrize("kind", ["oauth2", "oauth2 secret", "aws", "secret", "mapped secret"])
async def test_an_inherited_login_that_is_missing_parks_only_its_users_however_many(api, kind):
    url, own, gone, api.refusal = (
        api.url,
        {"headers": {"Authorization": "own"}},
        {"key": "file:gone"},
        {"status": 400},
    )
    fields = {
        "oauth2": {"oauth2": OAuth2(f"{url}/token", "id", "secret")},
        "aws": {"aws": AwsLogin(service="sqs", region="r")},
        "oauth2 secret": {"oauth2": OAuth2(f"{url}/token", "id", "${key}"), "secrets": gone},
        "secret": {"headers": {"Authorization": "${key}"}, "secrets": gone},
        "mapped secret": {
            "headers": {"Authorization": "${key}"},
            "secrets": gone,
            "mapping": HttpMapping(body="tenant"),
        },
    }[kind]
    courier = courier_of(api, local(url, **fields))
    for api.now in range(30):
        assert await deliver(courier, f"t{api.now}") is Action.STOP_TENANT
    assert await deliver(courier, "acme", **own) is Action.ACK


@pytest.mark.parametrize("batch", [None, Batch()])
@pytest.mark.parametrize("mapping", [None, HttpMapping(body="event")])
@pytest.mark.parametrize(
    ("fields", "parts"),
    [({"credentials_generation": 7}, ()), ({"headers": {"X-Key": "ours"}}, ["headers.x-key"])],
    ids=["left behind", "in conflict"],
)
async def test_held_tenants_wait_and_spend_neither_attempts_nor_the_destinations_breaker(
    api, fields, parts, mapping, batch
):
    """STOP_TENANT gives the message back without counting an attempt."""
    courier = courier_of(api, local(api.url, mapping=mapping, batch=batch, **fields))
    own = {"headers": {"X-Key": "theirs"}, "set_by_customer": parts}
    assert await deliver(courier, "plain") is Action.ACK
    for api.now in range(200, 260):
        assert await deliver(courier, f"t{api.now % 20}", **own) is Action.STOP_TENANT
    assert len(api.requests) == 1
    assert await deliver(courier, "plain") is Action.ACK


@pytest.mark.parametrize("by_receiver", [False, True])
@pytest.mark.parametrize("all_use_it", [False, True])
async def test_a_revoked_login_parks_the_destination_only_if_all_use_it(
    api, all_use_it, by_receiver
):
    courier = courier_of(api, local(api.url, oauth2=OAuth2(f"{api.url}/token", "id", "secret")))
    assert await deliver(courier, "first") is Action.ACK
    assert (
        all_use_it or await deliver(courier, "acme", headers={"Authorization": "own"}) is Action.ACK
    )
    api.revoked.update(f"Bearer token-{count}" for count in range(100))
    api.refusal = None if by_receiver else {"status": 400}
    actions = [await deliver(courier, f"t{api.now}") for api.now in range(200, 230)]
    assert actions[0] is Action.STOP_TENANT and (Action.DOWN in actions) == all_use_it


@pytest.mark.interpreted
async def test_a_missing_client_certificate_parks_only_its_tenant(api, monkeypatch):
    async def refused(*_):  # asyncio's servers hang up without the alert that others send
        return no_response(b"", ssl.SSLError(1, "tlsv13 alert certificate required"), True, False)

    monkeypatch.setattr(TenantSender, "post", refused)
    assert await deliver(courier_of(api, local(api.url)), "beta") is Action.STOP_TENANT

"""Tests which credentials sign a request for AWS, and what is sent.
tests/integration/dispatcher/test_aws.py has botocore and moto."""

from __future__ import annotations

import asyncio
import calendar
import gzip
import os
from contextlib import closing
from dataclasses import replace
from unittest.mock import patch

import pytest
from aiohttp import web
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from spillway.client import AwsLogin, OAuth2
from spillway.dispatcher.http.auth import aws_keys
from spillway.dispatcher.http.auth.aws_keys import (
    AGAIN_SECONDS,
    WRONG_ID,
    Denied,
    Identities,
    Keys,
    NoKeys,
)
from spillway.dispatcher.http.auth.aws_signature import signature_headers
from spillway.dispatcher.http.auth.aws_sts import RealAws
from spillway.dispatcher.http.delivery import HttpChannel
from spillway.dispatcher.http.network import HttpNetwork
from spillway.dispatcher.http.result import Failure
from spillway.dispatcher.http.tenant_senders import Shared
from spillway.dispatcher.mapping.request_line import RequestLine
from spillway.dispatcher.ports import Clocks
from spillway.v1.http_pb2 import Endpoint

from tests.golden import golden
from tests.integration.dispatcher.aws_server import isolated
from tests.unit.dispatcher.http.leased import guarded
from tests.unit.dispatcher.sending import connecting, local

LIFE, WAIT_SECONDS = 1000.0, 400.0
TOKEN = "FwoGZXIvYXdzEBYaDHush+Hush/Hush=="
OWN = AwsLogin("sqs", "eu-west-1")
SHARED_ROLE = replace(OWN, role_arn="shared", external_id="id-d")
ROLE = {"service": "sqs", "region": "eu-west-1", "role_arn": "acme", "external_id": "id-t"}
WITHHELD = {"withhold_from_tenants": ("credentials",)}


class Site:
    """Is AWS, whose access keys are named after their role and numbered, and a receiver. Its time
    is `now`."""

    def __init__(self):
        self.now = 0.0
        self.calls, self.requests, self.responses, self.channels = [], [], [], []
        self.open_roles, self.missing_roles = set(), set()
        self.sts_responds = asyncio.Event()
        self.sts_responds.set()

    async def own(self, anew):
        self.calls.append(("own", anew))
        return Keys(f"OWN{len(self.calls)}", "secret", TOKEN, LIFE)

    async def assume(self, own, role_arn, external_id):
        self.calls.append((role_arn, external_id))
        await self.sts_responds.wait()
        if role_arn in self.missing_roles or (
            external_id == WRONG_ID and role_arn not in self.open_roles
        ):
            raise Denied
        return Keys(f"{role_arn}{len(self.calls)}", "secret", TOKEN, LIFE)

    def close(self):
        pass

    def identities(self, access="all"):
        return Identities(self, access, lambda: self.now)

    async def handle(self, request):
        self.requests.append((request, await request.read()))
        return web.Response(**self.responses.pop(0)(request)) if self.responses else web.Response()

    def sender(self, aws, own=None, access="all", **fields):
        shared = Shared(self.network, Clocks(lambda: self.now), aws_access=access, aws=self)
        self.channels.append(HttpChannel(local(self.url, aws=aws, **fields), shared))
        return self.channels[-1].senders.of("t", guarded(Endpoint(**own or {})))

    @property
    def signers(self):
        """The access key of each request, or its other Authorization."""
        return [
            one.headers.get("Authorization", "").partition("/")[0].rpartition("Credential=")[2]
            for one, _ in self.requests
        ]


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """No wait ends by the real clock, however slowly botocore loads."""
    monkeypatch.setattr(aws_keys, "WAIT_SECONDS", WAIT_SECONDS)


@pytest.fixture
async def site():
    made = Site()
    runner = web.ServerRunner(web.Server(made.handle, auto_decompress=False))
    await runner.setup()
    for _ in range(2):
        await web.TCPSite(runner, "127.0.0.1", 0).start()
    made.url, made.other_url = (f"http://127.0.0.1:{port}/in" for _, port in runner.addresses)
    with connecting() as connections:
        made.network = HttpNetwork(connections)
        yield made
        for channel in made.channels:
            channel.close()
    await runner.cleanup()


async def settled():
    for _ in range(5):
        await asyncio.sleep(0)


# Signatures


@pytest.mark.parametrize(
    ("method", "target", "signature"),
    [
        ("GET", "/", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
        ("GET", "/example/..", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
        ("POST", "/", "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b"),
        (
            "GET",
            "/?Param2=value2&Param1=value1",
            "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500",
        ),
    ],
)
def test_requests_of_the_published_test_suite(method, target, signature):
    keys = Keys("AKIDEXAMPLE", "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY", "", LIFE)
    assert signature_headers(
        keys,
        "service",
        "us-east-1",
        method,
        target,
        {"host": "example.amazonaws.com"},
        b"",
        calendar.timegm((2015, 8, 30, 12, 36, 0)),
    ) == {
        "X-Amz-Date": "20150830T123600Z",
        "Authorization": (
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, "
            f"SignedHeaders=host;x-amz-date, Signature={signature}"
        ),
    }


@pytest.mark.parametrize(
    ("service", "written", "escaped"),
    [
        ("sqs", "/?a=b:c/d+e&%7e=%c3%a4&f", "/?a=b%3Ac%2Fd%20e&~=%C3%A4&f="),
        ("s3", "/day=1/a:b%20c", "/day%3D1/a%3Ab%20c"),
    ],
)
def test_a_url_is_signed_as_aws_escapes_it(service, written, escaped):
    first, second = (
        signature_headers(
            Keys("a", "b", "", LIFE), service, "r", "PUT", one, {"host": "h"}, b"x", 0.0
        )
        for one in (written, escaped)
    )
    assert first == second and ("X-Amz-Content-SHA256" in first) == (service == "s3")


async def test_the_signature_covers_what_is_sent(site):
    """botocore's own way of signing agrees, given only what arrived: the compressed body, and the
    mapped method, path and query."""
    sender = site.sender(OWN, compression="gzip", headers={"X-Amz-Target": "Send"})
    await sender.post(
        b"event", {"Content-Type": "text/plain"}, RequestLine("PUT", "/a%20b", "z=1&a=2")
    )
    ((request, body),) = site.requests
    assert (request.method, request.raw_path, gzip.decompress(body)) == (
        "PUT",
        "/in/a%20b?z=1&a=2",
        b"event",
    )
    names = (
        "Content-Type",
        "Content-Encoding",
        "X-Amz-Target",
        "X-Amz-Date",
        "X-Amz-Security-Token",
    )
    again = AWSRequest(
        "PUT",
        f"http://{request.host}{request.raw_path}",
        {name: request.headers[name] for name in names},
        body,
    )
    again.context["timestamp"] = request.headers["X-Amz-Date"]
    auth = SigV4Auth(Keys("OWN1", "secret", TOKEN, LIFE), "sqs", "eu-west-1")
    assert request.headers["Authorization"].endswith(
        auth.signature(auth.string_to_sign(again, auth.canonical_request(again)), again)
    )


async def test_another_origin_gets_neither_signature_nor_token(site):
    """Nor is a request signed that it sends back."""
    site.responses = [
        lambda _, to=to: {"status": 307, "headers": {"Location": to}}
        for to in (site.other_url, site.url + "/delete")
    ]
    assert (await site.sender(OWN, redirects_max=2).post(b"", {})).status == 200
    assert site.signers == ["OWN1", "", ""] and [
        "X-Amz-Security-Token" in one.headers for one, _ in site.requests
    ] == [True, False, False]


async def test_a_response_that_repeats_the_request_shows_no_credential(site):
    site.responses = [
        lambda request: {
            "status": 403,
            "text": "SignatureDoesNotMatch in eu-west-1: "
            + " ".join(request.headers[name] for name in ("X-Amz-Security-Token", "Authorization")),
        }
    ]
    text = (await site.sender(OWN).post(b"", {})).text
    assert text.startswith(
        "SignatureDoesNotMatch in eu-west-1: *** AWS4-HMAC-SHA256 Credential=***/"
    )


# Whose credentials


@pytest.mark.parametrize(
    ("aws", "fields", "own", "signer"),
    [
        (OWN, {}, {}, "OWN1"),
        (SHARED_ROLE, {}, {}, "shared1"),
        (OWN, {}, {"url": True}, "OWN1"),
        (OWN, WITHHELD, {}, "OWN1"),
        (OWN, WITHHELD, {"url": True}, ""),
        (SHARED_ROLE, WITHHELD, {"url": True}, ""),
        # A tenant's login replaces the destination's.
        (OWN, {}, {"aws": ROLE}, "acme1"),
        (OWN, {}, {"headers": {"Authorization": "mine"}}, "mine"),
        (None, {"oauth2": OAuth2("never-asked", "operator")}, {"aws": ROLE}, "acme1"),
        (None, {"headers": {"Authorization": "operator"}}, {"aws": ROLE}, "acme1"),
        # A customer's is used where the destination has none.
        (None, {}, {"aws": ROLE, "set_by_customer": ["aws"]}, "acme1"),
    ],
)
async def test_who_signs(site, aws, fields, own, signer):
    own = {**own, "url": site.other_url} if "url" in own else own
    assert (await site.sender(aws, own, **fields).post(b"", {})).status == 200
    assert site.signers == [signer]


@pytest.mark.parametrize("aws", [OWN, SHARED_ROLE])
async def test_a_customers_url_inherits_no_login(site, aws):
    sender = site.sender(aws, {"url": site.other_url, "set_by_customer": ["url"]})
    sender.prepare()
    assert sender.target.http.aws is None and sender.target.request_signer is None


@pytest.mark.parametrize(
    "own",
    [
        {"headers": {"X-Amz-Target": "Purge"}, "set_by_customer": ["headers.x-amz-target"]},
        {"aws": ROLE, "set_by_customer": ["aws"]},
    ],
)
async def test_a_customer_cannot_steer_or_replace_a_login_that_came_later(site, own):
    result = await site.sender(OWN, own).post(b"", {})
    assert own["set_by_customer"][0] in result.detail and not site.requests


@pytest.mark.parametrize(
    ("access", "fields", "own", "why"),
    [
        ("none", {}, {"aws": ROLE}, "--aws-access roles"),
        ("roles", {}, {}, "--aws-access all"),
        (
            "all",
            WITHHELD,
            {"url": True, "aws": {"service": "sqs", "region": "r"}},
            "needs a role_arn",
        ),
        (
            "all",
            {},
            {"url": True, "aws": {"service": "sqs", "region": "r"}, "set_by_customer": ["url"]},
            "needs a role_arn",
        ),
        ("all", {}, {"aws": {}}, "needs service and region"),
        ("roles", {}, {"aws": ROLE}, "accepts any external id"),
        ("all", WITHHELD, {"url": True, "aws": ROLE}, "accepts any external id"),
    ],
)
async def test_nothing_is_sent_with_credentials_that_are_not_allowed(
    site, access, fields, own, why
):
    site.open_roles.add("acme")
    sender = site.sender(
        OWN, {**own, "url": site.other_url} if "url" in own else own, access, **fields
    )
    result = await sender.post(b"", {})
    assert result.failure is Failure.LOGIN and why in golden(result.detail) and not site.requests
    assert sender.lacks_own_credentials(result) == bool(own)


# Refusals and renewal


@pytest.mark.parametrize("status", [400, 403])
async def test_expired_credentials_are_renewed_once(site, status):
    """If the new ones are refused, too, the outcome is no dead letter, and the next request does
    not fetch again."""
    sender = site.sender(OWN)
    await sender.post(b"", {})
    site.now += AGAIN_SECONDS
    site.responses = [
        lambda _: {"status": status, "text": '{"__type":"com.amazon#ExpiredTokenException"}'}
    ] * 3
    for _ in range(2):
        result = await sender.post(b"", {})
        assert result.status == 403 or result.failure is Failure.LOGIN
    assert site.signers == ["OWN1", "OWN1", "OWN2", "OWN2"] and site.calls == [
        ("own", False),
        ("own", True),
    ]


@pytest.mark.parametrize(
    ("body", "parks"),
    [
        ('{"__type":"AccessDeniedException"}', True),
        ("<Error><Code>InvalidToken</Code>", True),
        ('{"__type":"com.amazon#RequestExpired"}', True),
        ('{"__type":"NotAuthorized"}', True),
        ("<Code>TokenRefreshRequired</Code>", True),
        ('{"__type":"ValidationException","message":"AccessDenied is no key"}', False),
    ],
)
async def test_a_400_parks_only_if_it_refuses_the_credentials(site, body, parks):
    site.responses = [lambda _: {"status": 400, "text": body}]
    assert ((await site.sender(OWN).post(b"", {})).failure is Failure.LOGIN) == parks


async def test_a_role_is_assumed_once_and_renewed_in_the_background():
    site = Site()
    role = site.identities().of("acme", "id", trusted=False)
    (first,) = set(await asyncio.gather(*(role.get() for _ in range(10))))
    assert site.calls == [("acme", "id"), ("acme", WRONG_ID)]
    site.now = LIFE - 1
    site.sts_responds.clear()
    assert {await role.get() for _ in range(3)} == {first}
    site.sts_responds.set()
    await settled()
    assert await role.get() != first and site.calls[2:] == [("acme", "id")]


async def test_a_failure_is_remembered_briefly_and_names_the_id():
    site = Site()
    site.missing_roles.add("acme")
    role = site.identities().of("acme", "id-t", trusted=True)
    for _ in range(2):
        with pytest.raises(NoKeys, match="external id id-t"):
            await role.get()
        site.missing_roles.clear()
    site.now = AGAIN_SECONDS
    assert (await role.get()).access_key == "acme2"


async def test_nobody_waits_for_an_sts_that_hangs():
    """Once it has been silent for some seconds, requests of other roles fail at once, too, so they
    hold no slots."""
    site = Site()
    with closing(site.identities()) as identities:
        healthy = identities.of("healthy", "id", True)
        await healthy.get()
        site.sts_responds.clear()
        first = asyncio.create_task(identities.of("first", "id", True).get())
        await settled()
        site.now = WAIT_SECONDS
        later = [
            asyncio.create_task(one.get())
            for one in (identities.of("later", "id", True), healthy, identities.of("", "", True))
        ]
        await settled()
        await settled()
        assert [type(one.exception()) for one in later] == [NoKeys, type(None), type(None)]
        site.sts_responds.set()
        await first
        assert await identities.of("last", "id", True).get()


async def test_the_role_that_was_unused_longest_is_forgotten(monkeypatch):
    monkeypatch.setattr(aws_keys, "ROLES_MAX", 2)
    site = Site()
    identities = site.identities()
    for name in "abacab":
        await identities.of(name, "id", True).get()
    assert [name for name, _ in site.calls] == list("abcb")


@pytest.mark.parametrize(
    ("status", "text", "why"),
    [
        (403, "<Code>AccessDenied</Code>", "external id id-t$"),
        (400, "<Code>Throttling</Code>", "^AWS STS: HTTP 400: Throttling$"),
        (
            200,
            "<AccessKeyId>a</AccessKeyId><SecretAccessKey>hush</SecretAccessKey><SessionToken>a\r\n"
            "b<",
            "HTTP 200: no credentials$",
        ),
    ],
)
async def test_a_refusal_of_sts_is_told_by_its_code(site, tmp_path, status, text, why):
    site.responses = [lambda _: {"status": status, "text": text}]
    environment = isolated(tmp_path) | {
        "AWS_ACCESS_KEY_ID": "OWN",
        "AWS_SECRET_ACCESS_KEY": "hush",
        "AWS_ENDPOINT_URL_STS": site.url,
    }
    with (
        patch.dict(os.environ, environment, clear=True),
        closing(Identities(RealAws(site.network), "roles", lambda: 0.0)) as identities,
        pytest.raises(NoKeys, match=why),
    ):
        await identities.of("acme", "id-t", True).get()
    assert (
        site.signers == ["OWN"]
        and "/eu-west-1/sts/" in site.requests[0][0].headers["Authorization"]
    )


async def test_botocore_reads_a_replaced_file_after_its_credentials_have_expired(tmp_path):
    """No error repeats what the file has."""
    file = tmp_path / "credentials"
    environment = isolated(tmp_path) | {"AWS_SHARED_CREDENTIALS_FILE": str(file)}
    with patch.dict(os.environ, environment, clear=True), closing(RealAws(None)) as aws:
        with pytest.raises(NoKeys, match="finds no AWS credentials"):
            await aws.own(False)
        for key in "first", "second":
            file.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = hush\n")
            assert (await aws.own(True)).access_key == key
        file.write_text("hush")
        with pytest.raises(NoKeys, match=r"credentials: ConfigParseError$"):
            await aws.own(True)


@pytest.mark.parametrize("name", ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"])
async def test_credentials_with_a_line_end_are_refused(tmp_path, name):
    """A Kubernetes secret that was made with `echo` has one, and no header can."""
    environment = isolated(tmp_path) | {
        "AWS_ACCESS_KEY_ID": "OWN",
        "AWS_SECRET_ACCESS_KEY": "hush",
        name: "hush\n",
    }
    with (
        patch.dict(os.environ, environment, clear=True),
        closing(RealAws(None)) as aws,
        pytest.raises(NoKeys, match="line break"),
    ):
        await aws.own(False)

"""Tests the JWT bearer grant with a real server, and which keys are read."""

from __future__ import annotations

import json
import textwrap
from functools import cache

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa, x25519
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from spillway.client import OAuth2
from spillway.contract.http.jwt_keys import read_key
from spillway.dispatcher.http.result import Failure

from tests.unit.dispatcher.http.test_tenant_senders import api, post  # noqa: F401
from tests.unit.dispatcher.sending import public

KEYS = {
    "RS256": cache(lambda: rsa.generate_private_key(65537, 2048)),
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ES384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


def pem(key, form=PrivateFormat.PKCS8, password=None):
    return key.private_bytes(
        Encoding.PEM, form, BestAvailableEncryption(password) if password else NoEncryption()
    ).decode()


def changed_rsa(**changes):
    """Returns a key whose numbers do not fit together."""
    own = KEYS["RS256"]().private_numbers()
    numbers = {
        name: getattr(own, name) for name in ("p", "q", "d", "dmp1", "dmq1", "iqmp")
    } | changes
    return pem(
        rsa.RSAPrivateNumbers(
            **numbers, public_numbers=rsa.RSAPublicNumbers(65537, numbers["p"] * numbers["q"])
        ).private_key(unsafe_skip_rsa_key_validation=True)
    )


@pytest.mark.parametrize("algorithm", KEYS)
async def test_a_token_is_fetched_with_a_jwt_that_the_public_key_verifies(api, tmp_path, algorithm):  # noqa: F811
    (tmp_path / "key").write_text(pem(key := KEYS[algorithm]()))
    sender = api.sender(
        secrets={"key": "file:key"},
        oauth2=OAuth2(
            f"{api.url}/token?x=1",
            private_key="${key}",
            key_id="k1",
            issuer="me",
            subject="ada",
            claims={"scope": "a b"},
        ),
    )
    for api.now in (0, 1, 90):
        assert (await post(sender)).status == 204
    assert api.seen() == ["Bearer token-1"] * 2 + ["Bearer token-2"]
    first, second = (form.pop("assertion") for _, form in api.logins)
    assert api.logins[0] == (None, {"grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer"})
    claims, later = (
        jwt.decode(
            one,
            jwt.Key.load(key.public_key(), algorithm),
            [algorithm],
            {"verify_exp": False, "verify_iat": False},
            issuer="me",
            audience=f"{api.url}/token",
        )
        for one in (first, second)
    )
    assert (claims["sub"], claims["scope"], claims["exp"] - claims["iat"]) == (
        "ada",
        "a b",
        60,
    ) and claims["jti"] != later["jti"]
    assert jwt.get_unverified_header(first)["kid"] == "k1"


async def test_the_client_is_the_issuer_unless_there_is_one(api):  # noqa: F811
    await post(
        api.sender(
            oauth2=OAuth2(
                f"{api.url}/token", "me", "hush", private_key=pem(KEYS["EdDSA"]()), audience="them"
            )
        )
    )
    ((header, form),) = api.logins
    claims = jwt.decode(form["assertion"], options={"verify_signature": False})
    assert (claims["iss"], claims["aud"], "sub" in claims) == (
        "me",
        "them",
        False,
    ) and header.startswith("Basic ")


async def test_a_wrong_key_by_reference_sends_nothing(api, tmp_path):  # noqa: F811
    (tmp_path / "key").write_text("hush")
    result = await post(
        api.sender(
            secrets={"key": "file:key"},
            oauth2=OAuth2(f"{api.url}/token", "me", private_key="${key}"),
        )
    )
    assert (
        result.failure is Failure.LOGIN
        and result.detail.startswith("http.oauth2.private_key is not PEM")
        and not api.logins
    )


async def test_a_refusal_does_not_repeat_the_jwt(api):  # noqa: F811
    api.refusal = {"status": 400, "text": "cannot read eyJhbGciOiJFZERTQSIs"}  # how each begins
    result = await post(
        api.sender(oauth2=OAuth2(f"{api.url}/token", "me", private_key=pem(KEYS["EdDSA"]())))
    )
    assert result.detail == "token URL: HTTP 400: cannot read ***"


async def test_the_token_url_must_be_public(api):  # noqa: F811
    result = await post(
        api.sender(
            public(
                api.url, oauth2=OAuth2(f"{api.url}/token", "me", private_key=pem(KEYS["EdDSA"]()))
            )
        )
    )
    assert result.detail.startswith("token URL: address not allowed") and not api.logins


@pytest.mark.parametrize("algorithm", ["RS256", "ES256"])
def test_a_key_is_read_however_it_was_copied(algorithm):
    key = KEYS[algorithm]()
    text = pem(key)
    for form in (
        pem(key, PrivateFormat.TraditionalOpenSSL),
        text.replace("\n", "\r\n"),
        text.replace("\n", " "),
        textwrap.indent(text, "  "),
        json.dumps({"type": "service_account", "private_key": text}),
    ):
        found, name = read_key(form)
        assert (pem(found), name) == (text, algorithm)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: pem(rsa.generate_private_key(65537, 1024)), "1024 bits"),
        (lambda: changed_rsa(p=2**4000 + 1, q=2**4000 + 3), "8001 bits"),
        (lambda: changed_rsa(dmp1=3), "damaged"),
        (
            lambda: "\n".join(
                line for i, line in enumerate(pem(KEYS["RS256"]()).splitlines()) if i != 5
            ),
            "damaged",
        ),
        (lambda: pem(x25519.X25519PrivateKey.generate()), "type of key"),
        (lambda: pem(ec.generate_private_key(ec.SECP256K1())), "type of key"),
        (lambda: pem(KEYS["EdDSA"](), PrivateFormat.OpenSSH), "OpenSSH"),
        (lambda: pem(KEYS["EdDSA"](), password=b"hush"), "password"),
        (lambda: pem(KEYS["EdDSA"]()) * 2, "2 keys"),
        (lambda: pem(KEYS["EdDSA"]()).ljust(20_000), "more than"),
    ],
)
def test_a_key_that_cannot_sign_is_refused(make, why):
    with pytest.raises(ValueError, match=why):
        read_key(make())

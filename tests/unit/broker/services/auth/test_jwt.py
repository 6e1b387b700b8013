"""Tests tokens of an identity provider: a node accepts only those that are signed with a known key,
issued for this cluster, and still valid."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from spillway.broker.core.access import ADMIN, LEASE, MANAGE, PRODUCE, READ, Scope
from spillway.broker.errors import ConfigError, Unauthenticated
from spillway.broker.services.auth.jwt import LEEWAY_SECONDS, Keys, scopes_of

from tests.golden import golden

KEYS: dict[str, tuple[str, Any]] = {
    "e": ("ES256", ec.generate_private_key(ec.SECP256R1())),
    "d": ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
    "r": ("RS256", rsa.generate_private_key(65537, 2048)),
    "other": ("ES256", ec.generate_private_key(ec.SECP256R1())),
}
SCOPES = [{"action": "produce", "destinations": "a*"}]


def published(*kids: str) -> bytes:
    """Returns a key set."""
    keys = []
    for kid in kids:
        algorithm, key = KEYS[kid]
        made = json.loads(jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key()))
        keys.append({**made, "kid": kid, "alg": algorithm, "use": "sig"})
    return json.dumps({"keys": keys}).encode()


def token(kid: str = "e", signed: str = "", **claims: Any) -> str:
    """Returns a token, without the claims that are None."""
    algorithm, key = KEYS[signed or kid]
    all_ = {
        "iss": "i",
        "aud": ["x", "a"],
        "exp": time.time() + 60,
        "sub": "app",
        "spillway": SCOPES,
        **claims,
    }
    return jwt.encode(
        {name: value for name, value in all_.items() if value is not None},
        jwt.Key.load(key, algorithm),
        headers={"kid": kid},
    )


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Writes a file with three keys, and returns its path."""
    (made := tmp_path / "jwks").write_bytes(published("e", "d", "r"))
    return made


def keys_of(path: Path) -> Keys:
    """Returns the keys as a node reads them."""
    return Keys(str(path), "i", "a")


def test_a_token_lets_in_with_its_scopes_until_it_expires(path: Path) -> None:
    """A valid token gives the scopes that it claims until it expires, with each kind of key."""
    keys, until = keys_of(path), int(time.time()) + 60
    for kid in ("e", "d", "r"):
        principal = keys.principal(token(kid, exp=until), 0)
        assert (
            principal.name == "jwt app"
            and principal.expires == until + LEEWAY_SECONDS
            and keys.still(principal.mark)
        )
        assert (
            principal.permissions is not None
            and principal.permissions.allows(PRODUCE, "ab")
            and not principal.permissions.allows(PRODUCE, "b")
        )
    assert keys.principal(token(sub=None), 0).name == "jwt without sub"
    assert keys.principal(token(sub="a\nb" + "x" * 500), 0).name == "jwt a?b" + "x" * 97


def test_what_is_not_issued_for_this_cluster_is_refused(path: Path) -> None:
    """A token is refused if its key, issuer or audience is another one, if it has no end or has
    expired, or if it is unsigned or signed with a shared secret."""
    keys = keys_of(path)
    none = jwt.encode(
        {"iss": "i", "aud": "a", "exp": time.time() + 60, "spillway": SCOPES},
        None,
        "none",
        headers={"kid": "e"},
    )
    hmac = jwt.encode(
        {"iss": "i", "aud": "a", "exp": time.time() + 60, "spillway": SCOPES},
        jwt.Key.load("x" * 64, "HS256"),
        headers={"kid": "e"},
    )
    for text, said in (
        (token("other"), "a key that is not in"),
        (token("e", signed="other"), "Signature verification failed"),
        (token("e", signed="r"), "not valid"),
        (token(iss="x"), "Invalid issuer"),
        (token(aud="x"), "Audience"),
        (token(exp=None), "exp"),
        (token(iss=None), "iss"),
        (token(aud=None), "aud"),
        (token(exp=time.time() - 60), "expired"),
        (token(nbf=time.time() + 60), "not yet valid"),
        (none, "not valid"),
        (hmac, "not valid"),
        ("a.b.c", "not valid"),
        ("..", "not valid"),
        (token(spillway=None), "is not a list"),
        (token() + "x", "not valid"),
    ):
        with pytest.raises(Unauthenticated, match=said):
            keys.principal(text, 0)


def test_keys_follow_their_file(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """When a key disappears from the file, tokens that were signed with it end. A file that cannot
    be read changes nothing."""
    keys = keys_of(path)
    one, two = keys.principal(token("e"), 0), keys.principal(token("d"), 0)
    assert not keys.poll()
    path.write_bytes(b"{")
    assert (
        not keys.poll()
        and not keys.poll()
        and "keeping the previous contents" in caplog.text
        and keys.still(one.mark)
    )
    path.write_bytes(published("d", "other"))
    assert keys.poll() and not keys.still(one.mark) and keys.still(two.mark)
    with pytest.raises(Unauthenticated, match="a key that", check=golden):
        keys.principal(token("e"), 0)
    keys.principal(token("other"), 0)


def test_keys_of_unknown_kinds_are_left_out(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Keys of unknown kinds are left out, and the others stay valid. Identity providers may publish
    new kinds before this program knows them."""
    found = json.loads(path.read_bytes())
    found["keys"] += [
        {"kid": "new", "kty": "AKP", "alg": "ML-DSA-65", "pub": "AAAA"},
        {"kid": "encrypts", "kty": "RSA", "use": "enc"},
        {"kid": "curve", "kty": "EC", "crv": "P-999", "x": "AA", "y": "AA"},
    ]
    path.write_text(json.dumps(found), encoding="utf-8-sig")
    keys_of(path).principal(token("e"), 0)
    assert (
        "'new' is not used" in caplog.text
        and "'curve' is not used" in caplog.text
        and "encrypts" not in caplog.text
    )


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"[]",
        b"{}",
        b'{"keys": 1}',
        b'{"keys": [{}]}',
        b'{"keys": [{"kid": "x", "kty": "oct", "k": "AAAA"}]}',
        b'{"keys": []}',
        b'{"keys": [{"kid": "x", "kty": "EC", "crv": "P-256", "x": "AA", "y": "AA"}]}',
        b"\xff",
    ],
)
def test_a_file_without_public_keys_is_refused(content: bytes, tmp_path: Path) -> None:
    """A file without public keys is refused when the node starts."""
    (path := tmp_path / "jwks").write_bytes(content)
    with pytest.raises(ConfigError, match="Web Key Set", check=golden):
        keys_of(path)


@pytest.mark.parametrize(
    "claim",
    [
        None,
        {},
        "produce",
        [1],
        [{}],
        [{"action": "own"}],
        [{"action": ["produce"]}],
        [{"action": "produce", "destination": "a"}],
        [{"action": "produce", "destinations": ""}],
        [{"action": "produce", "destinations": 1}],
        [{"action": "produce", "tenants": "\0"}],
        [{"action": "lease", "tenants": "t"}],
        [{"action": "produce"}] * 65,
        [{"action": "produce", "destinations": "\ud800"}],
    ],
)
def test_a_claim_of_another_form_allows_nothing(claim: object) -> None:
    """A claim that does not have the expected form is refused, not interpreted."""
    with pytest.raises(Unauthenticated, match="'spillway'"):
        scopes_of(claim)


def test_claims_are_scopes() -> None:
    """The claim describes scopes as the cluster's own tokens do."""
    claim = [
        {"action": "produce", "destinations": "a*", "tenants": ""},
        {"action": "lease"},
        {"action": "admin", "destinations": "b"},
    ]
    assert scopes_of(claim) == [Scope(PRODUCE, "a*", ""), Scope(LEASE), Scope(ADMIN, "b")]
    assert scopes_of([{"action": "read"}, {"action": "manage", "tenants": "acme"}]) == [
        Scope(READ),
        Scope(MANAGE, "*", "acme"),
    ]


def test_a_file_that_could_not_be_read_is_tried_again(
    path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A withdrawn key ends once the file's permissions are mended. The failure is logged once."""

    def fail(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied")

    keys = keys_of(path)
    caller = keys.principal(token("e"), 0)
    path.write_bytes(published("d"))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        assert not keys.poll() and not keys.poll() and keys.still(caller.mark)
    assert caplog.text.count("Permission denied") == 1
    assert keys.poll() and not keys.still(caller.mark)

"""Reads the private key with which OAuth requests sign a JWT, for the node that checks it and the
dispatcher that signs with it.

Customers bring these keys, so reading one must take well under a millisecond, whatever it is. It
needs `cryptography`, which takes 10 MB, so import it only where there is a key.
"""

from __future__ import annotations

import re
from base64 import b64decode

from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from spillway.contract.files import pem

# RFC 7518, section 3.3, sets the minimum. A key of twice the maximum would take eight times as long
# to sign.
RSA_BITS_MIN, RSA_BITS_MAX = 2048, 4096
RSA_EXPONENT_BITS_MAX = 64
PEM_BYTES_MAX = 16 << 10
_CURVES = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
# How PKCS #8 begins in DER: a sequence, a version, and the object identifier of RSA, elliptic
# curves or Ed25519. OpenSSL tests the parameters of some other kinds for seconds.
_PKCS8 = re.compile(
    rb"(?s)\x30(?:[\0-\x7f]|\x81.|\x82..)\x02\x01[\0\x01]\x30[\0-\x7f]\x06(?:\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01|\x07\x2a\x86\x48\xce\x3d\x02\x01|\x03\x2b\x65\x70)"
)
_OTHER_KIND = (
    "is a type of key that cannot sign a JWT; use RSA, ECDSA with P-256, P-384 or P-521, or Ed25519"
)
_DAMAGED = "is damaged; check it with `openssl pkey -check`"

Key = RSAPrivateKey | EllipticCurvePrivateKey | Ed25519PrivateKey


def read_key(text: str) -> tuple[Key, str]:
    """Returns the key in PEM text, and the name of its algorithm in a JWT. Raises ValueError, whose
    text follows the field's name and shows nothing of the key."""
    if len(text) > PEM_BYTES_MAX:
        raise ValueError(f"has more than {PEM_BYTES_MAX} bytes; remove everything except the key")
    if pem.has_password(text):
        raise ValueError("has a password; remove it with `openssl pkey`")
    block = pem.blocks(text, pem.KEY)
    if (count := block.count("-----BEGIN ")) != 1:
        raise ValueError(
            f"has {count} keys; keep only one"
            if count
            else "is not PEM text with a private key; to use a file, refer to it with `secrets`"
        )
    begin, *lines, _ = block.splitlines()
    try:
        known = begin in (
            f"-----BEGIN RSA {pem.KEY}-----",
            f"-----BEGIN EC {pem.KEY}-----",
        ) or _PKCS8.match(b64decode("".join(lines)))
        key = (
            load_pem_private_key(block.encode(), password=None, unsafe_skip_rsa_key_validation=True)
            if known
            else None
        )
    except UnsupportedAlgorithm:
        key = None
    except ValueError, TypeError, InternalError:
        raise ValueError(_DAMAGED) from None

    if isinstance(key, RSAPrivateKey):
        _check_rsa(key)
        return key, "RS256"
    if isinstance(key, EllipticCurvePrivateKey) and key.curve.name in _CURVES:
        return key, _CURVES[key.curve.name]
    if isinstance(key, Ed25519PrivateKey):
        return key, "EdDSA"
    raise ValueError(
        "is in OpenSSH's format; convert it with `ssh-keygen -p -m PKCS8`"
        if "OPENSSH" in begin
        else _OTHER_KIND
    )


def _check_rsa(key: RSAPrivateKey) -> None:
    """Checks that the numbers fit together. OpenSSL's check also tests the primes, and holds the
    GIL for up to a second; a key with false primes only makes signatures that its server
    refuses."""
    if not RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX:
        raise ValueError(
            f"is an RSA key of {key.key_size} bits; it must have {RSA_BITS_MIN} to {RSA_BITS_MAX}"
        )
    own = key.private_numbers()
    n, e, p, q, d = own.public_numbers.n, own.public_numbers.e, own.p, own.q, own.d
    if not (
        n % 2
        and e.bit_length() <= RSA_EXPONENT_BITS_MAX
        and min(p, q).bit_length() >= key.key_size // 4
        and p * q == n
        and d < n
        and (own.dmp1, own.dmq1) == (d % (p - 1), d % (q - 1))
        and e * own.dmp1 % (p - 1) == e * own.dmq1 % (q - 1) == 1
        and own.iqmp < p
        and own.iqmp * q % p == 1
    ):
        raise ValueError(_DAMAGED)

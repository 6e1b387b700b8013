"""Encrypts (seals) and decrypts (opens) the secrets in HTTP settings. Nodes have only the public
key, so they can seal a secret but never read it. Dispatchers have the private keys.

The scheme is HPKE (RFC 9180) in base mode, with X25519, HKDF-SHA256 and AES-256-GCM. A secret's
destination, tenant and field are HPKE's `info`, so sealed text that is copied elsewhere cannot be
opened.

It needs `cryptography`, which takes 10 MB, so import it only where a key is configured.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from base64 import b64decode, urlsafe_b64decode
from pathlib import Path

from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hpke, serialization
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from spillway.contract.files import pem
from spillway.contract.files.text import text_of
from spillway.contract.http.sealed import (
    FINGERPRINT_BYTES,
    PUBLIC_KEY,
    SIGNING,
    Owner,
    digest_text,
    signing_secret_id,
)
from spillway.contract.http.secrets import SEALED, SEALED_PREFIX

KEY_FILE_BYTES_MAX = 64 << 10  # some hundred keys
_SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


class PublicKey:
    """Seals secrets. The key's text includes its id, which is also a checksum, because whatever is
    sealed with a mistyped key is lost."""

    def __init__(self, key: X25519PublicKey) -> None:
        self._key = key
        self._raw = key.public_bytes_raw()
        self.id = hashlib.sha256(self._raw).hexdigest()[:8]
        self.text = f"sealpk_{self.id}_{digest_text(self._raw)}"

    @classmethod
    def parse(cls, text: str) -> PublicKey:
        """Reads a public key from its text. Raises ValueError, which does not repeat the text: it
        may be a private key."""
        found = PUBLIC_KEY.fullmatch(text.strip())
        if found is None:
            raise ValueError(
                "is not a public key; use the value beginning with sealpk_ that `spillway secret "
                "new-key` prints"
            )
        key = cls(X25519PublicKey.from_public_bytes(_decoded(found[2])))
        if key.id != found[1]:
            raise ValueError("has a wrong character; copy it again")
        return key

    def head(self, owner: Owner, path: str, secret: str) -> str:
        """Returns how the sealed text of a secret begins. Only the ciphertext after it is random,
        so a node recognizes a secret that it has sealed before.

        The fingerprint is keyed with the public key, which is in no backup or export. So whoever
        has only those cannot confirm a guess of the secret. Signing secrets have their id there
        instead.
        """
        fingerprint = (
            signing_secret_id(secret)
            if path == SIGNING
            else digest_text(
                hmac.digest(self._raw, owner.place(path) + b"\1" + secret.encode(), "sha256")[
                    :FINGERPRINT_BYTES
                ]
            )
        )
        return f"{SEALED_PREFIX}{self.id}:{owner.check(path)}{fingerprint}"

    def seal(self, owner: Owner, path: str, secret: str) -> str:
        """Returns the sealed text of a secret."""
        return self.head(owner, path, secret) + digest_text(
            _SUITE.encrypt(secret.encode(), self._key, info=owner.place(path))
        )


class KeyMissing(ValueError):
    """A secret is sealed with another key."""


class PrivateKeys:
    """Opens secrets, with the keys of a file."""

    def __init__(self, path: Path) -> None:
        """Reads the keys from a PEM file. Raises ValueError, which shows no key."""
        try:
            if not path.is_file() or path.stat().st_size > KEY_FILE_BYTES_MAX:  # a pipe would block
                raise ValueError(f"it is not a file of up to {KEY_FILE_BYTES_MAX >> 10} KiB")
            keys = _keys_in(text_of(path.read_bytes()))
        except (OSError, ValueError) as error:
            raise ValueError(
                f"{path} cannot be used: {error.strerror if isinstance(error, OSError) else error}"
            ) from None
        self.public = {
            public_key.id: public_key
            for public_key in (PublicKey(key.public_key()) for key in keys)
        }
        self._keys = {PublicKey(key.public_key()).id: key for key in keys}

    def derived(self, key_id: str, purpose: bytes) -> bytes:
        """Returns a symmetric key that only the holders of a private key can compute."""
        return hmac.digest(self._keys[key_id].private_bytes_raw(), purpose, "sha256")

    def open(self, owner: Owner, path: str, text: str) -> str:
        """Returns the secret in a sealed text. Raises KeyMissing, or ValueError if it is damaged or
        from another place."""
        found = SEALED.fullmatch(text)
        if found is not None and found["key"] not in self._keys:
            raise KeyMissing(
                f"{path} is sealed with key {found['key']}, which is missing from the seal key file"
            )
        try:
            if found is not None:
                return _SUITE.decrypt(
                    _decoded(found["ciphertext"]), self._keys[found["key"]], info=owner.place(path)
                ).decode()
        except InvalidTag, ValueError:
            pass
        raise ValueError(
            f"{path} has sealed text that is damaged, or was copied from another place; set the "
            "secret again"
        )


def new_key() -> tuple[str, PublicKey]:
    """Returns a new private key, as it stands in a file of keys, and its public key."""
    key = X25519PrivateKey.generate()
    public = PublicKey(key.public_key())
    written = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return f"# key {public.id}, whose public key is {public.text}\n{written.decode()}", public


def _keys_in(text: str) -> list[X25519PrivateKey]:
    blocks = re.findall(r"-----\n([^-]*)-----END", pem.blocks(text, pem.KEY))
    if not blocks or len(blocks) != text.count("-----BEGIN"):
        raise ValueError(
            "the file must contain complete PEM private keys, as written by `spillway secret "
            "new-key`"
        )
    keys = []
    for number, block in enumerate(blocks, 1):
        try:
            key = serialization.load_der_private_key(b64decode(block), password=None)
        except ValueError, TypeError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, X25519PrivateKey):
            raise ValueError(
                f"key number {number} in the file is not an X25519 key without a password"
            )
        keys.append(key)
    return keys


def _decoded(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))

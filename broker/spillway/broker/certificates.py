"""Reads facts from the node's own certificates, for the text that it prints at its start, and for
the production checklist."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from itertools import islice
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

# `find_ca` reads at most this many other files. The certificate may lie among the system's hundreds
# of CAs, and the node should start quickly.
NEIGHBOURS_MAX = 50


def expiry_of(path: str) -> datetime | None:
    """Returns when a certificate expires, or None if it cannot be read."""
    chain = _read(Path(path))
    return chain[0].not_valid_after_utc if chain else None


def names_of(path: str) -> list[str]:
    """Returns the host names and IP addresses that a certificate is for."""
    with suppress(IndexError, ValueError, x509.ExtensionNotFound):
        names = (
            _read(Path(path))[0]
            .extensions.get_extension_for_class(x509.SubjectAlternativeName)
            .value
        )
        return [
            *names.get_values_for_type(x509.DNSName),
            *map(str, names.get_values_for_type(x509.IPAddress)),
        ]
    return []


def find_ca(path: str) -> Path | None:
    """Returns a file in a certificate's directory that has its root CA. No setting names that file,
    as only clients need it."""
    own = Path(path).absolute()
    if not (chain := _read(own)):
        return None
    neighbours = islice(
        (
            neighbour
            for neighbour in own.parent.glob("*")
            if neighbour.suffix in (".pem", ".crt") and neighbour != own
        ),
        NEIGHBOURS_MAX,
    )
    for file in (*sorted(neighbours), own):
        for authority in _read(file):
            with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
                # Each call raises if the check fails. Only a root CA has signed itself.
                authority.verify_directly_issued_by(authority)
                chain[-1].verify_directly_issued_by(authority)
                return file
    return None


def _read(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes()) if path.is_file() else []
    except OSError, ValueError, x509.InvalidVersion:
        return []

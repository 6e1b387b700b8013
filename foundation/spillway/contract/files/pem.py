"""Extracts certificates and private keys from PEM text, and rewrites them as OpenSSL expects. Pure.

People paste PEM into settings and environment variables, where it gets indented, wrapped or joined
into one line. So all white space and any text around the blocks is ignored.
"""

from __future__ import annotations

import re

# How labels end, as in "TRUSTED CERTIFICATE" and "EC PRIVATE KEY".
CERTIFICATE, KEY = "CERTIFICATE", "PRIVATE KEY"
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]{1,40})-----([^-]*(?:-(?!----)[^-]*)*)-----END \1-----")
_SPACE = re.compile(r"\s+|\\[nr]")  # environment variables often have line ends as escapes
_LINE_CHARACTERS = 64


def blocks(text: str, kind: str) -> str:
    """Returns the blocks of a kind, written as OpenSSL wants them; "" if there are none."""
    lines = []
    for label, content in _BLOCK.findall(text):
        if label.endswith(kind):
            joined = _SPACE.sub("", content)
            lines += [
                f"-----BEGIN {label}-----",
                *(
                    joined[at : at + _LINE_CHARACTERS]
                    for at in range(0, len(joined), _LINE_CHARACTERS)
                ),
                f"-----END {label}-----",
            ]
    return "".join(f"{line}\n" for line in lines)


def has_password(text: str) -> bool:
    """Returns whether a key in the text is encrypted."""
    return "BEGIN ENCRYPTED" in text or "4,ENCRYPTED" in text


def without_keys(text: str) -> str:
    """Returns the text without its private keys."""
    return (
        _BLOCK.sub(lambda found: "" if found[1].endswith(KEY) else found[0], text)
        if KEY in text
        else text
    )

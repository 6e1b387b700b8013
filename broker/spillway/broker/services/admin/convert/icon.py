"""Checks that a destination's icon is a picture that the portal can show.

This catches mistakes, and does not sanitize. The portal shows an icon only in an `img` element,
where browsers neither run an SVG's scripts nor fetch what it refers to.
"""

from __future__ import annotations

import base64
import re

from spillway.broker.errors import RequestError

_DATA_URL = re.compile(r"data:image/(svg\+xml|png|jpeg|webp);base64,")
_SIGNATURES = {"png": b"\x89PNG", "jpeg": b"\xff\xd8\xff", "webp": b"RIFF"}
_SVG_NAMESPACE = "http://www.w3.org/2000/svg"


def check_icon(path: str, icon: str) -> None:
    """Raises RequestError."""
    text = icon.removeprefix("\ufeff").strip()
    if text.startswith("<"):
        kind, content = "svg+xml", text.encode()
    elif found := _DATA_URL.match(text):
        try:
            # The `base64` command breaks its output into lines.
            encoded = "".join(text[found.end() :].split())
            kind, content = found[1], base64.b64decode(encoded, validate=True)
        except ValueError:
            raise RequestError(path, "is not valid base64; encode the file again") from None
    else:
        raise RequestError(
            path,
            "must be the picture itself, not its address: the text of an SVG file, or a PNG, JPEG "
            "or WebP file as a data URL, which begins like data:image/png;base64,",
        )

    if kind in _SIGNATURES:
        if not content.startswith(_SIGNATURES[kind]):
            raise RequestError(path, f"is not a {kind.upper()} file; correct the type in the URL")
    elif _SVG_NAMESPACE.encode() not in content:
        raise RequestError(path, f'needs an <svg> element with xmlns="{_SVG_NAMESPACE}"')

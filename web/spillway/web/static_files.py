"""Serves the files that come with the package: the console, the customers' page, and the description of the calls."""
from __future__ import annotations

import gzip
import hashlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path

from aiohttp import web
from spillway.web.portal import Portal

_HERE = Path(__file__).parent
_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml", ".json": "application/json"}
# Nothing comes from elsewhere, and no text can become markup or a script.
_POLICY = ("default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
           "form-action 'none'; frame-ancestors {}; require-trusted-types-for 'script'")
_HEADERS = {"X-Content-Type-Options": "nosniff", "Referrer-Policy": "same-origin", "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}


def routes(portal: Portal) -> Iterator[web.RouteDef]:
    """Yields a route for each file."""
    yield web.get("/", _serving((_HERE / "console" / "index.html").read_bytes(), "text/html"))
    page = portal.page((_HERE / "console" / "portal.html").read_text(encoding="utf-8"))
    yield web.get("/portal", _serving(page.encode(), "text/html", portal.embedders))
    yield web.get("/portal.css", _serving(portal.style().encode(), "text/css"))
    if portal.logo:
        yield web.get("/portal-logo", _serving(portal.logo, portal.logo_type))
    for path in sorted(_HERE.rglob("*")):
        if path.suffix in _TYPES:
            yield web.get(f"/{path.relative_to(_HERE).as_posix()}", _serving(path.read_bytes(), _TYPES[path.suffix]))


def _serving(content: bytes, kind: str, embedders: Sequence[str] = ()) -> Callable[[web.Request], Awaitable[web.Response]]:
    packed = gzip.compress(content)
    headers = {**_HEADERS, "ETag": f'W/"{hashlib.sha256(content).hexdigest()[:20]}"',
               "Content-Type": kind if kind.startswith("image/") else f"{kind}; charset=utf-8",
               "Content-Security-Policy": _POLICY.format(" ".join(embedders) or "'none'")}

    async def serve(request: web.Request) -> web.Response:
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=packed, headers={**headers, "Content-Encoding": "gzip"})
        return web.Response(body=content, headers=headers)

    return serve

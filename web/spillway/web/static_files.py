"""Serves the files that come with the package: the console, and the description of the calls."""
from __future__ import annotations

import gzip
import hashlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from aiohttp import web

_HERE = Path(__file__).parent
_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml", ".json": "application/json"}
_HEADERS = {
    # Nothing comes from elsewhere, and no text can become markup or a script.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
                               "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff", "Referrer-Policy": "same-origin", "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}


def routes() -> Iterator[web.RouteDef]:
    """Yields a route for each file."""
    yield web.get("/", _serving(_HERE / "console" / "index.html"))
    for path in sorted(_HERE.rglob("*")):
        if path.suffix in _TYPES and path.name != "index.html":
            yield web.get(f"/{path.relative_to(_HERE).as_posix()}", _serving(path))


def _serving(path: Path) -> Callable[[web.Request], Awaitable[web.Response]]:
    content = path.read_bytes()
    packed = gzip.compress(content)
    headers = {**_HEADERS, "ETag": f'W/"{hashlib.sha256(content).hexdigest()[:20]}"',
               "Content-Type": f"{_TYPES[path.suffix]}; charset=utf-8"}

    async def serve(request: web.Request) -> web.Response:
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=packed, headers={**headers, "Content-Encoding": "gzip"})
        return web.Response(body=content, headers=headers)

    return serve

"""Serves the files that come with the package: the console, the customers' page, and the description of the calls."""
from __future__ import annotations

import gzip
import hashlib
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from posixpath import dirname, normpath

from aiohttp import web
from spillway.web.portal import Portal

_HERE = Path(__file__).parent
_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml", ".json": "application/json"}
# Nothing comes from elsewhere, and no text can become markup or a script.
_POLICY = ("default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
           "form-action 'none'; frame-ancestors {}; require-trusted-types-for 'script'")
_HEADERS = {"X-Content-Type-Options": "nosniff", "Referrer-Policy": "same-origin", "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
_MAIN = re.compile(r'<script type="module" src="([^"]+)"')
_NAMED = re.compile(r'(?:href|src)="console/')
_IMPORTED = re.compile(r'\bfrom ?"(\.[^"]+\.js)"')


def routes(portal: Portal) -> Iterator[web.RouteDef]:
    """Yields a route for each file. Pages name their files with a version, so that a browser fetches them only once."""
    files = {path.relative_to(_HERE).as_posix(): path.read_bytes() for path in sorted(_HERE.rglob("*")) if path.suffix in _TYPES}
    version = _digest(b"".join(files.values()))

    def page(text: str) -> bytes:
        """Adds the version to the URLs, and preloads all modules. Otherwise the browser would discover them one import at a time."""
        links = "".join(f'  <link rel="modulepreload" href="{name}">\n' for name in _modules(_MAIN.findall(text), files))
        head, end, body = text.partition("</head>")
        return (_NAMED.sub(rf"\g<0>@{version}/", head + links) + end + body).encode()

    yield web.get("/", _serving(page((_HERE / "console" / "index.html").read_text(encoding="utf-8")), "text/html"))
    text = portal.page((_HERE / "console" / "portal.html").read_text(encoding="utf-8"))
    yield web.get("/portal", _serving(page(text), "text/html", portal.embedders))
    yield web.get("/portal.css", _serving(portal.style().encode(), "text/css"))
    if portal.logo:
        yield web.get("/portal-logo", _serving(portal.logo, portal.logo_type))
    for name, content in files.items():
        serve = _serving(content, _TYPES[Path(name).suffix], version=version)
        yield web.get(f"/{name}", serve)
        if name.startswith("console/"):  # of any version: during an upgrade, another server may have sent the page
            yield web.get(f"/console/@{{version}}/{name.removeprefix('console/')}", serve)


def _modules(mains: list[str], files: dict[str, bytes]) -> list[str]:
    """Returns modules with all that they import."""
    found = list(mains)
    for name in found:
        imported = (normpath(f"{dirname(name)}/{one}") for one in _IMPORTED.findall(files[name].decode()))
        found += [one for one in dict.fromkeys(imported) if one not in found]
    return found


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:20]


def _serving(content: bytes, kind: str, embedders: Sequence[str] = (),
             version: str = "") -> Callable[[web.Request], Awaitable[web.Response]]:
    packed = gzip.compress(content)
    checked = {**_HEADERS, "ETag": f'W/"{_digest(content)}"',
               "Content-Type": kind if kind.startswith("image/") else f"{kind}; charset=utf-8",
               "Content-Security-Policy": _POLICY.format(" ".join(embedders) or "'none'")}
    lasting = {**checked, "Cache-Control": "max-age=31536000, immutable"}

    async def serve(request: web.Request) -> web.Response:
        headers = lasting if request.match_info.get("version") == version else checked
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=packed, headers={**headers, "Content-Encoding": "gzip"})
        return web.Response(body=content, headers=headers)

    return serve

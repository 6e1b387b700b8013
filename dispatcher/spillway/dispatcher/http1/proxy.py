"""Sends requests through an HTTP proxy: https through a tunnel (RFC 9110, 9.3.6), and http as a request for the whole URL."""
from __future__ import annotations

import asyncio
import re
import socket
from base64 import b64encode

from spillway.dispatcher.http1.url import Origin, credentials, parse

HEAD_BYTES_MAX = 16 << 10
READS_MAX = 64  # for a head; enough for a proxy that writes line by line
_FORMS = "it must be http://host:port, or http://user:password@host:port"
_STATUS = re.compile(rb"HTTP/1\.\d (\d{3})")


class ProxyFailed(OSError):
    """The proxy made no tunnel. The message tells people why."""


class Proxy:
    """Knows where the proxy is, and how to log in there."""

    def __init__(self, url: str) -> None:
        """Raises ValueError, which does not show the URL."""
        try:
            origin, user = parse(url).origin, credentials(url)
        except ValueError:
            raise ValueError(_FORMS) from None
        if origin.secure:
            raise ValueError(_FORMS)
        self.origin = origin
        self.login = "" if user is None else f"Proxy-Authorization: Basic {b64encode(':'.join(user).encode()).decode()}\r\n"

    async def tunnel(self, made: socket.socket, to: Origin) -> None:
        """Asks for a tunnel over a connection to the proxy. Raises OSError."""
        loop = asyncio.get_running_loop()
        authority = f"[{to.host}]:{to.port}" if ":" in to.host else f"{to.host}:{to.port}"
        await loop.sock_sendall(made, f"CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n{self.login}\r\n".encode())

        head = b""  # nothing follows it, because in TLS the client speaks first
        for _ in range(READS_MAX):
            head += (more := await loop.sock_recv(made, HEAD_BYTES_MAX - len(head)))
            if not more or b"\r\n\r\n" in head or len(head) == HEAD_BYTES_MAX:
                break
        found = _STATUS.match(head)
        if found is None or not found[1].startswith(b"2"):
            raise ProxyFailed(f"the proxy responds {found[1].decode() if found else 'with no HTTP'}")

"""Makes connections. Only here it is decided whether an address may be connected to.

The address of every connection is checked right before the connection is made, after names were resolved. So there is no window for DNS
rebinding, and hosts that are numbers are checked like names, in any notation. A connection that is used again was checked when it was made.
"""
from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, lru_cache
from pathlib import Path

from aiohappyeyeballs import AddrInfoType, start_connection
from spillway.client.dispatcher.addresses import AddressForbidden
from spillway.client.dispatcher.connection import Connection
from spillway.client.dispatcher.endpoint import Origin
from spillway.client.dispatcher.resolver import Address
from spillway.client.endpoints import Certificates

NEXT_ADDRESS_SECONDS = 0.25  # until the next address is tried beside the first (RFC 8305)
CONTEXTS_MAX = 1024
AGAIN_SECONDS = 0.1  # until a machine that had no free file or port tries again
# These are not the endpoint's fault, and pass soon. Ports run out where receivers close each connection, as a used port rests for a minute.
_OWN_LACK = frozenset((errno.EMFILE, errno.ENFILE, errno.EADDRNOTAVAIL))

Tunnel = Callable[[socket.socket, Origin], Awaitable[None]]
AddressCheck = Callable[[str, int], None]
"""Called with the numeric address and the port of every connection right before it is made. Raises AddressForbidden to prevent it."""


@cache
def tls_context() -> ssl.SSLContext:
    """Makes the TLS settings: receivers need a certificate that the system trusts."""
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context


@lru_cache(CONTEXTS_MAX)
def tls_context_with(certificates: Certificates) -> ssl.SSLContext:
    """Makes TLS settings with a client certificate, or other authorities. Raises ValueError."""
    try:
        # A folder of authorities is read as needed. Their file would take 20 ms and a megabyte for each tenant.
        folder = None if certificates.ca or "SSL_CERT_FILE" in os.environ else ssl.get_default_verify_paths().capath
        context = ssl.create_default_context(cadata=certificates.ca or None, capath=folder if folder and _is_indexed(folder) else None)
        context.set_alpn_protocols(["http/1.1"])
        if certificates.certificate:
            # OpenSSL reads keys only from files. This one is in memory if the system can do that.
            with os.fdopen(os.memfd_create("key"), "w+") if hasattr(os, "memfd_create") else tempfile.TemporaryFile("w+") as file:
                file.write(f"{certificates.key}\n{certificates.certificate}\n")
                file.seek(0)
                context.load_cert_chain(f"/dev/fd/{file.fileno()}", password="")
    except (OSError, ValueError, TypeError) as error:
        raise ValueError(f"the certificates of tls cannot be used: {getattr(error, 'reason', None) or 'they are not valid PEM'}") from None
    return context


@cache
def _is_indexed(folder: str) -> bool:
    """Returns whether a folder has certificates under the names by which OpenSSL looks for them."""
    return any(Path(folder).glob("*.0"))


async def connect(connection: Connection, addresses: Sequence[Address], checks: Sequence[AddressCheck],
                  context: ssl.SSLContext | None = None, tunnel: Tunnel | None = None) -> None:
    """Connects to one of the addresses, with TLS if the connection's origin has it. Raises OSError, and AddressForbidden if no address is
    allowed. `context` replaces the usual TLS settings, and `tunnel` comes before TLS."""
    while True:
        try:
            await _connect_once(connection, addresses, checks, tunnel)
            break
        except OSError as e:
            if e.errno not in _OWN_LACK:
                raise
        await asyncio.sleep(AGAIN_SECONDS)
    if connection.origin.secure:
        await connection.handshake(context or tls_context())


async def _connect_once(connection: Connection, addresses: Sequence[Address], checks: Sequence[AddressCheck],
                        tunnel: Tunnel | None) -> None:
    loop = asyncio.get_running_loop()
    first = addresses[0]
    if tunnel is None and len(addresses) == 1 and len(first.where) == 2:  # IPv6 addresses have a scope, which is no part of the host
        for check in checks:
            check(first.host, first.port)
        # The event loop connects by itself at half the cost of `_fastest`, and looks up no name for a number.
        await loop.create_connection(lambda: connection, first.host, first.port)
        return

    made = await _fastest(addresses, checks)
    try:
        if tunnel is not None:
            await tunnel(made, connection.origin)
        await loop.create_connection(lambda: connection, sock=made)
    except BaseException:
        made.close()
        raise


async def _fastest(addresses: Sequence[Address], checks: Sequence[AddressCheck]) -> socket.socket:
    """Returns a socket that is connected to the first allowed address that answers."""
    forbidden: list[AddressForbidden] = []

    def checked(address: AddrInfoType) -> socket.socket:
        family, kind, protocol, _, where = address
        try:
            for check in checks:
                check(where[0], where[1])
        except AddressForbidden as e:
            forbidden.append(e)
            raise
        return socket.socket(family, kind, protocol)

    try:
        return await start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_SECONDS, socket_factory=checked)
    except (OSError, RuntimeError) as e:  # uvloop raises RuntimeErrors, too
        if len(forbidden) == len(addresses):
            raise forbidden[0] from None
        if isinstance(e, OSError):
            raise
        raise OSError(str(e)) from e

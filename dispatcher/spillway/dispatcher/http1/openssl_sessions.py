"""Reads and offers TLS sessions with OpenSSL's own functions, for Python before 3.12.7.

There, `SSLObject.session` leaks about 6 KB whenever it is read (CPython's gh-116810), which would
exhaust a dispatcher's memory within days. It also parses the server's certificate again whenever it
is set, which takes much of the time that resuming saves. These versions get only security fixes, so
neither that nor the layout of their objects will change. Delete this module with their support.
"""

from __future__ import annotations

import _ssl
import ctypes
import ssl
from ctypes import c_int, c_ulong, c_void_p
from functools import cache

# The first fields of `PySSLSocket` in CPython's Modules/_ssl.c are Socket, ssl and ctx.
_SSL_FIELD, _CONTEXT_FIELD = 1, 2
_FUNCTIONS = {  # the type of the result, and the number of pointers that it takes
    "OpenSSL_version_num": (c_ulong, 0),
    "SSL_get_session": (c_void_p, 1),
    "SSL_set_session": (c_int, 2),
    "SSL_SESSION_dup": (c_void_p, 1),
    "SSL_SESSION_free": (None, 1),
    "SSL_SESSION_get_ticket_lifetime_hint": (c_ulong, 1),
    "SSL_SESSION_has_ticket": (c_int, 1),
}


class OpenSslSession:
    """Owns a copy of a session. Use it only if `is_available()`.

    Each connection gets a further copy, because OpenSSL invalidates the session of a connection
    that ends without a TLS shutdown. Copies share the parsed certificates, so they are cheap.
    """

    __slots__ = ("_library", "_pointer", "has_ticket", "ticket_lifetime_hint")

    def __init__(self, library: ctypes.PyDLL, pointer: int) -> None:
        self._library, self._pointer = library, pointer
        self.has_ticket = bool(library.SSL_SESSION_has_ticket(pointer))
        self.ticket_lifetime_hint: int = library.SSL_SESSION_get_ticket_lifetime_hint(pointer)

    def __del__(self) -> None:
        self._library.SSL_SESSION_free(self._pointer)

    @classmethod
    def of(cls, connection: ssl.SSLObject) -> OpenSslSession | None:
        """Returns the session of a connection that no other thread is using."""
        library = _library()
        session = library.SSL_get_session(_field(connection, _SSL_FIELD))
        copy = session and library.SSL_SESSION_dup(session)
        return cls(library, copy) if copy else None

    def offer(self, connection: ssl.SSLObject) -> None:
        """Offers it in a connection's handshake, which must not have begun."""
        library = self._library
        if copy := library.SSL_SESSION_dup(self._pointer):
            library.SSL_set_session(_field(connection, _SSL_FIELD), copy)
            library.SSL_SESSION_free(copy)  # the connection has a reference of its own


def is_available() -> bool:
    """Returns whether this Python exposes the OpenSSL that it uses, and has the expected layout.
    One with a built-in OpenSSL usually hides its functions."""
    try:
        library = _library()
    except (OSError, AttributeError):
        return False
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connection = context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
    is_same_library: bool = library.OpenSSL_version_num() == ssl.OPENSSL_VERSION_NUMBER
    return is_same_library and _field(connection, _CONTEXT_FIELD) == id(context)


@cache
def _library() -> ctypes.PyDLL:
    """Finds the functions among the libraries that Python's own module is linked to. PyDLL keeps
    the GIL during a call, which is far quicker than getting it back from another thread."""
    library = ctypes.PyDLL(getattr(_ssl, "__file__", None))
    for name, (result, pointers) in _FUNCTIONS.items():
        function = getattr(library, name)
        function.restype, function.argtypes = result, [c_void_p] * pointers
    return library


def _field(connection: ssl.SSLObject, index: int) -> int | None:
    fields = id(vars(connection)["_sslobj"]) + object.__basicsize__
    return c_void_p.from_address(fields + index * ctypes.sizeof(c_void_p)).value

"""Loads the TLS certificates of a node's gRPC ports and channels, and reloads them when their PEM
files change.

New files are checked before they are used, and the old ones stay if they are not valid. gRPC does
not say why a handshake has failed, so this module can also make one with Python's `ssl`, which
gives the operator a reason.

gRPC asks for a server's certificate again with every connection, but a channel keeps the one that
it was made with. `TlsFiles.version` tells when to make new channels. An open connection outlives
its certificate.

**A certificate names a node** if the node's id is one of the DNS names among its subject
alternative names. Wildcards and the common name do not count. Several nodes may share a certificate
that names them all, but then each of them can pretend to be any other.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from spillway.cluster.errors import ClusterError
from spillway.contract.files.changes import stamp_of

log = logging.getLogger(__name__)

# The interval between checks of the files. Polling also notices symbolic links that are swapped.
POLL_SECONDS = 1.0
PROBE_SECONDS = 3.0
# What OpenSSL says when the other side does not speak TLS.
_NO_TLS = (
    "WRONG_VERSION_NUMBER",
    "RECORD_LAYER_FAILURE",
    "UNEXPECTED_EOF_WHILE_READING",
    "PACKET_LENGTH_TOO_LONG",
    "HTTP_REQUEST",
    "UNKNOWN_PROTOCOL",
)


class TlsInvalid(ClusterError):
    """A certificate, key or authority is not valid. The message names the file and says what to
    do."""


class _Refused(TlsInvalid):
    """The other side speaks TLS, but refuses our certificate."""


class _Unreadable(TlsInvalid):
    """A file exists, but cannot be read."""


class _Files(NamedTuple):
    """Holds one value for each of the three files: its path, or the setting that the path comes
    from."""

    cert: str
    key: str
    ca: str


class TlsFiles:
    """Holds a certificate, its key, and the authorities that the other side's certificate must come
    from. `poll` reloads them from their files."""

    def __init__(
        self, names: tuple[str, str, str], cert: str, key: str, ca: str = "", node_id: str = ""
    ) -> None:
        """Takes the paths of three PEM files. `names` are the settings that the paths come from,
        for messages.

        With `ca`, the other side must present a certificate of these authorities; without, it needs
        none. With `node_id`, our certificate must name this node and come from `ca`, too. Raises
        TlsInvalid."""
        self._names = _Files(*names)
        self._paths = _Files(cert, key, ca)
        self._node_id = node_id
        self._refused: tuple[Any, ...] = ()
        # Whether the refused files could not be read. Then they are tried at every poll, because
        # fixing their permissions does not change their stamp.
        self._unreadable = False
        self.version = 0  # grows whenever new files are taken into use
        self.ends = 0.0  # when the present certificate expires, as Unix time; 0 if it has expired
        self._stamp = self._file_stamps()
        self._use(self._read())

    def __repr__(self) -> str:
        return f"<TlsFiles of {self._paths.cert}, version {self.version}>"

    @property
    def needs_certificates(self) -> bool:
        """Whether the other side must present a certificate."""
        return bool(self._paths.ca)

    def poll(self) -> bool:
        """Takes changed files into use. Returns False if nothing has changed. Reports files that
        are not valid (yet) once, and goes on with the old ones."""
        stamp: tuple[Any, ...] = ("gone",)
        try:
            stamp = self._file_stamps()
            if stamp == self._stamp or (stamp == self._refused and not self._unreadable):
                return False
            pem = self._read()
            if self._file_stamps() != stamp:  # somebody is still writing them
                return False
        except TlsInvalid as error:
            unreadable = isinstance(error, _Unreadable)
            if stamp != self._refused or unreadable != self._unreadable:
                log.error("%s; keeping the previous contents", error)
            self._refused = stamp
            self._unreadable = unreadable
            return False

        self._stamp, self._refused = stamp, ()
        self._use(pem)
        log.info("reloaded TLS files: %s", ", ".join(path for path in self._paths if path))
        return True

    def server_credentials(self) -> grpc.ServerCredentials:
        """Returns credentials for a port. They follow the files."""
        served = self.version

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            # gRPC calls this in a thread of its own for every new connection, one at a time. None
            # means that nothing has changed.
            nonlocal served
            if served == self.version:
                return None
            served = self.version
            return self._server

        return grpc.dynamic_ssl_server_credentials(self._server, fetch, self.needs_certificates)  # type: ignore[arg-type]

    def channel(
        self, address: str, node_id: str, options: Sequence[tuple[str, Any]]
    ) -> grpc.aio.Channel:
        """Returns a channel to a node. The server at the address must have a certificate that names
        the node."""
        return grpc.aio.secure_channel(
            address, self._channel, options=[*options, ("grpc.ssl_target_name_override", node_id)]
        )

    async def names_at(self, address: str) -> tuple[str, ...] | None:
        """Returns the names in the certificate of the server at an address, or None if nobody
        answers. Raises TlsInvalid if that certificate is not valid here, or ours is not valid
        there."""
        found = await _handshake_with(address, self._context(ssl.PROTOCOL_TLS_CLIENT))
        return None if found is None else _dns_names(found)

    def _file_stamps(self) -> tuple[Any, ...]:
        """Returns something that changes when a file does. Raises TlsInvalid if one cannot be
        read."""
        stamp: list[Any] = []
        for name, path in zip(self._names, self._paths, strict=True):
            if not path:
                continue
            try:
                stamp.append(stamp_of(path))
            except OSError as error:
                raise TlsInvalid(f"{name} {path} cannot be read: {error.strerror}") from None
        return tuple(stamp)

    def _read(self) -> list[bytes]:
        """Reads and checks the files. Raises TlsInvalid."""
        out = []
        for name, path in zip(self._names, self._paths, strict=True):
            try:
                out.append(Path(path).read_bytes() if path else b"")
            except OSError as error:
                raise _Unreadable(f"{name} {path} cannot be read: {error.strerror}") from None

        self._context(ssl.PROTOCOL_TLS_SERVER)
        if self._node_id:
            names = _dns_names(self._handshake_with_itself())
            if self._node_id not in names:
                raise TlsInvalid(
                    f"{self._names.cert} {self._paths.cert} does not name this node: it needs the "
                    f"DNS name {self._node_id!r} among its subject alternative names, and has "
                    f"{', '.join(map(repr, names)) or 'none'}"
                )
        return out

    def _context(self, protocol: ssl._SSLMethod) -> ssl.SSLContext:
        """Returns the settings for Python's own TLS. Raises TlsInvalid."""
        cert, key, ca = self._paths
        context = ssl.SSLContext(protocol)
        context.check_hostname = False
        context.set_alpn_protocols(["h2"])
        try:
            context.load_cert_chain(cert, key)
        except (ssl.SSLError, OSError) as error:
            raise TlsInvalid(
                f"{self._names.cert} {cert} and {self._names.key} {key} are not a certificate and "
                f"its key in PEM format: {error}"
            ) from None
        if ca:
            try:
                context.load_verify_locations(ca)
            except (ssl.SSLError, OSError) as error:
                raise TlsInvalid(
                    f"{self._names.ca} {ca} has no certificates in PEM format: {error}"
                ) from None
            context.verify_mode = ssl.CERT_REQUIRED
        return context

    def _handshake_with_itself(self) -> Mapping[str, Any]:
        """Returns the certificate as a peer would see it, after a handshake in which both sides use
        it. Raises TlsInvalid if it is not valid for both."""
        try:
            server, _ = _handshake_in_memory(
                self._context(ssl.PROTOCOL_TLS_SERVER), self._context(ssl.PROTOCOL_TLS_CLIENT)
            )
        except ssl.SSLError as error:
            raise TlsInvalid(
                f"{self._names.cert} {self._paths.cert} is not valid between nodes with "
                f"{self._names.ca} {self._paths.ca}: {_reason_of(error)}. It must be signed by "
                "that CA, not expired, and valid for both server and client authentication"
            ) from None
        return server.getpeercert() or {}

    def _expiry(self) -> float:
        """Returns when the certificate expires; see `ends`. Python only decodes certificates that
        it has verified, so this makes a handshake with a client that trusts nothing but this
        one."""
        cert, key, _ = self._paths
        server, client = (
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
        )
        client.check_hostname = False
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            server.load_cert_chain(cert, key)
            client.load_verify_locations(cert)
            _, client_end = _handshake_in_memory(server, client)
            found = client_end.getpeercert() or {}
            return float(ssl.cert_time_to_seconds(str(found["notAfter"])))
        except ssl.SSLError, OSError, KeyError:
            return 0.0

    def _use(self, pem: list[bytes]) -> None:
        """Takes the contents of the files into use."""
        cert, key, ca = pem
        self._server = grpc.ssl_server_certificate_configuration([(key, cert)], ca or None)
        self._channel = grpc.ssl_channel_credentials(ca or None, key, cert)
        self.ends = self._expiry()
        self.version += 1


def _handshake_in_memory(
    server: ssl.SSLContext, client: ssl.SSLContext
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Makes a handshake in memory. Returns the server's and the client's side of it. Raises
    ssl.SSLError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    served, called = (
        server.wrap_bio(to_server, to_client, server_side=True),
        client.wrap_bio(to_client, to_server),
    )
    waiting = [called, served]
    for _ in range(8):
        for side in list(waiting):
            try:
                side.do_handshake()
                waiting.remove(side)
            except ssl.SSLWantReadError:
                pass
    return served, called


def certified_names(context: Any) -> tuple[str, ...]:
    """Returns the DNS names in the certificate of an RPC's caller; none if it has presented no
    certificate."""
    return tuple(
        name.decode(errors="replace") for name in context.auth_context().get("peer_dns", ())
    )


async def speaks_tls(address: str) -> bool:
    """Tells whether the server at an address speaks TLS, even if it refuses this side."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is sent: this only finds out about the protocol
    try:
        return await _handshake_with(address, context) is not None
    except _Refused:
        return True
    except TlsInvalid:
        return False


class _Greeting(asyncio.Protocol):
    """Waits for a server's first bytes, or for the end. asyncio's streams would also log a failed
    handshake as an unhandled error."""

    def __init__(self) -> None:
        self.over = asyncio.Event()
        self.error: Exception | None = None

    def data_received(self, data: bytes) -> None:
        self.over.set()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.over.is_set():
            self.error = exc
        self.over.set()


async def _handshake_with(address: str, context: ssl.SSLContext) -> Mapping[str, Any] | None:
    """Makes a TLS handshake with the server at an address. Returns its certificate, or None if
    nobody answers. Raises TlsInvalid."""
    host, _, port = address.rpartition(":")
    transport: asyncio.Transport | None = None
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            transport, greeting = await asyncio.get_running_loop().create_connection(
                _Greeting, host.strip("[]"), int(port), ssl=context
            )
            found: Mapping[str, Any] = transport.get_extra_info("peercert") or {}
            await greeting.over.wait()  # a server that refuses our certificate says so only now
            if greeting.error is not None:
                raise greeting.error
            return found

    except ssl.SSLCertVerificationError as error:
        raise TlsInvalid(
            f"the certificate at {address} is not valid here: {error.verify_message}"
        ) from None
    except ssl.SSLError as error:
        if any(text in (error.reason or str(error)) for text in _NO_TLS):
            raise TlsInvalid(
                f"{address} does not speak TLS, but this side does: set up TLS there, or turn it "
                "off here"
            ) from None
        raise _Refused(
            f"{address} refuses the certificate of this side: {_reason_of(error)}"
        ) from None
    except OSError, TimeoutError:
        return None
    finally:
        if transport is not None:
            transport.abort()


def _reason_of(error: ssl.SSLError) -> str:
    return getattr(error, "verify_message", "") or (error.reason or str(error)).lower().replace(
        "_", " "
    )


def _dns_names(certificate: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS")

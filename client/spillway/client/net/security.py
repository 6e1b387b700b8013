"""Opens a client's gRPC channels with its TLS certificates, and adds its token to every call.

The files of certificates and tokens are read again when they change, so they can be rotated without
a restart. If a changed file cannot be read, its previous contents stay in use.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import Any

import grpc
from spillway.client import forks
from spillway.client.errors import InvalidArgument, wrong_type
from spillway.client.net.addresses import is_loopback, is_private
from spillway.contract.files.changes import stamp_of
from spillway.contract.files.text import text_of

log = logging.getLogger("spillway.client")

GRPC_ROOTS = "default"  # as tls_ca: the public authorities that gRPC comes with
TOKEN_BYTES_MAX = 16 << 10
# Identifies the present versions of some files, so that a change shows without reading them.
_Stamp = tuple[tuple[int, int, int], ...]


class Security:
    """Applies the options tls_ca, tls_cert, tls_key, tls_server_name, token and token_file. Belongs
    to one event loop."""

    def __init__(
        self,
        *,
        tls_ca: str = "",
        tls_cert: str = "",
        tls_key: str = "",
        tls_server_name: str = "",
        token: str = "",
        token_file: str = "",
    ) -> None:
        """See `spillway.client.Client`. Raises InvalidArgument for options that do not go together,
        and for files that cannot be read."""
        for field, value in (
            ("tls_ca", tls_ca),
            ("tls_cert", tls_cert),
            ("tls_key", tls_key),
            ("tls_server_name", tls_server_name),
            ("token", token),
            ("token_file", token_file),
        ):
            if value is not None and not isinstance(value, str | PathLike):
                raise wrong_type(field, value, "str")
        if bool(tls_cert) != bool(tls_key):
            missing = "tls_key" if tls_cert else "tls_cert"
            raise InvalidArgument(missing, "is missing; tls_cert and tls_key must be set together")
        if (tls_cert or tls_server_name) and not tls_ca:
            raise InvalidArgument(
                "tls_ca",
                f"is missing: give the file with the nodes' CA, or {GRPC_ROOTS!r} for public CAs",
            )
        if token and token_file:
            raise InvalidArgument("token_file", "cannot be combined with token")

        self.tls = bool(tls_ca)
        # These are in the order in which gRPC takes them.
        self._files = {
            "tls_ca": "" if tls_ca == GRPC_ROOTS else tls_ca,
            "tls_key": tls_key,
            "tls_cert": tls_cert,
        }
        self._server_name = tls_server_name
        self._token = _checked("token", token or "")
        self._token_file = token_file
        self._token_stamp: _Stamp = ()
        self._stamp: _Stamp = ()
        # The contents of `_files`. gRPC gets them only with the first channel, because a process
        # that has used gRPC cannot fork safely.
        self._pems: tuple[bytes | None, ...] = ()
        self.version = 0  # of the certificates; grows each time they are read
        self._warned = False
        if self.tls:
            self._read()
        if token_file:
            self._token_stamp = _stamp({"token_file": token_file})
            self._token = _checked("token_file", _text("token_file", token_file))

    def refresh(self) -> int:
        """Reads the certificates again if their files have changed; returns their version. Keeps
        the old ones if that fails."""
        if self.tls:
            try:
                if _stamp(self._files) != self._stamp:
                    self._read()
            except InvalidArgument as error:
                log.warning("%s; keeping the previous contents", error)
        return self.version

    def channel(self, address: str, options: Sequence[tuple[str, int | str]]) -> Any:
        """Opens a channel to a node. Its calls carry the client's token. It has the methods of
        grpc.aio.Channel that this package uses."""
        with forks.first_use():
            channel = self._channel(address, list(options))
        forks.connected()
        return channel

    def _channel(self, address: str, options: list[tuple[str, int | str]]) -> Any:
        if is_private(address):
            # http_proxy in the environment is for distant hosts.
            options.append(("grpc.enable_http_proxy", 0))
        if not self.tls:
            if (self._token or self._token_file) and not self._warned and not is_loopback(address):
                self._warned = True
                log.warning(
                    "a token is sent to %s without TLS: anyone on the network path can read it",
                    address,
                )
            channel = grpc.aio.insecure_channel(address, options=options)
        else:
            if self._server_name:
                options.append(("grpc.ssl_target_name_override", self._server_name))
            credentials = grpc.ssl_channel_credentials(*self._pems)
            channel = grpc.aio.secure_channel(address, credentials, options=options)
        return (
            _TokenChannel(channel, self._metadata) if self._token or self._token_file else channel
        )

    def token(self) -> str:
        """Returns the token that a call made now carries, or ""."""
        if self._token_file:
            try:
                if (stamp := _stamp({"token_file": self._token_file})) != self._token_stamp:
                    self._token = _checked("token_file", _text("token_file", self._token_file))
                    self._token_stamp = stamp
            except InvalidArgument as error:  # the file is just being replaced
                log.warning("%s; keeping the previous contents", error)
        return self._token

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self.token()}"),)

    def _read(self) -> None:
        stamp = _stamp(self._files)
        self._pems = tuple(_bytes(name, path) for name, path in self._files.items())
        self._stamp = stamp
        self.version += 1


class _TokenChannel:
    """Adds a token to the calls of a channel. gRPC's interceptors could do that, too, but would
    cost time for every message of a stream."""

    def __init__(self, channel: grpc.aio.Channel, metadata: Callable[[], Any]) -> None:
        self._channel = channel
        self._metadata = metadata

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    def unary_unary(self, *arguments: Any, **options: Any) -> Any:
        """See grpc.aio.Channel."""
        return self._with_token(self._channel.unary_unary(*arguments, **options))

    def unary_stream(self, *arguments: Any, **options: Any) -> Any:
        """See grpc.aio.Channel."""
        return self._with_token(self._channel.unary_stream(*arguments, **options))

    def stream_stream(self, *arguments: Any, **options: Any) -> Any:
        """See grpc.aio.Channel."""
        return self._with_token(self._channel.stream_stream(*arguments, **options))

    def _with_token(self, call: Any) -> Any:
        return lambda *arguments, **options: call(*arguments, metadata=self._metadata(), **options)


def _checked(name: str, token: str) -> str:
    if len(token) > TOKEN_BYTES_MAX or not all("!" <= c <= "~" for c in token):
        raise InvalidArgument(
            name,
            f"is not a token: use up to {TOKEN_BYTES_MAX} printable ASCII characters without "
            "spaces",
        )
    if name == "token_file" and not token:
        raise InvalidArgument(name, "contains no token")
    return token


def _stamp(paths: Mapping[str, str]) -> _Stamp:
    out = []
    for name, path in paths.items():
        if path:
            try:
                out.append(stamp_of(path))
            except OSError as error:
                raise InvalidArgument(name, f"{path} cannot be read: {error.strerror}") from None
    return tuple(out)


def _bytes(name: str, path: str) -> bytes | None:
    try:
        return Path(path).read_bytes() if path else None
    except OSError as error:
        raise InvalidArgument(name, f"{path} cannot be read: {error.strerror}") from None


def _text(name: str, path: str) -> str:
    try:
        return text_of(_bytes(name, path) or b"").strip()
    except ValueError as error:
        raise InvalidArgument(name, f"{path}: {error}") from None

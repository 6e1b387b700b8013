"""Turns Celery's settings for the broker into a client.

kombu opens up to ten connections in each process, and replaces them at will. They share one client
and one producer, which stay open until the process ends, and which reopen after a fork.
"""

from __future__ import annotations

from functools import cache
from typing import Any, NamedTuple
from urllib.parse import unquote

from spillway.client.errors import InvalidArgument
from spillway.client.net.addresses import addresses
from spillway.client.sync.client import Client, Producer

# The options of `Client` that `broker_transport_options` may have. kombu keeps its own there, too.
OPTIONS = (
    "payload_bytes_max",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "tls_server_name",
    "token",
    "token_file",
)


class Url(NamedTuple):
    """Holds the parts of `spillway://:TOKEN@HOST:PORT,HOST:PORT`, which may all be empty."""

    addresses: tuple[str, ...]
    token: str


def parse(url: str) -> Url:
    """Splits a broker's URL. Raises InvalidArgument, whose text never has the token."""
    credentials, _, rest = url.removeprefix("spillway://").rpartition("@")
    if "?" in rest:
        raise InvalidArgument("broker_url", "it has a query; use broker_transport_options instead")
    if "/" in rest.rstrip("/"):
        raise InvalidArgument(
            "broker_url",
            "it has a path, but there are no virtual hosts; to keep applications apart, give "
            "their queues different names",
        )
    return Url(addresses(rest), unquote(credentials.rpartition(":")[2]))


def connect(connection: Any) -> tuple[Client, Producer]:
    """Returns the client and the producer for a kombu connection, without calling a node. Raises
    InvalidArgument."""
    # kombu takes a list of URLs for brokers to try in turn, but the client does that itself.
    urls = [parse(url) for url in connection.alt or [connection.hostname or ""]]
    given = connection.transport_options
    options = {name: given[name] for name in OPTIONS if name in given}
    if urls[0].token:
        options["token"] = urls[0].token
    if connection.ssl and not options.get("tls_ca"):
        raise InvalidArgument(
            "broker_use_ssl", "it has no effect; set tls_ca in broker_transport_options instead"
        )
    return _shared(tuple(address for url in urls for address in url.addresses), **options)


@cache
def _shared(seeds: tuple[str, ...], **options: Any) -> tuple[Client, Producer]:
    client = (Client(seeds, **options) if seeds else Client(**options)).open()
    return client, client.producer()

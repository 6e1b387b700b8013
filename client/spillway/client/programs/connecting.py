"""Makes the client with which the command line and the dispatcher reach a cluster, from flags,
environment variables and contexts. A *context* is a saved, named set of these options.

For each option, the first of these that gives it wins: flags, the context named by `--context`,
variables `SPILLWAY_<NAME>`, the context named by `SPILLWAY_CONTEXT`, the selected context, the
default. The selected context is ignored when an address is given, because its token is for its own
cluster.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

from spillway.client.net.addresses import PORT, addresses
from spillway.contract.limits import PAYLOAD_BYTES_CEILING

if TYPE_CHECKING:
    import argparse

    from opentelemetry.trace import TracerProvider
    from spillway.client.client import Client
    from spillway.client.programs.contexts import Contexts

ADDRESS = f"127.0.0.1:{PORT}"


@dataclass(frozen=True, slots=True)
class Connection:
    """Says how to reach a cluster. A field is None if no source has given it."""

    address: tuple[str, ...] = (ADDRESS,)  # host:port of some nodes
    tls_ca: str | None = None  # path of a PEM file with the CAs that may sign nodes' certificates
    tls_cert: str | None = None  # path of a PEM file: the client's own certificate
    tls_key: str | None = None  # path of a PEM file: its key
    # Name that nodes' certificates must have, instead of the address's host.
    tls_server_name: str | None = None
    token: str | None = field(default=None, repr=False)
    token_file: str | None = None  # path of a file with the token
    web_url: str | None = None  # where customers reach the cluster's portal
    seal_keys: str | None = None  # path of the private keys that open its sealed secrets
    bridge: str | None = None  # the URL at which its dispatchers reach the bridge
    bridge_ca: str | None = None  # path of a PEM file with the CA of the bridge's certificate


@dataclass(frozen=True, slots=True)
class Option:
    """Describes an option, which can be given as a flag, as a variable and in a context."""

    metavar: str
    help: str
    path: bool = False  # it is the path of a file

    @staticmethod
    def flag(name: str) -> str:
        """Returns the flag of an option: "--tls-ca" for "tls_ca"."""
        return "--" + name.replace("_", "-")

    @staticmethod
    def variable(name: str) -> str:
        """Returns the variable of an option: "SPILLWAY_TLS_CA" for "tls_ca"."""
        return "SPILLWAY_" + name.upper()


OPTIONS = {
    "address": Option("HOST:PORT", "Address of a node in the cluster; repeatable."),
    "tls_ca": Option(
        "FILE", "CA certificates to verify nodes with (PEM); turns on TLS.", path=True
    ),
    "tls_cert": Option("FILE", "Client certificate for mutual TLS (PEM).", path=True),
    "tls_key": Option("FILE", "Private key of the client certificate (PEM).", path=True),
    "tls_server_name": Option(
        "NAME", "Name to expect in the nodes' certificates, instead of the host."
    ),
    "token": Option(
        "TOKEN", "Access token. Other users of this machine can see it; prefer --token-file."
    ),
    "token_file": Option("FILE", "File that contains the access token.", path=True),
}
# Only a context gives these. They are the defaults of the flags with the same names, which single
# commands have.
DEFAULTS = ("web_url", "seal_keys", "bridge", "bridge_ca")
assert [*OPTIONS, *DEFAULTS] == [field.name for field in fields(Connection)]


def resolve(
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    contexts: Contexts,
    context: str | None = None,
) -> Connection:
    """Combines what all sources say. `flags` has the options of the command line, by the names of
    OPTIONS; `context` is the value of `--context`. Raises ContextError for a context that does not
    exist, and for a file of contexts that cannot be read."""
    given = {name: value for name, value in flags.items() if value}
    variables = {name: text for name in OPTIONS if (text := environment.get(Option.variable(name)))}
    sources: list[Mapping[str, Any]] = [given]
    if context:
        sources.append(contexts.get(context))
    sources.append(variables)
    if not context and (named := environment.get("SPILLWAY_CONTEXT")):
        sources.append(contexts.get(named))
    elif not context and not any("address" in source for source in sources):
        sources.append(contexts.current() or {})
    found: dict[str, Any] = {
        name: next((source[name] for source in sources if source.get(name)), None)
        for name in (*OPTIONS, *DEFAULTS)
    }
    # `token` and `token_file` come from the same source: a weaker source's file must not replace a
    # stronger one's token.
    for source in sources:
        if source.get("token") or source.get("token_file"):
            found |= {"token": source.get("token"), "token_file": source.get("token_file")}
            break
    found["address"] = addresses(found["address"]) or (ADDRESS,)
    return Connection(**found)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds the options of a connection to a command that parses its arguments itself.
    `from_arguments` reads the variables."""
    for name, option in OPTIONS.items():
        flags, action = (["-a"], "append") if name == "address" else ([], "store")
        parser.add_argument(
            *flags,
            Option.flag(name),
            metavar=option.metavar,
            action=action,
            help=f"{option.help} Env var: {Option.variable(name)}.",
        )
    parser.add_argument(
        "--context", metavar="NAME", help="Context to connect with. Env var: SPILLWAY_CONTEXT."
    )


def from_arguments(found: argparse.Namespace) -> Connection:
    """Combines the arguments of `add_arguments` with variables and contexts. Raises
    ContextError."""
    from spillway.client.programs.contexts import Contexts, default_path

    flags = {name: getattr(found, name) for name in OPTIONS}
    return resolve(flags, os.environ, Contexts(default_path(os.environ)), found.context)


def connect(connection: Connection, tracer_provider: TracerProvider | None = None) -> Client:
    """Makes the client of a connection; use it as `async with`. Commands make their clients only
    here. Which payloads are too large is left to the nodes, which know their setting."""
    from spillway.client.client import Client
    from spillway.client.errors import InvalidArgument

    # `resolve` has weighed the variables already, and "" keeps the client from reading them again.
    security = {name: getattr(connection, name) or "" for name in OPTIONS if name != "address"}
    # An option of TLS or authentication must never be dropped silently.
    for name in security.keys() - inspect.signature(Client).parameters:
        raise InvalidArgument(
            Option.flag(name),
            "this version of the client does not support the option; omit it, or upgrade",
        )
    return Client(
        list(connection.address),
        payload_bytes_max=PAYLOAD_BYTES_CEILING,
        tracer_provider=tracer_provider,
        **security,
    )

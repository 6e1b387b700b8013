"""Defines and reads the settings of a node. Flags win over environment variables (SPILLWAY_*),
these over a TOML file, and that over the defaults. One definition gives all four, and also
`spillway serve --help`, `spillway config` and docs/reference/settings.md."""

from __future__ import annotations

import argparse
import ipaddress
import os
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any, get_args, get_type_hints

import msgspec
from spillway.broker.core import features
from spillway.broker.core.directory import NODES_MAX
from spillway.broker.errors import ConfigError
from spillway.cluster.exports import SNAPSHOT_BYTES_PER_SECOND
from spillway.cluster.raft.configuration import VOTERS_MAX
from spillway.contract.files.text import parse_toml, text_of
from spillway.contract.limits import (
    PAYLOAD_BYTES_CEILING,
    PAYLOAD_BYTES_MAX,
    SHARDS_MAX,
)
from spillway.contract.processes import PORT_STEP, PROCESSES_MAX
from spillway.system.listening import is_loopback
from spillway.system.telemetry.endpoint import is_http
from spillway.system.telemetry.logs import FORMATS

# `spillway init` once wrote these into node.toml, so a file may have them. They have no effect.
_RETIRED = ("auto_concurrency", "default_dedup_window_seconds")


class NodeConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Holds all settings of a node. `load` validates them, once."""

    node_id: Annotated[
        str, "unique id of this node within the cluster. It cannot be changed later"
    ] = "n1"
    cluster: Annotated[
        str, "name of the cluster. Nodes with a different cluster name are rejected"
    ] = "spillway"
    listen: Annotated[str, "host:port on which the node listens for clients"] = "127.0.0.1:7070"
    peer_listen: Annotated[str, "host:port on which the node listens for other nodes"] = (
        "127.0.0.1:7071"
    )
    data_dir: Annotated[
        str, "directory for the node's Raft log and state. Each node needs its own directory"
    ] = "spillway-data"
    processes: Annotated[
        int | str,
        f"number of processes, 1 to {PROCESSES_MAX}, or auto for one per core if each gets 512 "
        f"MiB of memory. Each additional process listens {PORT_STEP} ports higher",
    ] = 1
    peers: Annotated[
        list[str],
        "all nodes of the cluster, including this node, as id=peerhost:port/clienthost:port. "
        "Leave it empty for a single-node cluster",
    ] = []
    join: Annotated[
        list[str],
        "peerhost:port of one or more nodes of an existing cluster to join. Use it instead of "
        "peers",
    ] = []
    advertise: Annotated[
        str,
        "peerhost:port/clienthost:port at which other nodes and clients reach this node. If "
        "empty, the node uses its entry in peers, or else its listen addresses",
    ] = ""
    zone: Annotated[
        str, "availability zone of this node. Each shard's replicas are spread across zones"
    ] = ""
    host: Annotated[
        str,
        "name of this node's machine. Set it if one machine runs several nodes, so that they "
        "count as one host",
    ] = ""
    replace_after_seconds: Annotated[
        int,
        "how long a node may be down before its replicas move to other nodes, provided that "
        "enough nodes remain",
    ] = 300
    auto_demote: Annotated[
        bool,
        "move shard leadership away from a node that is much slower than the others, or cannot "
        "reach one of them. Use the same value on all nodes",
    ] = True
    shards: Annotated[
        int,
        "number of Raft groups that store the queues, 1 to 1024, fixed when the cluster is "
        "created. If unset, a node uses its cluster's number, and a new cluster gets the default "
        "times the number of processes",
    ] = 16
    replicas: Annotated[
        int,
        "number of replicas of each shard, at most the number of nodes. It is fixed when the "
        "cluster is created",
    ] = 3
    feature_level_max: Annotated[
        int,
        "keep the cluster at this feature level, so that nodes can still be downgraded. 0 means "
        "no limit",
    ] = 0
    auto_create: Annotated[
        bool, "create a destination automatically when the first message is sent to it"
    ] = True
    events_after_seconds: Annotated[
        int, "how long deliveries must fail before a notification is sent to spillway.events"
    ] = 300
    erase_within_seconds: Annotated[
        int,
        "deadline for removing erased data from this node's files. After erasures, the node "
        "rewrites its stores at most twice in this period",
    ] = 86_400
    payload_bytes_max: Annotated[
        int, f"maximum size of a payload in bytes, up to {PAYLOAD_BYTES_CEILING}"
    ] = PAYLOAD_BYTES_MAX
    admission: Annotated[
        bool,
        "slow down bursts, imports, backlogs and scans, so that they do not delay tenants within "
        "their rate quota",
    ] = True
    commit_interval_ms: Annotated[
        int,
        "minimum time between commits of routed events and HTTP deliveries, up to 120. A higher "
        "value saves CPU time and adds latency. With 0, only a busy process waits between commits",
    ] = 0
    ingress_bytes_max: Annotated[
        int,
        "maximum bytes accepted from producers but not yet committed. At the limit, producers "
        "wait (backpressure)",
    ] = 64 << 20
    disk_free_bytes_min: Annotated[
        int,
        "minimum free disk space. Below it, the node rejects new messages but continues to deliver",
    ] = 256 << 20
    destination_disk_percent: Annotated[
        int,
        "maximum backlog of a destination that has no storage quota (retention.bytes_max), as a "
        "percentage of the free disk space. 0 means no limit",
    ] = 100
    snapshot_bytes_per_second: Annotated[
        int,
        "bandwidth limit for all snapshots that this node sends. With a lower limit, lagging "
        "replicas take longer to catch up",
    ] = SNAPSHOT_BYTES_PER_SECOND
    streams_max: Annotated[
        int, "maximum number of open client streams. Additional streams are rejected"
    ] = 10_000
    tls_cert: Annotated[
        str,
        "PEM file with the certificate chain for the client port, reloaded when it changes. If "
        "empty, clients connect without TLS",
    ] = ""
    tls_key: Annotated[str, "PEM file with the private key of tls_cert"] = ""
    tls_client_ca: Annotated[
        str,
        "PEM file with the CAs that must have signed client certificates (mutual TLS). If empty, "
        "clients need no certificate",
    ] = ""
    peer_tls_cert: Annotated[
        str,
        "PEM file with the certificate that this node shows to other nodes, which must have "
        "node_id as a DNS name. If empty, nodes connect without TLS",
    ] = ""
    peer_tls_key: Annotated[str, "PEM file with the private key of peer_tls_cert"] = ""
    peer_tls_ca: Annotated[
        str,
        "PEM file with the CA that signs every node's peer_tls_cert. This CA must sign no other "
        "certificates",
    ] = ""
    auth: Annotated[str, "how clients are authenticated: none or tokens"] = "none"
    admin_token_file: Annotated[
        str,
        "file with a token that may administer everything, and is valid while the file exists. "
        "Use it to create the first tokens",
    ] = ""
    tokens_file: Annotated[
        str,
        "TOML file that declares additional tokens, each with its scopes and the files that "
        "contain it. All these files are reloaded when they change",
    ] = ""
    jwt_jwks_file: Annotated[
        str,
        "file with a JSON Web Key Set, reloaded when it changes. JWTs signed with its keys are "
        "accepted as tokens",
    ] = ""
    jwt_issuer: Annotated[str, "required iss claim of a JWT"] = ""
    jwt_audience: Annotated[str, "value that a JWT's aud claim must contain"] = ""
    seal_public_key: Annotated[
        str,
        "public key from `spillway secret new-key`, which encrypts the secrets of HTTP "
        "destinations so that only dispatchers and loaders can read them. If empty, secrets are "
        "stored in plaintext",
    ] = ""
    aws_principal: Annotated[
        str,
        "ARN of the dispatchers' IAM role or user, for the trust policies that are shown to "
        "owners of AWS roles. If empty, the policies show a placeholder",
    ] = ""
    allow_insecure: Annotated[
        bool, "allow listening on addresses other than loopback without TLS or authentication"
    ] = False
    connection_streams_max: Annotated[
        int,
        "maximum number of open streams on one client connection. Additional streams are "
        "rejected. 0 means no limit",
    ] = 0
    connection_messages_per_second: Annotated[
        int,
        "rate limit for producing on one client connection. Requests above the limit wait. 0 "
        "means no limit",
    ] = 0
    connection_bytes_in_flight_max: Annotated[
        int,
        "maximum bytes of produce requests in flight on one client connection. Additional "
        "requests wait. 0 means no limit",
    ] = 0
    metrics_listen: Annotated[
        str, "host:port of the Prometheus endpoint /metrics. If empty, the endpoint is disabled"
    ] = ""
    metrics_auth: Annotated[
        str,
        "none or tokens. With tokens, a scrape needs a token and shows only the destinations that "
        "the token may read",
    ] = "none"
    metrics_labelled_processes_max: Annotated[
        int,
        "the most processes that the cluster can have while metrics about destinations keep the "
        "label process. Above it, each node adds them up. 0 means no limit",
    ] = 16
    otlp_endpoint: Annotated[
        str,
        "URL of an OTLP/HTTP collector for metrics and traces, such as http://host:4318. If "
        "empty, nothing is exported",
    ] = ""
    trace_sample_ratio: Annotated[
        float,
        "fraction of untraced messages that start a new trace, 0 to 1. Messages that already have "
        "a trace follow its sampled flag",
    ] = 0.0
    probe_listen: Annotated[
        str,
        "host:port of the plaintext startup, readiness and liveness probes for Kubernetes. If "
        "empty, the probes are disabled",
    ] = ""
    log_level: Annotated[
        str, "debug, info, warning or error. This level does not apply to the audit log"
    ] = "info"
    audit_log_level: Annotated[
        str,
        "info to write the audit log, or off to disable it. In `spillway dev`, the default is off "
        "unless auth or log_level is set",
    ] = "info"
    log_format: Annotated[str, "text, or json for one object per line with trace ids"] = "text"


class Peer(msgspec.Struct, frozen=True):
    """Says who a node of the cluster is, and at which addresses others and clients reach it."""

    node_id: str
    peer_address: str
    client_address: str


@cache
def _fields() -> list[tuple[str, Any, Any, str]]:
    """Returns (name, type, default, doc) of every setting."""
    hints = get_type_hints(NodeConfig, include_extras=True)
    found = []
    for field in msgspec.structs.fields(NodeConfig):
        kind, doc = get_args(hints[field.name])
        default = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
        found.append((field.name, kind, default, doc))
    return found


def parser(
    prog: str = "spillway serve",
    description: str = "Runs a node. Without flags, it starts a single-node cluster on loopback.",
) -> argparse.ArgumentParser:
    """Returns a parser for the flags of `spillway serve`, also for other commands that take
    them."""
    flags = argparse.ArgumentParser(
        prog=prog,
        description=description,
        epilog=(
            "You can also set each flag as an environment variable SPILLWAY_<NAME> or in the TOML "
            "file. Flags override variables, which override the file."
        ),
    )
    flags.add_argument("--config", metavar="FILE", help="a TOML file with any of these settings")
    for name, kind, default, doc in _fields():
        shown = ",".join(default) if isinstance(default, list) else default
        flag = "--" + name.replace("_", "-")
        if kind is bool:
            flags.add_argument(
                flag,
                action=argparse.BooleanOptionalAction,
                default=None,
                help=f"{doc} (default: {shown})",
            )
        else:
            flags.add_argument(
                flag,
                metavar=getattr(kind, "__name__", "int|auto").upper(),
                help=f"{doc} (default: {shown})",
            )
    return flags


def _convert(source: str, name: str, value: Any) -> Any:
    """Returns a setting in its type, from text or TOML. Raises ConfigError, which names the
    source."""
    kinds = {setting: kind for setting, kind, _, _ in _fields()}
    if name not in kinds:
        known = ", ".join(sorted(kinds))
        raise ConfigError(f"{source}: unknown setting {name!r}; valid names: {known}")
    kind = kinds[name]
    if kind == list[str] and isinstance(value, str):
        value = [part.strip() for part in value.split(",") if part.strip()]
    if kind == int | str and isinstance(value, str) and value.isdecimal():
        kind = int
    if kind is bool and isinstance(value, str):
        if value.lower() not in ("true", "false", "1", "0", "yes", "no"):
            raise ConfigError(f"{source}: {name} is {value!r}; it must be true or false")
        value = value.lower() in ("true", "1", "yes")
    try:
        return msgspec.convert(value, kind, strict=not isinstance(value, str))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        # A variable's bytes that are not UTF-8 arrive as surrogates.
        raise ConfigError(f"{source}: {name} is {value!r}: {error}") from None


def load(argv: Sequence[str] = (), env: Mapping[str, str] | None = None) -> NodeConfig:
    """Returns the settings from flags, variables and file. Raises ConfigError, which names the
    setting and its source. On unknown flags and on --help argparse exits by itself."""
    return settings(vars(parser().parse_args(list(argv))), env)


def settings(
    flags: dict[str, Any],
    env: Mapping[str, str] | None = None,
    defaults: Mapping[str, Any] | None = None,
) -> NodeConfig:
    """Returns the settings like `load`, from flags that a `parser` has found. `defaults` replace
    some of those of `serve`."""
    values, sources = given(flags, env)
    return complete({**(defaults or {}), **values}, sources)


def complete(values: dict[str, Any], sources: dict[str, str]) -> NodeConfig:
    """Returns all settings, from those that were `given`. Raises ConfigError."""
    try:
        return validate(NodeConfig(**values))
    except ConfigError as error:
        # Each error of `validate` begins with the name of its setting.
        source = sources.get(str(error).partition(" ")[0])
        raise ConfigError(f"{source}: {error}" if source else str(error)) from None


def given(
    flags: dict[str, Any], env: Mapping[str, str] | None = None
) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the settings that flags, variables and file name, and where each comes from. Raises
    ConfigError."""
    env, flags = os.environ if env is None else env, dict(flags)
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}

    def take(source: str, name: str, value: Any) -> None:
        values[name] = _convert(source, name, value)
        sources[name] = source

    path, path_source = flags.pop("config"), "flag --config"
    if path is None:
        path = env.get("SPILLWAY_CONFIG")
        path_source = "environment variable SPILLWAY_CONFIG"
    if path:
        try:
            table = parse_toml(text_of(Path(path).read_bytes()))
        except OSError as error:
            raise ConfigError(f"{path_source}: {path} cannot be read: {error.strerror}") from None
        except ValueError as error:
            raise ConfigError(f"{path_source}: {path}: {error}") from None
        for name, value in table.items():
            if name not in _RETIRED:
                take(f"file {path}", name, value)

    for name, *_ in _fields():
        if (text := env.get("SPILLWAY_" + name.upper())) is not None:
            take(f"environment variable SPILLWAY_{name.upper()}", name, text)
    for name, value in flags.items():
        if value is not None:
            take(f"flag --{name.replace('_', '-')}", name, value)

    return values, sources


def validate(config: NodeConfig) -> NodeConfig:
    """Returns the same settings, checked. Raises ConfigError; the first word of its text is the
    setting."""
    for name in ("node_id", "cluster"):
        value = getattr(config, name)
        if (
            not value
            or len(value) > 63
            or not all(character.isalnum() or character in "-_." for character in value)
        ):
            raise ConfigError(f"{name} is {value!r}; use 1 to 63 letters, digits, '-', '_' or '.'")

    for name in ("listen", "peer_listen"):
        split_address(name, getattr(config, name))
    if config.probe_listen:
        split_address("probe_listen", config.probe_listen)

    _require(
        config,
        "processes",
        config.processes in ("auto", *range(1, PROCESSES_MAX + 1)),
        f"1 to {PROCESSES_MAX}, or auto",
    )
    _require(config, "shards", 1 <= config.shards <= SHARDS_MAX, f"1 to {SHARDS_MAX}")
    _require(config, "replicas", 1 <= config.replicas <= 7, "1 to 7")
    _require(
        config,
        "feature_level_max",
        config.feature_level_max in (0, *range(features.BASELINE, features.LEVEL_MAX + 1)),
        f"0, or {features.BASELINE} to {features.LEVEL_MAX}",
    )

    _require(
        config,
        "payload_bytes_max",
        1 <= config.payload_bytes_max <= PAYLOAD_BYTES_CEILING,
        f"1 to {PAYLOAD_BYTES_CEILING}",
    )
    _require(config, "ingress_bytes_max", config.ingress_bytes_max >= 1 << 20, "at least 1 MiB")
    _require(config, "commit_interval_ms", 0 <= config.commit_interval_ms <= 120, "from 0 to 120")
    _require(config, "disk_free_bytes_min", config.disk_free_bytes_min >= 0, "at least 0")
    _require(config, "destination_disk_percent", config.destination_disk_percent >= 0, "at least 0")
    _require(
        config,
        "snapshot_bytes_per_second",
        config.snapshot_bytes_per_second >= 1 << 20,
        "at least 1 MiB",
    )
    _require(config, "erase_within_seconds", config.erase_within_seconds >= 1, "at least 1")
    _require(config, "streams_max", config.streams_max >= 1, "at least 1")

    for name in (
        "connection_streams_max",
        "connection_messages_per_second",
        "connection_bytes_in_flight_max",
        "metrics_labelled_processes_max",
    ):
        _require(config, name, getattr(config, name) >= 0, "at least 0")

    if config.metrics_listen:
        split_address("metrics_listen", config.metrics_listen)
    _require(
        config, "metrics_auth", config.metrics_auth in ("none", "tokens"), "'none' or 'tokens'"
    )
    # Scrapes use the clients' `Authenticator`, which checks nothing without `auth`. The metrics
    # would only seem to be protected.
    if config.metrics_auth == "tokens" and config.auth != "tokens":
        raise ConfigError("metrics_auth is 'tokens', but auth is 'none'; set auth = tokens")
    if config.otlp_endpoint and not is_http(config.otlp_endpoint):
        raise ConfigError(
            f"otlp_endpoint is {config.otlp_endpoint!r}; write http://host:port or "
            "https://host:port"
        )
    _require(config, "trace_sample_ratio", 0 <= config.trace_sample_ratio <= 1, "0 to 1")

    if config.seal_public_key:
        from spillway.contract.http.seal_keys import PublicKey

        try:
            PublicKey.parse(config.seal_public_key)
        except ValueError as error:
            raise ConfigError(f"seal_public_key {error}") from None

    _require(config, "log_format", config.log_format in FORMATS, "'text' or 'json'")
    _require(
        config, "audit_log_level", config.audit_log_level in ("info", "off"), "'info' or 'off'"
    )
    _require(
        config,
        "log_level",
        config.log_level in ("debug", "info", "warning", "error"),
        "'debug', 'info', 'warning' or 'error'",
    )

    for address in config.join:
        split_address("join", address)
    if config.join and config.peers:
        raise ConfigError(
            "join and peers are both set; use peers to create a cluster, and join to add a node "
            "to it"
        )
    if config.advertise and config.peers:
        raise ConfigError(
            "advertise and peers are both set; remove advertise, because peers already has this "
            "node's addresses"
        )
    own = own_of(config)
    if config.join or config.advertise:
        for name, address in (("peer_listen", own.peer_address), ("listen", own.client_address)):
            if is_nowhere(address):
                raise ConfigError(
                    f"{'advertise' if config.advertise else name} has {address}, which other "
                    "nodes cannot reach; set advertise to peerhost:port/clienthost:port"
                )

    for name in ("zone", "host"):
        value = getattr(config, name)
        if len(value) > 63 or not all(
            character.isalnum() or character in "-_." for character in value
        ):
            raise ConfigError(f"{name} is {value!r}; use up to 63 letters, digits, '-', '_' or '.'")
    _require(
        config,
        "replace_after_seconds",
        1 <= config.replace_after_seconds <= 30 * 86400,
        f"1 to {30 * 86400}",
    )
    _require(
        config,
        "events_after_seconds",
        1 <= config.events_after_seconds <= 7 * 86400,
        f"1 to {7 * 86400}",
    )
    _validate_security(config)
    members = members_of(config)
    if config.peers and config.node_id not in members:
        raise ConfigError(
            f"peers does not name this node, {config.node_id!r}; it names "
            f"{', '.join(sorted(members))}"
        )
    if len(members) > NODES_MAX:
        raise ConfigError(f"peers names {len(members)} nodes; a cluster can have up to {NODES_MAX}")
    return config


def _require(config: NodeConfig, name: str, is_valid: bool, allowed: str) -> None:
    if not is_valid:
        raise ConfigError(f"{name} is {getattr(config, name)!r}; it must be {allowed}")


def _validate_security(config: NodeConfig) -> None:
    """Raises ConfigError if a setting lacks one that it needs, or if other machines reach a port
    that is not protected."""
    for names in (("tls_cert", "tls_key"), ("peer_tls_cert", "peer_tls_key", "peer_tls_ca")):
        given = [name for name in names if getattr(config, name)]
        if given and len(given) < len(names):
            missing = next(name for name in names if name not in given)
            raise ConfigError(f"{missing} is missing; {' and '.join(names)} must be set together")
    # `security` ignores the CA of a port that has no certificate, so no client would be checked.
    if config.tls_client_ca and not config.tls_cert:
        raise ConfigError("tls_client_ca is set without tls_cert; client certificates need TLS")

    _require(config, "auth", config.auth in ("none", "tokens"), "'none' or 'tokens'")
    for name in ("admin_token_file", "tokens_file"):
        if getattr(config, name) and config.auth != "tokens":
            raise ConfigError(f"{name} is set, but auth is 'none'; set auth = tokens")

    given = [
        name for name in ("jwt_jwks_file", "jwt_issuer", "jwt_audience") if getattr(config, name)
    ]
    if given and len(given) < 3:
        missing = next(
            name for name in ("jwt_jwks_file", "jwt_issuer", "jwt_audience") if name not in given
        )
        raise ConfigError(
            f"{missing} is missing; jwt_jwks_file, jwt_issuer and jwt_audience must be set together"
        )
    if given and config.auth != "tokens":
        raise ConfigError("jwt_jwks_file is set, but auth is 'none'; set auth = tokens")

    if config.peer_tls_cert and not config.node_id.isascii():
        raise ConfigError(
            f"node_id is {config.node_id!r}; a certificate can only name it if it is ASCII"
        )

    if config.allow_insecure:
        return
    host, _ = split_address("listen", config.listen)
    if not is_loopback(host):
        if not config.tls_cert:
            raise ConfigError(
                f"listen is {config.listen}, which other machines can reach, without TLS: set "
                "tls_cert and tls_key, listen on loopback, or set allow_insecure"
            )
        if config.auth == "none" and not config.tls_client_ca:
            raise ConfigError(
                f"listen is {config.listen}, which other machines can reach, without "
                "authentication: set auth = tokens, or tls_client_ca, or set allow_insecure"
            )

    host, _ = split_address("peer_listen", config.peer_listen)
    if not is_loopback(host) and not config.peer_tls_cert:
        raise ConfigError(
            f"peer_listen is {config.peer_listen}, which other machines can reach, without TLS: "
            "set peer_tls_cert, peer_tls_key and peer_tls_ca, listen on loopback, or set "
            "allow_insecure"
        )


def check_ports(config: NodeConfig, processes: int) -> None:
    """Raises ConfigError if the ports of the processes are out of range, or clash with other
    settings."""
    used = {
        split_address(name, address): name
        for name in ("metrics_listen", "probe_listen")
        if (address := getattr(config, name))
    }
    for name in ("listen", "peer_listen"):
        host, first = split_address(name, getattr(config, name))
        ports = range(first, first + PORT_STEP * processes, PORT_STEP)
        if not first or ports[-1] > 65535:
            raise ConfigError(
                f"{name} has port {first}; with {processes} processes, {PORT_STEP} ports apart, "
                f"it must be 1 to {65535 - ports[-1] + first}"
            )
        for number, port in enumerate(ports):
            if (other := used.setdefault((host, port), name)) != name:
                raise ConfigError(
                    f"{name} needs port {port} for process {number}, and so does {other}; change "
                    "one of them"
                )


def local_address(address: str) -> str:
    """Returns where this machine reaches something that listens at an address."""
    host, _, port = address.rpartition(":")
    return {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host) + ":" + port  # noqa: S104


def own_of(config: NodeConfig) -> Peer:
    """Returns this node at the addresses that `advertise` has, or else where it listens. Raises
    ConfigError."""
    if not config.advertise:
        return Peer(config.node_id, config.peer_listen, config.listen)
    peer, slash, client = config.advertise.partition("/")
    if not slash:
        raise ConfigError(
            f"advertise has {config.advertise!r}; write peerhost:port/clienthost:port"
        )
    split_address("advertise", peer)
    split_address("advertise", client)
    return Peer(config.node_id, peer, client)


def members_of(config: NodeConfig) -> dict[str, Peer]:
    """Returns the nodes that the cluster is founded with, by id; for a node that joins, only
    itself. Raises ConfigError for a malformed entry or a repeated id."""
    members: dict[str, Peer] = {}
    for entry in config.peers:
        node_id, equals, addresses = entry.partition("=")
        peer, slash, client = addresses.partition("/")
        if not (node_id and equals and slash):
            raise ConfigError(f"peers has {entry!r}; write id=peerhost:port/clienthost:port")
        split_address("peers", peer)
        split_address("peers", client)
        if node_id in members:
            raise ConfigError(f"peers names node {node_id!r} twice")
        members[node_id] = Peer(node_id, peer, client)
    return members or {config.node_id: own_of(config)}


def meta_founders(config: NodeConfig) -> list[str]:
    """Returns the ids of the nodes with which this node founds the meta group. The list is empty if
    this node is no founder, because it joins or is not among the first VOTERS_MAX nodes. The
    group's leader then adds it later."""
    founders = sorted(members_of(config))[:VOTERS_MAX]
    return founders if config.node_id in founders and not config.join else []


def split_address(name: str, address: str) -> tuple[str, int]:
    """Returns host and port of `host:port` or `[v6]:port`. Raises ConfigError, which names the
    setting."""
    host, colon, port = address.rpartition(":")
    if (
        not colon
        or not host
        or not (port.isascii() and port.isdigit())
        or len(port) > 5
        or int(port) > 65535
    ):
        raise ConfigError(f"{name} has {address!r}; write host:port")
    return host.strip("[]"), int(port)


def is_nowhere(address: str) -> bool:
    """Returns whether an address is good only for listening: nobody can connect to port 0, or to a
    host like 0.0.0.0.

    The cluster checks the addresses of members with this, too, because peers and clients dial what
    the directory stores.
    """
    host, port = split_address("address", address)
    try:
        return port == 0 or ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False

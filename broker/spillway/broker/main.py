"""`spillway serve`, `dev`, `config` and `restore`: entry points of the broker."""

from __future__ import annotations

import logging
import sys
import tempfile
from argparse import ArgumentParser
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec
from spillway.broker.companions import CompanionFlags, Companions, add_arguments, plan
from spillway.broker.config import NodeConfig, complete, given, load, parser, settings
from spillway.broker.core.access import Link
from spillway.broker.cpu_count import processes_of
from spillway.broker.errors import BrokerError
from spillway.broker.exit_codes import EXIT_CONFIG, EXIT_DATA
from spillway.broker.file_descriptors import allow_files
from spillway.broker.library_logs import ask_for_reasons, is_worth_logging, sort_out
from spillway.broker.native import LIBRARY
from spillway.broker.restore import check, restore_into
from spillway.broker.runtime.cpu.garbage import tune_collector
from spillway.cluster.errors import ClusterError
from spillway.contract.text import arguments
from spillway.system.allocator import reuse_large_blocks
from spillway.system.backup import BackupInvalid, read_manifest
from spillway.system.program import program
from spillway.system.stores import locate
from spillway.system.telemetry import logs

log = logging.getLogger(__name__)
DEV_SHARDS = 4  # enough to see that there are several
DEV = (
    "Runs a node, a dispatcher and the console for local development. The data is deleted on exit "
    "unless you set --data-dir. Takes the same settings as serve."
)


def serve(argv: list[str]) -> int:
    """Runs a node until SIGTERM or SIGINT. Returns the exit code."""
    flags = vars(parser().parse_args(argv))
    try:
        values, sources = given(flags)
        config = complete(values, sources)
    except BrokerError as error:
        print(f"spillway serve: {error}", file=sys.stderr)
        return EXIT_CONFIG
    return _run(config, shards_named="shards" in values)


def serve_with_companions(argv: list[str]) -> int:
    """Works like `serve`, with a dispatcher and the console beside the node."""
    return _with_companions(
        dev_parser("make run", "Runs a node, a dispatcher and the console."), argv, {}
    )


def dev_parser(prog: str = "spillway dev", description: str = DEV) -> ArgumentParser:
    """Returns the parser of `spillway dev`: the settings of a node, and flags for what runs beside
    it."""
    flags = parser(prog, description)
    add_arguments(flags)
    return flags


def dev(argv: list[str]) -> int:
    """Runs a node, a dispatcher and the console for trying things out. Returns the exit code.

    The node works like that of `serve`, but with few shards and a quiet log. Its data is in a
    temporary directory, which is deleted at the end, unless `--data-dir` names another one.
    """
    flags = dev_parser()
    with tempfile.TemporaryDirectory(prefix="spillway-dev-") as directory:
        return _with_companions(
            flags,
            argv,
            {"data_dir": directory, "shards": DEV_SHARDS, "replicas": 1, "log_level": "warning"},
        )


def _with_companions(flags: ArgumentParser, argv: list[str], defaults: dict[str, Any]) -> int:
    parsed = vars(flags.parse_args(argv))
    companion_flags = CompanionFlags(**{name: parsed.pop(name) for name in CompanionFlags._fields})
    try:
        values, sources = given(parsed)
        if "log_level" in defaults and not values.keys() & {"log_level", "auth"}:
            # `dev` stays quiet, and without tokens every line of the audit log would say
            # "anonymous".
            defaults = defaults | {"audit_log_level": "off"}
        config = complete(defaults | values, sources)
        companion_plan = plan(config, companion_flags)
    except BrokerError as error:
        print(f"{flags.prog}: {error}", file=sys.stderr)
        return EXIT_CONFIG
    if config.data_dir == defaults.get("data_dir"):
        with suppress(OSError):
            print(
                f"{flags.prog}: the data is deleted on exit; to keep it, set --data-dir",
                file=sys.stderr,
            )

    companions = Companions(companion_plan)
    try:
        code = _run(config, shards_named="shards" in defaults | values, companions=companions)
    finally:
        companions.stop()
    return code or companions.code


def _run(config: NodeConfig, shards_named: bool, companions: Companions | None = None) -> int:
    """Runs a node until SIGTERM or SIGINT. Returns the exit code."""
    has_tls = bool(config.tls_cert or config.peer_tls_cert)
    if has_tls:
        ask_for_reasons()
    # This import loads gRPC, which reads its log level then. So it must follow `ask_for_reasons`.
    from spillway.broker import lifecycle

    def begin(process: int | None) -> None:
        """Sets up logging in a process, with its number if the node has several."""
        if has_tls:
            # After `ask_for_reasons`, gRPC writes a line for each refused connection. The thread
            # that filters them does not survive a fork, so each process starts its own.
            sort_out()
        # `logs.configure` changes nothing while the earlier handler is there.
        logging.getLogger().handlers.clear()
        logs.configure(config.log_level, config.log_format, config.node_id, process=process)

    logs.configure(config.log_level, config.log_format, config.node_id)
    logging.getLogger("spillway.audit").setLevel(
        logging.INFO if config.audit_log_level == "info" else logging.CRITICAL
    )
    if config.audit_log_level == "off" and config.auth == "tokens":
        log.warning("the audit log is off; set audit_log_level to info to record who changes what")
    logging.getLogger("grpc._cython.cygrpc").addFilter(is_worth_logging)
    log.info("this node runs %s", LIBRARY.state)
    # The ports derive their limits on connections from the limit of open files, so it is raised
    # before they are made.
    allow_files()
    # Otherwise malloc takes fresh pages for each copy of a large message, which costs more than the
    # copying.
    reuse_large_blocks()
    tune_collector()
    if (processes := processes_of(config)) > 1:
        return lifecycle.run_supervised(config, shards_named, processes, begin, companions)
    begin(None)
    return lifecycle.run_alone(config, shards_named, companions)


def show_config(argv: list[str]) -> int:
    """Prints the settings that `serve` would use with the same arguments, as JSON. Returns the exit
    code."""
    try:
        config = load(argv)
    except BrokerError as error:
        print(f"spillway config: {error}", file=sys.stderr)
        return EXIT_CONFIG
    print(msgspec.json.format(msgspec.json.encode(config), indent=2).decode())
    return 0


def restore_parser() -> ArgumentParser:
    """Returns the parser of `spillway restore`."""
    flags = parser(
        "spillway restore",
        "Creates the data directory of a new cluster's first node from a backup. Takes the same "
        "settings as serve; cluster, shards and replicas default to those of the backup, and "
        "shards cannot differ.",
    )
    flags.add_argument(
        "backup", metavar="BACKUP", help="the directory or URL that `spillway backup` wrote to"
    )
    flags.add_argument(
        "--keep-links",
        action="store_true",
        help="keep and list the backup's portal links, even if you have revoked some since",
    )
    return flags


def restore(argv: list[str]) -> int:
    """Makes the data directory of a new cluster's first node from a backup. Returns the exit
    code."""
    parsed = vars(restore_parser().parse_args(argv))
    links: list[Link] | None = [] if parsed.pop("keep_links") else None
    try:
        backup = locate(parsed.pop("backup"))
    except ValueError as error:
        print(f"spillway restore: {error}", file=sys.stderr)
        return EXIT_CONFIG

    try:
        manifest = read_manifest(backup)
        config = settings(
            parsed,
            defaults={
                "cluster": manifest.cluster,
                "shards": manifest.shards,
                "replicas": manifest.replicas,
            },
        )
        # `restore_into` does not compare the numbers of shards. With another one, queues would hash
        # to shards that do not have them.
        check(config, manifest)
        path = restore_into(config, backup, manifest, links)
    except (BrokerError, BackupInvalid, ClusterError) as error:
        print(f"spillway restore: {error}", file=sys.stderr)
        return EXIT_DATA if isinstance(error, ClusterError) else EXIT_CONFIG

    cluster_flags = arguments(
        cluster=config.cluster, shards=str(config.shards), replicas=str(config.replicas)
    )
    begun = manifest.begun.isoformat(" ", "seconds")
    node_flags = arguments(data_dir=str(path), node_id=config.node_id)
    print(
        f"restored: node {config.node_id} of cluster {config.cluster!r} in {path}\n  from:   "
        f"cluster {manifest.cluster!r} as of {begun} or later, {manifest.rows:,} rows\n  start:  "
        f"{program()} serve {node_flags} {cluster_flags}\n  others: {program()} serve "
        f"{arguments(join=config.peer_listen)} {cluster_flags}     (each with its own id and an "
        "empty directory)\n  The cluster that was backed up must not run under this name any "
        "more.\n  All destinations are paused, and stored tokens and write keys wait, because the "
        "backup lacks later erasures and revocations.\n  Repeat those, and the suppressions and "
        f"other changes made since then, and run:\n    {program()} cluster resume     (--archive "
        "STORE repeats the erasures that an archive lists)\n  With --auth tokens, start the node "
        "with --admin-token-file, and use that token for these commands."
    )
    _print_links(links)
    return 0


def _print_links(links: list[Link] | None) -> None:
    if links is None:
        print("  All portal links have ended.")
        return
    print("  Portal links that were revoked since then work again.")
    for link in links:
        until = datetime.fromtimestamp(link.expires_ms // 1000, UTC)
        if until > datetime.now(UTC):
            # `spillway hub restore` finds these lines by their beginning.
            print(f"  link:   {link.token_id} of tenant {link.tenant!r}, until {until}")


if __name__ == "__main__":
    sys.exit(serve(sys.argv[1:]))

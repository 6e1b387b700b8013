"""Prints the greeting of a node that has started, with commands that fit its settings and can be
pasted."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from spillway.broker.companions import HELLO, Plan
from spillway.broker.config import NodeConfig, local_address, split_address
from spillway.broker.systemd import is_service
from spillway.contract.text import arguments
from spillway.system.program import program


def greet(config: NodeConfig, processes: int, companions: Plan | None, hints: bool = True) -> None:
    """Prints where the node serves, and commands to try. The node goes on even if standard output
    is closed. `companions` says what `spillway dev` runs beside it. Without `hints`, it suggests
    no commands."""
    several = f" with {processes} processes" if processes > 1 else ""
    head = (
        f"spillway: node {config.node_id} of cluster {config.cluster!r} serves "
        f"{config.listen}{several}, data in {config.data_dir}"
    )
    try:
        print(
            head,
            *(
                f"  {word + ':' if word else '':<9} {text}"
                for word, text in (_hints(config, companions) if hints else ())
            ),
            sep="\n",
            flush=True,
        )
    except OSError:
        # Otherwise Python would fail at its exit, when it flushes what is left in the buffer.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _hints(config: NodeConfig, companions: Plan | None) -> list[tuple[str, str]]:
    """Returns the lines below the first, each as a label and a text."""
    flags = admin_flags = _connection_flags(config)
    if config.auth == "tokens":
        token_file = (
            str(Path(config.admin_token_file).absolute())
            if config.admin_token_file
            else "TOKEN_FILE"
        )
        admin_flags += f" {arguments(token_file=token_file)}"
    web = local_address(companions.web) if companions is not None and companions.web else ""
    status = ("status", f"{program()} status{admin_flags}")
    if is_service() and companions is None:
        return [status, ("check", f"{program()} check{admin_flags}")]
    console = [("console", f"http://{web}")] if web else []
    return [
        *console,
        *_first_event(config, companions, web, flags, admin_flags),
        status,
        ("stop", "Ctrl-C"),
    ]


def _first_event(
    config: NodeConfig, companions: Plan | None, web: str, flags: str, admin_flags: str
) -> list[tuple[str, str]]:
    """Returns the commands that send an event and receive it, in the order to run them in."""
    name, header = program(), ""
    hints = (
        [] if config.auto_create else [("create", f"{name} destination apply {HELLO}{admin_flags}")]
    )
    if config.auth == "tokens":  # The admin token may neither produce nor lease.
        hints.append(
            (
                "token",
                f"{name} token create {HELLO} --produce {HELLO} --lease {HELLO} --expires "
                f"1h{admin_flags} > {HELLO}.token",
            )
        )
        flags += f" --token-file {HELLO}.token"
        header = f' -H "Authorization: Bearer $(cat {HELLO}.token)"'

    send = (
        (
            "send",
            f"curl 'http://{web}/v1/send/{HELLO}?tenant=acme&key=user-1'{header} -d 'first event'",
        )
        if web
        else (
            "produce",
            f"{name} produce {HELLO} --tenant acme --key user-1{flags} <<< 'first event'",
        )
    )
    if companions is None or not companions.dispatches:
        hints += [send, ("consume", f"{name} consume {HELLO} --count 1{flags}")]
        # With tokens or sealed secrets, a dispatcher needs files that the node does not know.
        if config.auth == "none" and not config.seal_public_key:
            hints.append(
                ("deliver", f"{name} dispatch{flags}     (POSTs to destinations that have a URL)")
            )
    elif companions.url:
        hints += [
            (
                "webhook",
                f"{HELLO!r} is delivered to your --url, which may be a loopback or private address",
            ),
            send,
        ]
    else:
        hints += [
            (
                "webhook",
                f"{name} destination apply {HELLO} --url http://127.0.0.1:8080/events "
                f"--allow-private{admin_flags}",
            ),
            (
                "",
                "(to prevent SSRF, loopback and private addresses are blocked without "
                "--allow-private)",
            ),
            send,
        ]
    return hints


def _connection_flags(config: NodeConfig) -> str:
    """Returns the flags with which a command on this machine reaches the node. Files that the node
    cannot know are in capitals."""
    address = local_address(config.listen)
    options = {} if address == "127.0.0.1:7070" else {"address": address}
    if config.tls_cert:
        # A node without TLS starts faster without the library.
        from spillway.broker.certificates import find_ca, names_of

        options["tls_ca"] = str(find_ca(config.tls_cert) or "CA_FILE")
        names = names_of(config.tls_cert)
        if names and split_address("listen", address)[0] not in names:
            options["tls_server_name"] = names[0].replace("*", "node")
    if config.tls_client_ca:
        options |= {"tls_cert": "CLIENT_CERT_FILE", "tls_key": "CLIENT_KEY_FILE"}
    return f" {arguments(**options)}" if options else ""

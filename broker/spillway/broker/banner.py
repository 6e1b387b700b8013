"""Tells a person how to talk to a node that has started."""
from __future__ import annotations

import os
import sys

from spillway.broker.companions import HELLO, Plan
from spillway.broker.config import NodeConfig, local_address
from spillway.contract.text import arguments
from spillway.system.program import program


def greet(config: NodeConfig, processes: int, beside: Plan | None) -> None:
    """Prints where the node serves, and commands to try. The node goes on if nobody reads that."""
    several = f" with {processes} processes" if processes > 1 else ""
    head = f"spillway: node {config.node_id} of cluster {config.cluster!r} serves {config.listen}{several}, data in {config.data_dir}"
    try:
        print(head, *(f"  {word + ':' if word else '':<9} {text}" for word, text in _hints(config, beside)), sep="\n", flush=True)
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or Python fails at its exit, with what is left in the buffer


def _hints(config: NodeConfig, beside: Plan | None) -> list[tuple[str, str]]:
    name, address = program(), local_address(config.listen)
    flag = "" if address == "127.0.0.1:7070" else f" {arguments(address=address)}"
    web = local_address(beside.web) if beside is not None and beside.web else ""
    hints = [("console", f"http://{web}")] if web else []
    send = (("send", f"curl 'http://{web}/v1/send/{HELLO}?tenant=acme&key=user-1' -d 'first event'") if web else
            ("produce", f"{name} produce {HELLO} --tenant acme --key user-1{flag} <<< 'first event'"))
    if beside is None or not beside.dispatches:
        hints += [send, ("consume", f"{name} consume {HELLO} --count 1{flag}"),
                  ("deliver", f"{name} dispatch{flag}     (POSTs to destinations that have a URL)")]
    elif beside.url:
        hints += [("webhook", f"{HELLO!r} goes to your --url; for this destination, loopback and private addresses are allowed"), send]
    else:
        hints += [("webhook", f"{name} destination apply {HELLO} --url http://127.0.0.1:8080/events --allow-private{flag}"),
                  ("", "(without --allow-private, loopback and private addresses are not called: that guards against SSRF)"), send]
    return [*hints, ("status", f"{name} status{flag}"), ("stop", "Ctrl-C")]

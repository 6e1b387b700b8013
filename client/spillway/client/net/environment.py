"""Completes a client's options from the variables `SPILLWAY_<NAME>`, which the command line reads
too.

The variables describe one cluster. A client that is given the address of another reads none of
them, because it would hand that cluster a token that is not meant for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import EllipsisType

from spillway.client.errors import InvalidArgument, texts
from spillway.client.net.addresses import PORT, addresses
from spillway.client.net.security import Security

_ADDRESS = "SPILLWAY_ADDRESS"


def seeds_and_security(
    given: str | Sequence[str] | EllipsisType,
    options: Mapping[str, str | None],
    environment: Mapping[str, str],
) -> tuple[list[str], Security]:
    """Returns the addresses to begin with, and how to connect to them. `options` are those of
    `Security`, with None for each that the program has left out. Raises InvalidArgument."""
    named = addresses(environment.get(_ADDRESS))
    seeds = (named or (f"127.0.0.1:{PORT}",)) if given is ... else _checked(given)

    missing = {name for name, value in options.items() if value is None}
    if given is not ... and not set(seeds) <= set(named):
        missing.clear()
    elif not missing >= {"token", "token_file"}:  # Either of them replaces both variables.
        missing -= {"token", "token_file"}
    read = {name: text for name in missing if (text := environment.get(_variable(name)))}

    chosen = {name: value for name, value in options.items() if value is not None} | read
    try:
        return list(seeds), Security(**chosen)
    except InvalidArgument as error:
        if error.field not in read:
            raise
        raise InvalidArgument(
            error.field, f"{error.description} (it comes from {_variable(error.field)})"
        ) from None


def _checked(given: str | Sequence[str]) -> tuple[str, ...]:
    seeds = tuple(",".join(texts("addresses", given)).replace(",", " ").split())
    if not seeds or any(":" not in one or one.startswith(("http://", "https://")) for one in seeds):
        raise InvalidArgument("addresses", f"{given!r} is not host:port, or a list of them")
    return seeds


def _variable(name: str) -> str:
    return f"SPILLWAY_{name.upper()}"

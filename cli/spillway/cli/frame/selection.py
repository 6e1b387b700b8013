"""Defines the options `--key`, `--whole-tenant` and `--whole-destination`, which state what a
command such as `purge` applies to.

An omitted argument must not select more. Otherwise `purge crm acme $ID` would purge the whole
tenant if `$ID` is unset.
"""

from __future__ import annotations

from typing import Annotated

import typer

KeyOption = Annotated[
    str | None,
    typer.Option(
        "--key",
        metavar="ID",
        help="Select only this ordering key. In scripts, write --key=ID instead of KEY.",
    ),
]
WholeTenant = Annotated[
    bool,
    typer.Option(
        "--whole-tenant", help="Select all ordering keys of TENANT. Fails if TENANT is missing."
    ),
]
WholeDestination = Annotated[
    bool, typer.Option("--whole-destination", help="Select all tenants of the destination.")
]
Held = Annotated[
    bool, typer.Option("--held", help="Select only messages that a tracking plan holds.")
]


def selected_key(
    tenant: str | None,
    key: str | None,
    key_option: str | None,
    whole_tenant: bool,
    whole_destination: bool,
    *,
    required: bool,
) -> str | None:
    """Returns the key that is selected, or None for all. Raises BadParameter if the arguments
    and options disagree, or if a selection is `required` and only a missing argument makes it."""
    given = [
        name
        for name, is_given in (
            ("KEY", key is not None),
            ("--key", key_option is not None),
            ("--whole-tenant", whole_tenant),
            ("--whole-destination", whole_destination),
        )
        if is_given
    ]
    if len(given) > 1:
        raise typer.BadParameter(f"cannot be combined with {given[0]}", param_hint=given[1])
    # --whole-destination allows no tenant, and each of the others needs one.
    if given and whole_destination == (tenant is not None):
        raise typer.BadParameter(
            "cannot be combined with TENANT"
            if whole_destination
            else "needs TENANT; is an environment variable not set?",
            param_hint=given[0],
        )
    if required and not given:
        if tenant is None:
            raise typer.BadParameter(
                "is missing; name a tenant, or select all tenants with --whole-destination",
                param_hint="TENANT",
            )
        raise typer.BadParameter(
            f"is missing, but the command would apply to the whole tenant {tenant!r}; add it, or "
            "select less",
            param_hint="--whole-tenant",
        )
    return key if key_option is None else key_option

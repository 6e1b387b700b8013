"""Defines `spillway secret rotate`, `new-key` and `reseal`.

`rotate` has the cluster make a new secret for signing webhooks. The other two concern sealing,
which encrypts stored secrets with a public key. `new-key` makes a key pair on this machine, and
`reseal` encrypts the stored secrets with the key that the nodes now have.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from spillway.cli.frame.running import admin_of, command, connect
from spillway.cli.frame.selection import selected_key
from spillway.cli.frame.signals import interruptible
from spillway.cli.options.shared import (
    CONNECTION_OPTIONS,
    Connection,
    DestinationName,
    DryRun,
    Format,
    Output,
    seconds,
)
from spillway.cli.output.formatting import subject, when
from spillway.cli.output.json_values import plain
from spillway.cli.output.printing import print_json, remark, say

if TYPE_CHECKING:
    from spillway.contract.http.seal_keys import PrivateKeys

app = typer.Typer(
    no_args_is_help=True, help="Rotates signing secrets, and encrypts secrets at rest."
)
KeyFile = Annotated[
    Path,
    typer.Argument(
        help="The private key file, which dispatchers read with --seal-keys.", metavar="FILE"
    ),
]


@command(
    app,
    examples=(
        "spillway secret rotate billing --whole-destination",
        "spillway secret rotate hooks acme --overlap 7d",
        "spillway secret rotate hooks acme --overlap 0",
    ),
)
async def rotate(
    destination: DestinationName,
    tenant: Annotated[
        str | None,
        typer.Argument(help="The tenant whose secret is rotated.", metavar="TENANT"),
    ] = None,
    whole_destination: Annotated[
        bool,
        typer.Option(
            "--whole-destination",
            help=("Rotate the destination's own secret, which its tenants share."),
        ),
    ] = False,
    overlap: Annotated[
        float | None,
        typer.Option(
            parser=seconds,
            metavar="DURATION",
            show_default="24h",
            help=(
                "How long requests are also signed with the old secrets; 0 retires them at once."
            ),
        ),
    ] = None,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> None:
    """Creates a new signing secret and prints it.

    During the overlap, requests are signed with both the old and the new secrets. The old secrets
    then expire automatically.

    Only the secret goes to standard output. If the nodes seal secrets, it cannot be shown again."""
    selected_key(tenant, None, None, False, whole_destination, required=tenant is None)

    async with admin_of(connection) as admin:
        rotation = await admin.rotate_signing_secret(destination, tenant, overlap=overlap)
        if output is Output.JSON:
            print_json({"destination": destination, "tenant": tenant, **plain(rotation)})
        else:
            whose = f"requests of {subject(destination, tenant)}"
            remark(
                f"{whose} are now signed with this secret only:"
                if rotation.overlap_end_time is None
                else (
                    f"{whose} are now signed with this secret, and until "
                    f"{when(rotation.overlap_end_time)} also with the previous secrets:"
                )
            )
            say(rotation.signing_secret)


@command(app, "new-key", examples=("spillway secret new-key seal-keys.pem",))
def new_key(file: KeyFile, output: Format = Output.TABLE) -> None:
    """Creates a seal key, which encrypts secrets at rest.

    Adds the private key to FILE, creating the file if necessary, and prints only the public key to
    standard output. The command does not contact the cluster.

    Give the file to the dispatchers first. Then give the public key to the nodes, as
    --seal-public-key."""
    from spillway.contract.http import seal_keys

    if file.exists() and (not file.is_file() or file.stat().st_size):
        _keys(file)  # so that a mistyped name spoils no other file
    private, public = seal_keys.new_key()
    try:
        with open(file, "a+b", opener=lambda path, flags: os.open(path, flags, 0o600)) as out:
            out.seek(0)
            before = out.read()
            if b"\0" in before:
                raise typer.BadParameter(f"{file} is UTF-16; save it as UTF-8", param_hint="FILE")
            out.write(b"\n" * bool(before) + private.encode())
            out.flush()
            os.fsync(out.fileno())
    except OSError as error:
        raise typer.BadParameter(
            f"{file} cannot be written: {error.strerror}", param_hint="FILE"
        ) from None
    if output is Output.JSON:
        print_json({"key_id": public.id, "public_key": public.text})
    else:
        remark(
            f"added key {public.id} to {file}; back up this file, because sealed secrets cannot "
            "be decrypted without it. Give the nodes this public key:"
        )
        say(public.text)


@command(
    app,
    examples=(
        "spillway secret reseal seal-keys.pem --dry-run",
        "spillway secret reseal seal-keys.pem",
    ),
)
async def reseal(
    file: KeyFile,
    dry_run: DryRun = False,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> int:
    """Re-encrypts all stored secrets with the nodes' seal key.

    Also encrypts secrets that are still in plaintext, and reports which old keys you can remove
    from FILE. Secrets are decrypted on this machine, never on the nodes.

    The command is safe to run while settings are being changed. If it is interrupted, run it again.
    Exits with code 1 if some secrets could not be resealed."""
    from spillway.cli.commands.secret.resealing import reseal_all

    with interruptible():  # it may be a pipe
        keys = _keys(file)
    async with connect(connection) as client:
        return await reseal_all(client, keys, dry_run, output)


def _keys(file: Path) -> PrivateKeys:
    from spillway.contract.http import seal_keys

    try:
        return seal_keys.PrivateKeys(file)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="FILE") from None

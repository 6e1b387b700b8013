"""Says what became of a message: find."""
from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any

import typer
from spillway.cli.frame.running import run_admin
from spillway.cli.options.shared import HERE, Connection, DestinationName, Format, KeyName, Output, TenantName, command
from spillway.cli.output.formatting import told_failure
from spillway.cli.output.json_values import plain
from spillway.cli.output.printing import print_json, say
from spillway.client.programs.exit_codes import EXIT_UNAVAILABLE
from spillway.contract.program import as_called

if TYPE_CHECKING:
    from spillway.client import Admin, Receipt

app = typer.Typer()


def receipt_of(text: str | Receipt) -> Receipt:
    """Parses a receipt: SHARD/SEQUENCE, or what `produce -o jsonl` or Python print. Raises BadParameter."""
    from spillway.client import Receipt

    if isinstance(text, Receipt):
        return text
    number = r"(\d{1,20})"
    found = re.fullmatch(f"{number}/{number}", text.strip(), re.ASCII) or re.search(
        rf"\bshard\W+{number}\W+sequence\W+{number}\b", text, re.ASCII)
    if found is None:
        raise typer.BadParameter(f"{text!r} is not SHARD/SEQUENCE, such as 17/123456789")
    return Receipt(int(found[1]), int(found[2]), re.search(r"\bduplicate\W+true\b", text, re.IGNORECASE) is not None)


@command(app, examples=("spillway find billing acme user-1 --receipt 17/123456789",
                        "spillway find billing --receipt 17/123456789 -o json"))
def find(
    destination: DestinationName,
    tenant: TenantName = None,
    key: KeyName = None,
    receipt: Annotated[Any, typer.Option(parser=receipt_of, metavar="SHARD/SEQUENCE", help=(
        "Receipt that the producer got, also as `produce -o json` prints it."))] = ...,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Finds a message that is missing, by its receipt. Says where it waits and why, who has leased it, or how it ended.

    DESTINATION may be the source of a route. TENANT and KEY make the search faster.

    Exit code 4 if the cluster cannot tell now."""

    async def show(admin: Admin) -> int:
        from spillway.client import MessageFate

        found = await admin.find_message(destination, receipt, tenant, key)
        if output is Output.JSON:
            print_json(plain(found))
        else:
            say(found.sentence)
            if found.remedy:
                say(f"  do:  {as_called(found.remedy)}")
            if found.explanation is not None and found.explanation.last_failure is not None:
                say(f"last failure: {told_failure(found.explanation.last_failure)}")
        return EXIT_UNAVAILABLE if found.fate in (MessageFate.NO_QUORUM, MessageFate.NOT_FOUND_IN_TIME) else 0

    run_admin(connection, show)

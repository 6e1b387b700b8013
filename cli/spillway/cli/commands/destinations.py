"""Defines `spillway destination`: list, show, delete, stats, test, apply and recipes.

`apply` has three forms. With options, it reads the destination, changes the given fields and writes
it back, which this module does. `destinations_apply` handles a file, and `catalog.applying` a
recipe. `test` sends one event, and polls until a dispatcher has reported the receiver's response.

As in all command modules, `@command` passes an open client to a function that takes `admin`. One
that checks its arguments before it connects takes `connection` instead. The client is imported
inside functions, because loading gRPC would slow down `--help`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from spillway.cli.commands.catalog import showing
from spillway.cli.commands.destinations_apply import already_exists, apply_file, change_lines
from spillway.cli.commands.dry_run import Validator
from spillway.cli.frame.running import admin_of, command, confirm_or_exit
from spillway.cli.input.named_values import field_texts, named_values
from spillway.cli.options.policy_fields import FIELD_OPTIONS, FieldValues, policy_options
from spillway.cli.options.shared import (
    CONNECTION_OPTIONS,
    Connection,
    DestinationName,
    DryRun,
    FieldFiles,
    Fields,
    Format,
    MoveCredentials,
    Output,
    Remove,
    Yes,
    seconds,
)
from spillway.cli.output.json_values import masked, plain
from spillway.cli.output.printing import (
    JsonList,
    emit,
    print_done,
    print_json,
    print_one,
    remark,
    say,
)
from spillway.cli.output.tables import print_table
from spillway.client.programs.exit_codes import EXIT_FAILED, EXIT_UNAVAILABLE
from spillway.contract.http.fields import FIELDS, URL, hidden

if TYPE_CHECKING:
    from spillway.client import Admin, Attempt, Destination, Explanation, HttpTarget
    from spillway.client.files.recipes import Recipe

app = typer.Typer(no_args_is_help=True, help="Creates, shows, changes and deletes destinations.")
TABLE_ROWS = 100  # more is hard to read
POLL_SECONDS = 0.2
TEST_WAIT_SECONDS = 15.0  # the default of `test --wait`
# After a message has left the queue, its dispatcher may take this long to report the attempt.
REPORT_SECONDS = 3.0


@command(
    app,
    "list",
    aliases=("ls",),
    examples=("spillway destination list", "spillway destination list -o json"),
)
async def list_all(
    admin: Admin,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            "-n",
            min=0,
            show_default="100 in a table, else 0",
            help=("List at most this many; 0 lists all."),
        ),
    ] = None,
    output: Format = Output.TABLE,
) -> None:
    """Lists destinations by name. For their traffic and backlog, use `spillway top`."""
    default_limit = TABLE_ROWS if output is Output.TABLE else 0
    most = default_limit if limit is None else limit

    found: list[Destination] = []
    more = False
    count = 0
    printed = JsonList()
    async for destination in admin.list_destinations():
        if most and count == most:
            more = True
            break
        count += 1
        if output is Output.JSON:
            printed.add(masked(destination, for_programs=True))
        else:
            found.append(destination)
    if output is Output.JSON:
        printed.end()
    else:
        print_table(
            ("name", "order", "nack policy", "lease", "http"),
            [_list_row(destination) for destination in found],
        )
    if more:
        remark(f"there are more than {most} destinations; use --limit to see them")


def _list_row(destination: Destination) -> tuple[str, ...]:
    policy, http = destination.policy, destination.http
    return (
        destination.name,
        "no" if policy.ordered is False else "yes",
        policy.nack_policy.name.lower() if policy.nack_policy else "",
        f"{policy.lease_seconds:g} s" if policy.lease_seconds else "",
        (hidden(URL, http.url) or "a URL for each tenant") if http else "",
    )


@command(app, "show", examples=("spillway destination show billing",))
async def show_one(
    admin: Admin,
    name: DestinationName,
    secrets: Annotated[
        bool,
        typer.Option(
            "--secrets",
            help=(
                "Also show secrets, such as API keys, header values, and a URL's password and "
                "query string."
            ),
        ),
    ] = False,
    output: Format = Output.TABLE,
) -> None:
    """Shows a destination's policy and HTTP target."""
    destination = await admin.get_destination(name)
    # In JSON, the URL keeps its query string, because scripts compare it and apply it again.
    print_one(masked(destination, secrets=secrets, for_programs=output is Output.JSON), output)


@command(app, "delete", aliases=("rm",), examples=("spillway destination delete crm --yes",))
async def delete(
    admin: Admin, name: DestinationName, yes: Yes = False, output: Format = Output.TABLE
) -> None:
    """Deletes an empty destination and its policy. To empty it first, use `spillway purge` and
    `spillway dead-letter purge`, each with --whole-destination."""
    await admin.get_destination(name)  # raises before the question if it does not exist
    confirm_or_exit(f"delete destination {name!r} and its policy?", yes)
    await admin.delete_destination(name)
    print_done(f"deleted {name!r}", output, destination=name, state="deleted")


@command(
    app,
    "stats",
    examples=("spillway destination stats billing", "spillway destination stats billing -o json"),
)
async def stats(admin: Admin, name: DestinationName, output: Format = Output.TABLE) -> int:
    """Shows a destination's backlog and message counters.

    Exit code 4 if some shards did not respond."""
    found = await admin.destination_stats(name)
    print_one(plain(found), output)
    return EXIT_UNAVAILABLE if found.shards_missing else 0


@command(
    app,
    "test",
    examples=(
        "spillway destination test billing acme --wait 0",
        "spillway destination test billing --event '{\"n\": 1}' --wait 0",
    ),
)
async def send_test(
    name: DestinationName,
    tenant: Annotated[
        str, typer.Argument(help="The tenant. Defaults to the unnamed tenant.", metavar="TENANT")
    ] = "",
    event: Annotated[
        str | None,
        typer.Option(
            "--event",
            metavar="TEXT",
            help="The payload. Defaults to the destination's sample event.",
        ),
    ] = None,
    wait: Annotated[
        float | None,
        typer.Option(
            "--wait",
            parser=seconds,
            metavar="DURATION",
            show_default="15s",
            help=("How long to wait for the response; 0 sends the event without waiting."),
        ),
    ] = None,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> int:
    """Sends a test event, and shows the receiver's response.

    The event expires after a minute. Unless --wait is 0, exits with code 1 if the event is still
    queued, or if a destination with an HTTP target did not deliver it."""
    if event == "":
        raise typer.BadParameter(
            "cannot be empty; give a payload, or omit the option to send a sample event",
            param_hint="--event",
        )

    async with admin_of(connection) as admin:
        sent = await admin.send_test_event(name, tenant, text=event or "")
        attempt, why_queued = (
            (None, None)
            if wait == 0
            else await _outcome(admin, name, tenant, sent.key, wait or TEST_WAIT_SECONDS)
        )
        # The event may have left the queue without a recorded attempt. With an HTTP target, that
        # means that it was never sent, because dispatchers report each attempt. Without one, a
        # consumer may have taken it, and consumers report nothing.
        was_never_sent = (
            wait != 0
            and attempt is None
            and why_queued is None
            and any(
                destination.http
                for destination in (
                    await admin.describe_tenant(tenant, destinations=[name])
                ).destinations
            )
        )
        if output is Output.JSON:
            print_json({**plain(sent), "attempt": plain(attempt), "explanation": plain(why_queued)})
        elif attempt is not None:
            # A warehouse's attempts succeed without an HTTP status.
            status = "no response" if attempt.failed else "done"
            if attempt.status:
                status = f"HTTP {attempt.status}"
            status += f" after {attempt.seconds * 1000:.0f} ms"
            if attempt.not_sent:
                status = "no request was sent"
            say(f"{'failed' if attempt.failed else 'delivered'}: {status}")
            if attempt.answer:
                say(attempt.answer)
        elif why_queued is not None:
            say(f"{sent.message_id} is still queued: {why_queued.sentence}")
            if why_queued.remedy:
                say(why_queued.remedy)
        elif wait == 0:
            say(f"{sent.message_id} is queued")
        elif was_never_sent:
            say(
                f"{sent.message_id} was not delivered: a filter skipped it, or it was "
                "dead-lettered, dropped or suppressed"
            )
        else:
            say(
                f"{sent.message_id} has left the queue, but no HTTP request was recorded: a "
                "consumer took it, or it was skipped, dropped or suppressed"
            )
        return (
            EXIT_FAILED
            if was_never_sent or why_queued is not None or (attempt is not None and attempt.failed)
            else 0
        )


async def _outcome(
    admin: Admin, name: str, tenant: str, key: str, wait_seconds: float
) -> tuple[Attempt | None, Explanation | None]:
    """Returns the delivery attempt of a test event, or why it is still queued after the wait.
    Returns neither if it has left the queue and no attempt was reported."""
    import asyncio

    now = asyncio.get_running_loop().time
    last_seen_queued = begun = now()
    while True:
        attempts = await admin.attempts(name, tenant)
        attempt = next((attempt for attempt in attempts if attempt.key == key), None)
        if attempt is not None:
            return attempt, None
        if (why_queued := await admin.explain(name, tenant, key)).messages:
            if (last_seen_queued := now()) > begun + wait_seconds:
                return None, why_queued
        elif now() > last_seen_queued + REPORT_SECONDS:
            return None, None
        await asyncio.sleep(POLL_SECONDS)


@command(
    app,
    "apply",
    examples=(
        "spillway destination apply billing",
        "spillway destination apply crm --url https://crm.example/events --timeout 5s",
        "spillway destination apply crm --nack-policy block_until --attempts-max 10",
        "spillway destination apply crm --status 404=retry --status 5xx=throttle",
        "spillway destination apply crm --with http.batch.wait=1s --dry-run",
        "spillway destination apply --recipe amplitude --set api_key=KEY --dry-run",
        "spillway destination apply -f policy.toml --dry-run",
        "spillway destination apply -f policy.toml",
    ),
)
# This replaces the parameters `policy` and `http` with an option for each field that
# `spillway.contract` declares for these two types. A new option is added there.
@policy_options(policy="DeliveryPolicy", http="HttpTarget")
async def apply(
    name: Annotated[
        str | None, typer.Argument(help="The destination.", metavar="DESTINATION")
    ] = None,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            "-f",
            metavar="FILE",
            help=(
                "Apply the destinations in this file, TOML or JSON, instead of a name and "
                "options; see docs/reference/policies.md."
            ),
        ),
    ] = None,
    recipe: Annotated[
        str | None,
        typer.Option(
            "--recipe",
            metavar="RECIPE",
            help=(
                "Apply a recipe from `spillway destination recipes`. A name or options that you "
                "give override those in the recipe."
            ),
        ),
    ] = None,
    fill: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help=("Set a placeholder in the recipe or file; repeatable."),
        ),
    ] = None,
    reset: Annotated[
        bool,
        typer.Option("--reset", help="With --recipe, discard your own changes to the destination."),
    ] = False,
    fields: Fields = None,
    field_files: FieldFiles = None,
    remove: Remove = None,
    move_credentials: MoveCredentials = False,
    create: Annotated[
        bool, typer.Option("--create", help="Fail if the destination exists.")
    ] = False,
    dry_run: DryRun = False,
    policy: FieldValues = FIELD_OPTIONS,
    http: FieldValues = FIELD_OPTIONS,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> None:
    """Creates or updates a destination, and shows what changed. Settings that you omit keep their
    current values, and `destination show` lists them all.

    With --file, each destination in the file is replaced entirely, so omitted keys revert to their
    defaults. If any destination is rejected, nothing is changed.

    A change that would remove a protection, such as a field rule or a signing secret, is rejected
    unless you give that setting an empty value, or name it with --remove. If the URL gets another
    scheme, host or port, pass --move-credentials or --remove credentials to say whether the
    credentials of the destination and its tenants go along.

    If you apply a recipe again, your own changes are kept, and so are the values of placeholders
    that you omit."""
    if reset and recipe is None:
        raise typer.BadParameter("needs --recipe", param_hint="--reset")
    placeholders = named_values("--set", fill, None)
    texts_by_path = field_texts(fields, field_files)
    removed = [*(remove or ()), *_emptied(policy, http, texts_by_path)]

    def changed(old: Destination) -> Destination:
        from spillway.client.files.field_texts import with_texts

        new = _changed(with_texts(old, texts_by_path), policy, http)
        return dataclasses.replace(new, move_credentials=move_credentials)

    if file is not None:
        if name is not None or recipe is not None or policy or http or texts_by_path:
            raise typer.BadParameter(
                "cannot be combined with a name, a recipe or policy options", param_hint="--file"
            )
        if create:
            raise typer.BadParameter("needs a name or --recipe", param_hint="--create")
        await apply_file(file, placeholders, removed, move_credentials, dry_run, output, connection)
    elif recipe is not None:
        from spillway.cli.commands.catalog.applying import apply_recipe

        found = _recipe(recipe)
        # A recipe needs a value for each placeholder, and --url or --url-per-tenant already says
        # what the URL is.
        if "url" in found.blanks and "url" in http:
            placeholders["url"] = http["url"]
        elif "url" in found.blanks and http.get("url_per_tenant"):
            placeholders.setdefault("url", "")
        async with admin_of(connection) as admin:
            await apply_recipe(
                admin,
                found.name if name is None else name,
                found,
                placeholders,
                changed,
                remove=removed,
                reset=reset,
                only_new=create,
                dry_run=dry_run,
                output=output,
            )
    elif placeholders:
        raise typer.BadParameter("needs --recipe or --file", param_hint="--set")
    elif name is None:
        raise typer.BadParameter("give a name, --recipe or --file", param_hint="DESTINATION")
    else:
        await _apply_options(name, changed, removed, create, dry_run, output, connection)


@command(
    app,
    "recipes",
    examples=("spillway destination recipes", "spillway destination recipes slack > slack.toml"),
)
def show_recipes(
    name: Annotated[
        str | None, typer.Argument(help="The recipe to print.", metavar="RECIPE")
    ] = None,
    output: Format = Output.TABLE,
) -> None:
    """Lists the catalog's recipes, or prints one. A recipe is a policy file with placeholders, and
    needs no bridge; see docs/deliver/catalog.md."""
    from spillway.client.files import catalog

    if name is None:
        showing.print_entries(catalog.recipe_entries(), output)
    elif output is Output.JSON:
        showing.print_entry(catalog.entry(_recipe(name).name), output)
    else:
        emit(_recipe(name).text.encode())


def _recipe(name: str) -> Recipe:
    from spillway.client import InvalidArgument
    from spillway.client.files.recipes import recipe

    try:
        return recipe(name)
    except InvalidArgument as error:
        raise typer.BadParameter(error.description, param_hint="RECIPE") from None


async def _apply_options(
    name: str,
    changed: Callable[[Destination], Destination],
    remove: list[str],
    only_new: bool,
    dry_run: bool,
    output: Output,
    connection: Connection,
) -> None:
    """Changes the fields that the user gave, and says what changed."""
    from spillway.client import Destination, DestinationNotFound
    from spillway.client.files.policy_changes import compared

    async with admin_of(connection) as admin:
        created = False
        try:
            old = await admin.get_destination(name)
        except DestinationNotFound:
            old, created = Destination(name), True
        if only_new and not created:
            raise already_exists(name)
        new = changed(old)
        done = await (
            Validator(admin).check(new, remove)
            if dry_run
            else admin.create_destination(new)
            if only_new
            else admin.update_destination(new, create=True, remove=remove)
        )

        if output is Output.JSON:
            print_json(masked(done, for_programs=True))
        else:
            result, changes = compared(old, done, created)
            say("\n".join(change_lines(name, result, changes, dry_run)))
        for warning in done.warnings:
            remark(f"spillway: warning: {warning}")


def _emptied(policy: FieldValues, http: FieldValues, texts: dict[str, str]) -> list[str]:
    """Returns the keys to which the options give empty values, or other names."""
    from spillway.client.files.explicit_removals import REPLACED_LISTS, emptied, emptied_texts

    paths = [*emptied(policy), *emptied(http, "http."), *emptied_texts(texts)]
    paths += REPLACED_LISTS.intersection(policy)
    if http.get("url") == "" and not (http.get("url_per_tenant") or http.get("warehouse")):
        paths.append("http")
    return paths


def _changed(old: Destination, policy: FieldValues, http: FieldValues) -> Destination:
    return dataclasses.replace(
        old, policy=dataclasses.replace(old.policy, **policy), http=_changed_target(old.http, http)
    )


def _changed_target(target: HttpTarget | None, given: FieldValues) -> HttpTarget | None:
    """Returns the target with the fields that the user gave. `--url ""` alone removes the whole
    target. Raises InvalidArgument if there is no URL for the fields."""
    from spillway.client import HttpTarget, InvalidArgument

    http = dict(given)
    url = http.pop("url", None)
    if http.get("warehouse"):
        # Nodes require this, because each tenant has a warehouse of its own.
        http.setdefault("url_per_tenant", True)
    if http.get("url_per_tenant"):
        target = dataclasses.replace(target or HttpTarget(), url=url or "")
    elif url is not None:
        target = (
            dataclasses.replace(target, url=url, url_per_tenant=False)
            if url and target
            else HttpTarget(url)
            if url
            else None
        )
    if target is None:
        if http:
            options = [field.option for field in FIELDS["HttpTarget"] if field.name in http]
            # A switch is declared as "--x/--no-x".
            flags = ", ".join(option.partition("/")[0] for option in options)
            raise InvalidArgument(flags, "needs a --url")
        return None

    statuses = {**target.statuses, **http.get("statuses", {})}
    http["statuses"] = {
        status: outcome for status, outcome in statuses.items() if outcome != "default"
    }
    return dataclasses.replace(target, **http)

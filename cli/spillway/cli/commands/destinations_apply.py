"""Carries out `spillway destination apply --file`, and reports what changed.

It takes the file's destinations in batches, with a few batches in flight. For each batch, it reads
the stored destinations, and writes only those that differ. Each write carries the etag that was
read, so it fails if somebody else has changed the destination meanwhile. A dry run has the cluster
validate the changes instead, and so does a first pass over a file with several destinations, so
that none is stored if one would be refused.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from spillway.cli.commands.dry_run import Validator, as_validated
from spillway.cli.frame.running import admin_of
from spillway.cli.options.shared import Connection, Output
from spillway.cli.output.printing import print_json, remark, say
from spillway.cli.output.progress import Bar
from spillway.contract.text import quoted
from spillway.system.program import program

if TYPE_CHECKING:
    import asyncio

    from spillway.client import Admin, Destination, SpillwayError
    from spillway.client.files.policy_changes import Changes

BATCH_DESTINATIONS = 100  # destinations in one batch
BATCHES_IN_FLIGHT = 3  # batches under way while earlier ones are reported


async def apply_file(
    path: Path,
    blanks: Mapping[str, str],
    remove: Sequence[str],
    move_credentials: bool,
    dry_run: bool,
    output: Output,
    connection: Connection,
) -> None:
    """Applies a file, and reports each batch of destinations as soon as it is done. Stops after the
    first batch that has an error. `remove` applies to each destination."""
    from spillway.client.files.explicit_removals import emptied_in_file
    from spillway.client.files.policy_file import load_destinations, only_other_tables, other_tables
    from spillway.client.files.recipes import read_filled

    async with admin_of(connection) as admin:
        with Bar(f"reading {path}"):
            tables = read_filled(path, blanks)
            wanted = (
                {} if only_other_tables("destination", tables) else load_destinations(path, tables)
            )
            emptied = emptied_in_file(path, "destination", tables) if wanted else {}
        removals = {one.name: [*remove, *emptied.get(one.name, ())] for one in wanted.values()}
        if move_credentials:
            wanted = {
                place: dataclasses.replace(one, move_credentials=True)
                for place, one in wanted.items()
            }
        file = _File(path, wanted, removals)

        done: list[dict[str, Any]] = []
        refusal: SpillwayError | None = None
        try:
            if len(wanted) > 1 and not dry_run:
                await _check_all(admin, file)
            validator = Validator(admin) if dry_run else None
            with Bar("destinations", len(wanted)) as bar:
                async for batch in _in_batches(admin, file, validator, output is Output.JSON):
                    for applied in batch:
                        if applied.refusal is not None:
                            refusal = refusal or applied.refusal
                            continue
                        for warning in applied.warnings:
                            remark(f"spillway: warning: {warning}")
                        if output is Output.TABLE:
                            lines = change_lines(
                                applied.name, applied.result, applied.changes, dry_run
                            )
                            say("\n".join(lines))
                        done.append(as_json(applied.name, applied.result, applied.changes, dry_run))
                    bar.show(len(done))
            if refusal is not None:
                raise refusal
        finally:
            if output is Output.JSON:
                print_json(done)

        if not wanted or other_tables(path, "destination", tables):
            remark(
                f"{path} {'also' if wanted else 'only'} has routes; apply them: {program()} route "
                f"apply -f {quoted(str(path))}"
            )


class _File(NamedTuple):
    """Holds what a file asks for."""

    path: Path
    wanted: Mapping[str, Destination]  # by their places in the file
    remove: Mapping[str, Sequence[str]]  # by the destination's name


async def _check_all(admin: Admin, file: _File) -> None:
    """Raises the first error with which the cluster would refuse a destination."""
    with Bar(f"checking {file.path}"):
        validator = Validator(admin, dry_run=False)
        refusals = [
            applied.refusal
            async for batch in _in_batches(admin, file, validator, for_programs=False)
            for applied in batch
            if applied.refusal is not None
        ]
    if refusals:
        raise refusals[0]


async def differing(admin: Admin, path: Path, wanted: Mapping[str, Destination]) -> list[str]:
    """Returns the names of a file's destinations that applying it would create, change or fail
    on."""
    validator, file = Validator(admin, dry_run=False), _File(path, wanted, {})
    places, names = iter(wanted.items()), list[str]()
    # Unlike `_in_batches`, this goes on after a refusal.
    while chunk := list(islice(places, BATCH_DESTINATIONS)):
        batch = await _apply(admin, file, chunk, validator, for_programs=False)
        names += [applied.name for applied in batch if applied.result != "unchanged"]
    return names


class _Applied(NamedTuple):
    """Says what became of one destination."""

    name: str
    result: str = ""
    changes: Changes = {}  # noqa: RUF012  # nobody changes it
    warnings: tuple[str, ...] = ()
    refusal: SpillwayError | None = None


async def _in_batches(
    admin: Admin, file: _File, validator: Validator | None, for_programs: bool
) -> AsyncIterator[list[_Applied]]:
    """Applies destinations in batches, several at a time, and yields the results in order. Starts
    none after a refusal."""
    import asyncio

    places = iter(file.wanted.items())  # each destination, after its place in the file
    under_way: deque[asyncio.Task[list[_Applied]]] = deque()
    refused = False
    try:
        while True:
            while (
                not refused
                and len(under_way) < BATCHES_IN_FLIGHT
                and (chunk := list(islice(places, BATCH_DESTINATIONS)))
            ):
                under_way.append(
                    asyncio.create_task(_apply(admin, file, chunk, validator, for_programs))
                )
            if not under_way:
                return
            batch = await under_way.popleft()
            refused = refused or any(applied.refusal is not None for applied in batch)
            yield batch
    finally:
        for task in under_way:
            task.cancel()


async def _apply(
    admin: Admin,
    file: _File,
    chunk: list[tuple[str, Destination]],
    validator: Validator | None,
    for_programs: bool,
) -> list[_Applied]:
    """Applies one batch: reads what exists, and writes what differs. With a `validator`, it only
    validates that."""
    from spillway.client import Destination, InvalidArgument, SpillwayError
    from spillway.client.files.policy_changes import compared
    from spillway.client.files.policy_file import in_file

    path = file.path
    known = await _read(admin, path, chunk)

    def differs(destination: Destination) -> bool:
        _, changes = compared(known[destination.name], destination, created=False)
        return bool(changes)

    changed = [
        dataclasses.replace(
            destination, etag=known[destination.name].etag if destination.name in known else ""
        )
        for _, destination in chunk
        if destination.name not in known or differs(destination)
    ]
    results: Sequence[Destination | SpillwayError]
    if validator is not None:
        results = await _validated(validator, changed, file.remove)
    else:
        results = await admin.update_destinations(changed, create=True, remove=file.remove)
    stored = dict(zip([destination.name for destination in changed], results, strict=True))

    found = []
    for where, destination in chunk:
        now = stored.get(destination.name, destination)
        if isinstance(now, SpillwayError):
            found.append(
                _Applied(
                    destination.name,
                    refusal=in_file(path, where, now) if isinstance(now, InvalidArgument) else now,
                )
            )
        else:
            result, changes = compared(
                known.get(destination.name, Destination(destination.name)),
                now,
                created=destination.name not in known,
                for_programs=for_programs,
            )
            found.append(_Applied(destination.name, result, changes, now.warnings))
    return found


async def _validated(
    validator: Validator, destinations: list[Destination], remove: Mapping[str, Sequence[str]]
) -> list[Destination | SpillwayError]:
    """Returns what `update_destinations` would, without the defaults. A validation stops at the
    first error and that call does not, so the rest is validated again after each error."""
    results: list[Destination | SpillwayError] = []
    while rest := destinations[len(results) :]:
        verdicts = await validator.validate(rest, remove=remove)
        results += [
            verdict if isinstance(verdict, Exception) else as_validated(destination, verdict)
            for destination, verdict in zip(rest, verdicts, strict=False)
        ]
    return results


async def _read(
    admin: Admin, path: Path, chunk: list[tuple[str, Destination]]
) -> dict[str, Destination]:
    """Returns the destinations that exist. Raises InvalidArgument, which names the table with a bad
    name."""
    from spillway.client import DestinationNotFound, InvalidArgument
    from spillway.client.files.policy_file import in_file

    try:
        return await admin.get_destinations([destination.name for _, destination in chunk])
    except InvalidArgument:
        # Asking for each in turn finds the place in the file that has the bad name.
        for where, destination in chunk:
            try:
                await admin.get_destination(destination.name)
            except DestinationNotFound:
                continue
            except InvalidArgument as error:
                raise in_file(path, where, error) from None
        raise


def already_exists(name: str) -> SpillwayError:
    """Returns the error of --create."""
    from spillway.client import AlreadyExists

    return AlreadyExists(
        f"destination {name!r} already exists; choose another name, or omit --create to change it"
    )


def as_json(name: str, result: str, changes: Changes, dry_run: bool) -> dict[str, Any]:
    """Says what became of a destination, for programs. Long values are whole."""
    return {
        "destination": name,
        "result": result,
        "dry_run": dry_run,
        "changes": [
            {"field": field, "old": old, "new": new} for field, (old, new) in changes.items()
        ],
    }


def change_lines(name: str, result: str, changes: Changes, dry_run: bool) -> list[str]:
    """Says what became of a destination, one line for each change."""
    from spillway.client.files.policy_changes import worded

    would = "would be " if dry_run and result != "unchanged" else ""
    return [f"{name}: {would}{result}", *(f"  {line}" for line in worded(changes))]

"""Carries out `spillway tenant apply --file`, which stores the settings of many tenants.

It copies the file, and goes through it twice: first as a dry run, so that an error anywhere changes
nothing, and then for real. Tenants are sent in chunks, with a few calls in flight. The position in
a node's error is translated back into a line of the file.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import tempfile
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import IO, TypedDict

from spillway.cli.input.opening import opened
from spillway.cli.input.tenant_file import Entry, tenants_in
from spillway.cli.output.printing import remark
from spillway.cli.output.progress import Bar
from spillway.client import Admin, InvalidArgument, TenantChange
from spillway.client.admin.tenants import SUBSCRIPTIONS_PER_CALL_MAX
from spillway.contract.limits import TENANTS_PER_REQUEST_MAX

# Several calls are in flight at a time, because one that changes subscriptions has to wait for the
# caches of all nodes.
CALLS_MAX = 6
CALL_SECONDS = 60.0
_COPY_IN_MEMORY_BYTES_MAX = 64 << 20  # the copy of a larger file goes to disk
# Matches how a node names a bad field, as in 'tenants[3].subscriptions["crm"].filter'. The groups
# are the tenant's index, the part that names a subscription, and that subscription's quoted target.
_FIELD = re.compile(r'tenants\[(\d+)\]\.?(?:policy\.)?(subscriptions\[(".*?")\](?:\.|$))?')


class ChangeOptions(TypedDict):
    """Keywords that `update_tenants` and `patch_tenants` share."""

    remove: Sequence[str]
    move_credentials: bool
    later_events_only: bool


async def apply_file(
    admin: Admin,
    destination: str,
    path: Path,
    delimiter: str,
    merge: bool | None,
    dry_run: bool,
    options: ChangeOptions,
) -> AsyncIterator[TenantChange]:
    """Has the broker check the whole file first, so that an error at its end leaves nothing half
    done.

    If `merge` is None, rows with one subscription are merged, and whole tenants are replaced."""
    sender = _Sender(admin, destination, merge, options)
    try:
        with _copy_of(path) as file:
            if not dry_run:
                async for _ in sender.send(file, delimiter, dry_run=True):
                    pass
            change = None
            async with aclosing(sender.send(file, delimiter, dry_run)) as changes:
                async for change in changes:
                    # An export may have the unnamed tenant, but the name may also have been lost.
                    if not change.name:
                        remark(
                            f"spillway: warning: {path} has a tenant with an empty name; its "
                            "settings apply to messages that are sent without a tenant"
                        )
                    yield change
            if change is None:  # the export of a destination without settings
                await admin.get_tenant(destination, "")  # fails if the name is wrong
                remark(f"spillway: warning: {path} contains no tenants")
    except InvalidArgument as error:
        raise InvalidArgument(
            f"{path}: {error.field}".removesuffix(": content"), error.description
        ) from None


@contextmanager
def _copy_of(path: Path) -> Iterator[IO[bytes]]:
    """Copies a file or a pipe, so that it can be read twice with the same content. Raises
    InvalidArgument."""
    with tempfile.SpooledTemporaryFile(_COPY_IN_MEMORY_BYTES_MAX) as copy:
        try:
            with opened(path) as source:
                shutil.copyfileobj(source, copy)
        except OSError as error:
            raise InvalidArgument("content", error.strerror or "it cannot be read") from None
        yield copy


class _Sender:
    """Sends the tenants of a file to one destination, in chunks."""

    def __init__(
        self, admin: Admin, destination: str, merge: bool | None, options: ChangeOptions
    ) -> None:
        self._admin = admin
        self._destination = destination
        self._merge = merge
        self._options = options
        self._count: int | None = None  # of the file's tenants, once it has been read

    async def send(
        self, file: IO[bytes], delimiter: str, dry_run: bool
    ) -> AsyncGenerator[TenantChange]:
        """Yields the changes in the file's order."""
        calls: deque[asyncio.Task[list[TenantChange]]] = deque()
        done = 0
        with Bar("checking" if dry_run else "applying", self._count) as bar:
            try:
                chunks = _chunks(tenants_in(file, delimiter))
                while (chunk := next(chunks, None)) or calls:
                    if chunk:
                        calls.append(asyncio.create_task(self._call(chunk, dry_run)))
                        await asyncio.sleep(0)  # lets the call start before more is read
                    if not chunk or len(calls) == CALLS_MAX:
                        for change in await calls.popleft():
                            done += 1
                            yield change
                        bar.show(done)
            finally:
                for call in calls:
                    call.cancel()
                await asyncio.gather(*calls, return_exceptions=True)
        self._count = done

    async def _call(self, entries: list[Entry], dry_run: bool) -> list[TenantChange]:
        # A call has one mask for all its tenants. None stands for replacing them entirely.
        by_mask: defaultdict[tuple[str, ...] | None, list[Entry]] = defaultdict(list)
        for entry in entries:
            merges = bool(entry.rows) if self._merge is None else self._merge
            by_mask[entry.mask if merges else None].append(entry)
        changes: dict[str, TenantChange] = {}
        for mask, group in by_mask.items():
            tenants = [entry.tenant for entry in group]
            try:
                changes.update(
                    (change.name, change)
                    for change in await (
                        self._admin.update_tenants(
                            self._destination,
                            tenants,
                            dry_run=dry_run,
                            timeout=CALL_SECONDS,
                            **self._options,
                        )
                        if mask is None
                        else self._admin.patch_tenants(
                            self._destination,
                            tenants,
                            mask,
                            dry_run=dry_run,
                            from_file=True,
                            timeout=CALL_SECONDS,
                            **self._options,
                        )
                    )
                )
            except InvalidArgument as error:
                raise InvalidArgument(_place(error.field, group), error.description) from None
        return [changes[entry.tenant.name] for entry in entries]


def _chunks(entries: Iterator[Entry]) -> Iterator[list[Entry]]:
    """Splits entries into what one call takes."""
    chunk: list[Entry] = []
    subscriptions = 0
    for entry in entries:
        chunk.append(entry)
        subscriptions += len(entry.tenant.subscriptions)
        if len(chunk) == TENANTS_PER_REQUEST_MAX or subscriptions >= SUBSCRIPTIONS_PER_CALL_MAX:
            yield chunk
            chunk, subscriptions = [], 0
    if chunk:
        yield chunk


def _place(field: str, entries: list[Entry]) -> str:
    """Returns the place in the file for a field of a request."""
    if (found := _FIELD.match(field)) is None:
        return field
    entry, rest = entries[int(found[1])], field[found.end() :]
    if found[2] and (row := entry.rows.get(json.loads(found[3]))):
        return f"{row}: {rest or 'target'}"
    return f"{entry.where}: {found[2] or ''}{rest}".removesuffix(": ")

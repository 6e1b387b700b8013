"""`spillway restore`: makes the data directory of a new cluster's first node from a backup. No node
runs meanwhile.

It restores everything except the list of nodes, the placement of shards, and usually portal links.
`serve` places the shards, as it does when a cluster is founded. The new cluster gets an identity of
its own, and notes which cluster it continues. Its destinations are paused (see `restore_pause`).
The directory becomes valid only when all of it is written and synced (see `datadir`).
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace
from spillway.broker import datadir
from spillway.broker.config import NodeConfig
from spillway.broker.core.access import Link
from spillway.broker.core.directory import Directory, is_restored, restored_identity_row
from spillway.broker.core.directory.items import OperatorStop, encode_item, key_of
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue_names import Subject, encode_destination
from spillway.broker.core.shard import Shard
from spillway.broker.core.uid_tags import tag_from
from spillway.broker.core.view import Checkpoint
from spillway.broker.errors import ConfigError, DataDirError
from spillway.broker.runtime.jobs.moves.restored import fit
from spillway.broker.runtime.process.meta_group import DIRECTORY_ROWS
from spillway.cluster.errors import SnapshotInvalid
from spillway.cluster.raft import restored
from spillway.cluster.raft.journal import JournalStore
from spillway.cluster.state_store import GroupRows, StateStore
from spillway.contract.restore_pause import RestorePause, restore_pause_of
from spillway.system.backup import (
    META_GROUP,
    BackupInvalid,
    GroupFile,
    Manifest,
    file_name,
    read_chunks,
    where,
)
from spillway.system.stores import Bucket


def check(config: NodeConfig, manifest: Manifest) -> None:
    """Raises ConfigError if the settings do not fit the backup."""
    if config.shards != manifest.shards:
        raise ConfigError(
            f"shards is {config.shards}, but {manifest.shards} in the backup, and cannot change: "
            f"leave it out, or set it to {manifest.shards}"
        )
    if config.join:
        raise ConfigError(
            "join is set; a restore creates the first node of a new cluster, so leave join out"
        )


def restore_into(
    config: NodeConfig,
    backup: Path | Bucket,
    manifest: Manifest,
    kept_links: list[Link] | None = None,
) -> Path:
    """Fills the data directory, and returns its path. If `kept_links` is given, the portal links
    stay valid, and are added to that list.

    Raises DataDirError if there is something in it, or no room. Raises BackupInvalid, StoreRefused
    or StorageFailed if the restore breaks off: the next one into this directory removes what it
    left.
    """
    with datadir.restoring(config) as marker:
        path = marker.path
        free = shutil.disk_usage(path).free
        if free < manifest.bytes + config.disk_free_bytes_min:
            raise DataDirError(
                f"data_dir {path} is on a disk with {free >> 20} MiB free; the backup has "
                f"{manifest.bytes >> 20} MiB, and disk_free_bytes_min keeps "
                f"{config.disk_free_bytes_min >> 20} MiB free: free some space, or use another "
                "disk"
            )

        elapsed = datetime.now(UTC) - manifest.begun
        with (
            closing(JournalStore(path / "log", config.cluster, config.node_id)) as journal,
            closing(StateStore(path / "state")) as store,
        ):
            groups = [
                (group.group, asyncio.run(_install(store, backup, group)))
                for group in manifest.groups
            ]
            cluster_id = secrets.token_hex(8)
            directory = _adopt_directory(
                store.group(META_GROUP),
                cluster_id,
                where(backup, file_name(META_GROUP)),
                manifest.begun,
                keep_links=kept_links is not None,
            )
            if kept_links is not None:
                kept_links += directory.links.by_id.values()
            # `datadir.restoring` writes this into `node.json`, so that an older version refuses the
            # data instead of taking newer rows for damage.
            marker.level = directory.level
            try:
                # The groups were backed up at different moments, so this makes the shards agree
                # with the directory about colocated destinations.
                fit(
                    {number: rows for number, rows in groups if number != META_GROUP},
                    directory.colocation,
                )
                for number, rows in groups:
                    if number != META_GROUP:
                        _tag_anew(rows, cluster_id)
            except CorruptEntry as error:
                raise BackupInvalid(f"a shard of {backup} cannot be restored: {error}") from None
            # The old cluster may have run on after the backup. The new one begins above every term
            # and index that it can have reached, so that it repeats none.
            margin = restored.jump(int(elapsed.total_seconds() * 1000))
            # A backup has no Raft logs. This creates them, with this node as the only voter of each
            # group.
            restored.found(
                journal,
                groups,
                max(group.term for group in manifest.groups) + margin,
                margin,
                cluster_id,
            )
            # `found` has synced only the logs. The rows must be durable, too, before `node.json`
            # declares the restore complete.
            store.sync_now()
            store.rest()
    return path


async def _install(store: StateStore, backup: Path | Bucket, group: GroupFile) -> GroupRows:
    async def chunks(position: object) -> AsyncIterator[bytes]:
        for chunk in read_chunks(backup, group):
            yield chunk

    try:
        await store.install(group.group, group.name, chunks, 0)
    except SnapshotInvalid as error:
        raise BackupInvalid(f"{where(backup, group.name)} cannot be restored: {error}") from None
    return store.group(group.group)


def _tag_anew(rows: GroupRows, cluster_id: str) -> None:
    """Gives a shard a new tag for the uids of its future messages, because another restore of the
    same backup gives out the same sequences. A shard without a tag gets its first from its leader,
    as in any cluster."""
    state, checkpoint = Shard(rows), Checkpoint()
    if state.uid_tags.all:
        state.uid_tags.begin(state.base(rows.applied_index + 1), tag_from(cluster_id))
        state.uid_tags.save(checkpoint)
        rows.commit(rows.applied_index, rows.applied_term, checkpoint.puts, [], [])


def _adopt_directory(
    rows: GroupRows, cluster_id: str, file: str, begun: datetime, *, keep_links: bool
) -> Directory:
    """Removes the rows that a restore does not keep, stores the new identity, and pauses all
    destinations. Returns the old cluster's directory."""
    directory = Directory()
    try:
        # A row that does not decode is refused now, not only by `serve`.
        directory.load(rows.scan(*DIRECTORY_ROWS))
    except CorruptEntry as error:
        raise BackupInvalid(f"{file} cannot be restored: {error}") from None
    stale = [
        key for key, _ in rows.scan(*DIRECTORY_ROWS) if not is_restored(key, keep_links=keep_links)
    ]
    identity = (
        []
        if directory.identity is None
        else [restored_identity_row(directory.identity, cluster_id)]
    )
    pauses = [
        _pause_row(subject, directory.operator_stops.get(subject), begun)
        for subject in map(encode_destination, directory.destinations)
    ]
    rows.commit(rows.applied_index, rows.applied_term, identity + pauses, stale, [])
    return directory


def _pause_row(subject: Subject, old: OperatorStop | None, begun: datetime) -> tuple[bytes, bytes]:
    """Returns the row that pauses a destination. A cluster that was itself still paused after a
    restore lacks the erasures since that earlier backup, so the earlier time stays."""
    stop = old or OperatorStop(subject, None, 0)
    pause = restore_pause_of(stop.paused) or RestorePause(begun, stop.paused)
    stop = replace(stop, paused=pause.reason)
    return key_of(stop), encode_item(stop)

"""Gives the Parquet writer a tenant's bucket or folder.

`system.stores` does not fit here: it uses the operator's credentials, and cannot create a file only
if none exists.
"""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from obstore.store import LocalStore, S3Store
from spillway.system.durable import sync_folder
from spillway.warehouse.writers.interface import CONNECT_SECONDS, Connection, WarehouseError

REQUEST_SECONDS = 30
# obstore resolves names by itself, so only hosts whose DNS a tenant cannot control are safe.
_PUBLIC_ENDPOINT = re.compile(r"https://[0-9a-f]{32}(\.eu)?\.r2\.cloudflarestorage\.com/?")
_REGION = re.compile(r"auto|[a-z]{2,4}(-[a-z]+)+-?\d+")


class Files:
    """The objects below one prefix. Methods raise obstore's errors and OSError."""

    def __init__(self, store: LocalStore | S3Store) -> None:
        self._store = store

    def paths(self, folder: str) -> list[str]:
        """Returns all files below a folder, sorted."""
        return sorted(file["path"] for page in self._store.list(folder) for file in page)

    def read(self, path: str) -> bytes:
        """Raises FileNotFoundError."""
        return bytes(self._store.get(path).bytes())

    def create(self, path: str, data: bytes) -> None:
        """Raises obstore's AlreadyExistsError or FileExistsError if the path is taken."""
        self._store.put(path, data, mode="create", use_multipart=False)

    def move(self, source: str, target: str) -> None:
        """Does nothing if the source is gone."""
        with suppress(FileNotFoundError):
            self._store.rename(source, target)

    def delete(self, path: str) -> None:
        """Does nothing if the file is gone."""
        with suppress(FileNotFoundError):
            self._store.delete(path)


class _Folder(Files):
    """Makes each change durable, which obstore does not."""

    def __init__(self, root: Path, unfinished: str) -> None:
        (root / unfinished).mkdir(parents=True, exist_ok=True)
        super().__init__(LocalStore(root))
        self._root = root
        self._unfinished = root / unfinished

    def create(self, path: str, data: bytes) -> None:
        target = self._root / path
        target.parent.mkdir(exist_ok=True)
        temporary = self._unfinished / f"{target.name}.{secrets.token_hex(8)}"
        with temporary.open("xb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        target.hardlink_to(temporary)
        temporary.unlink(missing_ok=True)
        self._sync(path)

    def move(self, source: str, target: str) -> None:
        super().move(source, target)
        self._sync(target)

    def delete(self, path: str) -> None:
        super().delete(path)
        self._sync(path)

    def _sync(self, path: str) -> None:
        with suppress(FileNotFoundError):
            sync_folder((self._root / path).parent)
        sync_folder(self._root)


def open_files(connection: Connection, unfinished: str) -> Files:
    """A crash may leave files in the folder `unfinished`, whose names begin like the wanted ones.
    Raises WarehouseError and OSError."""
    if connection.scheme == "dir":
        return _Folder(Path(connection.path), unfinished)
    region = connection.values.get("region") or "us-east-1"
    if not _REGION.fullmatch(region):
        raise WarehouseError("the setting region must be a name such as eu-west-1")
    options: dict[str, Any] = {}
    if endpoint := connection.values.get("endpoint"):
        if not connection.allow_private_addresses and not _PUBLIC_ENDPOINT.fullmatch(endpoint):
            raise WarehouseError(
                "the setting endpoint must be that of Cloudflare R2, or "
                "empty for Amazon S3; only an operator can allow another one"
            )
        options["endpoint"] = endpoint
    return Files(
        S3Store(
            connection.host,
            prefix=connection.path or None,
            region=region,
            # Without both keys, obstore would use the role of the loader's machine.
            access_key_id=connection.required("access_key_id"),
            secret_access_key=connection.required("secret_access_key"),
            disable_bulk_delete=True,
            client_options={
                "allow_http": connection.allow_private_addresses,
                "connect_timeout": timedelta(seconds=CONNECT_SECONDS),
                "timeout": timedelta(seconds=REQUEST_SECONDS),
            },
            retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=CONNECT_SECONDS)},
            **options,
        )
    )

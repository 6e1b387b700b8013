"""Gives archives and backups one interface to S3, Google Cloud Storage, Azure Blob Storage and
local directories. `open_store` chooses the implementation by the URL.

store.py      the interface, and its errors
directory.py  a store in a directory
bucket.py     a store in a cloud; the only user of obstore
clouds.py     each cloud's endpoint and credentials, and what its errors mean
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from spillway.system.stores.bucket import Bucket, Upload
from spillway.system.stores.directory import Directory
from spillway.system.stores.store import Cold, Full, Interrupted, Missing, Store, StoreError

__all__ = [
    "Bucket",
    "Cold",
    "Directory",
    "Full",
    "Interrupted",
    "Missing",
    "Store",
    "StoreError",
    "Upload",
    "locate",
    "open_store",
]


def open_store(url: str) -> Store:
    """Returns the store at `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or a
    directory's path. Does no I/O. Raises ValueError."""
    if not url:
        raise ValueError(
            "no store was given; name a directory, or a URL such as s3://BUCKET/PREFIX"
        )
    place = locate(url)
    return place if isinstance(place, Bucket) else Directory(place)


def locate(url: str | os.PathLike[str]) -> Bucket | Path:
    """Returns the bucket or the directory that `url` names. Raises ValueError."""
    # A URL that lacks a slash would be taken for a directory, and pass for a backup in the cloud.
    if re.match(r"(s3|gs|az):/(?!/)", os.fspath(url)):
        raise ValueError(
            "this URL lacks a slash; write s3://BUCKET/PREFIX, and in Python as a string, not as "
            "a Path"
        )
    return (
        Bucket(url)
        if isinstance(url, str) and "://" in url and "/" not in url.partition("://")[0]
        else Path(url)
    )

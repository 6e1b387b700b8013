"""Tests that the last release's loader continues the tables of this version."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from spillway.warehouse.layout import FIRST_LAYOUT

from tests.unit.warehouse.calls import archived, track
from tests.upgrade.release import Release
from tests.warehouse.parquet_folder import Folder

# Loads the events 2 to 6 with a release's writer, and erases two users.
ROLLED_BACK = """
import sys
from datetime import UTC, datetime
from json import dumps
from spillway.archive.events import Event, line_of, parse, time_text
from spillway.contract.hashing import digest_of
from spillway.warehouse.rows import Batch
from spillway.warehouse.writers import parquet
from spillway.warehouse.writers.interface import Connection

writer = parquet.connect(Connection("parquet", "dir", "", None, sys.argv[1], "", {}))
progress, batch = writer.progress, Batch(writer.tables, datetime.now(UTC))
last_ms = progress.reloading_until_ms = progress.cursor[0]
progress.cursor = last_ms + 1, 1, 6
for n in range(2, 7):
    call = {"type": "track", "event": ("Left", "Paid")[n % 2], "messageId": f"m{n}"}
    event = Event(time_text(last_ms - 5 + n), 1, n, "acme", f"u{n}")
    batch.add(parse(line_of(event, dumps(call | {"properties": {}}).encode())))
writer.commit(batch, progress)
erasures, after = {digest_of(b"acme", key).hex(): datetime.now(UTC) for key in (b"u0", b"u3")}, ""
while after := writer.erase(erasures, after):
    pass
"""


def test_a_release_continues_parquet_files_that_were_merged_or_have_grown(
    previous: Release, tmp_path: Path
) -> None:
    """An operator may roll back a loader. The release reloads the files, and erases from them."""
    folder = Folder(tmp_path, FIRST_LAYOUT)
    names = "회원 가입", "회원 가입", "Left", "Paid", "Left", "Paid"
    for number, name in enumerate(names):
        folder.connection.values["file_mode"] = "merge" if number >= 3 else ""
        folder.load(archived(number, track(number, name), f"u{number}"))
    assert len(folder.files("tracks")) == 2

    command = sys.executable, "-c", ROLLED_BACK, str(tmp_path)
    subprocess.run(command, env=os.environ | previous.env, check=True)
    folder.load(archived(7, track(7)))
    assert folder.select("id", "tracks") == [(f"m{n}",) for n in (1, 2, 4, 5, 6, 7)]
    assert folder.select("id") == [("m5",), ("m7",)]
    assert folder.select("id", "회원_가입") == [("m1",)]

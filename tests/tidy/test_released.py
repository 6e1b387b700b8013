"""Tests the scripts that record a release, and that compare the protocol with it."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
from spillway.client.files import catalog, recipes

from tests.scripts import FOLDER, load

# A file, a pattern in it, what replaces that, and what the check says then.
BREAKS = (
    (
        "message.proto",
        r"\bpayload = 3;",
        "payload = 4;",
        'field "3" with name "payload" on message "Message"',
    ),
    (
        "queue_service.proto",
        r"\brpc Ack\(stream ",
        "rpc Ack(",
        '"QueueService" changed from client streaming',
    ),
    (
        "cluster_service.proto",
        r"^ +rpc GetTopology\b.*",
        "",
        'RPC "GetTopology" on service "ClusterService"',
    ),
)


@pytest.mark.long
def test_a_change_that_breaks_the_protocol_is_found(tmp_path: Path) -> None:
    """That is a field with another number, and a call that is changed or gone."""
    public = shutil.copytree(FOLDER.parents[1] / "protos", tmp_path / "protos") / "spillway/v1"
    for file, pattern, instead, _ in BREAKS:
        text, count = re.subn(pattern, instead, (public / file).read_text(), flags=re.MULTILINE)
        assert count, f"{file} has no {pattern}: break something else"
        (public / file).write_text(text)
    found = load("released_protos").breaks(tmp_path)
    assert not [said for *_, said in BREAKS if said not in found], found


def test_a_release_records_only_the_recipes_that_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same holds for the catalog's declarations."""
    for module in (recipes, catalog):
        folder = shutil.copytree(module.FOLDER, tmp_path / module.FOLDER.name)
        monkeypatch.setattr(module, "FOLDER", folder)
        (folder / "released.json").write_text('{"0.1.0": {}}')
    script = load("released_recipes")
    script.write_recipes("98.0.0")
    script.write_recipes("99.0.0")
    for module, name in ((recipes, "slack"), (catalog, "braze")):
        releases = json.loads((module.FOLDER / "released.json").read_text()).values()
        assert [name in tables for tables in releases] == [False, True, False]

"""Tests that field rules give the hashes that each release has put into customers' tables."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.upgrade.release import Known, Release
from tests.upgrade.stored.recordings import pack, since, unpack

HASH_EACH = """
import json, sys
from spillway.contract.field_rules import FieldRules, tenant_secret
secret = tenant_secret("key", "acme")
payload, *paths = sys.argv[1:]
for path in paths:
    hidden = FieldRules([], [path]).apply(secret, payload.encode(), "", "", {})
    print(path, hidden.payload.decode())
"""
PAYLOAD = (
    '{"text": "größe 😀", "number": 1.10, "long": 123456789012345678901234, "yes": true, '
    '"none": null, "empty": [], "list": ["a", 1.10, null, ["b"]], '
    '"object": {"b": 1, "0": "zero", "list": ["a"]}, "items": [{"sku": "a", "tags": ["b"]}]}'
)
# These paths end with the items of a list, which 0.7.0 hashed wrongly.
CORRECTED = {"list.*", "list.0", "items.tags.*"}
PATHS = {*json.loads(PAYLOAD), "*", "*.list", "text.*", "object.*", "object.0", "object.list"}
PATHS |= {"items.sku", "items.tags", "items.*.sku", "items.0.tags", *CORRECTED}


def results(env: dict[str, str]) -> list[str]:
    """Returns a line for each path, with the payload in which it is hashed."""
    command = [sys.executable, "-c", HASH_EACH, PAYLOAD, *sorted(PATHS)]
    return subprocess.check_output(command, env=os.environ | env, text=True).splitlines()


async def record(known: Known, release: Release, directory: Path) -> None:
    pack(known, "hashes", directory, [], {"results": results(release.env)})


@since(7)  # the first one with field rules
def test_hashes_stay_the_same(known: Known, tmp_path: Path) -> None:
    same = set(unpack(known, "hashes", tmp_path)["results"]) & set(results({}))
    assert {line.split()[0] for line in same} == (PATHS - CORRECTED if known.level == 7 else PATHS)

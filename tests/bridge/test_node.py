"""Runs the bridge's own tests, and compares what it and the Python programs must agree on."""

from __future__ import annotations

import ipaddress
import json
import os
import shutil
import subprocess

import pytest
from spillway.contract.http import addresses
from spillway.contract.version import VERSION

from testkit.bridge import FOLDER, LAUNCHER, NODE
from tests.checkout import ROOT

# Runs a command in a network that has only loopback, so that no destination can reach a vendor.
WITHOUT_NETWORK = ["unshare", "--net", *([] if os.getuid() == 0 else ["--map-root-user"])]
WITHOUT_NETWORK += ["sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


def node(*arguments, cwd=FOLDER, **options):
    return subprocess.run(
        [*WITHOUT_NETWORK, NODE, *arguments], cwd=cwd, capture_output=True, text=True, **options
    )


# These files repeat their tests for each destination. CI runs a sample that has each kind of
# destination: with batches, with a login, with the tenant's own host, and without default mappings.
FOR_EACH_DESTINATION = "destinations.test.ts", "imported_mappings.test.ts"
IN_CI = (
    "braze,customerio,google-analytics-4,hubspot-actions,iterable,klaviyo,meta-conversions-actions,"
    "microsoft-advertising,pipedrive,posthog,salesforce,slack-actions"
)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("file", "is_whole_catalog"),
    [
        *((path.name, False) for path in sorted(FOLDER.glob("test/*.test.ts"))),
        *(pytest.param(name, True, marks=pytest.mark.long) for name in FOR_EACH_DESTINATION),
    ],
)
def test_typescript(file, is_whole_catalog):
    environment = os.environ | ({} if is_whole_catalog else {"DESTINATIONS": IN_CI})
    done = node("--test", "--test-reporter=dot", f"test/{file}", env=environment)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr


@pytest.mark.timeout(600)
def test_the_declarations_and_the_list_are_up_to_date():
    done = node("review/update.ts", "--check")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_an_upgrade_shows_its_changes_and_fails_if_it_harms_tenants(tmp_path):
    """The committed files stand for the package's previous version, so the test edits those."""
    shutil.copytree(FOLDER, tmp_path / "bridge", ignore=shutil.ignore_patterns("node_modules"))
    (tmp_path / "bridge/node_modules").symlink_to(FOLDER / "node_modules")
    declarations = "client/spillway/client/files/catalog"
    shutil.copytree(ROOT / declarations, tmp_path / declarations)
    recording = tmp_path / "bridge/review/recordings/braze.txt"
    declaration = tmp_path / declarations / "braze.toml"
    current = recording.read_text()
    recording.write_text(current.replace("/users/track", "/people/track"))

    def upgrade():
        return node("review/update.ts", "braze", cwd=tmp_path / "bridge")

    done = upgrade()
    assert done.returncode == 0 and "/[-people-]{+users+}/track" in done.stdout
    assert recording.read_text() == current

    old = declaration.read_text().replace("required = true", "required = false")
    old = old.replace('"values.app_id"', '"values.app"')
    declaration.write_text(old)
    done = upgrade()
    assert done.returncode == 1 and declaration.read_text() == old
    assert "BREAKS: values.api_key has become required" in done.stdout
    assert "BREAKS: values.app has disappeared" in done.stdout


def test_the_bridge_allows_the_same_addresses_as_the_dispatcher():
    """It tries both sides of each border in the dispatcher's tables, and a grid of others. No
    connection is made."""
    networks = [one for one, _ in (*addresses._SPECIAL_V4, *addresses._SPECIAL_V6)]
    networks += [addresses._GLOBAL_V6, *(one for one, _ in addresses._EMBEDDING)]
    tried = [
        type(network[0])((int(network[end]) + step) % 2**network.max_prefixlen)
        for network in networks
        for end, step in ((0, -1), (0, 0), (-1, 0), (-1, 1))
    ]
    tried += [ipaddress.IPv4Address(number << 22) for number in range(1024)]
    tried += [ipaddress.IPv6Address(number << 118) for number in range(1024)]
    tried += [
        network[int(one) << bits]
        for one in tried
        if one.version == 4
        for network, bits in addresses._EMBEDDING
    ]
    texts = [*map(str, tried), "", "example.com", "::ffff:10.0.0.1", "fe80::1%lo"]
    script = """
        import { isPublic } from "./dist/egress/addresses.js";
        import { json } from "node:stream/consumers";
        console.log(JSON.stringify((await json(process.stdin)).filter(isPublic)));"""
    done = node("--input-type=module", "--eval", script, input=json.dumps(texts))
    assert json.loads(done.stdout) == [one for one in texts if addresses.special(one) is None]


def test_the_bridge_has_the_version_of_the_release():
    assert node("dist/main.js", "--version").stdout.startswith(f"spillway-bridge {VERSION}, with")


@pytest.mark.parametrize("version", [None, "v8.17.0", "v22.18.0", "v25.9.0"])
def test_the_launcher_says_if_node_is_missing_or_too_old(tmp_path, version):
    program = tmp_path / "node"
    if version:
        program.write_text(f"#!/bin/sh\necho {version}\n")
        program.chmod(0o755)
    environment = {"PATH": os.environ["PATH"], "SPILLWAY_NODE": str(program)}
    done = subprocess.run([LAUNCHER], env=environment, capture_output=True, text=True)
    assert done.returncode == 2 and "needs Node.js 26 or later" in done.stderr
    assert (f"is {version}" if version else "was not found") in done.stderr

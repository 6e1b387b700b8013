"""Tests sealed secrets and rotated signing secrets beside the commands and nodes of release
0.4.0."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from spillway.client import Destination, Endpoint, HttpTarget, InvalidArgument, Tenant, sync
from spillway.contract.http.seal_keys import new_key

from tests.integration.cluster_process import ClusterProcesses
from tests.upgrade.conftest import PARAMETERS
from tests.upgrade.processes import SPILLWAY
from tests.upgrade.release import Release


# The last one that lacks these fields.
@pytest.mark.parametrize("previous", PARAMETERS[2:3], indirect=True)
def test_old_commands_keep_what_is_sealed_and_old_nodes_refuse_it(
    previous: Release, tmp_path: Path, command_line
) -> None:
    """An old command reads and writes back without the ends of signing secrets. An old node would
    store sealed text as the secret."""

    def old_command(address: str, *words: object) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*SPILLWAY, *map(str, words), "--address", address],
            env=os.environ | previous.env,
            capture_output=True,
            text=True,
        )

    for name in ("new", "old"):
        (tmp_path / name).mkdir()
    new = ClusterProcesses(
        tmp_path / "new", 1, ["--shards", "1", "--seal-public-key", new_key()[1].text]
    )
    old = ClusterProcesses(tmp_path / "old", 1, ["--shards", "1"])
    previous.run(old.nodes["n1"])
    try:
        new.start()
        old.start()
        with sync.Client(new.addresses) as client:
            client.admin.create_destination(
                Destination(
                    "d",
                    http=HttpTarget("https://a.example/", headers={"A": "hush"}, concurrency_max=8),
                )
            )
            client.admin.update_tenants("d", [Tenant("t", Endpoint(headers={"B": "hush"}))])
            sealed = client.admin.get_destination("d").http
            (export := tmp_path / "export.toml").write_text(
                command_line("export", "--address", new.addresses[0])[1]
            )
            for tenant in (None, None, "t", "t"):
                client.admin.rotate_signing_secret("d", tenant)
            before = client.admin.get_destination("d").http, client.admin.get_tenant("d", "t").http
            for words in (
                ("destination", "apply", "d", "--ttl", "1h"),
                ("tenant", "apply", "d", "t", "--disable"),
            ):
                assert (done := old_command(new.addresses[0], *words)).returncode == 0, done.stderr
            assert (
                client.admin.get_destination("d").http,
                client.admin.get_tenant("d", "t").http,
            ) == before
            assert (
                all(http.signing_secret_ends for http in before)
                and client.admin.get_tenant("d", "t").disabled
            )

        with (
            sync.Client(old.addresses) as client,
            pytest.raises(InvalidArgument, match=r"needs 0\.5"),
        ):
            client.admin.create_destination(Destination("d", http=sealed))
        refused = old_command(old.addresses[0], "destination", "apply", "-f", export)
        assert refused.returncode == 2 and "(needs 0.5.0)" in refused.stderr
    finally:
        new.end()
        old.end()

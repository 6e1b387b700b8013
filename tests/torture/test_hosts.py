"""Runs grey failures on three hosts in network namespaces. The test runs this module again, inside
the clients' namespace."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.torture.disk_faults import SlowDisk
from tests.torture.network import ENTERED, Namespaces
from tests.torture.network_faults import Bad, Delay, Pair
from tests.torture.test_torture import strike


@pytest.mark.long
def test_a_sick_host_loses_nothing(tmp_path: Path) -> None:
    """Nothing is lost or reordered when a leader's packets are late or get lost, when one peer does
    not hear it, or its disk is slow."""
    if why := Namespaces.missing() or ("" if shutil.which("gcc") else "no gcc"):
        pytest.skip(f"{why}: run as root, after apt-get install iproute2 nftables gcc")
    assert Namespaces.enter("tests.torture.test_hosts", [str(tmp_path)]) == 0


if __name__ == "__main__":
    faults = Delay(1, 1.0), Bad(2, "lossy", 1.0), Pair(3, False, 2.0), SlowDisk(4, 100, 1.0)
    strike(Path(sys.argv[1]), Namespaces(os.environ[ENTERED]), *faults)

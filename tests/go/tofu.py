"""Runs OpenTofu with the provider of this checkout. It reaches no registry, and no node but the one
that a test gives it."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from spillway.client import Client

from tests.checkout import ROOT
from tests.integration.certificates import ADMIN_TOKEN, SecureCluster
from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import until

MODULE = ROOT / "terraform"
TOFU = ROOT / "build/tofu/bin/tofu"
SOURCE = "spillway.example/spillway/spillway"
RUN_SECONDS = 120


@contextmanager
def started(nodes: ClusterProcesses, level: int = 5) -> Iterator[ClusterProcesses]:
    """Runs a node, once it has raised the cluster's feature level."""

    async def raised() -> bool:
        options = {"token": ADMIN_TOKEN, **nodes.trust} if isinstance(nodes, SecureCluster) else {}
        async with Client(nodes.addresses, **options) as client:
            return (await client.cluster.status()).feature_level >= level

    try:
        nodes.start()
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(until(raised, "the feature level has risen"))
        yield nodes
    finally:
        nodes.end()


class Tofu:
    """Has a folder with a configuration and its state."""

    def __init__(self, folder: Path, provider: Path | None, **environment: str) -> None:
        """`provider` is the folder with the program. Without it, `init` must find the provider in
        `self.mirror`."""
        self.folder, self.mirror = folder, folder / "mirror"
        self.mirror.mkdir(parents=True)
        self.diagnostics: list[dict[str, Any]] = []  # of the last command
        overrides = f'dev_overrides {{\n"{SOURCE}" = "{provider}"\n}}\n' if provider else ""
        (folder / "tofurc").write_text(
            f'provider_installation {{\n{overrides}filesystem_mirror {{\npath = "{self.mirror}"\n'
            f"}}\n}}\n"
        )
        # Less garbage collection saves CPU time.
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "TF_CLI_CONFIG_FILE": str(folder / "tofurc"),
            "CHECKPOINT_DISABLE": "1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "TF_INPUT": "0",
            "GOGC": "400",
            # The keys for talking to a provider take most of a command's CPU time. A provider that
            # is installed as users do still gets them.
            **({"TF_DISABLE_PLUGIN_TLS": "1"} if provider else {}),
            **environment,
        }

    def write(self, provider: dict[str, Any] | None = None, **resources: dict[str, Any]) -> None:
        """Replaces the configuration: `write(destination={"label": {...}})`."""
        (self.folder / "main.tf.json").write_text(
            json.dumps(
                {
                    "terraform": {"required_providers": {"spillway": {"source": SOURCE}}},
                    "provider": {"spillway": provider or {}},
                    **(
                        {"resource": {f"spillway_{kind}": some for kind, some in resources.items()}}
                        if resources
                        else {}
                    ),
                }
            )
        )

    def run(self, *words: str, code: int | None = 0) -> str:
        """Runs a command, and returns its output. A `code` of None accepts any exit code."""
        done = subprocess.run(
            [TOFU, *words],
            cwd=self.folder,
            env=self.environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=RUN_SECONDS,
        )
        assert code in (done.returncode, None), done.stdout
        return done.stdout

    def _events(self, *words: str, code: int | None = 0) -> list[dict[str, Any]]:
        events = [
            json.loads(line)
            for line in self.run(words[0], "-json", *words[1:], code=code).splitlines()
        ]
        self.diagnostics = [one["diagnostic"] for one in events if one["type"] == "diagnostic"]
        return events

    def _changes(self, *words: str) -> dict[str, str]:
        planned = (one["change"] for one in self._events(*words) if one["type"] == "planned_change")
        return {one["resource"]["addr"].removeprefix("spillway_"): one["action"] for one in planned}

    def plan(self, *words: str) -> dict[str, str]:
        """Returns what would be done: "destination.label" -> "update"."""
        return self._changes("plan", *words)

    def apply(self, *words: str) -> dict[str, str]:
        """Plans and applies, and returns what was planned."""
        return self._changes("apply", "-auto-approve", *words)

    def try_apply(self) -> bool:
        """Plans and applies, and returns whether there was no error."""
        self._events("apply", "-auto-approve", code=None)
        return all(one["severity"] != "error" for one in self.diagnostics)

    def errors(self, *words: str) -> list[dict[str, Any]]:
        """Runs a command that must fail, and returns its errors."""
        self._events(*words, code=1)
        return [one for one in self.diagnostics if one["severity"] == "error"]

    def said(self) -> str:
        """Returns the warnings and errors of the last command."""
        return "\n".join(f"{one['summary']}: {one['detail']}" for one in self.diagnostics)

    def state(self) -> dict[str, dict[str, Any]]:
        """Returns the attributes of each resource, by its address without "spillway_"."""
        return {
            one["type"].removeprefix("spillway_")
            + f".{one['name']}"
            + (f'["{each["index_key"]}"]' if "index_key" in each else ""): each["attributes"]
            for one in json.loads((self.folder / "terraform.tfstate").read_text())["resources"]
            for each in one["instances"]
        }

    def import_again(self, generate: bool = False) -> dict[str, str]:
        """Forgets the state, and imports all that it had. Returns what that changed beside
        importing. With `generate`, it forgets the configuration too, and has it written to
        generated.tf."""
        ids = {
            address: one.get("id")
            or one.get("source")
            or one.get("tenant")
            or "/".join(filter(None, (one.get("destination"), one["name"])))
            for address, one in self.state().items()
        }
        (self.folder / "terraform.tfstate").unlink()
        imports = self.folder / "imports.tf"
        imports.write_text(
            "".join(
                f'import {{\nto = spillway_{address}\nid = "{one}"\n}}\n'
                for address, one in ids.items()
            )
        )
        if generate:
            self.write()
            self.plan("-generate-config-out=generated.tf")
        done = self.apply()
        imports.unlink()
        assert done.keys() == ids.keys()
        return {address: action for address, action in done.items() if action != "import"}

    def stored_bytes(self) -> bytes:
        """Returns all states and saved plans. A saved plan has a copy of the configuration, too."""
        found = [path.read_bytes() for path in self.folder.glob("terraform.tfstate*")]
        for path in self.folder.glob("*.plan"):
            with zipfile.ZipFile(path) as plan:
                found += map(plan.read, plan.namelist())
        return b"".join(found)

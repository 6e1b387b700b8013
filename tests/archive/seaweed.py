"""Runs SeaweedFS, a real S3 server and Iceberg REST catalog, on loopback."""

from __future__ import annotations

import os
import time
from contextlib import closing
from pathlib import Path

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from bench.harness.children import Child
from testkit.ports import free_ports
from tests.checkout import ROOT
from tests.integration.dispatcher.aws_server import isolated

WEED = ROOT / "build/seaweedfs/bin/weed"
BUCKET = "events"
TABLE_BUCKET = "lake"
START_SECONDS = 120.0


class Seaweed(Child):
    """Is the server. Making it points this process's environment at it, and so that of all programs
    that are started later."""

    def __init__(self, directory: Path, iceberg: bool = False) -> None:
        names = [
            f"-{part}.port{kind}"
            for part in ("master", "volume", "filer", "s3")
            for kind in ("", ".grpc")
        ]
        if iceberg:
            names.append("-s3.port.iceberg")
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        self._ports = list(ports.values())
        self.url = f"http://127.0.0.1:{ports['-s3.port']}"
        ports.setdefault("-s3.port.iceberg", 0)  # which turns the catalog off
        self.iceberg_port = ports["-s3.port.iceberg"]
        environment = isolated(directory) | {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_ENDPOINT_URL": self.url,
        }
        os.environ.clear()
        os.environ.update(environment)
        (data := directory / "seaweed").mkdir(exist_ok=True)
        super().__init__(
            "seaweed",
            [
                str(WEED),
                "server",
                "-s3",
                f"-dir={data}",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
                "-master.telemetry=false",
                "-master.peers=none",
                "-master.volumeSizeLimitMB=256",
                "-volume.max=64",
                f"-filer.localSocket={directory}/filer.sock",
                f"-s3.localSocket={directory}/s3.sock",
                *(f"{name}={port}" for name, port in ports.items()),
            ],
            directory,
        )

    def kill(self) -> None:
        """Also removes the sockets that it always makes in /tmp."""
        super().kill()
        for port in self._ports:
            for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                path.unlink()

    def create_bucket(self) -> None:
        """Makes the bucket, as soon as the server has started."""
        client = botocore.session.get_session().create_client(
            "s3", "us-east-1", endpoint_url=self.url, config=Config(retries={"max_attempts": 0})
        )
        deadline = time.monotonic() + START_SECONDS
        while True:
            try:
                client.create_bucket(Bucket=BUCKET)
                client.close()
                return
            except BotoCoreError, ClientError:
                assert self.running and time.monotonic() < deadline, self.tail()
                time.sleep(0.3)

    def create_table_bucket(self) -> None:
        """Makes the bucket of the Iceberg catalog. Call `create_bucket` first, which waits."""
        session = botocore.session.get_session()
        with closing(
            session.create_client("s3tables", "us-east-1", endpoint_url=self.url)
        ) as client:
            client.create_table_bucket(name=TABLE_BUCKET)

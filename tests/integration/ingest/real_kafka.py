"""Runs Apache Kafka on loopback: one broker that is its own controller. Needs Java 25, and Maven to
fetch it."""

from __future__ import annotations

import base64
import os
import subprocess
import tempfile
from pathlib import Path

from testkit.ports import free_ports
from tests.checkout import ROOT

VERSION = "4.4.0"
LIBRARIES = ROOT / "build" / f"kafka-{VERSION}"
USER, PASSWORD = "ingest", "a-password-for-kafka"
POM = f"""<project><modelVersion>4.0.0</modelVersion><groupId>test</groupId><artifactId>kafka</artifactId><version>1</version>
<dependencies><dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>{VERSION}</version></dependency>
</dependencies></project>"""  # noqa: E501


def install() -> None:
    """Fetches Kafka from Maven Central, unless it is there."""
    if not LIBRARIES.exists():
        LIBRARIES.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=LIBRARIES.parent) as directory:
            Path(directory, "pom.xml").write_text(POM)
            subprocess.run(
                ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=jars"],
                cwd=directory,
                check=True,
            )
            Path(directory, "jars").rename(LIBRARIES)


class RealKafka:
    """Runs the broker. Clients log in with SASL."""

    def __init__(self, directory: Path) -> None:
        port, controller = free_ports(2)
        self.settings = {
            "bootstrap.servers": f"127.0.0.1:{port}",
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": USER,
            "sasl.password": PASSWORD,
        }
        self._log = directory / "kafka.log"
        self._file = directory / "server.properties"
        self._file.write_text(f"""
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=SASL_PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
listener.security.protocol.map=SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
controller.listener.names=CONTROLLER
inter.broker.listener.name=SASL_PLAINTEXT
sasl.enabled.mechanisms=PLAIN
sasl.mechanism.inter.broker.protocol=PLAIN
listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
username="{USER}" password="{PASSWORD}" user_{USER}="{PASSWORD}";
log.dirs={directory / "kafka"}
log.cleaner.dedupe.buffer.size=4194304
auto.create.topics.enable=false
message.max.bytes=4194304
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
group.initial.rebalance.delay.ms=0
group.consumer.min.heartbeat.interval.ms=500
group.consumer.heartbeat.interval.ms=500
group.consumer.min.session.timeout.ms=6000
group.consumer.session.timeout.ms=6000
broker.session.timeout.ms=4000
broker.heartbeat.interval.ms=500
""")  # noqa: E501
        self._java = [
            "java",
            "-Xmx384m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            f"{LIBRARIES}/*",
        ]
        cluster_id = base64.urlsafe_b64encode(b"\1" + os.urandom(15)).decode().rstrip("=")
        subprocess.run(
            [
                *self._java,
                "kafka.tools.StorageTool",
                "format",
                "-t",
                cluster_id,
                "-c",
                str(self._file),
            ],
            check=True,
            capture_output=True,
        )
        self.start()

    def start(self) -> None:
        """Starts the broker, and does not wait for it."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._java, "kafka.Kafka", str(self._file)], stdout=log, stderr=log
            )

    def kill(self) -> None:
        """Kills the broker."""
        self._process.kill()
        self._process.wait()

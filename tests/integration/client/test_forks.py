"""Tests the client in programs that fork, as web servers and worker pools do."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.integration.certificates import SecureCluster

BEGIN = """
import functools, json, multiprocessing, os, sys, time, traceback
from spillway.client import Forked, InvalidArgument
from spillway.client.sync import Client
connect = functools.partial(Client, sys.argv[1], **json.loads(sys.argv[2]))
def forked(work):
    "The exit code of a child that does it."
    if not (child := os.fork()):
        code = 1
        try:
            code = work() or 0
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""

NOTHING = """
with connect() as client, client.producer() as producer, client.consumer("x") as consumer:
    producer.send("x", b"parent")
    print({forked(lambda: time.sleep(0.01)) for _ in range(40)})
    producer.send("x", b"parent")
"""

WORKS = """
def gets(consumer):
    message = consumer.next_message(20)
    message.ack()
    return message.payload
def work(n):
    "With a client of its own, with the parent's, and without looking back; a child of this one does the same."
    with connect() as own, own.producer() as one, own.consumer(f"own{n}") as consumer:
        one.send(f"own{n}", b"%d" % n)
        assert gets(consumer) == b"%d" % n
        try:
            one.send("x", b"x", key="k" * 1000)
        except InvalidArgument:
            pass
    assert client.cluster.status().nodes  # the first use of the parent's client in this process
    producer.send("parents", b"%d" % n)
    client.admin.get_destination("parents")
    producer.submit("parents", b"%d" % (n + 1))
    if n == 0:
        assert forked(lambda: work(2) or producer.flush()) == 0
unopened = connect()
def later(n):
    with unopened as client, client.producer() as producer:
        producer.send("x", b"x")
with connect() as client, client.producer() as producer:
    assert forked(lambda: later(0)) == 0
    producer.send("parents", b"-1")
    process = multiprocessing.get_context("fork").Process(target=work, args=(0,))
    process.start()
    process.join()
    with multiprocessing.get_context("fork").Pool(2) as pool:
        print(process.exitcode, pool.map(work, [10, 20, 30, 40], chunksize=1))
        pool.close()
        pool.join()
    producer.send("parents", b"-2")
    with client.consumer("parents") as consumer:
        print(sorted(int(gets(consumer)) for _ in range(14)))
"""  # noqa: E501

CONSUMER = """
def refused(use):
    try:
        use()
    except Forked as error:
        return 0 if "a new client in this process" in str(error) else 2
    return 3
with connect() as client, client.consumer("x") as consumer:
    print(forked(lambda: refused(lambda: consumer.next_run(1))))
"""

LEAVES = """
with connect() as client, client.producer() as producer, client.consumer("x") as consumer:
    producer.send("x", b"parent")
    child = os.fork()
    if not child:
        sys.exit(7)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""

OTHER_LIBRARY = """
import grpc
client = connect().open()
producer = client.producer()
threads = len(os.listdir("/proc/self/task"))
def work():
    with grpc.insecure_channel(sys.argv[1]) as channel:
        channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30)
    producer.send("x", b"child")
print(threads, forked(work))
"""

AT_EXIT = """
import atexit
producer = connect().open().producer()
atexit.register(lambda: print(producer.send("x", b"last").sequence > 0))
"""


def run(program: str, address: str, **options: str) -> str:
    """Runs a program, and returns what it prints. The program must succeed, and nothing may appear
    on standard error, not even from gRPC."""
    expected = "-Wignore:This process:DeprecationWarning"  # of any fork beside a thread
    ran = subprocess.run(
        [sys.executable, expected, "-c", BEGIN + program, address, json.dumps(options)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, ""), ran
    return ran.stdout.strip()


WORKED = "0 [None, None, None, None]\n[-2, -1, 0, 1, 2, 3, 10, 11, 20, 21, 30, 31, 40, 41]"


def test_programs_that_fork(cluster: Callable[..., Any]) -> None:
    """Children can use the client or leave it alone, and their parents keep working. A client that
    is only opened leaves other gRPC libraries intact, and may first be used on exit. A consumer
    stays with the process that made it. A child that leaves its parent's blocks closes nothing of
    the parent's."""
    address = cluster(1).addresses[0]
    assert run(NOTHING, address) == "{0}"
    assert run(OTHER_LIBRARY, address) == "1 0"
    assert run(AT_EXIT, address) == "True"
    assert run(WORKS, address) == WORKED
    assert run(CONSUMER, address) == "0"
    assert run(LEAVES, address) == "7"


def test_programs_that_fork_with_certificates(tmp_path: Path) -> None:
    """Children read the certificates again, so they can connect, too."""
    cluster = SecureCluster(tmp_path, 1, tokens=False)
    try:
        cluster.start()
        assert run(WORKS, cluster.addresses[0], tls_ca=str(cluster.clients.path)) == WORKED
    finally:
        cluster.end()

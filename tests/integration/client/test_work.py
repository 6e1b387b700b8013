"""Tests `spillway work` as real processes."""

import signal
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from spillway.client.sync import Client

from testkit.ports import free_ports
from tests.waiting import block_until

SPILLWAY = Path(sys.executable).with_name("spillway")
TASKS = """
import logging, os, pathlib, time

def handle(message):
    logging.getLogger("tasks").info("began")
    mark = pathlib.Path(message.id)
    if message.id == "crash" and not mark.exists():
        mark.touch()
        os._exit(3)
    while message.id == "slow" and not pathlib.Path("go on").exists():
        time.sleep(0.01)
"""


def is_ready(port):
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    return False


def test_processes_are_restarted_and_finish_their_jobs_on_sigterm(cluster, tmp_path):
    address, (port,), log = cluster(1).addresses[0], free_ports(1), tmp_path / "log"
    (tmp_path / "tasks.py").write_text(TASKS)
    argv = [SPILLWAY, "work", "tasks:handle", "-d", "jobs", "--processes", "1", "--lease", "2"]
    argv += ["--address", address, "--probe-listen", f"127.0.0.1:{port}"]
    with (
        log.open("wb") as out,
        subprocess.Popen(argv, cwd=tmp_path, stderr=out) as work,
        Client(address) as client,
        client.producer() as producer,
    ):
        try:
            for name in ("crash", "slow"):
                producer.send("jobs", b"", id=name, timeout=None)
            began = "[job 'slow' of 'jobs', attempt 1] began"
            block_until(lambda: began in log.read_text() and is_ready(port), log.read_text)
            assert "has ended with exit code 3" in log.read_text()

            work.send_signal(signal.SIGTERM)
            block_until(lambda: "stopping" in log.read_text(), log.read_text)
            assert not is_ready(port)
            (tmp_path / "go on").touch()
            assert work.wait(60) == 0, log.read_text()
            assert client.admin.destination_stats("jobs").messages == 0
        finally:
            (tmp_path / "go on").touch()
            work.kill()


def test_a_handler_that_does_not_exist_ends_all_processes(tmp_path):
    argv = [SPILLWAY, "work", "taks:handle", "-d", "jobs", "--processes", "1"]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and "No module named 'taks'" in done.stderr
    assert "Traceback" not in done.stderr


MISBEHAVING = """
import asyncio, logging.config, multiprocessing, os, signal, time, warnings

logging.config.dictConfig({"version": 1})
warnings.simplefilter("ignore")

async def handle(message):
    if message.attempt == 1:
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(os.getpid)
            pool.apply_async(time.sleep, [600])
        raise ValueError("the pool has ended")
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.to_thread(time.sleep, 600)
"""


def test_a_handlers_logging_children_and_threads_do_not_disable_the_worker(cluster, tmp_path):
    address = cluster(1).addresses[0]
    (tmp_path / "tasks.py").write_text(MISBEHAVING)
    with Client(address) as client, client.producer() as producer:
        producer.send("jobs", b"", timeout=None)
    argv = [SPILLWAY, "work", "tasks:handle", "-d", "jobs", "-a", address, "--drain-timeout", "0"]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=90)
    assert "the pool has ended" in done.stderr and "given back" in done.stderr

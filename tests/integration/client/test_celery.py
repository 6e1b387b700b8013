"""Runs real Celery workers with the prefork pool against a node with TLS and tokens."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from celery import Celery, chain, chord
from celery.beat import ScheduleEntry, Scheduler
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError
from spillway.client import (
    DeliveryPolicy,
    Destination,
    InvalidArgument,
    PermissionDenied,
    TokenScope,
)
from spillway.client.celery import connecting
from spillway.client.sync import Client

from testkit.ports import free_ports
from tests.integration.certificates import ADMIN_TOKEN, SecureCluster
from tests.waiting import SECONDS_MAX, block_until


class World:
    """Holds a node, and an application that sends the tasks of celery_tasks.py by their names."""

    def __init__(self, directory, node):
        self.directory = directory
        (directory / "results").mkdir()
        self.address = node.addresses[0]
        with Client(self.address, token=ADMIN_TOKEN, **node.trust) as client:

            def url(*actions):
                _, token = client.admin.create_token("celery", [*map(TokenScope, actions)])
                return f"spillway://:{token}@{self.address}"

            self.worker_url, own_url = url("produce", "lease"), url("produce", "lease", "admin")
        self.settings = {
            "directory": str(directory),
            "broker_url": own_url,
            "broker_transport_options": node.trust,
            "broker_connection_timeout": SECONDS_MAX,
            "result_backend": f"file://{directory}/results",
            "result_chord_retry_interval": 0.05,
            "task_reject_on_worker_lost": True,  # which Celery ignores without `acks_late`
            "worker_lost_wait": 0.01,
        }
        self.app = self.another_app()
        self.client, self.producer = connecting.connect(self.app.connection_for_write())

    def another_app(self, **settings):
        app = Celery(set_as_current=False)
        app.conf.update({**self.settings, **settings})
        return app

    def task(self, name, *args, **kwargs):
        return self.app.signature(name, args, kwargs)

    def send(self, name, *args, **options):
        return self.app.send_task(name, args, **options)

    def notes(self, tenant, count=0):
        """Returns the lines that a tenant's tasks have written, once there are so many."""
        file = self.directory / tenant
        file.touch()
        block_until(lambda: file.read_text().count("\n") >= count, lambda: self.log(tenant))
        return file.read_text().splitlines()

    def log(self, name):
        return "".join(path.read_text() for path in (self.directory / name, self.directory / "log"))

    def open(self, gate):
        (self.directory / gate).touch()

    def stats(self, queue):
        return self.client.admin.destination_stats(queue)

    @contextmanager
    def worker(self, *flags):
        settings = {**self.settings, "broker_url": self.worker_url}
        with (self.directory / "log").open("a") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "celery_tasks", "worker", *flags],
                cwd=Path(__file__).parent,
                env={**os.environ, "TASKS_SETTINGS": json.dumps(settings)},
                stdout=log,
                stderr=log,
                process_group=0,
            )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def result(pending):
    return pending.get(timeout=SECONDS_MAX, interval=0.02)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """A worker with three processes serves the default queue."""
    directory = tmp_path_factory.mktemp("celery")
    node = SecureCluster(directory, 1)
    try:
        node.start()
        world = World(directory, node)
        with world.worker("--concurrency=3", "--task-events"), world.client:
            yield world
    finally:
        connecting._shared.cache_clear()
        node.end()


def test_a_key_waits_for_its_running_task_and_other_tasks_do_not(world):
    """Although the tasks lack `acks_late`, and the pool has a free process."""
    world.send("wait", "first", tenant="order", key="k")
    for number in range(20):
        world.send("echo", number, tenant="order", key="k")
    world.notes("order", 1)
    world.send("wait", "keyless", tenant="order")
    world.notes("order", 2)
    result(world.send("echo", "beside", tenant="order"))
    world.open("keyless")
    assert world.notes("order", 4) == ["first began", "keyless began", "beside", "keyless ended"]
    world.open("first")
    assert world.notes("order", 25)[4:] == ["first ended", *map(str, range(20))]


def test_the_options_survive_retries_chains_and_chords(world):
    step = world.task("options")
    steps = chain(world.task("options", retries=1), step.clone(), step.clone().set(key="own"))
    assert result(steps.apply_async(tenant=7, key="k")) == [["7", "k"], ["7", "k"], ["7", "own"]]

    parts = chord([step.clone(), step.clone().set(key="part")], step.clone(), app=world.app)
    assert result(parts.apply_async(tenant="t")) == [[["t", None]], [["t", "part"]], ["t", None]]

    parent = world.task("options", subtask=True).apply_async(tenant="t", key="k")
    assert result(world.app.AsyncResult(result(parent))) == [["t", None]]


def test_beat_passes_the_options(world):
    options = {"tenant": "t", "key": "k", "task_id": "from-beat"}
    Scheduler(world.app, lazy=True).apply_entry(
        ScheduleEntry("often", "options", schedule=60, options=options, app=world.app)
    )
    assert result(world.app.AsyncResult("from-beat")) == [["t", "k"]]


@pytest.mark.parametrize(
    ("task", "how", "runs", "dead_letters"),
    [
        ("fail", "raise", 1, 0),
        ("fail", "reject", 1, 1),
        ("fail", "requeue", 2, 0),
        ("fail", "die", 1, 0),
        ("fail_late", "die", 2, 0),
        ("unknown", "", 0, 1),
    ],
)
def test_a_key_goes_on_after_a_failure(world, task, how, runs, dead_letters):
    tenant = f"{task}-{how}"
    result(world.send("echo", "before", tenant=tenant, key="k"))
    earlier = world.stats("celery").dead_letters
    world.send(task, how, tenant=tenant, key="k")
    result(world.send("echo", "after", tenant=tenant, key="k"))
    assert world.notes(tenant) == ["before", *[how] * runs, "after"]
    assert world.stats("celery").dead_letters == earlier + dead_letters


def test_a_message_that_is_no_task_becomes_a_dead_letter(world):
    world.producer.send("celery", b"?", tenant="foreign", key="k")
    result(world.send("echo", "after", tenant="foreign", key="k"))
    assert "no Celery task" in world.log("foreign")


def test_delayed_tasks_wait_in_the_node_where_they_are_counted_and_purged(world):
    with world.app.connection_for_write() as connection:
        channel = connection.default_channel
        assert channel.queue_declare("later", passive=True).message_count == 0
        assert channel.queue_purge("later") == 0
        world.send("echo", "", queue="later", countdown=7 * 86400)
        world.send("echo", "", queue="later")
        assert channel.queue_declare("later", passive=True).message_count == 2
        assert world.stats("later").queues_waiting == 1
        assert channel.queue_purge("later") == 2
        assert channel.queue_declare("later", passive=True).message_count == 0


def test_a_busy_worker_takes_nothing_and_a_warm_shutdown_runs_nothing_twice(world):
    """Each task also runs in a new process, which is forked from a parent that uses gRPC."""
    with world.worker("--concurrency=1", "--max-tasks-per-child=1", "--queues=one") as worker:
        step = world.task("options").set(queue="one")
        assert len(result(chain(step.clone(), step.clone(), step.clone()).delay())) == 3

        world.send("wait", "running", queue="one", tenant="stop")
        world.notes("stop", 1)
        for number in range(5):
            world.send("echo", number, queue="one", tenant="stop")
        block_until(lambda: world.stats("one").leased == 1)

        worker.terminate()
        block_until(lambda: "Warm shutdown" in world.log("stop"))
        world.open("running")
        assert worker.wait(SECONDS_MAX) == 0
    stats = world.stats("one")
    assert world.notes("stop") == ["running began", "running ended"]
    assert (stats.messages, stats.leased, stats.retried_total) == (5, 0, 0)


def test_a_task_cannot_end_one_worker_after_another(world):
    """In a pool without processes, Celery by itself never settles either of these tasks."""
    for how in "exit", "memory":
        world.send("fail", how, queue="solo", tenant="solo", key="k")
    with world.worker("--pool=solo", "--queues=solo") as worker:
        worker.wait(SECONDS_MAX)
    stats = world.stats("solo")
    assert world.notes("solo") == ["exit", "memory"]
    assert (stats.messages, stats.acked_total, stats.dead_letters) == (0, 1, 1)


@pytest.mark.long
def test_a_task_keeps_its_lease_until_its_worker_is_killed(world):
    world.client.admin.create_destination(Destination("killed", DeliveryPolicy(lease_seconds=3)))
    world.send("wait", "never", queue="killed", tenant="killed", task_id="again")
    with world.worker("--pool=threads", "--concurrency=2", "--queues=killed"):
        world.notes("killed", 1)
        with world.client.consumer("killed") as consumer:
            assert consumer.next_message(7) is None
        assert world.notes("killed") == ["never began"]
    with world.client.consumer("killed") as consumer:
        assert consumer.next_message(SECONDS_MAX).id == "again"


def test_what_does_not_work_is_refused_and_leaves_no_destination(world):
    sent = world.send("echo", "")
    result(sent)
    with pytest.raises(NotImplementedError, match="revoke"):
        sent.revoke()
    with pytest.raises(NotImplementedError, match="remote control"):
        world.app.control.ping()
    with_rpc = world.another_app(result_backend="rpc://")
    with pytest.raises(NotImplementedError, match="rpc://"):
        with_rpc.send_task("echo")
    request = type("Request", (), {"reply_to": "junk", "correlation_id": "id", "children": []})
    with_rpc.backend.store_result("id", 1, "SUCCESS", request=request)  # as its workers do

    names = {destination.name for destination in world.client.admin.list_destinations()}
    assert names <= {"celery", "later", "one", "solo", "killed", "topic"}


def test_an_exchange_routes_only_to_a_queue_that_is_named(world):
    queue = Queue("topic", Exchange("news", "topic"), "news.#")
    with pytest.raises(InvalidArgument, match="routing key"):
        world.send("echo", "", exchange="news", routing_key="news.sport")
    world.send("echo", "", queue=queue, routing_key="news.sport")
    assert world.stats("topic").messages == 1


@pytest.mark.parametrize(
    ("url", "seconds", "error"),
    [
        ("spillway://:wrong@{node}", SECONDS_MAX, PermissionDenied),
        ("spillway://127.0.0.1:{free_port}", 0.01, OperationalError),
    ],
)
def test_a_send_says_why_it_cannot_connect(world, url, seconds, error):
    url = url.format(node=world.address, free_port=free_ports(1)[0])
    app = world.another_app(broker_url=url, broker_connection_timeout=seconds)
    with connecting.connect(app.connection_for_write())[0], pytest.raises(error):
        app.send_task("echo")

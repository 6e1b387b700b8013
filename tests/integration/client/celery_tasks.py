"""Defines the Celery application of test_celery.py, for its workers and for the tests themselves.

Tasks write what they do to a file that is named after their tenant.
"""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import spillway.client.celery  # noqa: F401
from celery import Celery
from celery.exceptions import Reject

app = Celery("celery_tasks", set_as_current=False)
app.conf.update(json.loads(os.environ.get("TASKS_SETTINGS", "{}")))


def note(task, text):
    with Path(app.conf.directory, task.request.get("spillway_tenant") or "nobody").open("a") as log:
        log.write(f"{text}\n")


@app.task(bind=True, name="echo")
def echo(self, text):
    note(self, text)


@app.task(bind=True, name="wait")
def wait(self, gate):
    """Runs until the test creates a file."""
    note(self, f"{gate} began")
    while not Path(app.conf.directory, gate).exists():
        time.sleep(0.01)
    note(self, f"{gate} ended")


@app.task(bind=True, name="options")
def options(self, earlier=(), retries=0, subtask=False):
    """Returns its tenant and key, after those of earlier tasks."""
    if self.request.retries < retries:
        raise self.retry(countdown=0.01)
    if subtask:
        return options.delay().id
    return [*earlier, [self.request.get("spillway_tenant"), self.request.get("spillway_key")]]


@app.task(bind=True, name="fail")
def fail(self, how):
    """Fails in some way, but only the first time."""
    note(self, how)
    if self.request.delivery_info["redelivered"]:
        return
    if how == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    errors = {"raise": ValueError, "exit": SystemExit, "memory": MemoryError}
    raise errors.get(how) or Reject(requeue=how == "requeue")


@app.task(bind=True, name="fail_late", acks_late=True)
def fail_late(self, how):
    fail.run.__func__(self, how)

"""Adapts a Celery worker whose broker is Spillway. Workers of other brokers stay as they are."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import bootsteps, signals
from spillway.client.celery.transport import Transport


def add_to_worker(sender: Any, **_: object) -> None:
    """Handles Celery's signal `worker_init`."""
    sender.app.steps["consumer"].add(LeaseTasks)


class LeaseTasks(bootsteps.StartStopStep):
    """Makes a worker take a task only for a free slot of its pool, and keep it until it ends."""

    requires = ("celery.worker.consumer.connection:Connection",)

    def include_if(self, consumer: Any) -> bool:
        """Returns whether the worker's broker is Spillway."""
        return isinstance(consumer.conninfo.transport, Transport)

    def create(self, consumer: Any) -> None:
        """Makes all tasks acknowledge late. An early acknowledgement would end the lease, so the
        key's next task could begin, and the node would not know whose tasks keep workers busy."""
        for task in consumer.app.tasks.values():
            if not task.acks_late:
                task.acks_late = True
                # Celery reads these only for late tasks, so they must not take effect now.
                task.acks_on_failure = task.acks_on_timeout = True
                task.reject_on_worker_lost = False
        consumer.pool.apply_async = partial(_apply_async, consumer.pool.apply_async)

    def start(self, consumer: Any) -> None:
        """Replaces Celery's prefetch count by the size of the pool."""
        channel = consumer.connection.default_channel
        channel.worker_name = consumer.hostname
        # An autoscaling pool grows only when it has more tasks than processes.
        channel.pool_size = consumer.controller.max_concurrency or consumer.pool.num_processes
        # Under gevent, Celery would go on taking tasks for seconds after SIGTERM.
        signals.worker_shutting_down.connect(channel.drain)


def _apply_async(apply_async: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Gives a task to the pool, and makes sure that its end settles its message."""
    request = getattr(options.get("callback"), "__self__", None)
    if hasattr(request, "on_failure"):  # A custom strategy may have other callbacks.
        options["callback"] = options["error_callback"] = partial(_finish, request)
    return apply_async(*args, **options)


def _finish(request: Any, result: object) -> None:
    try:
        # Pools without processes report `sys.exit` as a success, which Celery then cannot unpack.
        if isinstance(result, ExceptionInfo):
            request.on_failure(result)
        else:
            request.on_success(result)
    except BaseException:
        # A task's MemoryError, for example, ends the worker from here. If the task went back, it
        # would end all others, too. This does nothing if Celery has settled it.
        request.reject(requeue=False)
        raise

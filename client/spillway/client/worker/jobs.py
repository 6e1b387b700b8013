"""Has what the tasks and the threads of a worker share about the job that they run."""

from __future__ import annotations

import copy
import logging
from contextvars import ContextVar
from typing import Protocol


class Job(Protocol):
    """A message of either client."""

    @property
    def label(self) -> str:
        """Names it in logs."""


CURRENT: ContextVar[Job | None] = ContextVar("spillway job", default=None)


def too_late(time_limit: float) -> TimeoutError:
    """Returns the failure of a job that has used up its time."""
    return TimeoutError(f"the job took longer than its time limit of {time_limit:g} s")


def aborted(error: BaseException) -> RuntimeError:
    """Returns the failure of a job that tried to end its worker, as `sys.exit` does."""
    return RuntimeError(f"the handler raised {error!r}")


def name_job(record: logging.LogRecord) -> logging.LogRecord:
    """Is a filter for logging, which begins the lines of handlers with their job."""
    job = CURRENT.get()
    if job is None or record.name.startswith("spillway."):
        return record
    named = copy.copy(record)
    named.msg, named.args = f"[{job.label}] {record.getMessage()}", None
    return named

"""Sets up a program's logging, as text for people or as one JSON object for each line.

JSON lines name the current trace, and text lines escape control characters. The handler drops lines
rather than block when nobody reads the output.
"""

from __future__ import annotations

import json
import logging
import os
import select
import sys
from datetime import UTC, datetime
from types import ModuleType
from typing import TextIO

from spillway.contract.processes import process_id
from spillway.contract.text import printable

FORMATS = ("text", "json")
# How long a write waits for a reader that has kept up so far.
WRITE_WAIT_MS = 20
TEXT_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class JsonFormatter(logging.Formatter):
    """Formats records as JSON: time, level, logger and message, and if they are known, the node,
    the current span and the exception."""

    def __init__(self, node: str = "", process: int | None = None) -> None:
        super().__init__()
        self._node = node
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        """Returns one line."""
        out: dict[str, str] = {
            "time": datetime.fromtimestamp(record.created, UTC)
            .isoformat(timespec="milliseconds")
            .replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if self._node:
            out["node"] = self._node
        if self._process is not None:
            out["process"] = str(self._process)
        out.update(_current_span_ids())
        if record.exc_info:
            out["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            out["stack"] = self.formatStack(record.stack_info)
        line = json.dumps(out, ensure_ascii=False)
        return line if line.isprintable() else json.dumps(out)


class TextFormatter(logging.Formatter):
    """Formats records for people. Names and reasons come from users and must not control a
    terminal, so they are escaped."""

    def format(self, record: logging.LogRecord) -> str:
        """Returns one line, and below it those of an exception."""
        return "\n".join(map(printable, super().format(record).split("\n")))


class NonBlockingHandler(logging.StreamHandler[TextIO]):
    """Writes lines without waiting for a reader that hangs.

    A pipe whose reader hangs, or a terminal after Ctrl-S, takes nothing more once it is full, and
    waiting for it would stop the process. So lines are dropped meanwhile. Once there is room again,
    a line says how many are missing.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self.lost = 0
        self._torn = False  # only a part of the last line was written
        try:
            self._file = stream.fileno()
        except OSError, ValueError:  # not a file
            self._file = -1
        self._poller = select.poll()
        if self._file >= 0:
            self._poller.register(self._file, select.POLLOUT)

    def emit(self, record: logging.LogRecord) -> None:
        """See logging.Handler."""
        if self._file < 0:
            super().emit(record)
            return
        try:
            line = self.format(record)
            if self.lost:
                text = (
                    f"{self.lost} log lines were dropped here, because the output was not being "
                    "read"
                )
                note = logging.LogRecord(__name__, logging.WARNING, "", 0, text, None, None)
                if not self._write(self.format(note)):
                    self.lost += 1
                    return
                self.lost = 0
            self.lost += not self._write(line)
        except Exception:
            self.handleError(record)

    def _write(self, line: str) -> bool:
        """Writes a line, and returns whether there was room for it. A file that has room takes
        PIPE_BUF bytes without blocking."""
        raw = (self.terminator * self._torn + line + self.terminator).encode(
            errors="backslashreplace"
        )
        whole = len(raw)
        wait_ms = 0 if self.lost else WRITE_WAIT_MS
        while raw:
            if not self._poller.poll(wait_ms):
                self._torn = self._torn or len(raw) < whole
                return False
            raw = raw[os.write(self._file, raw[: select.PIPE_BUF]) :]
        self._torn = False
        return True


def _current_span_ids() -> dict[str, str]:
    # If nothing has imported OpenTelemetry, there can be no current span.
    trace: ModuleType | None = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return {}
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return {}
    return {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}


def configure(
    level: str,
    kind: str = "text",
    node: str = "",
    stream: TextIO | None = None,
    text: str = TEXT_FORMAT,
    process: int | None = None,
) -> None:
    """Sends the process's log to a stream, by default standard error, in one of FORMATS. `process`:
    its number in a node of several."""
    if process is not None:
        text = text.replace("%(name)s", f"[{process_id(node, process)}] %(name)s")
    handler = NonBlockingHandler(stream or sys.stderr)
    handler.setFormatter(JsonFormatter(node, process) if kind == "json" else TextFormatter(text))
    logging.basicConfig(level=level.upper(), handlers=[handler])

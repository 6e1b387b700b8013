"""Decides whether a client traces. `spans` does the tracing; it loads OpenTelemetry, so it is
imported only if there is a provider."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider
    from spillway.client.spans import Tracing


def tracing(provider: TracerProvider | None = None) -> Tracing | None:
    """Returns what traces to a provider, or None without one. The default is the one configured for
    the process, if any. A process that has not loaded OpenTelemetry has not configured one."""
    if provider is None:
        trace = sys.modules.get("opentelemetry.trace")
        # Another thread may be in the middle of importing it.
        if trace is None or not hasattr(trace, "get_tracer_provider"):
            return None
        provider = trace.get_tracer_provider()
        if isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider):
            return None
    assert provider is not None
    from spillway.client.spans import Tracing

    return Tracing(provider)


class LateTracing:
    """Looks for the process's provider until there is one, because a program may set it after it
    has made its client."""

    def __init__(self, provider: TracerProvider | None = None) -> None:
        self._found = None if provider is None else tracing(provider)

    def __call__(self) -> Tracing | None:
        if self._found is None:
            self._found = tracing()
        return self._found

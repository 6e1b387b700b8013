"""Checks the functions that handle messages. A job whose handler returns is acknowledged, so one
that returns without doing its work would lose every job."""

from __future__ import annotations

import inspect
from typing import Any

from spillway.client.errors import InvalidArgument, wrong_type


def is_async(handler: Any) -> bool:
    """Returns whether a handler has to be awaited. Raises InvalidArgument if it is no handler."""
    if not callable(handler):
        raise wrong_type("handler", handler, "a function that takes a message")
    if inspect.isclass(handler):
        raise InvalidArgument(
            "handler", f"{handler.__name__} is a class; give a function, or a callable instance"
        )
    try:
        inspect.signature(handler, follow_wrapped=False).bind("message")
    except TypeError as error:
        raise InvalidArgument(
            "handler", f"it must take the message as its only argument: {error}"
        ) from None
    except ValueError:
        pass  # Some built-in functions have no signature.
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(handler.__call__)


def check_result(result: object) -> None:
    """Raises InvalidArgument if a plain handler has returned its work instead of doing it."""
    if inspect.iscoroutine(result):
        result.close()
    elif not inspect.isgenerator(result) and not inspect.isasyncgen(result):
        return
    raise InvalidArgument(
        "handler",
        f"it returned a {type(result).__name__}, which nothing would run; declare it, and each "
        "decorator around it, with `async def`, and do not use `yield`",
    )

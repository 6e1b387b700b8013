"""Evaluates `batch.failed` and `batch.failed_item`. Pure. They need no worker: a node has bounded their cost for the largest response."""
from __future__ import annotations

from typing import Any

import msgspec
from spillway.contract.mapping.basic_engine import compile_expression
from spillway.contract.mapping.errors import MappingError
from spillway.contract.mapping.expression import Expression
from spillway.contract.mapping.json_values import JSON, PATIENCE
from spillway.dispatcher.mapping.shape import decoder_of

RESPONSE_PATIENCE = 128 * PATIENCE  # enough for 8,192 huge numbers, or 1,024 close pairs


class FailedItems:
    """Has the two compiled expressions."""

    def __init__(self, failed: str, failed_item: str) -> None:
        self._failed = _compiled("failed", failed)
        self._item = _compiled("failed_item", failed_item) if failed_item else None
        self._decoder = decoder_of(self._failed.reads.get("body", {}))

    def listed(self, content: bytes, status: int, count: int) -> Any:
        """Returns what `failed` gives. Raises MappingError, or ValueError or RecursionError if the response is not JSON."""
        JSON.begin(RESPONSE_PATIENCE)
        body = JSON.decode(content, self._decoder)
        return _evaluated(self._failed, {"body": body, "status": status, "count": count})

    def translated(self, items: list[Any]) -> list[Any]:
        """Returns the entries for the items that `listed` has just given. Raises MappingError."""
        if self._item is not None:
            items = [_evaluated(self._item, {"item": item}) for item in items]
        return list(msgspec.json.decode(JSON.encode(items))) if JSON.masked else items


class _Deep:
    """Is an expression that nests too deep for the engine, such as a chain of fifty conditions. The one of 0.5 takes it."""

    def __init__(self, field: str, text: str) -> None:
        self.field = field
        self.reads = {"body": None}
        self._text = text
        self._program: Any = None

    def evaluate(self, variables: dict[str, Any]) -> Any:
        try:
            self._program = self._program or compile_expression(self._text)
            return self._program.execute(variables)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # a panic of that engine is no Exception
            raise MappingError(f"there is no {error}" if isinstance(error, KeyError) else str(error)) from None


def _compiled(field: str, text: str) -> Expression | _Deep:
    try:
        return Expression(field, text)
    except MappingError:
        return _Deep(field, text)


def _evaluated(expression: Expression | _Deep, variables: dict[str, Any]) -> Any:
    try:
        return expression.evaluate(variables)
    except MappingError as error:
        raise MappingError(f"batch.{expression.field} fails on the response: {error}") from None

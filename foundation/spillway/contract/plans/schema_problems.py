"""Lists all reasons for which a JSON Schema in a tracking plan is invalid. Pure.

Compiling a schema stops at the first one. So this validates the schema as data, against the
metaschema of its draft.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final

from spillway.contract.plans.checker import invalid_schema_text
from spillway.contract.plans.remarks import TEXTS_MAX

# This draft lets `items` be a list, as `cost_of` does in a schema that names no draft.
_DEFAULT_DRAFT: Final = "https://json-schema.org/draft/2019-09/schema"


def problems_in(schema: Any) -> list[str]:
    """Returns where a schema violates the metaschema of its draft, except for unknown types, which
    `Adapter` explains better."""
    import jsonschema_rs  # It takes 20 MB, which programs without plans are spared.

    draft = schema.get("$schema", _DEFAULT_DRAFT) if isinstance(schema, dict) else None
    if not isinstance(draft, str) or "//json-schema.org/" not in draft:
        return []
    try:
        metaschema = jsonschema_rs.validator_for({"$schema": draft, "$ref": draft}, offline=True)
        errors = list(islice(_innermost(metaschema.iter_errors(schema)), TEXTS_MAX))
    except ValueError, jsonschema_rs.ReferencingError:  # an unknown draft, or too many levels
        return []
    return [invalid_schema_text(error) for error in errors if not _is_explained_or_allowed(error)]


def _innermost(errors: Iterable[Any]) -> Iterator[Any]:
    """Yields the errors, but replaces that of an `anyOf` with the deeper ones inside it. The
    metaschema has an `anyOf` for keywords such as `items`, which take a schema or a list."""
    for error in errors:
        choices = error.kind.context if error.kind.name == "anyOf" else []
        depth = len(error.instance_path)
        deeper = [
            inner for choice in choices for inner in choice if len(inner.instance_path) > depth
        ]
        yield from _innermost(deeper) if deeper else [error]


def _is_explained_or_allowed(error: Any) -> bool:
    last_keys = error.instance_path[-2:]
    if error.kind.name in ("anyOf", "enum") and "type" in last_keys:
        return isinstance(error.instance, str)
    # `cost_of` removes an empty list of required fields, which draft 4 forbids.
    return bool(last_keys[-1:] == ["required"] and error.instance == [])

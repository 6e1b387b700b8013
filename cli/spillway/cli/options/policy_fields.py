"""Generates a command's options, such as `--attempts-max`, from the tables that declare the fields
of policies and HTTP targets. So a new field needs no change in the command line.

Typer reads options from a function's signature. The decorator `policy_options` therefore replaces
one parameter with a parameter for each field, and passes the given values on as one mapping.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Annotated, Any

import typer
from spillway.cli.options.shared import seconds, size_of
from spillway.contract import policy as kinds
from spillway.contract.http.fields import FIELDS as HTTP_FIELDS
from spillway.contract.policy import Field

FIELDS = kinds.FIELDS | HTTP_FIELDS
FieldValues = Mapping[str, Any]  # field -> value, of the options that the user gave
FIELD_OPTIONS: FieldValues = MappingProxyType({})  # marks the parameter that `policy_options` fills


def policy_options(**tables: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Wraps a coroutine function so that it has the options of a policy, an HTTP target or a part
    of one, instead of a parameter.

    `tables` maps each such parameter to its key in FIELDS. The function gets the values there as a
    `FieldValues`.
    """
    fields = {
        name: [field for field in FIELDS[kind] if field.option] for name, kind in tables.items()
    }

    def made(function: Callable[..., Any]) -> Callable[..., Any]:
        signature = inspect.signature(function, eval_str=True)

        @functools.wraps(function)
        async def callback(**arguments: Any) -> Any:
            for name, group in fields.items():
                values = [(field, arguments.pop(field.name)) for field in group]
                arguments[name] = {
                    field.name: _value(field, value) for field, value in values if value is not None
                }
            return await function(**arguments)

        parameters: list[inspect.Parameter] = []
        for parameter in signature.parameters.values():
            parameters += (
                map(_parameter, fields[parameter.name]) if parameter.name in fields else [parameter]
            )
        callback.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        return callback

    return made


def _parameter(field: Field) -> inspect.Parameter:
    """Returns the option of a field as the parameter of a function."""
    kind, options = _KINDS[field.kind]
    hint = field.range or ("10MiB, 1GB, or bytes" if field.kind == kinds.BYTES else "")
    if field.kind == kinds.CHOICE:
        options, hint = (
            {"metavar": "|".join(field.choices)},
            "" if field.default else "'' unsets it",
        )
    elif field.kind == kinds.SECONDS and "seconds" in field.name:
        options = options | {"parser": _number_of_seconds}
    elif field.kind == kinds.STATUSES:
        hint += " or default; repeatable"
    elif field.kind == kinds.TEXTS:
        hint = "repeatable; '' removes all"
    elif field.kind == kinds.TEXT:
        hint = "'' removes it"
    text = (f"{field.help} ({hint})." if hint else f"{field.help}.").replace("`", "")
    return inspect.Parameter(
        field.name,
        inspect.Parameter.POSITIONAL_OR_KEYWORD,
        default=None,
        annotation=Annotated[kind | None, typer.Option(field.option, help=text, **options)],
    )


def _value(field: Field, given: Any) -> Any:
    """Converts what the user gave for an option into the value of its field."""
    if field.kind == kinds.STATUSES:
        return dict(_status(field, text) for text in given)
    if field.kind == kinds.TEXTS:
        return tuple(filter(None, given))
    return field.chosen(given) if field.kind == kinds.CHOICE else given


def _status(field: Field, option: str) -> tuple[str, str]:
    """Parses STATUS=OUTCOME. The outcome "default" removes what is stored for a status."""
    status, _, outcome = option.partition("=")
    outcome = outcome.strip().lower().replace("-", "_")
    if outcome not in (*field.choices, "default"):
        raise typer.BadParameter(
            f"{option!r} is not STATUS=OUTCOME, such as 404=retry; outcomes are "
            f"{', '.join(field.choices)} and default",
            param_hint=field.option,
        )
    return status.strip().lower(), outcome


def _number_of_seconds(text: str) -> float:
    return seconds(text, in_seconds=True)


def _count_or_auto(text: str) -> int | str:
    try:
        return text if text == "auto" else int(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a whole number or auto") from None


def _nack_policy(text: str) -> Any:
    from spillway.client import NackPolicy

    if text.upper() not in NackPolicy.__members__:
        raise typer.BadParameter(f"{text!r} is not block, block_until or skip")
    return NackPolicy[text.upper()]


# Kind of a field -> type and arguments of its option.
_KINDS: dict[str, tuple[Any, dict[str, Any]]] = {
    kinds.COUNT: (int, {"metavar": "N"}),
    kinds.NUMBER: (float, {"metavar": "N"}),
    kinds.SWITCH: (bool, {}),
    kinds.BYTES: (int, {"metavar": "SIZE", "parser": size_of}),
    kinds.SECONDS: (float, {"metavar": "DURATION", "parser": seconds}),
    kinds.NACK_POLICY: (str, {"metavar": "block|block_until|skip", "parser": _nack_policy}),
    kinds.COUNT_OR_AUTO: (str, {"metavar": "N|auto", "parser": _count_or_auto}),
    kinds.TEXT: (str, {}),
    kinds.CHOICE: (str, {}),
    kinds.STATUSES: (list[str], {"metavar": "STATUS=OUTCOME"}),
    kinds.TEXTS: (list[str], {"metavar": "NAME"}),
}

"""Gives commands an option for each field of a policy that has one in the table of policy fields."""
from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Annotated, Any

import typer
from spillway.cli.options.shared import seconds, size_of
from spillway.contract.policy import BYTES, COUNT, FIELDS, NACK_POLICY, NUMBER, SECONDS, SWITCH, Field

Given = Mapping[str, Any]  # field -> value, of the options that the user gave
NOTHING: Given = MappingProxyType({})  # marks the parameter that `policy_options` fills


def policy_options(**kinds: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Wraps a function so that it has the options of a policy, or of a part of one, instead of a parameter.

    `kinds` maps each such parameter to its key in FIELDS. The function gets the values there as a `Given`.
    """
    fields = {name: [field for field in FIELDS[kind] if field.option] for name, kind in kinds.items()}

    def made(function: Callable[..., None]) -> Callable[..., None]:
        signature = inspect.signature(function, eval_str=True)

        @functools.wraps(function)
        def callback(**arguments: Any) -> None:
            for name, some in fields.items():
                values = {field.name: arguments.pop(field.name) for field in some}
                arguments[name] = {field: value for field, value in values.items() if value is not None}
            function(**arguments)

        parameters: list[inspect.Parameter] = []
        for one in signature.parameters.values():
            parameters += map(_parameter, fields[one.name]) if one.name in fields else [one]
        callback.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        return callback

    return made


def _parameter(field: Field) -> inspect.Parameter:
    """Returns the option of a field as the parameter of a function."""
    kind, options = _KINDS[field.kind]
    facts = field.range or ("10MiB, 1GB, or bytes" if field.kind == BYTES else "")
    text = (f"{field.help} ({facts})." if facts else f"{field.help}.").replace("`", "")
    return inspect.Parameter(field.name, inspect.Parameter.POSITIONAL_OR_KEYWORD, default=None,
                             annotation=Annotated[kind | None, typer.Option(field.option, help=text, **options)])


def _nack_policy(text: str) -> Any:
    from spillway.client import NackPolicy

    if text.upper() not in NackPolicy.__members__:
        raise typer.BadParameter(f"{text!r} is not block, block_until or skip")
    return NackPolicy[text.upper()]


_KINDS: dict[str, tuple[Any, dict[str, Any]]] = {  # kind of a field -> type and arguments of its option
    COUNT: (int, {"metavar": "N"}), NUMBER: (float, {"metavar": "N"}), SWITCH: (bool, {}),
    BYTES: (int, {"metavar": "SIZE", "parser": size_of}), SECONDS: (float, {"metavar": "DURATION", "parser": seconds}),
    NACK_POLICY: (str, {"metavar": "block|block_until|skip", "parser": _nack_policy})}

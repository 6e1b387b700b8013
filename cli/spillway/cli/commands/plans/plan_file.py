"""Reads a tracking plan from a JSON file, and returns it as the compact text that nodes accept.

It takes the encodings in which editors and shells save files. It refuses a repeated key and numbers
such as NaN, which Python's parser would accept silently.
"""

from __future__ import annotations

import json
from pathlib import Path

from spillway.cli.input.opening import opened
from spillway.client.errors import InvalidArgument
from spillway.contract.files.text import parse_json, text_of

# Nodes limit a plan without its white space. Indented, or in UTF-16, it is several times as large.
FILE_BYTES_MAX = 32 << 20


def read_plan(path: Path, fields: dict[str, str] | None = None) -> str:
    """Returns a file's JSON without white space, and with `fields` in place of its own. "-" is
    standard input. Raises InvalidArgument."""
    try:
        with opened(path) as file:
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise ValueError(f"has more than {FILE_BYTES_MAX >> 20} MiB, so it cannot be a plan")
        plan = parse_json(text_of(content), parse_constant=_refuse)
        if fields and isinstance(plan, dict | list):  # a list is an export's rules, or its pages
            plan = (plan if isinstance(plan, dict) else {"rules": plan}) | fields
        text = json.dumps(plan, ensure_ascii=False, separators=(",", ":"))
        text.encode()  # fails for half a surrogate pair, which no request can carry
    except OSError as error:
        raise InvalidArgument(str(path), f"cannot be read: {error.strerror}") from None
    except json.JSONDecodeError as error:
        remedy = (
            "put several pages of an export into one JSON list"
            if error.msg == "Extra data"
            else "correct it, or export the plan as JSON instead of CSV or YAML"
        )
        raise InvalidArgument(str(path), f"must be one JSON object: {error}; {remedy}") from None
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(str(path), str(error)) from None
    return text


def _refuse(constant: str) -> None:
    raise ValueError(f"{constant} is not JSON; write a number, or remove that key")

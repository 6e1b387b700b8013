"""Writes the fields of the classes in `client/policy.py`, and the tables of `docs/reference/policies.md`, from the table of policy fields
in `spillway/contract/policy.py`. `--check` only names the files that are not up to date.

Each table of the page is between the lines `<!-- begin NAME -->` and `<!-- end NAME -->`, where NAME is a topic or a class. The text around
them, and the docstrings of the classes, are written by hand.
"""
from __future__ import annotations

import sys
from pathlib import Path
from textwrap import wrap

from spillway.contract.policy import BYTES, COUNT, FIELDS, NUMBER, SECONDS, SWITCH, TENANTS, Field, duration_text

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs/reference/policies.md"
CLASSES = ROOT / "client/spillway/client/policy.py"
LINE_CHARACTERS = 140
TYPES = {COUNT: "int", BYTES: "int", NUMBER: "float", SECONDS: "float", SWITCH: "bool"}


def default(field: Field) -> str:
    """Formats the default of a field for people."""
    value = field.default
    if value is None or value == {}:
        return "none" if value is None else ""
    if isinstance(value, bool):
        return f"`{value}`".lower()
    if isinstance(value, str):
        return f'`"{value}"`'
    return duration_text(value) if field.kind == SECONDS else f"{value:g}"


def page(text: str) -> str:
    """Returns the page with its tables up to date."""
    tables: dict[str, list[str]] = {}
    for name, fields in FIELDS.items():
        for one in fields:
            tables.setdefault(one.topic or name, []).append(f"| `{one.name}` | {default(one)} | {one.range} | {one.help} |\n")
    for name, rows in tables.items():
        head, found, rest = text.partition(f"<!-- begin {name} -->\n")
        _, ended, tail = rest.partition(f"<!-- end {name} -->")
        assert found and ended, f"{PAGE} has no table {name!r}"
        text = "".join((head, found, "| key | default | range | effect |\n| --- | --- | --- | --- |\n", *rows, ended, tail))
    return text


def attribute(field: Field) -> str:
    """Returns the lines of a field in its class."""
    facts = ", ".join(filter(None, (field.range, f"default {default(field)}" if field.default not in (None, False, {}) else "")))
    comment = (f"{field.help} ({facts})" if facts else field.help).replace("`", "")
    if field.kind == TENANTS:
        line = f"{field.name}: Mapping[str, TenantPolicy] = field(default_factory=dict, hash=False)"
    elif field.default is False:
        line = f"{field.name}: bool = False"
    else:
        line = f"{field.name}: {TYPES.get(field.kind, field.kind)} | None = None"
    return "".join(f"    {one}\n" for one in (*wrap(comment, LINE_CHARACTERS - 4, initial_indent="# ", subsequent_indent="# "), line))


def classes(text: str) -> str:
    """Returns the module with the fields of its classes up to date."""
    for name, fields in FIELDS.items():
        head, found, rest = text.partition(f"\nclass {name}:\n")
        doc, blank, rest = rest.partition('"""\n\n')
        _, end, tail = rest.partition("\n\n")
        assert found and blank and end, f"{CLASSES} has no class {name}"
        text = "".join((head, found, doc, blank, *map(attribute, fields), end[1:], tail))
    return text


def wanted() -> dict[Path, str]:
    """Returns path -> what the file should say."""
    return {PAGE: page(PAGE.read_text()), CLASSES: classes(CLASSES.read_text())}


def main(argv: list[str]) -> int:
    """Writes the files, or checks them. Returns 1 if a check finds one that is not up to date."""
    wrong = {path: text for path, text in wanted().items() if path.read_text() != text}
    for path, text in wrong.items():
        if "--check" in argv:
            print(f"{path.relative_to(ROOT)} is not up to date with the table of policy fields: run make policies")
        else:
            path.write_text(text)
    return bool(wrong) if "--check" in argv else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

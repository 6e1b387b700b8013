"""Parses options of the form NAME=VALUE, and their variants NAME=FILE, which read the value from a
file or from standard input. The values may be secrets, so errors never repeat them."""

from __future__ import annotations

from pathlib import Path

import typer
from spillway.cli.input.opening import opened

# Far more than a node takes; it keeps a wrong file from being read whole.
VALUE_BYTES_MAX = 64 << 10
MAPPINGS_FILE_BYTES_MAX = 4 << 20  # Indentation and UTF-16 make a file many times larger.


def named_values(option: str, given: list[str] | None, files: list[str] | None) -> dict[str, str]:
    """Returns the values of an option NAME=VALUE, and of its sibling OPTION-file NAME=FILE. Raises
    BadParameter."""
    in_files = _pairs(files or [], f"{option}-file", "FILE")
    return _pairs(given or [], option, "VALUE") | {
        name: value_in(Path(file), f"{option}-file") for name, file in in_files.items()
    }


def field_texts(given: list[str] | None, files: list[str] | None) -> dict[str, str]:
    """Returns the texts of --with and --with-file, by key. Raises BadParameter."""
    check_one_stdin("--with-file", *(files or ()))
    texts = _pairs(given or [], "--with", "VALUE", "KEY")
    for key, file in _pairs(files or [], "--with-file", "FILE", "KEY").items():
        texts[key] = text_in(Path(file), "--with-file")
        if not texts[key]:  # which would remove the field
            raise typer.BadParameter(
                f"{file} is empty, or has more than {VALUE_BYTES_MAX >> 10} KiB",
                param_hint="--with-file",
            )
    return texts


def check_one_stdin(option: str, *files: str) -> None:
    """Raises BadParameter if standard input is named twice. Each of `files` is FILE or
    NAME=FILE."""
    if sum(argument == "-" or argument.partition("=")[2] == "-" for argument in files) > 1:
        raise typer.BadParameter("only one value can come from standard input", param_hint=option)


def _pairs(given: list[str], option: str, what: str, left: str = "NAME") -> dict[str, str]:
    """Parses options NAME=VALUE. Raises BadParameter, without repeating what may be a key."""
    pairs = [argument.partition("=") for argument in given]
    if not all(name and equals and ":" not in name for name, equals, _ in pairs):
        raise typer.BadParameter(f"must be {left}={what}", param_hint=option)
    return {name: value for name, _, value in pairs}


def value_in(path: Path, option: str) -> str:
    """Returns the one line of a file. Raises BadParameter."""
    if len(lines := text_in(path, option).splitlines()) != 1:
        raise typer.BadParameter(
            f"{path} must have one line, with only the value", param_hint=option
        )
    return lines[0]


def mappings_from(file: str | None) -> str:
    """Returns the mappings in the file of --mappings, or "" if it names none. Raises
    BadParameter."""
    from spillway.client.files.own_mappings import mappings_in

    if not file:
        return ""
    try:
        if not (text := text_in(Path(file), "--mappings", MAPPINGS_FILE_BYTES_MAX)):
            raise ValueError(f"it is empty, or has more than {MAPPINGS_FILE_BYTES_MAX >> 20} MiB")
        return mappings_in(text)
    except ValueError as error:
        raise typer.BadParameter(f"{file}: {error}", param_hint="--mappings") from None


def text_in(path: Path, option: str, bytes_max: int = VALUE_BYTES_MAX) -> str:
    """Returns the text of a file without the blanks around it; "" if it is too long. Raises
    BadParameter."""
    from spillway.contract.files.text import text_of

    try:
        with opened(path) as file:
            content = file.read(bytes_max + 1)
        return text_of(content).strip() if len(content) <= bytes_max else ""
    except OSError as error:
        raise typer.BadParameter(
            f"{path}: {error.strerror or 'it cannot be read'}", param_hint=option
        ) from None
    except ValueError as error:
        raise typer.BadParameter(f"{path}: {error}", param_hint=option) from None

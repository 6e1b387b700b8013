"""Keeps a user's contexts in a file. A context is a name for how to reach a cluster.

The file is `contexts.json` in `$XDG_CONFIG_HOME/spillway` (by default `~/.config/spillway`). Only
the user may read it, because it may have tokens. Every change replaces the whole file.
"""

from __future__ import annotations

import json
import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from spillway.contract.files.text import parse_json, text_of

NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}")
KEYS = (
    "description",
    "address",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "tls_server_name",
    "token",
    "token_file",
    "web_url",
    "seal_keys",
    "bridge",
    "bridge_ca",
)
FORMAT = 1


class ContextError(ValueError):
    """There is no such context, or the file of contexts cannot be read or written."""


def default_path(environment: Mapping[str, str]) -> Path:
    """Returns the path of this user's contexts."""
    base = Path(environment.get("XDG_CONFIG_HOME", ""))
    if not base.is_absolute():  # the XDG standard says to ignore relative paths
        try:
            base = Path.home() / ".config"
        except RuntimeError:  # no HOME and no such user, as containers may run under any user id
            base = Path("/.config")
    return base / "spillway" / "contexts.json"


class Contexts:
    """Holds the contexts of a file. Reads it when it is first needed; the file need not exist."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._read: dict[str, Any] | None = None

    @property
    def all(self) -> dict[str, dict[str, Any]]:
        """All contexts by name, each with keys of KEYS."""
        found: dict[str, dict[str, Any]] = self._data()["contexts"]
        return found

    @property
    def selected(self) -> str:
        """The name of the selected context, or ""."""
        return str(self._data()["selected"])

    @property
    def previous(self) -> str:
        """The name of the context that was selected before, or ""."""
        return str(self._data()["previous"])

    def current(self) -> dict[str, Any] | None:
        """Returns the selected context, or None. Raises ContextError."""
        return self.get(self.selected) if self.selected else None

    def get(self, name: str) -> dict[str, Any]:
        """Returns a context; "-" is the previous one. Raises ContextError if it does not exist."""
        name = self.named(name)
        if name not in self.all:
            known = ", ".join(sorted(self.all)) or "none"
            raise ContextError(f"there is no context {name!r} in {self.path}; contexts: {known}")
        return self.all[name]

    def named(self, name: str) -> str:
        """Returns the name of the context that the user means: "-" is the previous one. Raises
        ContextError."""
        if name != "-":
            return name
        if not self.previous:
            raise ContextError("there is no previous context to return to")
        return self.previous

    def add(self, name: str, values: Mapping[str, Any], replace: bool = False) -> None:
        """Adds a context, or replaces one if `replace` is set. Raises ContextError."""
        if not NAME.fullmatch(name):
            raise ContextError(
                f"{name!r} is not a valid context name: use up to 63 letters, digits, dots, "
                "underscores and hyphens, and do not start with a hyphen"
            )
        if name in self.all and not replace:
            raise ContextError(
                f"the context {name!r} already exists; use --replace to overwrite it"
            )
        self.all[name] = {key: values[key] for key in KEYS if values.get(key)}
        self._write()

    def select(self, name: str) -> str:
        """Selects a context, and returns its name. "-" is the previous one, and "" selects none.
        Raises ContextError."""
        name = self.named(name)
        if name:
            self.get(name)
        if name != self.selected:
            self._data().update(selected=name, previous=self.selected or self.previous)
            self._write()
        return name

    def remove(self, name: str) -> None:
        """Removes a context. If it was selected, no context is selected afterwards. Raises
        ContextError."""
        self.get(name)
        found = self._data()
        del self.all[name]
        for role in ("selected", "previous"):
            if found[role] == name:
                found[role] = ""
        self._write()

    def readable_by_others(self) -> bool:
        """Returns whether other users of the machine may read the file."""
        try:
            return bool(stat.S_IMODE(self.path.stat().st_mode) & 0o077)
        except OSError:
            return False

    def _data(self) -> dict[str, Any]:
        if self._read is None:
            self._read = self._parsed()
        return self._read

    def _parsed(self) -> dict[str, Any]:
        try:
            text = self.path.read_bytes()
        except FileNotFoundError, NotADirectoryError:  # system users have HOME=/dev/null
            return {"format": FORMAT, "selected": "", "previous": "", "contexts": {}}
        except OSError as error:
            raise ContextError(f"{self.path} cannot be read: {error.strerror}") from None
        try:
            return _checked(parse_json(text_of(text)))
        except ValueError as error:
            raise ContextError(
                f"{self.path} is not a valid contexts file: {error}; repair or remove it"
            ) from None

    def _write(self) -> None:
        import tempfile  # every command starts faster without it

        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            # mkstemp makes it readable for its owner only, from the first byte on.
            number, temporary = tempfile.mkstemp(prefix=".contexts-", dir=self.path.parent)
            try:
                with os.fdopen(number, "w") as file:
                    json.dump(self._data(), file, indent=2)
                    file.write("\n")
                    file.flush()
                    os.fsync(number)  # or a power cut could leave an empty file, without the tokens
                Path(temporary).replace(self.path)
            except BaseException:
                Path(temporary).unlink(missing_ok=True)
                raise
        except OSError as error:
            raise ContextError(f"{self.path} cannot be written: {error.strerror}") from None


def _checked(found: Any) -> dict[str, Any]:
    """Returns the content of a file of contexts. Raises ValueError if it is something else."""
    if not isinstance(found, dict) or found.get("format") != FORMAT:
        raise ValueError(f"its format is not {FORMAT}")
    contexts = found.get("contexts")
    if not isinstance(contexts, dict):
        raise ValueError("it has no contexts")
    for name, settings in contexts.items():
        if not isinstance(settings, dict):
            raise ValueError(f"context {name!r} is not an object")
        for key, value in settings.items():
            if key not in KEYS:
                raise ValueError(f"context {name!r} has an unknown key {key!r}")
            texts = value if key == "address" and isinstance(value, list) else [value]
            if not all(isinstance(text, str) for text in texts):
                raise ValueError(f"{key} of context {name!r} is not text")
    return {
        "format": FORMAT,
        "selected": str(found.get("selected", "")),
        "previous": str(found.get("previous", "")),
        "contexts": contexts,
    }

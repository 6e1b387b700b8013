"""Reads the tokens that `tokens_file` declares. They need no call to create them, so programs can
start together with a new cluster.

    [[token]]
    name = "dispatcher"
    files = ["dispatcher.token", "dispatcher.spare"]
    scopes = [{action = "lease"}, {action = "admin"}]

Each of `files` that exists has one valid text of the token; a second one lets clients change over
without a gap.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from spillway.broker.core.access import Permissions
from spillway.broker.errors import ConfigError
from spillway.broker.services.auth.listed_scopes import listed_scopes
from spillway.broker.services.rpc.principal import (
    PREFIX,
    TOKEN_CHARACTERS_MAX,
    TOKEN_CHARACTERS_MIN,
    Principal,
    digest_of,
    token_in,
)
from spillway.contract.files.changes import stamp_of
from spillway.contract.files.text import parse_toml, text_of

log = logging.getLogger(__name__)

# These are low because each process polls all files once a second.
TOKENS_MAX = 200
FILES_MAX = 2
# A token may have many scopes, because a dispatcher needs two for each destination that it names.
SCOPES_MAX = 2000


class _Table(msgspec.Struct, forbid_unknown_fields=True):
    """One `[[token]]` table, as the file has it."""

    name: str
    files: Annotated[list[str], msgspec.Meta(min_length=1, max_length=FILES_MAX)]
    scopes: object


class _File(msgspec.Struct, forbid_unknown_fields=True):
    token: Annotated[list[_Table], msgspec.Meta(max_length=TOKENS_MAX)] = []


class _Declared(NamedTuple):
    """A checked table, with its paths resolved and its scopes parsed."""

    name: str
    files: list[Path]
    permissions: Permissions


class TokensFile:
    """Reads the file, and those that it names, again when they change. Authenticator uses it as
    `DeclaredTokens`."""

    def __init__(self, path: str) -> None:
        """Raises ConfigError. A token without a text is no error: its file may come later."""
        self._path = Path(path)
        # A stamp is a file's time, size and inode, which show whether it has changed.
        self._stamp = _stamps([self._path])
        try:
            self._declared = _parsed(self._path)
        except (OSError, ValueError) as error:
            raise ConfigError(f"tokens_file {path}: {error}") from None
        # An unreadable file is tried at every poll, because fixing its permissions does not change
        # its stamp.
        self._unreadable = False
        # The stamps of the files that have the tokens' texts. None makes the next poll read them
        # again.
        self._text_stamps: list[object] | None = None
        self._principals: dict[bytes, Principal] = {}
        self._problems: set[str] = set()  # each is logged once
        self.poll()

    def principal(self, digest: bytes) -> Principal | None:
        """Returns whom the token with this digest belongs to, if the file declares it.

        `Authenticator` also asks this for the token that has made a portal link. So a link ends
        when that text leaves the files.
        """
        return self._principals.get(digest)

    def poll(self) -> bool:
        """Reads the files if one has changed. Returns whether tokens may have changed.

        On True, `app` has the open streams checked again, which ends those of removed or changed
        tokens.
        """
        previous, self._stamp = self._stamp, _stamps([self._path])
        if self._stamp != previous or self._unreadable:
            try:
                self._declared = _parsed(self._path)
                self._text_stamps = None
                self._unreadable = False
            except (OSError, ValueError) as error:
                self._unreadable = isinstance(error, OSError)
                if self._stamp != previous or not self._unreadable:
                    log.error(
                        "tokens_file %s: %s; keeping the previous contents", self._path, error
                    )
        stamps = _stamps(file for declared in self._declared for file in declared.files)
        if stamps == self._text_stamps:
            return False

        self._text_stamps = stamps
        before, self._problems = self._problems, set()
        self._principals = self._read_texts()
        for problem in sorted(self._problems - before):
            log.warning("%s", problem)
        return True

    def _read_texts(self) -> dict[bytes, Principal]:
        """Reads the tokens' files, and returns the principal for the digest of each valid text."""
        by_digest: dict[bytes, Principal] = {}
        shared: set[bytes] = set()
        for declared in self._declared:
            name = f"tokens_file {declared.name}"
            # Problems name no path, in case somebody wrote the token itself into `files`.
            digests = {
                digest_of(text)
                for i, file in enumerate(declared.files)
                if (text := self._text(f"{name}: files[{i}]", file))
            }
            if not digests:
                self._problems.add(f"{name} is not valid until one of its files has a token")
            for digest in digests:
                if digest in by_digest:
                    self._problems.add(
                        f"{name} has the same token as {by_digest[digest].name}, so it is valid "
                        "for neither; give each its own"
                    )
                    shared.add(digest)
                # `Principal.key` is the same for each text. Consumers' sessions and producer ids
                # are derived from it, and so outlast a rotation. The tuple is the `mark`, which
                # `Authenticator.refusal` compares. It has the scopes, so that a stream ends when
                # they change, and does not go on with the old ones.
                by_digest[digest] = Principal(
                    name, declared.permissions, name, (digest, declared.permissions.scopes)
                )
        return {
            digest: principal for digest, principal in by_digest.items() if digest not in shared
        }

    def _text(self, where: str, file: Path) -> str:
        """Returns the token in a file, or ""."""
        try:
            text = token_in(file)
        except FileNotFoundError:
            return ""
        except OSError as error:
            self._text_stamps = None  # try again, as fixed permissions change no stamp
            self._problems.add(f"{where} cannot be read: {error.strerror}")
            return ""
        except ValueError:
            text = ""
        # The meta group stores such a token. Here it would get other scopes, and outlast its
        # revocation.
        if text.startswith(PREFIX):
            self._problems.add(
                f"{where} has a token from `spillway token create`, which is ignored here"
            )
            return ""
        if not text:
            self._problems.add(
                f"{where} has no token of {TOKEN_CHARACTERS_MIN} to {TOKEN_CHARACTERS_MAX} "
                "characters; create one with: openssl rand -hex 32"
            )
        return text


def _parsed(path: Path) -> list[_Declared]:
    """Returns the tokens that a file declares. Raises OSError and ValueError."""
    by_name: dict[str, _Declared] = {}
    for i, table in enumerate(msgspec.convert(parse_toml(text_of(path.read_bytes())), _File).token):
        if not re.fullmatch(r"[\w-]{1,64}", table.name, re.ASCII) or table.name in by_name:
            raise ValueError(
                f"token[{i}].name must be unique, and have 1 to 64 letters, digits, '_' and '-'"
            )
        scopes = listed_scopes(table.scopes, f"token[{i}].scopes", SCOPES_MAX)
        by_name[table.name] = _Declared(
            table.name, [path.parent / file for file in table.files], Permissions(scopes)
        )
    return list(by_name.values())


def _stamps(paths: Iterable[Path]) -> list[object]:
    """Returns a value for each file that changes when the file does, or None if it is not there."""
    stamps: list[object] = []
    for path in paths:
        try:
            stamps.append(stamp_of(path))
        except OSError, ValueError:
            stamps.append(None)
    return stamps

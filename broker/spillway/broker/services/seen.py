"""Says which tenants a list may have. Lists leave the others out while they read, before they cut pages: otherwise a page's token, or its
length, would tell a customer the names and keys of its neighbours."""
from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from spillway.broker.core.access import ADMIN, ANY, Pattern
from spillway.broker.services.principal import current

METADATA = "spillway-tenants-bin"  # of a call between nodes: the patterns, with NUL between them


class Seen:
    """Holds the patterns of the tenants that a caller may see in one destination."""

    def __init__(self, patterns: Iterable[str] = (ANY,)) -> None:
        self._patterns = [Pattern(text) for text in sorted(patterns)]
        self._prefixes = sorted(pattern.prefix.encode() for pattern in self._patterns)
        self.all = any(pattern.text == ANY for pattern in self._patterns)

    def __contains__(self, tenant: str) -> bool:
        return self.all or any(pattern.covers(tenant) for pattern in self._patterns)

    def has(self, name: bytes) -> bool:
        """Returns whether a queue or a tenant's scope may be seen."""
        return self.all or name.split(b"\0", 2)[1].decode() in self

    def next_from(self, name: bytes) -> bytes | None:
        """Returns where to go on after a queue that may not be seen: a name that sorts behind all of its tenant's, and before the next that
        may be seen. None if there can be no more."""
        destination, tenant = name.split(b"\0", 2)[:2]
        for prefix in self._prefixes:
            if prefix > tenant or tenant.startswith(prefix):
                return destination + b"\0" + max(prefix, tenant + b"\1")
        return None

    @property
    def metadata(self) -> tuple[tuple[str, bytes], ...]:
        """What passes the patterns on to another node."""
        return () if self.all else ((METADATA, "\0".join(pattern.text for pattern in self._patterns).encode()),)


def seen_in(destination: str, context: Any, peer: bool) -> Seen:
    """Returns what the caller of a list may see. `peer`: it is another node, which has checked the token."""
    if peer:
        told = dict(context.invocation_metadata() or ()).get(METADATA)
        return Seen() if told is None else Seen(told.decode(errors="replace").split("\0"))
    grants = current().grants
    return Seen() if grants is None or grants.allows(ADMIN, destination) else Seen(grants.tenants(destination))

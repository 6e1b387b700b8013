"""Makes "[::]" mean the same for the HTTP servers as for gRPC's."""
from __future__ import annotations


def bound_host(host: str, port: int) -> str | None:
    """Returns the host to give to asyncio. For "::" it would listen on IPv6 only, and for None it listens on IPv4, too. With port 0, the
    two would get different ports."""
    return None if host == "::" and port else host

"""Checks the addresses that requests go to."""
from __future__ import annotations

from spillway.contract.http.addresses import special


class AddressForbidden(OSError):
    """Requests may not go to this address. The message tells people why."""


def check_public(address: str, port: int) -> None:
    """Raises AddressForbidden if an address is not public. It is an `AddressCheck`; see `connecting`."""
    kind = special(address)
    if kind is not None:
        raise AddressForbidden(f"{address} is {kind}")

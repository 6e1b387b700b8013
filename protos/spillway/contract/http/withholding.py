"""Names what a destination can withhold from its tenants' own URLs: the values of `HttpTarget.withhold_from_tenants`."""
from __future__ import annotations

CREDENTIALS, PRIVATE_ADDRESSES = WITHHELD = ("credentials", "private_addresses")

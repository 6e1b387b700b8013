"""Names the queues that the workloads use."""
from __future__ import annotations

DESTINATIONS = 10

Name = tuple[str, str, str]


def names(count: int) -> list[Name]:
    """Returns the names of `count` queues, spread over 10 destinations with 10 tenants each, or 100 tenants from 100,000 queues on.

    Neighbours in the list have different destinations.
    """
    if count == 1:
        return [("d0", "t0", "k0")]
    tenants = 100 if count >= 100_000 else 10
    return [(f"d{i % DESTINATIONS}", f"t{i // DESTINATIONS % tenants}", f"k{i // (DESTINATIONS * tenants)}")
            for i in range(count)]

"""Shares out the memory for mapped bodies. Pure.

Payloads have a bound, and so have requests. So only growth counts here: what the bodies of a request or bundle have beyond its payloads and
OWN_BYTES. Ordinary bodies have none, and are never refused. Nobody waits for memory, as that would hold a slot and a lease: a body that has
no room is dropped, and mapped again later.
"""
from __future__ import annotations

from typing import Final

from spillway.dispatcher.fair_share import room
from spillway.dispatcher.mapping.workers import Subject

GROWTH_BYTES_MAX: Final = 96 << 20  # a tenant's quarter must hold the largest event of a batch: a body, an action and an envelope
OWN_BYTES: Final = 8 << 10


class BodyMemory:
    """Counts the growth of a dispatcher's bodies. Destinations share the whole, and tenants what their destination can get."""

    def __init__(self, most: int = GROWTH_BYTES_MAX, own_bytes: int = OWN_BYTES) -> None:
        self.own_bytes = own_bytes
        self.held = 0
        self._most = most
        self._destinations: dict[str, int] = {}
        self._tenants: dict[Subject, int] = {}

    def take(self, subject: Subject, size: int) -> bool:
        """Reserves some bytes if a tenant has room for them. Returns whether it has."""
        of_destination, of_tenant = self._destinations.get(subject[0], 0), self._tenants.get(subject, 0)
        free = room(of_destination, self._most - self.held, self._most)
        if size > room(of_tenant, free, of_destination + free):
            return False
        self.held += size
        self._destinations[subject[0]], self._tenants[subject] = of_destination + size, of_tenant + size
        return True

    def give_back(self, subject: Subject, size: int) -> None:
        """Frees bytes that were taken."""
        self.held -= size
        if left := self._destinations.pop(subject[0]) - size:
            self._destinations[subject[0]] = left
        if left := self._tenants.pop(subject) - size:
            self._tenants[subject] = left

"""Divides some memory of the server between customers, so that one who exceeds its part is refused, and not the others. Pure."""
from __future__ import annotations

from spillway.web.errors import Refusal

SMALL_BYTES = 16 << 10  # such a request is let in when all is taken, so that consumers and the console go on
TOKEN_PART, TENANT_PART = 2, 8  # a token may take a half; a tenant of it an eighth, which is four bodies of the largest size

Customer = tuple[str, str]  # token or "", tenant or hook


class Shares:
    """Counts bytes by token, and by tenant of a token."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._total = 0
        self._held: dict[str | Customer, int] = {}

    def take(self, customer: Customer, size: int, whole: int) -> None:
        """Counts `size` bytes more of a request that then has `whole`. Raises Refusal, and counts nothing, if they do not fit."""
        token, most = customer[0], self._bytes_max
        own, of_token = self._held.get(customer, 0) + size, self._held.get(token, 0) + size
        if own > most // TENANT_PART or (whole > SMALL_BYTES and token and of_token > most // TOKEN_PART):
            raise Refusal("RESOURCE_EXHAUSTED", "this token or tenant has too many requests in flight; wait for their responses")
        if whole > SMALL_BYTES and self._total + size > most:
            raise Refusal("UNAVAILABLE", "too many requests are in flight; retry")
        if size:
            self._held[customer], self._held[token] = own, of_token
            self._total += size

    def give_back(self, customer: Customer, size: int) -> None:
        """Frees what was taken."""
        self._total -= size
        for key in (customer, customer[0]):
            if left := self._held.pop(key, 0) - size:
                self._held[key] = left

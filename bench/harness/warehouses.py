"""Provides warehouses for tests and benchmarks, and reads them as a customer would."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec
import psycopg
from spillway.client import Endpoint

from bench.peers.postgres_server import serve


class Postgres(NamedTuple):
    """Describes a running server."""

    dsn: str
    password: str
    pid: int

    def endpoint(self, **values: str) -> Endpoint:
        """Returns a tenant's connection to it."""
        login = {"user": "bench", "password": self.password, "sslmode": "disable"}
        return Endpoint(
            f"postgresql://127.0.0.1:{urlsplit(self.dsn).port}/postgres", values=login | values
        )

    def query(self, statement: str) -> list[Any]:
        """Returns the rows of a statement, if it has any."""
        with psycopg.connect(self.dsn) as session:
            result = session.execute(statement)
            return result.fetchall() if result.description else []


@contextmanager
def running_postgres(directory: Path) -> Iterator[Postgres]:
    """Runs a server with PostgreSQL's default settings."""
    with serve(directory, 1, 1, tuning={}) as servers:
        password = (directory / "postgres/password").read_text()
        yield Postgres(servers.addresses[0], password, servers.pids[0])


def segment_call(number: int) -> bytes:
    """Returns an event of about 1 KiB, as analytics.js sends it. Most are track calls."""
    chance, time = random.Random(number), "2030-01-31T08:00:00.123Z"
    kind = chance.choice(["track"] * 7 + ["page"] * 2 + ["identify"])
    url = f"https://shop.example/products/{chance.randbytes(8).hex()}"
    call = {
        "type": kind,
        "messageId": f"m{number}",
        "userId": f"user-{chance.randrange(100)}",
        "anonymousId": chance.randbytes(18).hex(),
        **dict.fromkeys(("timestamp", "originalTimestamp", "sentAt", "receivedAt"), time),
        "context": {
            "ip": "203.0.113.7",
            "locale": "en-GB",
            "userAgent": "Mozilla/5.0 (X11; Linux x86_64) " * 4,
            "library": {"name": "analytics.js", "version": "next-1.70.0"},
            "page": {"url": url, "path": url[20:], "referrer": url, "title": "A shop"},
        },
        "traits" if kind == "identify" else "properties": {
            "orderId": chance.randbytes(12).hex(),
            "total": chance.randrange(10_000) / 100,
            "currency": "EUR",
            "gift": False,
            "note": chance.randbytes(45).hex(),
            "products": [{"sku": chance.randbytes(6).hex(), "quantity": n} for n in range(3)],
        },
    }
    if kind == "track":
        call["event"] = chance.choice(["Product Viewed", "Product Added", "Order Completed"])
    return msgspec.json.encode(call)

"""Consumes in order for each key, and several keys at a time. A failed event is tried again before
those behind it."""

from __future__ import annotations

import argparse
import asyncio
import collections

from spillway.client import Client, LeasedMessage, Record, Retry, Worker

KEYS, EACH = 20, 25


async def main(address: str) -> None:
    """Sends numbered events of twenty users, then handles them. Some fail the first time."""
    seen: dict[str, list[int]] = collections.defaultdict(list)
    failed: set[str] = set()

    async def handle(message: LeasedMessage) -> None:
        """Does the work. After `Retry` or any other exception, the message comes again, and its
        queue waits for it."""
        number = int(message.payload)
        if number % 7 == 3 and message.id not in failed:
            failed.add(message.id)
            print(f"{message.key}: event {number} failed, and will be tried again")
            raise Retry(reason="the database is away for a moment")
        seen[message.key].append(number)
        if sum(map(len, seen.values())) == KEYS * EACH:
            worker.drain()

    async with Client(address) as client, client.producer() as producer:
        await producer.send_many(
            Record("example-ordered", b"%d" % n, "acme", f"user-{k}", id=f"{k}-{n}")
            for n in range(EACH)
            for k in range(KEYS)
        )

    worker = Worker("example-ordered", handle, concurrency=8, client=Client(address))
    await worker.serve()

    assert all(numbers == list(range(EACH)) for numbers in seen.values())
    print(
        f"{len(failed)} events failed once; all {KEYS * EACH} were handled, and every user's in "
        "order"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", default="127.0.0.1:7070", help="a node (default: %(default)s)")
    asyncio.run(main(parser.parse_args().address))

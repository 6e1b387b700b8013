"""Decides which shard a queue belongs to, and what stands for an erased user. Clients and brokers must agree on both."""
from __future__ import annotations

import hashlib
from typing import Final

from xxhash import xxh3_64_intdigest

SEPARATOR = b"\0"
PART: Final = b"\1"  # an unordered destination has a queue for each message, named by the queue's name, this byte and the message's number
BULK: Final = b"\1L"  # follows the name of a queue in the bulk lane, which makes that a part of the live one
DIGEST_BYTES: Final = 16


def queue_key(destination: str, tenant: str, key: str) -> bytes:
    """Returns a queue's name as bytes: `destination NUL tenant NUL key`. It is unique, because names have no control characters. Queues of
    a destination, and of a tenant in it, sort together."""
    return f"{destination}\0{tenant}\0{key}".encode()


def shard_of(queue: bytes, shard_count: int) -> int:
    """Returns the shard (1 to `shard_count`) of a queue that `queue_key` has named, or of a part of it."""
    return 1 + xxh3_64_intdigest(queue.partition(PART)[0]) % shard_count


def shard_of_tenant(scope: bytes, shard_count: int) -> int:
    """Returns the shard that stores the settings and attempts of `destination NUL tenant`."""
    return shard_of(scope + SEPARATOR, shard_count)


def shards_of(queues: list[bytes], shard_count: int) -> list[int]:
    """Returns the shards of many queues, none of which is a part."""
    return [1 + digest % shard_count for digest in map(xxh3_64_intdigest, queues)]


def digest_of(tenant: bytes, key: bytes) -> bytes:
    """Returns what stands for a user's key in the records of erasures. It is empty for an empty key, which means the whole tenant."""
    return key and hashlib.blake2b(b"%b\0%b" % (tenant, key), digest_size=DIGEST_BYTES).digest()

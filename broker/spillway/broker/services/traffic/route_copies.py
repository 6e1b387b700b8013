"""Reads the copies that another node makes of a route's messages. That node has checked them, and decided where they go."""
from __future__ import annotations

from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.entry import Option
from spillway.broker.errors import RequestError
from spillway.broker.runtime.base.calls import Call, RecordBatch
from spillway.broker.runtime.base.context import Context
from spillway.broker.services.traffic.record_checks import check_names
from spillway.contract.hashing import BULK, PART, queue_key, shard_of
from spillway.contract.limits import (
    PRODUCER_ID_BYTES_MAX,
)
from spillway.contract.telemetry.context import sampled
from spillway.peer.v1.queue_view_pb2 import ProduceRequestView
from spillway.v1.queue_service_pb2 import LANE_BULK


def shard_of_copies(view: ProduceRequestView, shard_count: int) -> int:
    """Returns the one shard that the copies are for. Raises RequestError for what no copier sends."""
    if len(view.producer_id) > PRODUCER_ID_BYTES_MAX:
        raise RequestError("producer_id", f"has {len(view.producer_id)} bytes; at most {PRODUCER_ID_BYTES_MAX}")
    shards = set()
    last = 0
    for i, record in enumerate(view.records):
        names = record.destination + record.tenant + record.key
        if not record.destination or not names.isprintable() or len(names) > 63:
            check_names(record.destination, record.tenant, record.key, i)
        if record.deliver_unix_ms > TIME_MS_MAX or record.expire_unix_ms > TIME_MS_MAX:
            raise RequestError(f"records[{i}]", "has a time that is out of range")
        if record.copy_sequence <= last:
            raise RequestError(f"records[{i}].copy_sequence", f"is {record.copy_sequence}; it must be greater than {last}")
        last = record.copy_sequence
        shards.add(shard_of(queue_key(record.destination, record.tenant, record.key), shard_count))
    if len(shards) > 1:
        raise RequestError("records", f"are copies for the shards {sorted(shards)}; they must be for one")
    return shards.pop()


def batch_of_copies(view: ProduceRequestView, call: Call, context: Context) -> RecordBatch:
    """Returns the copies as one batch."""
    batch = RecordBatch(call, view.producer_id, view.copy_previous)
    batch.epoch = view.copy_epoch
    batch.copies = []
    if context.instruments.tracing is not None:
        call.traced = {i: found for i, record in enumerate(view.records) if (found := sampled(record.message)) is not None}

    for i, record in enumerate(view.records):
        name = queue_key(record.destination, record.tenant, record.key) + (BULK if record.lane == LANE_BULK else b"")
        if not context.policy(record.destination.encode()).ordered:
            name += PART
        if record.deliver_unix_ms or record.expire_unix_ms:
            batch.options = batch.options or {}
            batch.options[i] = Option(record.deliver_unix_ms, record.expire_unix_ms, b"", 0)
        batch.copies.append(record.copy_sequence)
        batch.add(i, name, record.message)
    return batch

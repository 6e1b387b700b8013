"""Lists the modules of a node that mypyc compiles to machine code; see `spillway.system.native`."""

from pathlib import Path

from spillway.system.native import Library

_PACKAGES = {
    "broker.core": "breaker_states outbox producers queue rows queue_names uid_tags urgency",
    "broker.core.admission": "lease_funds prices",
    "broker.core.diagnosis": "history last_deliveries",
    "broker.core.directory": "colocation",
    "broker.core.hub": "sent_names",
    "broker.core.scheduler": "bursts demands flows index limits merging names scheduler unfunded",
    "broker.core.shard": (
        "bodies maintenance dedup effects intake retained retained_journal "
        "retained_shares retained_sizes leases overlay queues shard usage"
    ),
    "broker.core.shard.deliveries": "blocks index log records",
    "broker.core.shard.hub": "tally",
    "broker.core.shard.routed": "copiers copy_writer",
    "broker.runtime.cpu": "piggyback_timer rounds",
    "broker.runtime.hub": "warehouses",
    "broker.runtime.jobs": "expansion_job",
    "broker.runtime.leasing": (
        "bundling credit_hints demand_stream granting on_demand pacing pickups runs stream_order"
    ),
    "broker.runtime.peers": "copies",
    "broker.runtime.replica": (
        "arrivals bundle checkpoints maintenance copy_planner holding id_index inbox "
        "labelling leases outbox_copier settlements shard side_rows barriers entry_source erasures "
        "breaker_resets grants leader process_parts records scheduler_feed stuck_queues timers"
    ),
    "broker.runtime.replica.hub": "field_tap plans usage_notes",
    "broker.runtime.requests": "calls lease_buffers lease_frames",
    "broker.services.traffic": (
        "acks by_shard fast_parse lease_acks pricing produce record_checks route_copies rules send"
    ),
    "cluster.raft": "group guard journal membership outgoing progress wire",
    "contract": "endpoints hashing",
    "primitives": "token_bucket varint",
}
LIBRARY = Library(
    Path(__file__).parent,
    _PACKAGES,
    sources=("broker", "cluster", "system", "contract", "primitives"),
    # These modules may have been imported before the library loads, and are then imported anew.
    again=(
        "spillway.contract.endpoints",
        "spillway.contract.hashing",
        "spillway.primitives.token_bucket",
        "spillway.primitives.varint",
    ),
)

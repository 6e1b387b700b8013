"""The directory: what the meta group of all nodes knows of the cluster.

`records` has what is stored, `commands` what changes it, and `directory` the rules.
"""
from __future__ import annotations

from spillway.broker.core.directory.commands import (
    CYCLE,
    ETAG,
    EXISTS,
    FULL,
    MISSING,
    OK,
    TAKEN,
    UNKNOWN_TARGET,
    Change,
    Command,
    DropDestination,
    DropMember,
    DropRoute,
    DropToken,
    ExpireLinks,
    Move,
    PlaceShards,
    PutDemotion,
    PutDestination,
    PutLink,
    PutMember,
    PutRoute,
    PutToken,
    Raise,
    SetHold,
    encode_command,
)
from spillway.broker.core.directory.directory import DESTINATIONS_MAX, HOLDS_MAX, NODES_MAX, ROUTES_MAX, Directory
from spillway.broker.core.directory.records import (
    DRAINS,
    GONE,
    STAYS,
    Colocated,
    Demotion,
    Destination,
    Hold,
    Home,
    HttpTarget,
    Identity,
    Level,
    Member,
    Route,
    Target,
    destination,
    is_restored,
    succeeds,
)

__all__ = [
    "CYCLE", "DESTINATIONS_MAX", "DRAINS", "ETAG", "EXISTS", "FULL", "GONE", "HOLDS_MAX", "MISSING", "NODES_MAX", "OK",
    "ROUTES_MAX", "STAYS", "TAKEN", "UNKNOWN_TARGET",
    "Change", "Colocated", "Command", "Demotion", "Destination", "Directory", "DropDestination", "DropMember", "DropRoute", "DropToken",
    "ExpireLinks", "Hold", "Home", "HttpTarget", "Identity", "Level", "Member", "Move", "PlaceShards",
    "PutDemotion", "PutDestination", "PutLink", "PutMember", "PutRoute", "PutToken", "Raise", "Route", "SetHold", "Target",
    "destination", "encode_command", "is_restored", "succeeds",
]

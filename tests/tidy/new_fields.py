"""Sets the fields that test_policies.py has added to a copy of the sources. It runs in that copy.
The argument is what the log has of a policy without them."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from spillway.broker.core.directory import Directory, PutDestination, destination, encode_command
from spillway.broker.core.policy import Policy, level_of
from spillway.broker.errors import RequestError
from spillway.broker.services.admin.convert.destination import destination_proto, parse_destination
from spillway.client import DeliveryPolicy, Destination
from spillway.client.admin.convert import (
    destination_from_pb,
    destination_to_pb,
    ignored,
    python_field,
)
from spillway.client.files.policy_export import as_tables
from spillway.client.files.policy_file import load_destinations


def put(policy: Policy) -> bytes:
    """What the log has of a policy."""
    return encode_command([PutDestination("n", 1, destination("d", policy), True, True, 0)])


# From a file, through the log, into a file.
file = Path("new.toml")
file.write_text('name = "d"\ngrace = "5s"\nshare = 0.25\nloud = false\n')
(wanted,) = load_destinations(file).values()
new: Any = wanted.policy
assert (new.grace, new.share, new.loud) == (5.0, 0.25, False)
policy = parse_destination(destination_to_pb(wanted)).policy
(change,), rows, _ = Directory().apply(1, put(policy))
again = Directory()
again.load(iter(rows))
found = destination_from_pb(destination_proto(again.destinations["d"]))
assert as_tables([found], []) == {
    "destination": [{"name": "d", "grace": "5s", "share": 0.25, "loud": False}]
}

# Older nodes: they read policies that do not set the fields, and never get others.
assert put(Policy()).hex() == sys.argv[1] and (level_of(Policy()), level_of(policy)) == (1, 9)
assert len(ignored(destination_to_pb(wanted), destination_to_pb(Destination("d")))) == 3

# What is out of range is refused by its name.
for field, value in (("grace", 3601.0), ("share", 0.01)):
    made: Any = DeliveryPolicy(**{field: value})  # type: ignore[arg-type]
    with pytest.raises(RequestError) as refused:
        parse_destination(destination_to_pb(Destination("d", made)))
    assert python_field(refused.value.field) == f"destination.policy.{field}"

"""The table of policy fields is known everywhere, and a new field takes three lines."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from spillway.broker.core.directory import PutDestination, destination, encode_command
from spillway.broker.core.policy import (
    Adaptive,
    Limit,
    Need,
    NeedChoice,
    Policy,
    Retention,
    TenantPolicy,
    stored_name,
)
from spillway.broker.services.admin.convert.destination import destination_proto, parse_destination
from spillway.client.admin.convert import destination_from_pb
from spillway.client.files.policy_defaults import DEFAULT_POLICY
from spillway.contract.http.fields import FIELDS as HTTP_FIELDS
from spillway.contract.policy import (
    BYTES,
    CHOICE,
    COUNT,
    FIELDS,
    NACK_POLICY,
    NUMBER,
    SWITCH,
    TENANTS,
    TEXT,
    TEXTS,
)
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import http_pb2

from tests.checkout import SOURCES
from tests.scripts import load

ROOT = Path(__file__).resolve().parents[2]
STORED: dict[str, Any] = {
    "Limit": Limit,
    "Retention": Retention,
    "TenantPolicy": TenantPolicy,
    "AdaptiveLimit": Adaptive,
    "NeedChoice": NeedChoice,
    "Need": Need,
    "DeliveryPolicy": Policy,
}
TYPES = {
    COUNT: {FieldDescriptor.TYPE_UINT32},
    BYTES: {FieldDescriptor.TYPE_UINT32, FieldDescriptor.TYPE_UINT64},
    NUMBER: {FieldDescriptor.TYPE_DOUBLE},
    SWITCH: {FieldDescriptor.TYPE_BOOL, FieldDescriptor.TYPE_ENUM},
    NACK_POLICY: {FieldDescriptor.TYPE_ENUM},
    CHOICE: {FieldDescriptor.TYPE_STRING},
    TEXTS: {FieldDescriptor.TYPE_STRING},
    TEXT: {FieldDescriptor.TYPE_STRING},
}


def test_what_follows_from_the_table_is_up_to_date() -> None:
    """The tables of docs/reference/policies.md and the Python classes are what the table of fields
    gives."""
    assert not [
        path for path, text in load("policies").wanted().items() if path.read_text() != text
    ], "run: make generate"


@pytest.mark.parametrize("kind", FIELDS)
def test_the_protocol_and_what_is_stored_have_the_fields_of_the_table(kind: str) -> None:
    """The protocol and the stored policy have exactly the fields of the table. If 0 or false is a
    valid value, the protocol can tell it from a missing one."""
    message = pb.DESCRIPTOR.pool.FindMessageTypeByName(f"spillway.v1.{kind}")
    known = {field.name: field for field in message.fields}
    if "backoff" in known:
        known |= {
            f"backoff.{field.name}": field for field in known.pop("backoff").message_type.fields
        }
    assert {field.proto for field in FIELDS[kind]} == set(known)

    for field in FIELDS[kind]:
        there = known[field.proto]
        assert there.type in TYPES.get(field.kind, {FieldDescriptor.TYPE_MESSAGE}), field.name
        zero = (
            field.default is True if there.type == FieldDescriptor.TYPE_BOOL else field.least == 0
        )
        assert there.has_presence or not zero or field.kind == TENANTS, (
            f"{field.name} must be optional in the protocol"
        )

    names = {
        "discard" if name == "dead_letters_kept" else name
        for name in map(stored_name, FIELDS[kind])
    }
    # Nodes set that, and no file or call has it.
    assert names == set(STORED[kind].__struct_fields__) - {"logs_by_default"}


@pytest.mark.parametrize("kind", HTTP_FIELDS)
def test_the_protocol_has_the_http_fields_of_the_table(kind: str) -> None:
    """A field that only the protocol has would be stored unchecked, at any feature level, and shown
    even if it is a secret."""
    message = getattr(http_pb2, kind, None) or getattr(pb, kind)
    assert {field.name for field in HTTP_FIELDS[kind]} == set(message.DESCRIPTOR.fields_by_name) - {
        "concurrency_auto",
        # Only leases have these two, and nodes refuse them in requests.
        "plan_digest",
        "plan_tenant",
        # Only stored endpoints have these two, and nodes refuse them in requests.
        "needs_grant",
        "mappings_digest",
    }


def test_the_broker_fills_in_the_defaults_of_the_table() -> None:
    """The broker fills in the defaults that commands compare with."""
    stored = parse_destination(pb.Destination(name="d"))
    assert (
        stored.policy == Policy()
        and destination_from_pb(destination_proto(stored)).policy == DEFAULT_POLICY
    )


# A new field


# File -> what stands before the place of a new field, and the lines of three.
LINES = {
    "protos/spillway/v1/admin_service.proto": (
        r"message DeliveryPolicy \{\n.*?(?=^\}\n)",
        """\
  google.protobuf.Duration grace = 100;
  double share = 101;
  optional bool loud = 102;
""",
    ),
    "foundation/spillway/contract/policy.py": (
        r'"DeliveryPolicy": \(\n.*?(?=^        \),\n)',
        """\
        Field("grace", SECONDS, 1, HOUR, topic=KEPT, option="--grace", level=9, help="Wait for this long"),
        Field("share", NUMBER, 0.1, 1, 0.5, topic=PACE, level=9, help="Take this part"),
        Field("loud", SWITCH, default=True, topic=FAILURES, option="--loud/--quiet", level=9, help="Say so"),
""",  # noqa: E501
    ),
    "broker/spillway/broker/core/policy.py": (
        r'class Policy\(.*?"""\n\n.*?\n(?=\n)',
        """\
    grace_ms: Time = 0
    share: Rate = 0.5
    loud: bool = True
""",
    ),
}


@pytest.mark.long
def test_a_new_field_takes_three_lines(tmp_path: Path) -> None:
    """A new field takes one line in each of the files above. This adds a duration, a number and a
    switch, and then everything knows them."""
    for folder in (*SOURCES, "dev/scripts", "docs", "terraform/provider"):
        shutil.copytree(
            ROOT / folder,
            tmp_path / folder,
            ignore=shutil.ignore_patterns("__pycache__", "plots", "*.svg", "*.png"),
        )
    for path, (before, lines) in LINES.items():
        text = (tmp_path / path).read_text()
        changed, count = re.subn(
            before,
            lambda found, lines=lines: found[0] + lines,
            text,
            count=1,
            flags=re.DOTALL | re.MULTILINE,
        )
        assert count == 1, path
        (tmp_path / path).write_text(changed)

    def run(*argv: str) -> str:
        done = subprocess.run(
            [sys.executable, *argv],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=120,
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join(str(tmp_path / folder) for folder in SOURCES),
            },
        )
        assert not done.returncode, done.stdout + done.stderr
        return done.stdout

    run("dev/scripts/protos.py")
    run("dev/scripts/policies.py")
    without = encode_command([PutDestination("n", 1, destination("d", Policy()), True, True, 0)])
    run(str(ROOT / "tests" / "tidy" / "new_fields.py"), without.hex())
    assert (
        "| `grace` |  | 1 s to 1 h | Wait for this long |"
        in (tmp_path / "docs" / "reference/policies.md").read_text()
    )
    run("dev/scripts/terraform.py")
    assert '"proto": "policy.grace"' in (tmp_path / "terraform/provider/schema.json").read_text()
    told = run("-m", "spillway.cli.main", "destination", "apply", "--help")
    assert "--grace DURATION" in told and "--loud / --quiet" in told and "--share" not in told

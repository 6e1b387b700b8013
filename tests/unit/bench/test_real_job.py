"""The real job reaches only its own mocks, notices wrong credentials, and reads the right
metrics."""

from __future__ import annotations

import base64
import hmac
import json
import re
from dataclasses import asdict

import pytest
from spillway.broker.telemetry import registry
from spillway.client.files.recipes import recipe

from bench.harness.counts import SERIES, sums
from bench.harness.ledger import Ledger
from bench.roles import real_tools
from bench.roles.real_tools import AMPLITUDE, CRM, MIXPANEL, TOOLS, WEBHOOK, RealTools, key_of
from bench.roles.receivers import Tool

MOCK = "https://127.0.0.1:1/0"


@pytest.mark.parametrize("tool", TOOLS, ids=lambda tool: tool.name)
def test_a_destination_names_no_url_but_that_of_its_mock(tool: Tool) -> None:
    http = real_tools.destination(tool, MOCK, None, 10.0, "").http
    assert set(re.findall(r"https?://[^'\"]*", str(asdict(http)))) <= {MOCK}
    assert http.url == ("" if tool.own_urls else MOCK) and not http.redirects_max


@pytest.mark.parametrize("tool", [AMPLITUDE, MIXPANEL], ids=lambda tool: tool.name)
def test_the_mappings_are_those_of_the_shipped_recipes(tool: Tool) -> None:
    mapping = real_tools.destination(tool, MOCK, None, 10.0, "").http.mapping
    assert all(one and one in recipe(tool.name).text for one in (mapping.body, mapping.outcome))


def test_an_event_has_about_a_kibibyte_and_the_ids_that_the_ledger_expects() -> None:
    event = RealTools.event(Ledger().add(7), 3, 2, 12.5, follows=True)
    fields = json.loads(event)
    assert (fields["userId"], fields["messageId"]) == ("u3", "3-2")
    assert fields["properties"]["details"]["mark"] == "7 3 2 12.5000 1"
    assert 1000 <= len(event) <= 1050


def test_another_customers_credentials_are_noticed() -> None:
    owner, other = Ledger().add(1), Ledger().add(2)
    basic = base64.b64encode(key_of(MIXPANEL, owner) + b":")
    signed = b"a.1.{}"
    signature = base64.b64encode(hmac.digest(key_of(WEBHOOK, owner), signed, "sha256"))
    for tool, head, body in (
        (AMPLITUDE, b"", b'{"api_key": "%b", "events": []}' % key_of(AMPLITUDE, owner)),
        (MIXPANEL, b"\nAuthorization: Basic %b\r" % basic, b"[]"),
        (CRM, b"\nAuthorization: Bearer %b\r" % key_of(CRM, owner), b"{}"),
        (
            WEBHOOK,
            b"\nwebhook-id: a\r\nwebhook-timestamp: 1\r\nwebhook-signature: v1,%b\r" % signature,
            b"{}",
        ),
    ):
        assert real_tools.has_credentials(tool, owner, head, body)
        assert not real_tools.has_credentials(tool, other, head, body)


def test_counts_are_added_up_and_those_that_a_version_lacks_are_left_out() -> None:
    node = (
        "# TYPE spillway_commit_seconds histogram\n"
        "spillway_commit_seconds_sum 0.5\n"
        "spillway_commit_seconds_count 10\n"
        'spillway_peer_sent_messages_total{kind="raft"} 3\n'
        'spillway_peer_sent_messages_total{kind="pulse"} 100\n'
    )
    assert sums(node * 3) == {"entries": 30, "raft_frames": 9}


def test_todays_nodes_export_every_count() -> None:
    names = {start.partition("{")[0].removesuffix("_count") for start in SERIES.values()}
    assert names <= {metric.name for metric in registry.ALL}

"""Follows concurrency_max = "auto" from where users write it to where it is used, and back."""

from __future__ import annotations

import tomllib

import pytest
from spillway.broker.core import directory as d
from spillway.broker.core.directory.items import decode_item, encode_item
from spillway.broker.services.admin.convert.destination import destination_proto, parse_destination
from spillway.broker.services.admin.convert.differences import differences
from spillway.client import Destination, HttpTarget, InvalidArgument
from spillway.client.admin.convert import destination_from_pb, destination_to_pb
from spillway.client.files.policy_export import as_tables
from spillway.client.files.policy_file import _http
from spillway.contract.limits import CONCURRENCY, CONCURRENCY_MAX
from spillway.dispatcher.ports import Target
from spillway.v1 import admin_service_pb2 as pb
from spillway.web.api.json_form import parse
from spillway.web.errors import Refusal

AUTO = Destination("d", http=HttpTarget("https://h/", concurrency_max="auto"))


def stored(sent: pb.Destination) -> pb.Destination:
    """Returns a destination as a node shows it after it has stored it."""
    record = decode_item(b"d", encode_item(parse_destination(sent)))
    assert isinstance(record, d.Destination)
    return destination_proto(record)


def test_it_is_stored_and_reaches_the_dispatcher() -> None:
    """A dispatcher gets the flag and the ceiling, and an older one the default. What was read can
    be sent back."""
    shown = stored(destination_to_pb(AUTO))
    assert (shown.http.concurrency_auto, shown.http.concurrency_max) == (True, CONCURRENCY)
    assert stored(shown) == shown
    http = destination_from_pb(shown).http
    assert http is not None
    target = Target("d", http)
    assert (target.concurrency_auto, target.concurrency_max) == (True, CONCURRENCY_MAX)


def test_files_and_exports_have_it() -> None:
    """A policy file may spell it, and an export leaves it out as the default."""
    assert _http("http", tomllib.loads('url = "https://h/"\nconcurrency_max = "auto"')) == AUTO.http
    [table] = as_tables([destination_from_pb(stored(destination_to_pb(AUTO)))], [])["destination"]
    assert table["http"] == {"url": "https://h/"}


def test_json_and_the_audit_log_have_it() -> None:
    """JSON takes the word in place of the number, and the audit log shows it so."""
    before, after = pb.Destination(), pb.Destination()
    parse(b'{"name": "d", "http": {"url": "https://h/", "concurrency_max": 32}}', before)
    parse(b'{"name": "d", "http": {"url": "https://h/", "concurrency_max": "auto"}}', after)
    assert differences(stored(before), stored(after)) == ["http.concurrency_max: 32 -> auto"]


def test_other_words_are_refused() -> None:
    """Every way in names the word that it takes."""
    with pytest.raises(InvalidArgument, match='whole number or "auto"'):
        destination_to_pb(Destination("d", http=HttpTarget("https://h/", concurrency_max="many")))
    with pytest.raises(InvalidArgument, match='whole number or "auto"'):
        _http("http", {"url": "https://h/", "concurrency_max": "many"})
    with pytest.raises(Refusal, match='or "auto"'):
        parse(b'{"concurrency_max": "many"}', pb.HttpTarget())

"""The table has every way in and out that the product has, and its page and mutants are current.

The ways are found in the product itself. So whoever adds one has to give it a column, or has to say
here why no event of a customer passes through it.
"""

from __future__ import annotations

import inspect
import re

import pytest
from spillway.broker.core.access import LEASE, PRODUCE, RESEND
from spillway.broker.services.auth.rules import RULES
from spillway.cli.command_table import HEADINGS
from spillway.contract.warehouses import KINDS
from spillway.ingest import program as importer
from spillway.v1 import (
    admin_service_pb2,
    cluster_service_pb2,
    queue_service_pb2,
    simple_service_pb2,
)
from spillway.web import application

from tests.promises import table
from tests.promises.mutants import MUTANTS, sources_of

NO_WAY = {
    "It settles a message that a consumer already has.": [
        *("call: Ack", "call: Settle", "web: messages.settle"),
    ],
    "It shows a message where it waits, and delivers nothing.": [
        *("call: PeekMessages", "call: ListDeadLetters", "call: SearchMessages"),
        *("call: SearchUser", "call: ListLiveEvents", "web: forms.map"),
    ],
    "It changes when a queued message leaves, and not how.": [
        *("call: RetryStuckQueues", "call: DeadLetterStuckQueues"),
        *(f"command: {name}" for name in ("pause", "resume", "retry", "purge")),
    ],
    "It sends a sample, and no event of a customer.": ["call: SendTestEvent"],
    "It concerns settings, counts or erasures.": [
        *("call: CreatePortalLink", "call: SwapLoginState", "command: config"),
        *("call: SummarizeDeadLetters", "call: ListErasures", "call: ListEventNames"),
        *("web: forms.apply_destination", "web: segment.settings"),
    ],
    "It copies whole nodes for the operator.": ["call: Backup", "command: restore", "command: hub"],
    "It runs the hub, whose ways are listed one by one.": [
        *(f"command: {name}" for name in ("dev", "serve", "web", "init")),
    ],
}


def ways_of_the_product():
    """Returns all that might move an event, named as in the attribute `covers` of a way."""
    handlers = re.findall(
        r"(?:post|get)\(\s*[^,()]+(?:\(\?s:\.\+\)\}\")?,\s*(\w+\.\w+)",
        inspect.getsource(application),
    )
    (sources,) = (one.choices for one in importer.parser()._actions if one.dest == "source")
    commands = ("Run Spillway", "Send and receive", "Control deliveries")
    return {
        *(f"warehouse: {kind}" for kind in KINDS),
        *(f"call: {name}" for name in _calls_that_move_events()),
        *(f"command: {name}" for heading in commands for name in HEADINGS[heading]),
        *(f"web: {handler}" for handler in handlers),
        *(f"import: {source}" for source in sources),
    }


def _calls_that_move_events():
    """Yields the calls that need a scope for messages, or whose response can have a payload."""
    for file in admin_service_pb2, cluster_service_pb2, queue_service_pb2, simple_service_pb2:
        for service in file.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                rule = RULES[f"/{service.full_name}/{method.name}"]
                if rule.action in (PRODUCE, LEASE, RESEND) or _has_bytes(method.output_type, set()):
                    yield method.name


def _has_bytes(message, visited):
    visited.add(message)
    return any(
        field.type == field.TYPE_BYTES
        or (field.message_type not in (None, *visited) and _has_bytes(field.message_type, visited))
        for field in message.fields
    )


def test_every_way_of_the_product_has_a_column():
    ways = [way for _, way in (table.WAYS_OUT | table.WAYS_IN).values()]
    named = {name for names in (*NO_WAY.values(), *(way.covers for way in ways)) for name in names}
    assert ways_of_the_product() == named


def test_the_page_is_up_to_date():
    """`python -m tests.promises.table` writes it."""
    page = table.PAGE.read_text()
    assert table.with_tables(page) == page


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_still_fits_the_source_and_the_table(mutant):
    assert (mutant.promise, mutant.column) in table.cells()
    for path, text in sources_of(mutant).items():
        compile(text, path, "exec")

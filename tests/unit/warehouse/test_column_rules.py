"""A field rule covers every spelling that has the same column, and no other column."""

from datetime import UTC, datetime
from json import dumps

import pytest
from spillway.contract.field_rules import hashed
from spillway.contract.plans.tally import Tally
from spillway.warehouse.cleaning import Cleaner, Cleaning
from spillway.warehouse.layout import FIRST_LAYOUT, LAYOUT, Rules
from spillway.warehouse.rows import Batch

from tests.unit.warehouse.calls import MARK, archived, identify, track

PAGE = {"type": "page"}


def stored(call, layout=LAYOUT, **cleaning):
    """Returns all that the tables get, as text."""
    batch = Batch({}, datetime.now(UTC), rules=Rules(layout=layout))
    Cleaner(Cleaning(hash_secret=b"s", **cleaning)).add(archived(1, call), batch, Tally())
    return repr((batch.rows, batch.users))


@pytest.mark.parametrize(
    ("rule", "call"),
    [
        ("properties.email", track(1, Email=MARK, EMAIL=MARK, email=MARK)),
        ("properties.Email", track(1, **{"$email": MARK, "\uff45mail": MARK})),
        ("traits.first_name", identify("ada", firstName=MARK, **{"First Name": MARK})),
        ("traits.firstName", identify("ada", first={"Name": MARK})),
        ("traits.home.zipCode", identify("ada", home_zip={"code": MARK}, homeZipCode=MARK)),
        ("traits.home", identify("ada", Home={"city": MARK}, **{"home.zip": MARK})),
        ("traits.home.*", identify("ada", home_zip_code=MARK)),
        ("properties.*.email", track(1, billingContactEmail=MARK, Buyer={"Email": MARK})),
        ("*.email", identify("ada", Email=MARK)),
        ("properties.line_2", track(1, line={"2": MARK})),
        ("properties.products.0.sku", track(1, Products=[{"SKU": MARK}])),
        ("properties.invited.*", track(1, Invited=[MARK])),
        ("context.traits.email", identify("ada") | {"context": {"traitsEmail": MARK}}),
        ("name", PAGE | {"properties": {"Name": MARK}}),
        ("properties.category", PAGE | {"category": MARK}),
        ("groupId", {"type": "group", "traits": {"group": {"id": MARK}}}),
    ],
)
def test_another_spelling_is_dropped_or_hashed(rule, call):
    assert MARK in stored(call)
    assert MARK not in stored(call, drop_fields=(rule,))
    with_hashes = stored(call, hash_fields=(rule,))
    assert MARK not in with_hashes and hashed(b"s", MARK) in with_hashes


@pytest.mark.parametrize(
    ("rule", "call"),
    [
        ("properties.email", track(1, email_verified=MARK)),
        ("properties.email", track(1, workEmail=MARK)),
        ("properties.line_2", track(1, line=[MARK])),
        ("properties.größe", track(1, grüße=MARK)),
        ("*.id", track(1) | {"userId": MARK}),
        ("name", track(1) | {"properties": {"name": MARK}}),
        ("properties", PAGE | {"name": MARK}),
        ("userId", identify("ada", user_id=MARK)),
    ],
)
def test_another_column_keeps_its_value(rule, call):
    assert MARK in stored(call, drop_fields=(rule,))


def test_the_first_layout_has_columns_of_only_ascii_letters():
    call = track(1, **{"email✉": MARK})
    assert MARK not in stored(call, FIRST_LAYOUT, drop_fields=("properties.email",))


def test_a_violation_names_no_key_below_another_spelling():
    closed = {"properties": {"Contacts": {"additionalProperties": False}}}
    plan = dumps({"events": {"Paid": {"properties": {"properties": closed}}}})
    call = track(1, Contacts={MARK: 1})
    text = stored(call, plan=plan, drop_fields=("properties.contacts",))
    assert "_violations" in text and MARK not in text

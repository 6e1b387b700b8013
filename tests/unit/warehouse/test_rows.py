"""Tests the layout of warehouse tables. The names here are a stored format."""

import json
import re
from base64 import b64decode
from contextlib import suppress
from datetime import datetime

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from spillway.contract.plans.results import Checked, Violation
from spillway.contract.plans.tally import Tally
from spillway.contract.unmapped import Reason
from spillway.warehouse import layout, names
from spillway.warehouse.cleaning import Cleaner, Cleaning
from xxhash import xxh3_64_hexdigest

from tests.unit.warehouse.calls import CALLS, archived, batch_of, track


def rows_of(*calls):
    return batch_of(archived(number, call) for number, call in enumerate(calls)).rows


def scalars(value, path=()):
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from scalars(inner, (*path, key))
    elif value is not None:
        yield path, value


def exactly_unmapped(row):
    unmapped = json.loads(row.get("_unmapped", "{}"))
    return json.loads(b64decode(unmapped["_base64"])) if "_base64" in unmapped else unmapped


def is_in(row, path, value):
    if (path, value) in scalars(exactly_unmapped(row)):
        return True
    column, parent = {"event": "event_text"}.get(path[0], names.snake_case(path[0])), ""
    for key in path[1:]:
        column, parent = names.column_name(parent, key, path[0] == "context")
    stored = row.get(column)
    with suppress(ValueError, TypeError):
        if isinstance(stored, datetime):
            return stored == datetime.fromisoformat(value) and "789" not in value
        if type(value) is str and type(stored) is not str:
            return stored == json.loads(value.lower())
        return stored == value or json.loads(stored) == value
    return False


@settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(CALLS, min_size=1, max_size=4))
def test_every_value_is_in_its_column_or_unmapped_or_rejected(calls):
    tables = {}
    for call in calls:
        batch = batch_of([archived(0, call)], tables)
        tables, rows = batch.tables, [row for (row,) in batch.rows.values()]
        if "_rejects" in batch.rows:
            assert json.loads(rows[0]["payload"]) == call and call["type"] == "odd"
            continue
        for path, value in scalars(call):
            assert path == ("type",) or any(is_in(row, path, value) for row in rows), path


@pytest.mark.parametrize(
    ("event", "table"),
    [
        ("Order Completed", "order_completed"),
        ("HTMLParser", "htmlparser"),
        ("iOS Version", "i_os_version"),
        ("2FA Enabled", "_2fa_enabled"),
        ("Users", "_users"),
        ("購入", "購入"),
        ("주문 완료", "주문_완료"),
        ("VIP 解約", "vip_解約"),
        ("ЗаказОформлен 2", "заказ_оформлен_2"),
        ("Größe gewählt", "größe_gewählt"),
        ("Gro\u0308ße\u00a0gewählt", "größe_gewählt"),
        ("Ｏｒｄｅｒ", "order"),  # noqa: RUF001
        ("ऑर्डर पूरा", "ऑर्डर_पूरा"),
        ("٣ طلبات", "_٣_طلبات"),
        ("👍 Clicked", "u1f44d_clicked"),
        ("❤\ufe0f", "u2764"),
        ("+", "u002b"),
        (" ", ""),
        ("注" * 22, "注" * 16 + "_33ff2895b6a8"),
        ("a" * 64, "a" * 50 + "_ffe054fe7ae0"),
    ],
)
def test_names_of_tables(event, table):
    assert names.table_name(event) == table


def test_each_tenant_has_a_default_schema_of_its_own():
    plain = {"acme": "acme", "acme-corp": "acme_corp", "42": "_42", "users": "users"}
    assert {tenant: names.schema_name(tenant) for tenant in plain} == plain
    tenants = {*plain, "Acme", "acme_corp", "acme--corp", "acme#2", "acme-2", "購入", "販売", ""}
    tenants |= {"pg", "PG", "pg-a", "pg_a", "public", "information-schema", "a" * 64, "1" * 63}
    tenants |= {names.schema_name(one).replace("_", mark) for one in tenants for mark in "_-"}
    schemas = set(map(names.schema_name, tenants))
    assert len(schemas) == len(tenants) and not schemas & {"public", "information_schema"}
    assert all(re.fullmatch(r"(?!pg_)[a-z_][a-z0-9_]{0,62}", name) for name in schemas)


def test_properties_never_take_the_place_of_other_columns():
    call = track(0, id=1, xmin=2, context={"ip": 3}, cartID=4, cart={"id": 5}) | {
        "context": {"ip": "::1"}
    }
    rows = rows_of(call)
    wanted = {"id": "m0", "_id": 1, "_xmin": 2, "_context_ip": 3, "context_ip": "::1", "cart_id": 4}
    assert wanted.items() <= rows["paid"][0].items()
    assert json.loads(rows["paid"][0]["_unmapped"]) == {"properties": {"cart": {"id": 5}}}
    assert not {"cart_id", "_unmapped"} & rows["tracks"][0].keys()


def test_what_is_beyond_a_cap_is_unmapped():
    wide = track(0, **{f"p{n}": n for n in range(400)})
    calls = [wide, *(track(n, f"Order {n}", total=n) for n in range(30))]
    batch = batch_of(
        map(archived, range(31), calls, strict=False), rules=layout.Rules(tables_max=20)
    )
    rows = batch.rows
    assert len(rows) == 21 and len(rows["paid"][0]) <= layout.COLUMNS_MAX
    assert json.loads(rows["paid"][0]["_unmapped"])["properties"]["p399"] == 399
    assert json.loads(rows["tracks"][-1]["_unmapped"]) == {"properties": {"total": 29}}
    assert batch.unmapped["paid", "p399", Reason.TOO_MANY_COLUMNS] == 1
    assert batch.unmapped["order_29", "", Reason.TOO_MANY_TABLES] == 1


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"[]",
        b"\xff",
        b"\0",
        b'{"type":[]}',
        b'{"type":"page","a":"\\ud800"}',
        b'{"type":"page","a":' + b"[" * 900 + b"]" * 900 + b"}",
    ],
    ids=range(7),
)
def test_other_payloads_are_rejected_whole(payload):
    (row,) = rows_of(payload)["_rejects"]
    assert payload == row.get("payload", "").encode() + b64decode(row.get("payload_base64", ""))


def test_pages_has_the_columns_of_segments_dbt_package_from_the_start():
    needed = {"id", "anonymous_id", "user_id", "received_at", "sent_at", "timestamp", "url", "path"}
    needed |= {"title", "search", "referrer", "context_ip", "context_user_agent"}
    needed |= {
        f"context_campaign_{part}" for part in ("source", "medium", "name", "term", "content")
    }
    assert needed <= batch_of([]).tables["pages"].keys()


@pytest.mark.parametrize(
    ("usual", "other"),
    [("{", "\ufeff{"), ("page", " Page"), ("T08", " 08"), ("Z", "+00"), ("Z", ".000Z")],
)
def test_other_spellings_of_a_call_give_the_same_row(usual, other):
    call = '{"type": "page", "timestamp": "2030-01-31T08:00:00Z"}'
    first, second = rows_of(call.encode(), call.replace(usual, other).encode())["pages"]
    assert first["timestamp"] == second["timestamp"] and "_unmapped" not in second


@settings(max_examples=50, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(CALLS, min_size=1, max_size=3))
def test_what_a_batch_remembers_of_earlier_calls_changes_no_row(calls):
    events = [archived(number, call) for number, call in enumerate(calls * 2)]
    together, tables = batch_of(events).rows, {}
    for event in events:
        batch = batch_of([event], tables)
        tables = batch.tables
        for table, (row,) in batch.rows.items():
            assert together[table].pop(0) | {"uuid_ts": 0} == row | {"uuid_ts": 0}


def test_the_types_of_a_violation_get_columns_in_an_older_table_and_change_no_id():
    older = {name: kind for name, kind in layout.VIOLATION_COLUMNS.items() if "_type" not in name}
    batch, event = batch_of([], {layout.VIOLATIONS: older}), archived(1, track(1))
    for violation in Violation("total", "type"), Violation("total", "type", "number", "string"):
        batch.add_violations(event, "m", "Paid", Checked([violation], "report"))
    without, typed = batch.rows[layout.VIOLATIONS]
    assert typed == without | {"expected_type": "number", "actual_type": "string"}
    assert typed.keys() <= batch.tables[layout.VIOLATIONS].keys()
    assert typed["id"].endswith(xxh3_64_hexdigest(b'["total","type"]'))


def test_unlisted_nested_fields_are_not_loaded_and_items_are_hashed():
    listed = {"sender": {}, "invited": {}, "address": {"properties": {"city": {}}}}
    schema = {"allOf": [{"properties": {"properties": {"properties": listed}}}]}
    plan = json.dumps({"on_violation": "omit", "events": {"Paid": schema}})
    rules = ("properties.sender", "properties.invited.*")
    cleaner, batch = Cleaner(Cleaning(plan, hash_fields=rules, hash_secret=b"key")), batch_of([])
    call = track(1, sender="ada", invited=["ada"], address={"city": "Ulm", "street": "Hof"}, x=1)
    cleaner.add(archived(0, call), batch, Tally())
    (row,) = batch.rows["paid"]
    assert row["address_city"] == "Ulm" and not {"address_street", "x", "_unmapped"} & row.keys()
    assert json.loads(row["invited"]) == [row["sender"]] != ["ada"]


def test_a_rule_with_two_paths_hides_both_in_an_event_with_half_an_emoji():
    cleaner = Cleaner(Cleaning(drop_fields=("properties.a;properties.b",), hash_secret=b"key"))
    batch = batch_of([])
    cleaner.add(archived(0, track(1, a=1, b=2, note="x\ud83d")), batch, Tally())
    (row,) = batch.rows["paid"]
    assert row["note"] == "x\ufffd" and not {"a", "b"} & row.keys()

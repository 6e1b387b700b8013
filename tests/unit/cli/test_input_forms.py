"""Checks that commands take numbers, times, CSV and protobuf's JSON as they are meant, and refuse
what they would have to guess."""

from __future__ import annotations

import csv
import io
import json
from datetime import UTC, datetime
from pathlib import Path

import pytest
import typer
from google.protobuf import json_format
from hypothesis import given
from hypothesis import strategies as st
from spillway.cli.commands.routes.order import targets_first
from spillway.cli.input.csv_rows import rows
from spillway.cli.input.files import Utf8Reader
from spillway.cli.input.records import Form, read
from spillway.cli.input.tenant_file import tenants_in
from spillway.cli.options.shared import moment, moment_or_ago, seconds
from spillway.client import (
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    InvalidArgument,
    Limit,
    NackPolicy,
    Record,
    Route,
    RouteTarget,
    Subscription,
    Tenant,
    TenantPolicy,
)
from spillway.client.admin.convert import destination_to_pb, route_to_pb, tenant_to_pb
from spillway.client.files.plain_values import plain
from spillway.client.files.policy_export import tenant_table
from spillway.client.files.policy_file import load_destinations, load_routes, parse_size
from spillway.client.model import BulkRecord, EventRecord
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import message_pb2, queue_service_pb2

from tests.golden import golden


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Returns the path of a file to write."""
    return tmp_path / "file"


def records(
    file: Path, text: str, form: Form = Form.RECORDS, tenant: str = "", **fields: str
) -> list[Record]:
    """Returns what `produce` would send."""
    file.write_text(text)
    return [
        one.record for some in read(file, form, Record("d", b"", tenant), fields) for one in some
    ]


def tenants(text: str) -> list[Tenant]:
    """Returns what `tenant apply` would send."""
    return [one.tenant for one in tenants_in(io.BytesIO(text.encode()))]


@pytest.mark.parametrize(
    "number",
    [
        "1.123456789012345678",
        "90071992547409.93",
        "19.90",
        "1E3",
        "1e999",
        "-0.0",
        "0.5",
        "9" * 99,
    ],
)
def test_numbers_keep_their_digits(file: Path, number: str) -> None:
    """In payloads, headers and keys, on lines and in arrays."""
    line = (
        f'{{"payload": {{"a": [{number}, "x"]}}, "key": {number}, "headers": {{"n": {number}}}, '
        f'"ttl": 1.50}}'
    )
    for text in (line, f"[\n{line}]"):
        assert records(file, text) == [
            Record("d", f'{{"a":[{number},"x"]}}'.encode(), "", number, {"n": number}, ttl=1.5)
        ]
    assert records(file, f'{{"id": {number}}}', Form.EVENTS, key="id")[0].key == number
    assert parse_size("9007199254740993") == 9007199254740993


@pytest.mark.parametrize("number", ["1798234567", "1798234567000", "1798234567.5", "20261228"])
def test_a_time_is_never_taken_for_a_duration(number: str) -> None:
    """Neither by an option that takes a time, nor by one that takes a duration."""
    for parse in (moment, moment_or_ago, seconds):
        with pytest.raises(typer.BadParameter, match="Unix time"):
            parse(number)


def test_times_and_durations_that_say_what_they_are() -> None:
    """A Unix time has an @, and how long ago has a unit."""
    assert (
        moment_or_ago("@1896076800")
        == moment_or_ago("20300131T080000Z")
        == datetime(2030, 1, 31, 8, tzinfo=UTC)
    )
    assert moment_or_ago("2h") < moment_or_ago("1h") and seconds("31536000s") == 365 * 86400
    assert moment_or_ago("61m") < moment_or_ago("3600s") < moment_or_ago("59m")
    for text in ("3600", "2030", "203001", "20300131080000", "@1896076800000"):
        with pytest.raises(typer.BadParameter):
            moment_or_ago(text)


def test_quotes_inside_values_and_empty_lines_anywhere(file: Path) -> None:
    """Only a quote at the start of a value opens one, also in the header."""
    text = '\n,\nsize ",item\n1,24" monitor\n\n2,"a\n\n""b"", c"\n \n3",27" or 32"\n'
    assert [json.loads(one.payload) for one in records(file, text, Form.TABLE)] == [
        {'size "': "1", "item": '24" monitor'},
        {'size "': "2", "item": 'a\n\n"b", c'},
        {'size "': '3"', "item": '27" or 32"'},
    ]
    for text in ('\n\n[{"payload": "x"}]', '\n{\n"payload":\n\n"x"}\n'):
        assert [one.payload for one in records(file, text)] == [b"x"]


@given(
    st.lists(st.lists(st.text('a",;\n', min_size=1), min_size=2, max_size=2)), st.sampled_from(",;")
)
@pytest.mark.slow
def test_what_pythons_csv_writes_is_read(cells: list[list[str]], delimiter: str) -> None:
    """Whatever quotes and line ends the values have."""
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerows([["x", "y"], *cells])
    assert [
        [*row.parsed.values()]
        for some in rows(Utf8Reader(io.BytesIO(out.getvalue().encode())))
        for _, row in some
    ] == cells


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ('{"payload": "a", "payload_base64": "YQ=="}', "both"),
        ('{"message": {"payload": "no base64!"}}', "not base64"),
        ('{"message": {"text": "a", "json": 1}}', "payload twice"),
        ('{"destination": "other", "message": {}}', "is for 'other'"),
        ('{"payload": "", "deliver_at": 1798234567}', "Unix time"),
        ('{"payload": "", "dedupId": "a", "dedup_id": "b"}', "twice"),
        ('{"payload": NaN}', "not JSON"),
    ],
)
def test_records_that_would_be_a_guess_are_refused(file: Path, line: str, says: str) -> None:
    """The error names the line."""
    with pytest.raises(InvalidArgument, match=f"line 1: .*{says}"):
        records(file, line)


def test_an_empty_tenant_needs_a_word(file: Path) -> None:
    """A row without a tenant is refused, unless --tenant says whose it is."""
    file.write_text("who,n\nacme,1\n ,2\n")
    with pytest.raises(InvalidArgument, match=r"line 3: .* 'who'", check=golden):
        list(read(file, Form.TABLE, Record("d", b""), {"tenant": "who"}))
    assert [
        one.record.tenant
        for some in read(file, Form.TABLE, Record("d", b"", "rest"), {"tenant": "who"})
        for one in some
    ] == ["acme", "rest"]
    assert [
        one.record.tenant
        for some in read(file, Form.TABLE, Record("d", b""), {"tenant": "who"}, nameless=True)
        for one in some
    ] == ["acme", ""]


@pytest.mark.parametrize(
    ("line", "warnings"),
    [('{"headers": {"kind": "ping"}}', 0), ('{"key": "k"}', 1), ('{"payload": null}', 1)],
)
def test_a_record_without_a_payload_is_an_empty_message(file, capsys, line, warnings):
    """If it has no headers either, it may be an event that was not meant as a record."""
    assert [one.payload for one in records(file, f"{line}\n{line}\n")] == [b"", b""]
    assert capsys.readouterr().err.count("warning") == warnings


def test_tenants_as_csv() -> None:
    """The header has the keys, and each cell is read as what its key takes."""
    text = (
        "Name;URL;http.headers.X-Key.1;signing_secrets;disabled;weight;limit.leases_max;filter\n\n"
        '007;https://a.example;12;whsec_a whsec_b;TRUE;1.5;4;headers["k"] == "v"\nbeta;;;;;;;\n'
    )
    assert tenants(text) == [
        Tenant(
            "007",
            Endpoint("https://a.example", {"X-Key.1": "12"}, ("whsec_a", "whsec_b")),
            TenantPolicy(weight=1.5, limit=Limit(leases_max=4)),
            True,
            'headers["k"] == "v"',
        ),
        Tenant("beta"),
    ]
    assert tenants('#TYPE System.Management.Automation.PSCustomObject\r\n"name"\r\n"a"') == [
        Tenant("a")
    ]
    for text, says in (
        ("name,url\n,https://a.example", "line 2: name: missing"),
        ("Our customers,2030\nname,url\na,b", "line 2: name: missing.* first row"),
        ("name,weight\na,much", "line 2: weight: 'much'"),
        ("name;weight\n1.000;1.000", "line 2: weight: '1.000' may mean 1000"),
        ("name\n9.91214E+15", "line 2: name: .* rounded"),
        ("name,colour\na,red", "line 2: colour: unknown"),
        ("name,url,http\na,b,c", "another column"),
    ):
        with pytest.raises(InvalidArgument, match=says):
            tenants(text)


def test_a_file_without_a_header_shows_no_secret() -> None:
    """Its first row is taken for the header, so an error must not quote that."""
    with pytest.raises(InvalidArgument, match="name: missing") as raised:
        tenants("acme,whsec_first\nbeta,whsec_second\n")
    assert "whsec" not in str(raised.value)


def test_names_of_events_keep_their_spaces() -> None:
    assert tenants('name,target,events\na,x,"Order Completed, identify"') == [
        Tenant("a", subscriptions={"x": Subscription(events=("Order Completed", "identify"))})
    ]
    assert tenants('{"name": "a", "events": ["a, b"]}') == [Tenant("a", events=("a, b",))]


def test_rows_of_subscriptions_are_gathered_by_tenant() -> None:
    """A row is one subscription, wherever its tenant's other rows are, and in every format."""
    wanted = [
        Tenant(
            "007",
            subscriptions={
                "Crm.eu": Subscription(http=Endpoint(headers={"X-Key": "12"})),
                "hooks#2": Subscription(disabled=True),
            },
        ),
        Tenant("beta", subscriptions={"Crm.eu": Subscription("true")}),
    ]
    assert (
        tenants(
            "Customer;Tool;http.headers.X-Key;filter;disabled\n007;Crm.eu;12;;\n"
            "beta;Crm.eu;;true;\n007;hooks#2;;;yes\n"
        )
        == wanted
    )
    assert (
        tenants(
            '{"name": "007", "target": "Crm.eu", "http": {"headers": {"X-Key": "12"}}}\n{"name": '
            '"beta", "target": "Crm.eu", "filter": "true"}\n{"name": "007", "target": "hooks#2", '
            '"disabled": true}'
        )
        == wanted
    )
    assert tenants('[[tenant]]\nname = "beta"\ntarget = "Crm.eu"\nfilter = "true"') == wanted[1:]
    assert (
        tenants('[[tenant]]\nname = "beta"\nsubscriptions."Crm.eu".filter = "true"') == wanted[1:]
    )
    assert (
        tenants("name,subscriptions\na,x y")
        == tenants('{"name": "a", "subscriptions": ["x", "y"]}')
        == [Tenant("a", subscriptions=dict.fromkeys("xy", Subscription()))]
    )
    for text, says in (
        ("name,target\na,x\na,x", "line 3: target: line 2 already subscribes 'a' to 'x'"),
        ("name,tool\na,", "line 2: target: missing"),
        ("name,target,weight\na,x,2", "line 2: weight: unknown"),
        ("name,subscriptions.x\na,1", "a column `target`"),
        ('{"name": "a"}\n{"name": "a", "target": "x"}', "line 2: name: 'a' appears twice"),
        ('{"name": "a", "target": "x"}\n{"name": "a"}', "line 2: name: 'a' appears twice"),
        (
            '{"name": "a", "subscriptions": {"x": "a-secret-key"}}',
            "subscriptions.x: the string is not a table",
        ),
    ):
        with pytest.raises(InvalidArgument, match=says):
            tenants(text)


@pytest.mark.parametrize(
    ("text", "mask"),
    [
        (
            "name,disabled,url,http.headers.X-Key.A,limit.burst\na,no,,1,2",
            "disabled http.headers.X-Key.A policy.limit.burst",
        ),
        (
            '{"name": "a", "etag": "1", "filter": "", "limit": {}, "http": {"headers": {}, '
            '"signing_secrets": []}}',
            "filter http.signing_secrets policy.limit",
        ),
        (
            '{"name": "a", "http": {"signingSecrets": ["whsec_a"]}, "policy": {"limit": '
            '{"leasesMax": 1}}}',
            "http.signing_secrets policy.limit.leases_max",
        ),
    ],
)
def test_a_merge_changes_the_keys_that_a_file_has(text: str, mask: str) -> None:
    """That includes those that are false or empty, which a patch without a mask would pass over."""
    (entry,) = tenants_in(io.BytesIO(text.encode()))
    assert entry.mask == tuple(mask.split()) and not entry.tenant.etag


def test_names_and_categories_may_have_spaces_and_what_the_broker_adds_is_passed_over() -> None:
    """`tenant show -o json` has `event_patterns`, and an export does not."""
    own = Tenant(
        "a",
        events=("order.*", "Signed Up"),
        event_patterns=("order.*",),
        consent_categories=("C0002", "Targeted Ads"),
    )
    on_route = Tenant(
        "b", subscriptions={"crm": Subscription(events=("*",), event_patterns=("*",))}
    )
    assert tenants(
        'name,events,consent_categories\na,"order.*, Signed Up","C0002, Targeted Ads"\n'
    ) == [own]
    for one in own, on_route:
        assert (
            tenants(json.dumps(plain(one)))
            == tenants(exported := json.dumps(tenant_table(one)))
            == [one]
        )
        assert "event_patterns" not in exported


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"preserving_proto_field_name": True},
        {"use_integers_for_enums": True},
        {"always_print_fields_with_no_presence": True},
    ],
)
def test_protobufs_own_json(file: Path, options: dict[str, bool]) -> None:
    """Records, destinations, routes and tenants are read as protobuf writes them, alone or in a
    request or response."""

    def written(message: object) -> str:
        return json_format.MessageToJson(message, **options)

    record = queue_service_pb2.ProduceRecord(
        destination="d",
        tenant="t",
        dedup_id="1",
        lane="LANE_BULK",
        deliver_at={"seconds": 60},
        ttl={"nanos": 500_000_000},
        message=message_pb2.Message(id="i", payload=b"\xfb\xff"),
    )
    for text in (
        written(record),
        written(record).replace("+/8=", "-_8"),
        written(queue_service_pb2.ProduceRequest(records=[record])),
    ):
        (found,) = records(file, text)
        assert found == Record(
            "d", b"\xfb\xff", "t", "", {}, "i", None, datetime.fromtimestamp(60, UTC), 0.5, "1"
        )
        assert type(found) is BulkRecord
    (found,) = records(file, written(queue_service_pb2.ProduceRecord(is_event=True, message={})))
    assert type(found) is EventRecord

    destination = Destination(
        "d",
        DeliveryPolicy(
            nack_policy=NackPolicy.SKIP, backoff_cap=2.5, ordered=False, keep_delivered_bytes_max=9
        ),
        HttpTarget(
            "https://a.example",
            concurrency_max="auto",
            statuses={"404": "retry"},
            headers={"aB": "c"},
        ),
    )
    route = Route("r", (RouteTarget("d", skip_over_budget=True),))
    one, other = destination_to_pb(destination), route_to_pb(route)
    for load, wanted, messages in (
        (
            load_destinations,
            destination,
            (
                one,
                pb.GetDestinationResponse(destination=one),
                pb.ListDestinationsResponse(destinations=[one]),
            ),
        ),
        (
            load_routes,
            route,
            (other, pb.GetRouteResponse(route=other), pb.ListRoutesResponse(routes=[other])),
        ),
    ):
        for message in messages:
            file.write_text(written(message))
            assert [*load(file).values()] == [wanted]
    tenant = Tenant(
        "t",
        Endpoint("https://a.example", signing_secrets=("whsec_a",)),
        TenantPolicy(limit=Limit(messages_per_second=2)),
    )
    assert tenants(written(pb.ListTenantsResponse(tenants=[tenant_to_pb("tenant", tenant)]))) == [
        tenant
    ]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (
            '{"name": "d", "policy": {"attemptsMaks": 1, "leaseDuration": "1s"}}',
            "policy.attemptsMaks: unknown",
        ),
        (
            '{"name": "d", "http": {"signingSecrets": "whsec_secret"}}',
            "http.signingSecrets: not a valid value",
        ),
        ('{"name": "d", "policy": {"nack_policy": 9}}', "nack_policy: 9 is not"),
    ],
)
def test_errors_in_protobufs_json_name_the_key_and_no_secret(
    file: Path, text: str, says: str
) -> None:
    """An unknown number of an enum is an error, too."""
    file.write_text(text)
    with pytest.raises(InvalidArgument, match=says) as raised:
        load_destinations(file)
    assert "whsec_secret" not in str(raised.value)


def test_a_large_payload_is_sent_alone(file: Path) -> None:
    """If the node refuses it, nothing behind it has been stored."""
    file.write_text(json.dumps([{"payload": text} for text in ("a", "b", "x" * (3 << 19), "c")]))
    assert [len(some) for some in read(file, Form.RECORDS, Record("d", b""), {})] == [2, 1, 1]


def test_routes_are_stored_behind_what_they_lead_to() -> None:
    """Also by way of a route that is not in the file: `a` may point to `b` only once `c` no longer
    points to `a`."""

    def routes(**targets: str) -> dict[str, Route]:
        return {source: Route(source, (RouteTarget(target),)) for source, target in targets.items()}

    assert targets_first(routes(a="b", c="end"), routes(a="end", b="c", c="a")) == ["c", "a"]
    with pytest.raises(InvalidArgument, match="a -> b -> c -> a", check=golden):
        targets_first(routes(a="b", b="c"), routes(c="a"))

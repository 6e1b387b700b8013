"""Tests /v1/apply-destination and /v1/map, and that the commands with --with do the same."""

from __future__ import annotations

import json
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from spillway.client.files.recipes import recipes
from spillway.contract.http.seal_keys import new_key
from spillway.contract.warehouses import KINDS
from spillway.web.api import forms

from tests.web.openapi import SCHEMAS, check_against_openapi
from tests.web.server import running

pytestmark = pytest.mark.xdist_group("web-forms")

URL = "https://crm.example/events"  # no dispatcher runs
FIELDS = {
    "http.url": f"{URL}?key=SECRET",
    "http.headers.X-Key": "SECRET",
    "http.values.key": "SECRET",
    "ttl": "1h",
    "http.mapping.body": "[event.n, values.key, message.key]",
}
SHOWN = FIELDS | {"http.url": f"{URL}?…", "http.headers.X-Key": "…", "http.values.key": "…"}
SQS = {
    "region": "eu-west-1",
    "queue_url": "https://sqs.eu-west-1.amazonaws.com/123456789012/q.fifo",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(
        tmp_path_factory.mktemp("web"),
        1,
        "--shards",
        "1",
        "--seal-public-key",
        new_key()[1].text,
        tokens=True,
    ) as made:
        yield made


@pytest.fixture
def run(server, command_line, monkeypatch):
    monkeypatch.setenv("SPILLWAY_ADDRESS", server.nodes.addresses[0])
    monkeypatch.setenv("SPILLWAY_TOKEN", server.token)
    return command_line


def call(server, path, token, body):
    """Returns the answer, or the code and the field of its error."""
    status, answer = server.request(path, body, token=token)
    check_against_openapi(path, answer, status)
    assert "SECRET" not in json.dumps(answer) and "sealed:" not in json.dumps(answer)
    return answer if status == 200 else (answer["error"]["code"], answer["error"]["field"])


def apply(server, name, token=None, **body):
    return call(server, "/v1/apply-destination", token, {"name": name, **body})


def mapped(server, name, token=None, **body):
    return call(
        server, "/v1/map", token, {"destination": name, "message": {"text": '{"n": 1}'}, **body}
    )


def stored(server, name):
    return server.call("GetDestination", name=name)["destination"]


def options(texts, option="--with"):
    return [word for pair in texts.items() for word in (option, "=".join(pair))]


def test_a_destination_is_tried_created_read_and_changed(server):
    tried = apply(server, "crm", fields=FIELDS, create=True, validate_only=True)
    assert apply(server, "crm", validate_only=True) == ("NOT_FOUND", "name")
    made = apply(server, "crm", fields=FIELDS, create=True)
    assert made == tried | {"etag": made["etag"]} and made["created"] and made["fields"] == SHOWN
    assert apply(server, "crm", validate_only=True) == made | {"created": False, "differences": []}
    assert (
        apply(server, "crm", create=True)
        == apply(server, "crm", create=True, validate_only=True)
        == ("ALREADY_EXISTS", "name")
    )

    before = stored(server, "crm")["http"]
    changed = apply(
        server, "crm", fields=SHOWN | {"ttl": "", "http.timeout": "5s"}, etag=made["etag"]
    )
    assert changed["differences"] == ["ttl: 1h -> none", "http.timeout: 10s -> 5s"]
    assert stored(server, "crm")["http"] == before | {"timeout": "5s"} and before["headers"][
        "X-Key"
    ].startswith("sealed:")
    assert apply(server, "crm", fields={"ttl": "2h"}, etag=made["etag"]) == ("ABORTED", "etag")
    elsewhere = {"fields": {"http.url": "http://127.0.0.1:1/"}, "validate_only": True}
    assert apply(server, "crm", **elsewhere)[0] == "INVALID_ARGUMENT"
    moved = apply(server, "crm", **elsewhere, move_credentials=True)
    assert moved["warnings"][0].startswith("http.url: ")
    assert stored(server, "crm")["etag"] == changed["etag"]


def test_errors_name_their_key(server):
    etag = apply(server, "wrong", fields=FIELDS | {"tenant_endpoints_max": "2"})["etag"]
    for key, text in (
        ("lease_seconds", "13h"),
        ("backoff_cap", "1ms"),
        ("attempts_max", "-1"),
        ("limit.burst", "5"),
        ("ttl", "x"),
        ("http.url", "https://other.example/?…"),
        ("http.url", "crm"),
        ("http.headers.A b", "SECRET"),
        ("policy.ttl", "1s"),
        ("http.statuses.200", "retry"),
        ("http.signing_secrets", "SECRET"),
        ("http.mapping.body", "evnt"),
        ("http.method", "GET"),
        ("tenant_endpoints_max", ""),
        ("http.tls.ca", "x" * 70_000),
    ):
        for validate_only in (True, False):
            assert apply(server, "wrong", fields={key: text}, validate_only=validate_only) == (
                "INVALID_ARGUMENT",
                key,
            ), text
    for body, field in (
        ({"recipe": "none"}, "recipe"),
        ({"set": SQS}, "recipe"),
        ({"recipe": "sqs-fifo"}, "set.region"),
        ({"recipe": "sqs-fifo", "set": SQS | {"a": "b"}}, "set.a"),
        ({"recipe": "sqs-fifo", "set": SQS | {"region": "eu west"}}, "set.region"),
        ({"recipe": "mixpanel", "set": {"token": "t"}, "fields": {"http.url": "x"}}, "http.url"),
    ):
        assert apply(server, "wrong", **body) == ("INVALID_ARGUMENT", field)
    assert (
        apply(server, "a*") == ("INVALID_ARGUMENT", "name")
        and stored(server, "wrong")["etag"] == etag
    )


# One with a secret blank, one with an AWS signature, and a warehouse.
SOME_RECIPES = "slack", "sqs-fifo", "postgres"


@pytest.mark.parametrize(
    "found",
    [
        pytest.param(one, id=one.name, marks=() if one.name in SOME_RECIPES else pytest.mark.long)
        for one in recipes()
    ],
)
def test_a_recipe_is_applied_again_where_secrets_are_sealed(server, run, found):
    name, blanks = (
        f"again-{found.name}",
        {blank: (SQS | {"url": f"{URL}/K3y"}).get(blank, "x") for blank in found.blanks},
    )
    own = {
        "retention.bytes_max": "500MiB",
        "http.concurrency_max": "16",
        "http.headers.X-Own": "SECRET",
    }
    if found.name in KINDS:
        own = {"backoff_cap": "7m", "http.values.password": "SECRET"}
    apply(server, name, recipe=found.name, set=blanks, fields=own)
    for given in ({}, blanks):
        again = apply(server, name, recipe=found.name, set=given)
        assert (
            again["differences"] == []
            and {line.partition(":")[0] for line in again["kept"]} == own.keys()
        )
    command = [
        "destination",
        "apply",
        name,
        "--recipe",
        found.name,
        *options(blanks, "--set"),
        "-o",
        "json",
    ]
    (done,) = json.loads(run(*command)[1])
    assert (done["result"], done["kept"]) == ("unchanged", again["kept"])
    (done,) = json.loads(
        run(*command, "--reset", "--remove=http.headers", "--remove=http.values")[1]
    )
    assert {one["field"] for one in done["changes"]} == own.keys()
    assert max(map(len, run("destination", "apply", name, "--ttl", "1d")[1].splitlines())) < 160


def test_adding_a_target_sets_or_keeps_the_dedup_window(server, run):
    for target, more in (("first", ["--dedup-window", "24h"]), ("second", [])):
        apply(server, target, create=True)
        assert run("route", "add", "deduplicated", target, *more)[0] == 0
        assert (
            json.loads(run("route", "show", "deduplicated", "-o", "json")[1])["dedup_window"]
            == 86_400
        )


def test_the_command_does_the_same(server, run, tmp_path):
    for name, body, arguments in (
        ("with", {"fields": FIELDS}, options(FIELDS)),
        (
            "recipe",
            {"recipe": "sqs-fifo", "set": SQS, "fields": {"attempts_max": "3"}},
            ["--recipe", "sqs-fifo", *options(SQS, "--set"), "--with", "attempts_max=3"],
        ),
    ):
        made = apply(server, f"{name}-form", create=True, **body)
        code, out, err = run("destination", "apply", name, "--create", *arguments)
        assert code == 0 and all(f"  {line}\n" in out + err for line in made["differences"]), err
        assert apply(server, name, validate_only=True)["fields"] == made["fields"]
        for more in ((), ("--dry-run",)):
            code, _, err = run("destination", "apply", name, "--create", *arguments, *more)
            assert code == 1 and "omit --create" in err

    (tmp_path / "body.cel").write_text("[1,\n 2]\n")
    assert (
        run(
            "destination",
            "apply",
            "with",
            "--with-file",
            f"http.mapping.body={tmp_path / 'body.cel'}",
            "--with",
            "ttl=",
        )[0]
        == 0
    )
    assert apply(server, "with", validate_only=True)["fields"] == {
        key: text for key, text in SHOWN.items() if key != "ttl"
    } | {"http.mapping.body": "[1,\n 2]"}
    (tmp_path / "body.cel").write_text("")
    for wrong in (
        ("--with-file", f"ttl={tmp_path / 'body.cel'}"),
        ("--with", "SECRET"),
        ("--with", "http.headers.X-Key=…SECRET"),
    ):
        code, _, err = run("destination", "apply", "with", *wrong)
        assert code == 2 and "SECRET" not in err


def test_only_the_named_keys_of_a_tenant_change(server, run):
    apply(server, "hooks", fields={"http.url_per_tenant": "true"})
    for texts in (
        {
            "http.url": URL,
            "http.headers.A.b": "1",
            "http.headers.C": "2",
            "weight": "2",
            "disabled": "true",
        },
        {"http.headers.C": "", "limit.messages_per_second": "5", "disabled": "false"},
    ):
        assert run("tenant", "apply", "hooks", "acme", *options(texts))[0] == 0
    found = server.call("GetTenant", destination="hooks", tenant="acme")["tenant"]
    assert (found["http"]["url"], list(found["http"]["headers"]), found["disabled"]) == (
        URL,
        ["A.b"],
        False,
    )
    assert (found["policy"]["weight"], found["policy"]["limit"]["messages_per_second"]) == (2, 5)
    assert mapped(server, "hooks") == ("INVALID_ARGUMENT", "tenant")
    (request,) = mapped(server, "hooks", tenant="acme")["requests"]
    assert (request["url"], request["headers"]["A.b"], request["body"]) == (
        URL,
        "HIDDEN",
        '{"n": 1}',
    )


def test_a_change_is_seen_at_once_by_pages_that_share_answers(server):
    def listed():
        return server.request(
            "/v1/admin/ListDestinationStats", {"pattern": "fresh"}, {"Cache-Control": "max-stale"}
        )[1]["destinations"]

    assert not listed() and apply(server, "fresh")["created"] and listed()


def test_what_tokens_may_do(server):
    apply(server, "guarded", fields=FIELDS)
    reader, own = server.make_token("read"), server.make_token("admin", destinations="guarded")
    customers = [
        server.make_token(action, destinations="guarded", tenants="acme")
        for action in ("manage", "admin")
    ]
    assert apply(server, "guarded", reader, validate_only=True)["fields"] == SHOWN | {
        "http.url": "https://crm.example/…",
        "http.mapping.body": "…",
    }
    for token in (reader, *customers):
        for body in (
            {},
            {"fields": {"ttl": "2h"}},
            {"fields": {"ttl": "1h"}, "validate_only": True},
        ):
            assert apply(server, "guarded", token, **body)[0] == "PERMISSION_DENIED"
        assert mapped(server, "guarded", token, tenant="acme")[0] == "PERMISSION_DENIED"
    assert (
        apply(server, "guarded", customers[0], validate_only=True)[0]
        == mapped(server, "other", own)[0]
        == "PERMISSION_DENIED"
    )
    assert (
        mapped(server, "guarded", own)["requests"]
        and apply(server, "guarded", own, fields={"ttl": "2h"})["differences"]
    )
    assert apply(server, "guarded", "")[0] == mapped(server, "guarded", "")[0] == "UNAUTHENTICATED"


def test_a_mapping_is_tried_as_the_command_tries_it(server, run):
    etag = apply(server, "mapped", fields=FIELDS)["etag"]
    assert mapped(server, "mapped", key="k")["requests"][0]["body"] == '[1,"HIDDEN-key","k"]'
    tried = {"http.mapping.body": '{"m": event.n + 1}', "http.batch": "true"}
    found = mapped(
        server, "mapped", fields=tried, status=429, response_headers={"Retry-After": "9"}
    )
    assert found["requests"][0]["body"] == '[{"m":2}]' and (
        found["events"][0]["outcome"],
        found["events"][0]["after"],
    ) == ("throttle", 9)
    said = json.loads(
        run(
            "map",
            "mapped",
            "-e",
            '{"n": 1}',
            *options(tried),
            "--status",
            "429",
            "--response-header",
            "Retry-After=9",
            "--json",
        )[1]
    )
    assert found == said and stored(server, "mapped")["etag"] == etag

    unmapped = mapped(server, "mapped", message={"payload": "e30="})
    assert not unmapped["requests"] and "there is no field n" in unmapped["events"][0]["reason"]
    assert (
        "http.mapping.body: line 1"
        in run("map", "mapped", "-e", "1", "--with", "http.mapping.body=evnt")[2]
    )
    for body, field in (
        ({"fields": {"http.mapping.body": "evnt"}}, "http.mapping.body"),
        ({"fields": {"http": ""}}, "destination"),
        ({"message": {"payload": "!"}}, "message.payload"),
        ({"status": 7}, "status"),
        ({"response_headers": {"a": "b\r\nc"}}, "response_headers"),
    ):
        assert mapped(server, "mapped", **body) == ("INVALID_ARGUMENT", field)
    assert mapped(server, "none") == ("NOT_FOUND", "destination")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_one_child_of_the_lowest_priority_maps_and_sends_nothing(server):
    with socket.create_server(("127.0.0.1", 0)) as receiver:
        receiver.setblocking(False)
        url = f"http://127.0.0.1:{receiver.getsockname()[1]}/"
        apply(
            server,
            "local",
            fields={
                "http.url": url,
                "http.allow_private_addresses": "true",
                "http.oauth2.token_url": url,
                "http.oauth2.client_id": "c",
                "http.mapping.body": "event.map(a, event.map(b, a + b)).size()",
            },
        )
        found = mapped(server, "local", message={"json": list(range(30))})
        assert (found["requests"][0]["body"], found["not_shown"]) == ("30", ["OAuth token"])
        with pytest.raises(BlockingIOError):
            receiver.accept()
    (child,) = children(server.process.pid)
    assert os.getpriority(os.PRIO_PROCESS, child) == 19 and not children(child)
    assert b"SPILLWAY" not in Path(f"/proc/{child}/environ").read_bytes()


def children(pid):
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            found += [int(path.parent.name)] * (
                int(path.read_bytes().rpartition(b")")[2].split()[1]) == pid
            )
    return found


def test_the_openapi_file_has_the_fields_of_the_requests():
    for name, shape in (
        ("ApplyDestinationRequest", forms.ApplyRequest),
        ("MapEventRequest", forms.MapRequest),
    ):
        assert set(SCHEMAS[name]["properties"]) == set(shape.__struct_fields__)

"""Tests how fields are set and shown by key and text."""

from __future__ import annotations

from dataclasses import replace

import pytest
from spillway.client import (
    AwsLogin,
    Batch,
    Destination,
    Endpoint,
    HttpTarget,
    InvalidArgument,
    Limit,
    NackPolicy,
    OAuth2,
    Tenant,
)
from spillway.client.admin.convert import FIELDS
from spillway.client.files.field_keys import DESTINATION_KEYS
from spillway.client.files.field_texts import key_of, texts_of, update_mask, with_texts
from spillway.client.files.policy_changes import compared, worded
from spillway.client.files.policy_defaults import filled
from spillway.contract import policy as kinds

URL = "https://crm.example/"
PLAIN = Destination("d", http=HttpTarget(URL))
SEALED = f"sealed:0123abcd:{'a' * 90}"
SECRET = Destination(
    "d",
    http=HttpTarget(
        "https://ada:SECRET@crm.example/a?key=SECRET",
        headers={"X-Key": "SECRET"},
        signing_secrets=("whsec_SECRET", SEALED),
        oauth2=OAuth2(f"https://crm.example/{SEALED}", "id", "SECRET"),
        batch=Batch(wrapper='{"a": "SECRET"}'),
        values={"v": SEALED},
    ),
)
SAMPLES = {
    kinds.COUNT: "7",
    kinds.BYTES: "10MiB",
    kinds.NUMBER: "0.25",
    kinds.SECONDS: "45s",
    kinds.COUNT_OR_AUTO: "7",
    kinds.TEXT: ' a, "b"\n',
    kinds.TEXTS: "a, b",
    kinds.TABLE: "a, b",
    kinds.STATUSES: "park",
    kinds.NACK_POLICY: "skip",
}


def test_removing_an_earlier_default_asks_for_todays():
    """Nodes would keep the value if the field were only left out."""
    fixed = with_texts(PLAIN, {"http.concurrency_max": "16"})
    assert with_texts(fixed, {"http.concurrency_max": ""}).http.concurrency_max == "auto"


def test_every_field_is_set_shown_and_removed_by_its_key():
    for key, field in DESTINATION_KEYS.items():
        if field.kind in FIELDS or key in (
            "tenants",
            "needs",
            "http.signing_secret_ends",
            "http.credentials_generation",
            "http.url",
            "http.url_per_tenant",
        ):
            continue
        text = SAMPLES.get(field.kind) or (
            field.choices[-1] if field.choices else str(not field.default).lower()
        )
        name = f"{key}.4.04" if field.kind in (kinds.TABLE, kinds.STATUSES) else key
        needed = f"{key.rpartition('.')[0]}.{field.default_needs}"
        plain = with_texts(PLAIN, {needed: URL}) if field.default_needs else PLAIN
        changed = with_texts(plain, {name: text})
        assert texts_of(changed)[name] == text or field.secret, key
        assert changed != plain and with_texts(changed, texts_of(changed)) == changed, key
        part = key.rpartition(".")[0]
        removed = with_texts(changed, {part if part in ("http.batch", "http.aws") else name: ""})
        assert removed == plain or (field.kept is False and filled(removed) == filled(plain)), key


def test_texts_are_read_as_in_files():
    found = with_texts(
        PLAIN,
        {
            "lease_seconds": " 1h30m ",
            "nack_policy": "BLOCK_UNTIL",
            "ordered": "no",
            "retention.bytes_max": "1 GB",
            "http.method": "put",
            "http.statuses.5XX": "dead-letter",
            "http.headers.X.Y": "1",
            "http.values.a": "true",
        },
    )
    assert (found.policy.lease_seconds, found.policy.nack_policy, found.policy.ordered) == (
        5400,
        NackPolicy.BLOCK_UNTIL,
        False,
    )
    assert found.http == HttpTarget(
        URL,
        method="PUT",
        statuses={"5xx": "dead_letter"},
        headers={"X.Y": "1"},
        values={"a": "true"},
    )
    assert (
        texts_of(found).items()
        >= {"lease_seconds": "90m", "retention.bytes_max": "1000000000"}.items()
    )
    assert with_texts(found, {"http.headers.x.y": "2"}).http.headers == {"x.y": "2"}


def test_parts_come_and_go():
    batched = with_texts(PLAIN, {"http.batch.wait": "1s", "http.aws": "true"})
    assert (batched.http.batch, batched.http.aws) == (Batch(wait=1), AwsLogin()) and texts_of(
        batched
    )["http.aws"] == "true"
    assert with_texts(batched, {"http.batch": "true"}) == batched
    assert texts_of(with_texts(PLAIN, {"http.batch.messages_max": "100"}))["http.batch"] == "true"
    assert with_texts(batched, {"http.batch.wait": ""}).http.batch == Batch()
    assert with_texts(batched, {"http.batch.lines": "true", "http.batch": ""}).http.batch == Batch(
        lines=True
    )
    assert with_texts(batched, {"http.batch.wait": "1s", "http.batch": ""}) == batched
    assert with_texts(batched, {"http": ""}) == Destination("d")
    # A form may send its empty fields, and its switches that are off.
    assert with_texts(
        Destination("d"), {"http.url": "", "http.batch.lines": "false", "limit.burst": ""}
    ) == Destination("d")


def test_a_login_without_fields_is_a_difference():
    assert worded(
        compared(PLAIN, replace(PLAIN, http=HttpTarget(URL, aws=AwsLogin())), False)[1]
    ) == ["http.aws: none -> yes"]


def test_a_url_and_a_url_for_each_tenant_replace_each_other():
    each = with_texts(PLAIN, {"http.url_per_tenant": "true"})
    assert (
        each.http == HttpTarget(url_per_tenant=True)
        and with_texts(each, {"http.url": URL}) == PLAIN
    )


def test_secrets_are_hidden_and_survive_being_sent_back():
    shown = texts_of(SECRET)
    assert shown == {
        "http.url": "https://…@crm.example/a?…",
        "http.headers.X-Key": "…",
        "http.signing_secrets": "whsec_…, …",
        "http.oauth2.token_url": "https://crm.example/…",
        "http.oauth2.client_id": "id",
        "http.oauth2.client_secret": "…",
        "http.batch.wrapper": "…",
        "http.values.v": "…",
    }
    assert with_texts(SECRET, shown) == SECRET


@pytest.mark.parametrize(
    ("key", "text", "said"),
    [
        ("http.url", "https://…@other.example/a?…", "enter the complete value"),
        ("http.headers.X-Key", "…SECRET", "enter the complete value"),
        ("http.headers.X-New", "…", "enter the complete value"),
        ("http.signing_secrets", "whsec_…, whsec_SECRET", "enter the complete value"),
        ("http.mapping.body", "…", "enter the complete value"),
        ("http.url", "", "remove the key http"),
        ("attempts_max", "1.5", "not a whole number"),
        ("ttl", "soon", "not a duration"),
        ("ordered", "maybe", "true or false"),
        ("retention.bytes_max", f"1{' ' * 200}!", "more than 100"),
        ("http.statuses.404", "ignore", "is not one of"),
        ("http.headers", "SECRET", "http.headers.NAME"),
        ("http.oauth2", "SECRET", "such as http.oauth2.token_url"),
        ("http.headers.", "SECRET", "unknown key"),
        ("attempt_max", "5", "did you mean attempts_max?"),
        ("name", "e", "unknown key"),
        ("tenants.acme.weight", "2", "tenant apply"),
    ],
)
def test_errors_name_the_key_and_repeat_no_secret(key, text, said):
    with pytest.raises(InvalidArgument) as raised:
        with_texts(SECRET, {key: text})
    assert (
        raised.value.field == key
        and said in raised.value.description
        and "SECRET" not in str(raised.value)
    )


def test_a_tenant_has_its_own_keys():
    texts = {"limit.burst": "2", "http.values.a": "b", "filter": "true", "disabled": "true"}
    found = with_texts(Tenant("acme"), texts)
    assert (found.policy.limit, found.http, found.filter, found.disabled) == (
        Limit(burst=2),
        Endpoint(values={"a": "b"}),
        "true",
        True,
    )
    assert texts_of(found) == texts | {"http.values.a": "…"}
    assert update_mask(texts) == ["policy.limit.burst", "http.values.a", "filter", "disabled"]
    with pytest.raises(InvalidArgument, match="unknown key"):
        with_texts(found, {"http.timeout": "1s"})


def test_a_tenant_keeps_the_events_that_it_has_chosen():
    """`tenant apply` may have both --event and --with."""
    assert with_texts(Tenant("acme", events=("Paid",)), {"filter": "true"}) == Tenant(
        "acme", events=("Paid",), filter="true"
    )


def test_fields_of_the_protocol_become_keys():
    assert [
        key_of(f"destination.{field}")
        for field in (
            "name",
            "policy.lease_duration",
            "policy.backoff.cap",
            "policy.limit.burst",
            'http.headers["a.\\"b"]',
            "http.signing_secrets[1]",
        )
    ] == [
        "name",
        "lease_seconds",
        "backoff_cap",
        "limit.burst",
        'http.headers.a."b',
        "http.signing_secrets",
    ]

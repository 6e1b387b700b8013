"""Celery's settings and task options become a client's arguments and records."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from celery import shared_task
from kombu import Connection
from spillway.client import InvalidArgument
from spillway.client.celery import connecting
from spillway.client.celery.messages import to_record


@pytest.fixture
def arguments(monkeypatch):
    """Returns a function that gives the client's arguments for those of a connection."""
    monkeypatch.setattr(connecting, "_shared", lambda seeds, **options: (seeds, options))
    return lambda url, **more: connecting.connect(Connection(url, **more).clone())


@pytest.mark.parametrize(
    ("url", "seeds", "options"),
    [
        ("spillway://", (), {}),
        ("spillway://a//", ("a:7070",), {}),
        ("spillway://a:1,b", ("a:1", "b:7070"), {}),
        ("spillway://a:1;spillway://[::1]:2", ("a:1", "[::1]:2"), {}),
        ("spillway://:s%40cret@a:1,b:2", ("a:1", "b:2"), {"token": "s@cret"}),
    ],
)
def test_urls(arguments, url, seeds, options):
    assert arguments(url) == (seeds, options)


def test_the_options_of_other_brokers_are_ignored(arguments):
    given = {"tls_ca": "ca.pem", "visibility_timeout": 60}
    assert arguments("spillway://", transport_options=given) == ((), {"tls_ca": "ca.pem"})


@pytest.mark.parametrize(
    ("url", "ssl", "field"),
    [
        ("spillway://:secret@a/1", False, "broker_url"),
        ("spillway://:secret@a?tls_ca=default", False, "broker_url"),
        ("spillway://:secret@a", True, "broker_use_ssl"),
    ],
)
def test_settings_that_would_have_no_effect_are_refused(arguments, url, ssl, field):
    with pytest.raises(InvalidArgument) as refusal:
        arguments(url, ssl=ssl)
    assert refusal.value.field == field and "secret" not in str(refusal.value)


def test_logs_get_no_token():
    assert Connection("spillway://:secret@a:1,b:2").as_uri() == "spillway://:**@a:1,b:2"


def record(headers=None, **options):
    message = {"body": "[]", "headers": {"id": "id", **(headers or {})}, "properties": options}
    return to_record("celery", message)


def test_an_option_comes_before_the_header_of_an_earlier_try():
    made = record({"spillway_tenant": "old", "spillway_key": "old"}, tenant=UUID(int=1), key="")
    assert (made.tenant, made.key) == (str(UUID(int=1)), "id")


def test_the_options_in_a_decorator_are_defaults():
    @shared_task(tenant="acme", key="reports")
    def report():
        pass

    made = record({"task": report.name}, key="monthly")
    assert (made.tenant, made.key) == ("acme", "monthly")


def test_a_tenant_must_be_a_name():
    with pytest.raises(InvalidArgument, match="tenant"):
        record(tenant=object())


def test_an_eta_without_a_time_zone_is_in_utc_as_for_the_worker():
    eta = datetime.now(UTC).replace(tzinfo=None) + timedelta(days=1)
    assert record({"eta": eta.isoformat()}).delay == pytest.approx(86400, abs=600)


def test_a_delay_beyond_the_limit_is_refused():
    with pytest.raises(InvalidArgument, match="7 days"):
        record({"eta": (datetime.now(UTC) + timedelta(days=7, hours=1)).isoformat()})

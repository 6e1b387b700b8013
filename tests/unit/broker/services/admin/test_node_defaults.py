"""Tests the defaults that a new destination gets, and those that an existing one keeps."""

from __future__ import annotations

import tomllib

import pytest
from spillway.client import Destination
from spillway.client.admin.convert import destination_from_pb, destination_to_pb
from spillway.client.files.policy_changes import compared
from spillway.client.files.policy_export import destination_table
from spillway.client.files.policy_file import parse_destination
from spillway.v1 import admin_service_pb2 as pb

PLAIN = 'name = "crm"\n'
HTTP = PLAIN + 'http.url = "https://crm.example/"\n'
CLIENT = HTTP + (
    'http.oauth2.token_url = "https://login.example/token"\n'
    'http.oauth2.client_id = "events"\n'
    'http.oauth2.client_secret = "secret"\n'
)
OAUTH = CLIENT + 'http.oauth2.authorization_url = "https://login.example/authorize"\n'
EARLIER_DEFAULTS = (
    'dedup_window = "24h"\nhttp.concurrency_max = 16\nhttp.oauth2.own_redirect_uri = false\n'
)
CHOICES = 'dedup_window = "1h"\nhttp.concurrency_max = 4\nhttp.oauth2.own_redirect_uri = true\n'


def read(text: str) -> Destination:
    return parse_destination(tomllib.loads(text))


async def apply(leader, wanted: Destination) -> Destination:
    request = pb.UpdateDestinationRequest(destination=destination_to_pb(wanted), allow_missing=True)
    return destination_from_pb((await leader.admin("UpdateDestination", request)).destination)


def settings(found: Destination) -> tuple:
    http = found.http
    return found.policy.dedup_window, http.concurrency_max, http.oauth2.own_redirect_uri


@pytest.mark.parametrize(
    ("before", "file", "expected"),
    [
        (None, OAUTH, (600, "auto", True)),
        (None, CLIENT, (600, "auto", None)),
        (None, OAUTH + EARLIER_DEFAULTS, (86_400, 16, False)),
        (PLAIN, OAUTH, (600, "auto", True)),
        (CLIENT, OAUTH, (600, "auto", True)),
        (OAUTH, OAUTH, (600, "auto", True)),
        (OAUTH + EARLIER_DEFAULTS, OAUTH, (86_400, 16, False)),
        (OAUTH + EARLIER_DEFAULTS, OAUTH + CHOICES, (3600, 4, True)),
        (OAUTH + CHOICES, OAUTH, (600, "auto", True)),
        (OAUTH, OAUTH + EARLIER_DEFAULTS, (86_400, 16, False)),
    ],
)
async def test_an_omitted_field_gets_the_default_or_keeps_an_earlier_one(
    leader, before, file, expected
):
    """The client predicts the same, so `apply` and its dry run report only real changes."""
    old = None if before is None else await apply(leader, read(before))
    new = await apply(leader, read(file))
    assert settings(new) == expected
    if old is not None:
        assert compared(old, read(file), created=False) == compared(old, new, created=False)
    assert compared(new, read(file), created=False) == ("unchanged", {})


async def test_an_export_names_the_earlier_defaults_so_that_a_copy_has_them(leader):
    table = destination_table(await apply(leader, read(OAUTH + EARLIER_DEFAULTS)))
    copy = await apply(leader, parse_destination({"name": "copy", "http": table["http"]}))
    assert settings(copy) == (600, 16, False)

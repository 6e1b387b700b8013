"""Only `identify` and `alias` calls link the ids of a user."""

from __future__ import annotations

import pytest
from spillway.broker.runtime.jobs.erasure.linked_keys import add_linked
from spillway.contract.identity_links import identifies, keys_in


@pytest.mark.parametrize(
    ("payload", "keys"),
    [
        ('{"type":"identify","userId":"ada","anonymousId":"a\\u0031"}', ["ada", "a1"]),
        ('{"type":"alias","userId":7,"previousId":"old"}', ["7", "old"]),
        ('{"type":"alias","userId":null,"anonymousId":[1],"previousId":{}}', []),
        ('{"type":"alias","userId":""}', []),
        ('{"type":"track","event":"identify","userId":"ada"}', []),
        ('{"event":"alias","userId":"ada"}', []),
        ('{"type":"identify","userId":"ada"', []),
    ],
)
def test_strings_and_numbers_are_ids(payload, keys):
    assert keys_in(payload.encode()) == keys


@pytest.mark.parametrize(
    ("payload", "identified"),
    [
        ('{"userId":"ada"}', True),
        ('{"userId":"bob","anonymousId":"ada"}', False),
        ('{"userId":"ada"', False),
    ],
)
def test_a_key_is_identified_only_as_a_user_id(payload, identified):
    assert identifies(payload.encode(), "ada") is identified


@pytest.mark.parametrize(("users", "kept"), [(0, 8001), (1, 8001), (4000, 3), (8001, 1)])
def test_users_share_8000_linked_keys_and_one_more_shows_that_some_are_missing(users, kept):
    known = ["1"]
    add_linked(known, map(str, range(9000)), users)
    assert len(known) == len(set(known)) == kept and known[0] == "1"

"""Tests the cache of tokens and senders."""
from spillway.contract.http.sealed import Owner
from spillway.dispatcher.http.recent import Recent


def test_an_owner_displaces_its_own_entries_and_many_owners_the_least_recently_used():
    recent = Recent(3)
    assert [recent.add(Owner("d", key[0]), key, key) for key in ("a1", "b1", "b2", "b3")] == [None, None, None, "b1"]
    assert (recent.get("a1"), recent.get("b1")) == ("a1", None)
    assert [recent.add(Owner("d", key), key, key) for key in "cde"] == ["b2", "b3", "a1"]
    assert len(recent) == len(recent._keys) == 3

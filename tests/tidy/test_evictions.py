"""Maps get their bound from `primitives/bounded_map.py`, not from an eviction by hand."""

import re

import pytest

from tests.checkout import ROOT, SOURCES

BY_HAND = re.compile(
    r"""
    popitem\((last=)?False\)
  | (\bdel\ [\w.]+\[|(pop|drop|forget|evict|remove)\w*\()(\w+\ :=\ )?next\(iter\(
  | len\((?P<map>[\w.]+)\)\ (>=?|==).*:.*\n.*((?P=map)\.clear\(\)|next\(iter\((?P=map)\)\))  # when it is full
""",  # noqa: E501
    re.VERBOSE,
)
EXCEPTIONS = {
    "primitives/bounded_map.py": "is the one",
    "broker/core/directory/ended_keys.py": "is replicated state",
    "broker/core/producers.py": "is replicated state",
    "broker/core/shard/dedup.py": "is compiled, and may add an entry for each message",
    "broker/core/shard/queues.py": "is compiled, and may add an entry for each message",
    "broker/services/traffic/receive.py": "passes over the receivers that are in use",
    "client/producer/producer.py": "may add an entry for each message",
    "dispatcher/engine/blame.py": "has one bound for the maps of all tenants",
    "dispatcher/http1/connect_pacer.py": "has a line of waiters, and evicts nothing",
    "dispatcher/http1/pool.py": "has a line of waiters, and counts busy connections, too",
    "web/guards/connection_room.py": "chooses between two maps",
}


def test_no_map_is_bounded_by_hand():
    found = {
        path.relative_to(ROOT / top / "spillway").as_posix()
        for top in SOURCES
        for path in (ROOT / top / "spillway").rglob("*.py")
        if BY_HAND.search(path.read_text())
    }
    assert found == EXCEPTIONS.keys()


@pytest.mark.parametrize(
    "code",
    [
        "known.popitem(last=False)",
        "del self._known[next(iter(self._known))]",
        "del known[oldest := next(iter(known))]",
        "known.pop(next(iter(known)))",
        "self._drop(next(iter(self._kept)))",
        "if len(self._known) >= KNOWN_MAX:\n    self._known.clear()",
        "while len(known) > most:\n    oldest = next(iter(known))",
    ],
)
def test_each_way_is_noticed(code):
    assert BY_HAND.search(code)

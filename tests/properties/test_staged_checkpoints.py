"""A checkpoint that is prepared in steps stores the same rows as one that is made at once."""

import random

from spillway.broker.core.shard.overlay import Overlay
from spillway.broker.core.view import Checkpoint
from spillway.cluster.state_store import StateStore

KEYS = [bytes((kind, number)) for kind in b"abc" for number in b"1234"]


def test_changes_between_the_steps_are_stored(tmp_path):
    store = StateStore(tmp_path)
    rows, overlay, rnd = store.group(1), Overlay(), random.Random(1)
    overlay.load(rows)
    expected, stored, staged = {}, {}, 0
    for index in range(1, 5_000):
        key, step = rnd.choice(KEYS), Checkpoint()
        match rnd.choices(("put", "delete", "drop", "stage", "save"), (10, 3, 1, 8, 1))[0]:
            case "put":
                expected[key] = b"%d" % index
                overlay.put(key, expected[key])
            case "delete":
                expected.pop(key, None)
                overlay.put(key, b"")
            case "drop":
                expected = {one: value for one, value in expected.items() if one[0] != key[0]}
                overlay.drop(key[:1])
            case "stage" if overlay.stage(step, 2):
                rows.stage(step.puts, step.deletes)
                staged += len(step.puts)
            case "save":
                overlay.save(step)
                rows.commit(index, 1, step.puts, step.deletes, step.ranges)
                stored = dict(expected)
        assert overlay.get(key) == expected.get(key, b"")
        assert dict(rows.scan(b"a", b"z")) == stored
    assert staged > 500
    store.close()


def test_a_snapshot_discards_staged_rows(tmp_path):
    store = StateStore(tmp_path)
    rows = store.group(1)
    rows.stage([(b"a", b"old")], [])
    rows.flip(2, 10, 1)
    rows.commit(11, 1, [], [], [])
    assert not list(store.scan(b"R", b"S"))
    store.close()

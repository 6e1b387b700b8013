"""No test sleeps in the hope that something has happened meanwhile. It waits for that
(tests/waiting.py), or runs on virtual time."""

from __future__ import annotations

import ast

import pytest

from tests.checkout import ROOT

# What may sleep for a fixed time: folders, files, and functions of files. Each stays right if its
# sleep lasts much longer.
MAY_SLEEP = {
    "runs on SimLoop": [
        "simulation/",
        "unit/dispatcher/http/test_refresh_tokens.py",
        "unit/warehouse/test_turns.py",
        "unit/web/test_holding.py",
        "warehouse/erasure_cost.py",
    ],
    "paces load, or is a schedule of faults": [
        "delivery/",
        "endpoints/story.py:Story",
        "hostile/",
        "torture/",
        "integration/stops.py",
        "go/test_behaviours.py:in_python",
        "web/test_leaders.py:cluster",
        "integration/broker/test_backup.py:noise",
        "integration/broker/test_cluster.py:test_all_nodes_killed_under_load",
        "unit/broker/node_world.py:World",
        "unit/client/consumer/test_consumer.py:test_produce_and_consume_through",
    ],
    "is slow on purpose": [
        "integration/broker/test_far_apart.py:far",
        "integration/stores/test_company_rules.py:test_slow_errors",
        "unit/client/fake_admin.py",
        "integration/recipes/speed.py:StandIn",
        "unit/cluster/raft/test_host.py:test_streams_get_several_rounds",
        "unit/dispatcher/http1/test_pool.py:test_own_delay",
        "unit/dispatcher/test_delivery.py:test_a_long_run_gives",
    ],
}


def sleeps(node):
    """Returns whether code sleeps for a fixed time. A `while` loop looks again afterwards, and the
    fixture `time` is virtual."""
    if isinstance(node, ast.While) or (
        isinstance(node, ast.AsyncFunctionDef) and any(one.arg == "time" for one in node.args.args)
    ):
        return False
    if isinstance(node, ast.Call) and getattr(node.func, "attr", getattr(node.func, "id", "")) in (
        "sleep",
        "wait_for_timeout",
    ):
        return ast.unparse(node.args[0]) != "0"
    return any(map(sleeps, ast.iter_child_nodes(node)))


def test_only_the_exceptions_sleep_and_each_of_them_does():
    texts = {
        str(path.relative_to(ROOT / "tests")): path.read_text()
        for path in (ROOT / "tests").rglob("*.py")
    }
    found = [
        f"{file}:{getattr(node, 'name', node.lineno)}"
        for file, text in texts.items()
        if "sleep(" in text or "_timeout(" in text
        for node in ast.parse(text).body
        if sleeps(node)
    ]
    allowed = tuple(one for some in MAY_SLEEP.values() for one in some)
    assert [one for one in found if not one.startswith(allowed)] == []
    assert [one for one in allowed if not any(place.startswith(one) for place in found)] == []


@pytest.mark.parametrize(
    ("code", "refused"),
    [
        ("time.sleep(1)", True),
        ("sleep(SECONDS)", True),
        ("page.wait_for_timeout(500)", True),
        ("async def test(world):\n for _ in range(9): await asyncio.sleep(0.01)", True),
        ("async def test(time): await asyncio.sleep(1)", False),
        ("asyncio.sleep(0)", False),
        ("while sending: time.sleep(0.1)", False),
    ],
)
def test_a_fixed_sleep_is_found_out(code, refused):
    assert sleeps(ast.parse(code)) == refused

"""Tests that `batch.failed` has the language of mappings, and gives what it gave in 0.8.0."""

import json
import random
import re

import cel  # the engine of 0.8.0, to compare with
import pytest
from spillway.cli.commands.check.filters import differences
from spillway.client import Batch
from spillway.dispatcher.http.batch_response import Refusal, Unreadable, refusals_in
from spillway.dispatcher.http.result import Result
from spillway.dispatcher.mapping.failed_items import FailedItems

from tests.golden import golden


def read(body, failed, item="", ids=("a", "2", "x\0y")):
    return refusals_in(
        Result(200, body=body.encode()),
        Batch(failed=failed, failed_item=item),
        3,
        lambda: [[one] for one in ids],
    )


@pytest.mark.parametrize(
    ("body", "failed", "item", "positions"),
    [
        ("{}", "body.?errors.orValue([])", "", []),
        ('{"errors": [1]}', "body.?errors.orValue([])", "", [1]),
        (
            '{"a": [0], "b": [2]}',
            "cel.bind(b, body.?b.orValue([]), body.a + b + [?body.?c])",
            "",
            [0, 2],
        ),
        (
            '[{"at": 0, "ok": true}, {"at": 1}]',
            "body.filter(one, !one.?ok.orValue(false))",
            '{"index": item.at, ?"error": item.?why}',
            [1],
        ),
        ('{"stored": 2}', "body.stored < count ? [count - 1] : []", "", [2]),
        ('[{"id": 2.0}]', "body", "string(item.id)", [1]),
        ('["x\\u0000y"]', "body", "", [2]),
        ('["x\\u0000y"]', "body", "item", [2]),
        *(
            ("[9]", "body", "".join(f"item == {i + 10} ? 0 : " for i in range(depth)) + "1", [1])
            for depth in (20, 30, 40, 60)
        ),
        ("[1]", "body", "item" + " * 1" * 30, [1]),
        ("[1]", "body" + " + []" * 16, "", [1]),
        ('{"package": [1]}', "body.package", "", [1]),
    ],
    ids=lambda one: str(one)[:30],
)
def test_what_it_names(body, failed, item, positions):
    assert list(read(body, failed, item)) == positions


@pytest.mark.parametrize(
    "body",
    [
        "<html>",
        '{"errors": [], "more": ',
        '{"errors": [], "n": NaN}',
        '{"errors": "none"}',
        json.dumps({"errors": [], "ids": [10**30 + i for i in range(2000)]}),
    ],
    ids=range(5),
)
def test_what_cannot_be_read_is_no_success(body):
    with pytest.raises(Unreadable):
        read(body, "status == 200 && body.?ids.orValue(0) == 1 ? [] : body.?errors.orValue([])")


def test_a_failure_names_the_field_and_the_remedy():
    assert read(
        '[{"why": "no"}, {}, {}]', "body", 'has(item.why) ? {"error": item.why} : false'
    ) == {0: Refusal(0, "no")}
    with pytest.raises(
        Unreadable, match=r"batch.failed_item .* line 1, column 5: .* use \.\?at", check=golden
    ):
        read("[{}]", "body", "item.at")


BODY = {
    "s": "ab",
    "u": "é",
    "w": 2.0,
    "e": "",
    "n": 3,
    "d": 2.5,
    "z": None,
    "t": True,
    "l": [1, "ab", None],
    "m": {"s": "12", "z": None},
}
LEAVES = [
    *(f"body.{name}" for name in BODY),
    "body.none",
    "body.m.s",
    "status",
    "0",
    "1",
    "2u",
    "1.5",
    "true",
    "null",
    '"ab"',
    "[]",
    "{}",
]
FORMS = [
    "[$, $]",
    '{"a": $}',
    "($).s",
    "($)[$]",
    "has(($).s)",
    "($) ? ($) : ($)",
    "!($)",
    "-($)",
    '($).matches("^[a-z]+$")',
    *(
        f"($) {sign} ($)"
        for sign in ("+", "-", "*", "/", "%", "==", "!=", "<", ">=", "in", "||", "&&")
    ),
    *(f"{name}($)" for name in ("size", "int", "uint", "double", "string", "dyn")),
    *(f"($).{name}($)" for name in ("contains", "startsWith", "endsWith")),
]


def expression(chance, depth):
    if not depth or chance.random() < 0.25:
        return chance.choice(LEAVES)
    return re.sub(r"\$", lambda _: expression(chance, depth - 1), chance.choice(FORMS))


def comparisons(seeds):
    """Yields each expression that had a value in 0.8.0, that value, and the present one."""
    for seed in seeds:
        text = f"[{expression(random.Random(seed), 1 + seed % 3)}]"
        try:
            before = cel.compile(text).execute({"body": BODY, "status": 200})
        except Exception:  # it may have a value now
            continue
        try:
            yield text, before, FailedItems(text, "").listed(json.dumps(BODY).encode(), 200, 1)
        except Exception as error:
            yield text, before, error


def test_released_expressions_keep_their_results_unless_check_names_them():
    found = list(comparisons(range(1500)))
    changed = [one for one in found if one[1] != one[2]]
    assert len(found) > 500 and len(changed) < len(found) / 50
    assert [one for one in changed if not differences("it", one[0], ("body", "status"))] == []

"""Tests that the Python functions of expressions give what the engine gives, and that their source
has no text of a tenant. EXPRESSION_SEEDS=20000 makes the comparisons longer."""

import ast
import contextlib
import copy
import json
import os
import random
import re
from datetime import UTC, datetime

import pytest
from spillway.contract.filters import Filter
from spillway.contract.mapping.errors import MappingError
from spillway.contract.mapping.expression import VARIABLES as NAMES_OF_VARIABLES
from spillway.contract.mapping.expression import Expression
from spillway.contract.mapping.json_values import JSON
from spillway.contract.mapping.translation import Untranslatable, translate
from spillway.dispatcher.mapping.mapper import Mapper
from spillway.dispatcher.mapping.parts import Failed
from spillway.dispatcher.mapping.steps import steps_of

from tests.integration.recipes.events import EVENTS
from tests.unit.dispatcher.mapping import generated_expressions as generated
from tests.unit.dispatcher.mapping.test_recipe_costs import ITEMS, MESSAGE, NAMES, target

SEEDS = int(os.environ.get("EXPRESSION_SEEDS", "600"))
VARIABLES = {
    "tenant": "acme",
    "destination": "d",
    "message": MESSAGE,
    "now": datetime.now(UTC),
    "values": {"key": "é", "token": "t", "event_names": "Signed Up, Order Completed"},
    "count": 2,
}
SESSION = {"integrations": {"Actions Amplitude": {"session_id": 1767225600000}}}
USUAL_EVENTS = [*EVENTS, *(event | SESSION for event in EVENTS[:3])]
SUCCESS = {
    **{name: [item, item] for name, item in ITEMS.items()},
    **dict.fromkeys(("events_ingested", "events_received", "num_records_imported"), 2),
    "Successful": [{}, {}],
    "ok": True,
    "errors": False,
    "FailedPutCount": 0,
}
FAILED_ITEM = {
    "create": {"status": 400, "error": {"type": "mapper_parsing_exception"}},
    "context": {"objectWriteTraceId": ["1"]},
    "ErrorCode": "Throttled",
    "category": "VALIDATION_ERROR",
    "message": "bad",
    "index": 1,
    "Id": "1",
    "Code": "InternalError",
    "SenderFault": False,
}
FAILURE = {
    **{name: [FAILED_ITEM] for name in ("errors", "items", "Records", "Failed", "failed_records")},
    "__type": "ValidationException",
    "error": {"code": 100, "error_subcode": 2804003, "is_transient": False},
    "events_with_invalid_fields": {"time": [0]},
    "throttled_events": [1],
    "ok": False,
}
STATUSES = (200, 200, 207, 400, 400, 429, 503)


class Watched:
    """Counts how often the engine evaluates an expression."""

    def __init__(self, expression):
        self.calls = 0
        self._program, expression._program = expression._program, self

    def eval(self, data):
        self.calls += 1
        return self._program.eval(data=data)


def exactly(value):
    """Returns what is equal only for values of the same types, and for zeros of the same sign."""
    if isinstance(value, dict):
        return sorted((repr(key), exactly(item)) for key, item in value.items()), "map"
    return [exactly(item) for item in value] if isinstance(value, list) else repr(value)


def outcome_of(expression, variables, **contents):
    """Returns the result with its JSON, or the error. `contents` are variables as JSON."""
    JSON.begin()
    found = []
    try:
        decoded = {name: JSON.decode(content) for name, content in contents.items()}
        before = copy.deepcopy(given := variables | decoded)
        found.append(exactly(value := expression.evaluate(given)))
        assert exactly(given) == exactly(before)
        found.append(JSON.encode(value))
    except MappingError as error:
        found.append((type(error), str(error)))
    return found


def both(text):
    return Expression("body", text), Expression("body", text, engine_only=True)


def test_random_expressions_give_the_same_result_or_error():
    evaluations = by_engine = 0
    for seed in range(SEEDS):
        chance = random.Random(seed)
        try:
            quick, engine = both(text := generated.expression(chance))
        except MappingError:  # the parser refuses a few, such as math.least("a")
            continue
        watched = Watched(quick)
        for _ in range(3):
            event = generated.event(chance)
            variables = VARIABLES | {"payload": event}
            assert outcome_of(quick, variables, event=event) == outcome_of(
                engine, variables, event=event
            ), (seed, text, event)
        evaluations, by_engine = evaluations + 3, by_engine + watched.calls
    assert evaluations > 2 * SEEDS and 0.2 < by_engine / evaluations < 0.6


@pytest.mark.parametrize("name", NAMES)
def test_a_recipe_maps_mutated_events_and_judges_mutated_responses_alike(name):
    http, chance = target(name), random.Random(name)
    steps = steps_of(http.mapping, http.batch)
    for step in filter(None, (steps.event, steps.frame, steps.response)):
        quick, engine = Mapper(step), Mapper(step, engine_only=True)
        for _ in range(SEEDS // 10):
            originals = (SUCCESS, FAILURE) if step is steps.response else USUAL_EVENTS
            content = generated.mutated(chance, chance.choice(originals))
            variables = VARIABLES | {
                "status": chance.choice(STATUSES),
                "message": MESSAGE | {"replay": chance.random() < 0.3},
            }
            assert quick.evaluate(content, variables) == engine.evaluate(content, variables), (
                content
            )


def fields_of_batch(name):
    """Yields `failed` and `failed_item` of a recipe, with the variable that each reads and its
    usual values."""
    if batch := target(name).batch:
        if batch.failed:
            yield batch.failed, "body", (SUCCESS, FAILURE)
        if batch.failed_item:
            yield batch.failed_item, "item", (FAILED_ITEM,)


@pytest.mark.parametrize("name", NAMES)
def test_a_recipe_finds_the_same_failed_items(name):
    chance = random.Random(name)
    for text, variable, originals in fields_of_batch(name):
        quick, engine = both(text)
        for _ in range(SEEDS // 20):
            content = {variable: generated.mutated(chance, chance.choice(originals))}
            variables = {"status": chance.choice(STATUSES)}
            assert outcome_of(quick, variables, **content) == outcome_of(
                engine, variables, **content
            ), content


@pytest.mark.parametrize("name", NAMES)
def test_a_recipe_needs_no_engine_for_usual_events_and_responses(name):
    http = target(name)
    steps = steps_of(http.mapping, http.batch)
    for step in filter(None, (steps.event, steps.frame, steps.response)):
        mapper = Mapper(step)
        watched = [Watched(expression) for expression in mapper._expressions]
        cases = [(200, SUCCESS), (400, FAILURE), (503, None)]
        for status, content in cases if step is steps.response else enumerate(USUAL_EVENTS):
            found = mapper.evaluate(json.dumps(content).encode(), VARIABLES | {"status": status})
            assert not isinstance(found, Failed)
        assert not any(one.calls for one in watched)
    for text, variable, originals in fields_of_batch(name):
        watched = Watched(expression := Expression("failed", text))
        outcome_of(expression, {"status": 200, variable: originals[0]})
        assert not watched.calls


def test_the_filter_of_a_route_needs_no_engine():
    program = Filter('headers.exists(name, name == "a") || key.trim() in ["b"]')
    assert program.matches({"a": ""}, "", "", "") is True
    program = Filter('headers[?"a"].orValue(key).lowerAscii() in ["b", "c"]')
    watched = Watched(program._expression)
    assert program.matches({"a": "B"}, "", "", "") is True and not watched.calls


@pytest.mark.parametrize(
    "text",
    [
        "event.none || true",
        "event.none && false",
        "[event.l, [0]].exists(x, x[5] == 1 || size(x) == 1)",
        "cel.bind(unused, event.none, 1)",
        "cel.bind(x, [1e308 * 10.0 * 0.0], [x == x, x[0] in x, x != x])",
        "[[true] == [1], {'a': 0} == {'a': false}, true in [1], 1 in [1.0], 0 == false]",
        "[0, 0.0, -0.0, false, 1, 1.0, true]",
        "9007199254740993 == 9007199254740992.0",
        "[event.u - 1, type(event.u) == uint]",
        "event.u - event.u + 1",
        "-9223372036854775808 % -1",
        "[omit(event, ['l']), event.l.map(x, event.l + [x]), event]",
        "cel.bind(double, 1, 2 * 2.5)",
        "cel.bind(string, 1, textOf('a').hasValue())",
        "cel.bind(math, 'a', math.size())",
        "[1].map(int, type(1) in [int])",
        "message",
        "size(merge({'a': [duration('1s')]}, {}))",
        "omit({'a': now}, [])",
        "merge({'a': bytes('é'), 'b': [bytes('')]}, {'c': event.u})",
        "[values.nul, '\ufdd0', size(values.nul)]",
        "true ? '\ufdd0' : values.nul",
        "values.half",
        "size(values)",
        "event.long.all(x, true)",
        "event.long.all(x, true) && event.long.all(x, true)",
        "event.long.exists(x, true) && event.long.exists(x, true)",
    ],
)
def test_where_python_and_cel_differ(text):
    event = json.dumps({"l": [1, 2], "u": 2**63, "long": [0] * 5000 * ("long" in text)}).encode()
    variables = VARIABLES | {"values": {"nul": "a\0b", "half": "\udc80"}}
    quick, engine = both(text)
    assert outcome_of(quick, variables, event=event) == outcome_of(engine, variables, event=event)


def test_numbers_share_the_answer_of_a_pattern_only_if_it_cannot_tell_them_apart():
    parts = [
        *"^$()|?*+.-0125[]{}\\",
        "[0-9]",
        "[0-9]",
        "[0-4]",
        r"\d",
        r"\.",
        r"\x35",
        "{2}",
        "{02}",
    ]
    quick, engine = both("text.matches(key)")
    chance = random.Random(0)
    for _ in range(SEEDS // 2):
        pattern = "".join(chance.choices(parts, k=chance.randint(1, 4)))
        for text in ("0", "5", "7", "12", "92", "-1", "2.5", "7{02}", "5{35}", "[0-9]"):
            variables = {"text": text, "key": pattern}
            assert outcome_of(quick, variables) == outcome_of(engine, variables), variables


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("[1].all(x, " * 22 + "true" + ")" * 22, True),
        (f"size([{', '.join(['1'] * 2000)}])", 2000),
        (f"size([{', '.join(['count.?a.orValue(1)'] * 200)}])", 200),
    ],
    ids=["nested loops", "many nodes", "many lines"],
)
def test_the_engine_evaluates_what_is_too_large_to_compile(text, result):
    watched = Watched(expression := Expression("body", text))
    JSON.begin()
    assert expression.evaluate(VARIABLES) == result and watched.calls == 1


def test_a_loop_that_ends_early_leaves_later_values_alone():
    JSON.begin()
    for expression in both('[[1, 2].exists(x, true) ? string("a") : "", [7, 2].all(x, false)]'):
        assert expression.evaluate({}) == ["a", False]
    for expression in both("[7, 2].all(x, false) ? 0 : 100 + 1"):
        assert expression.evaluate({}) == 101


def test_a_function_has_no_builtins():
    assert Expression("body", "size(event)")._function.__builtins__ == {}


WORDS = re.compile(r"[cv][0-9]+|evaluate|variables|iterations|get|append")
SYNTAX = {
    *("Module", "FunctionDef", "arguments", "arg", "Assign", "Expr", "If", "For", "Break"),
    *("Return", "Name", "Load", "Store", "Call", "Attribute", "Subscript", "List", "Dict", "IfExp"),
    *("NamedExpr", "BoolOp", "And", "UnaryOp", "Not", "Compare", "Is", "IsNot", "In", "Eq"),
    "Constant",
}
HOSTILE = [
    """{"\\"); import os #": event.__class__.?__globals__.orValue('''\n''')}""",
    "cel.bind(variables, 1, cel.bind(c0, 2, [variables].map(v1, v1 + c0)))",
    "cel.bind(__import__, event['{0}'], has(__import__.lambda) ? 1.5 : 77)",
]


def test_the_source_has_only_words_of_a_closed_vocabulary():
    texts = [generated.expression(random.Random(seed)) for seed in range(300)] + HOSTILE
    for http in map(target, NAMES):
        texts += filter(None, (http.mapping.body, http.mapping.filter, http.mapping.outcome))
    sources = {}
    for text in texts:
        with contextlib.suppress(Untranslatable):
            tree = Expression("body", text, engine_only=True).tree()
            sources[text] = translate(tree.expr, NAMES_OF_VARIABLES).source
    assert len(sources) > 250 and sources.keys() >= set(HOSTILE)
    for source in sources.values():
        assert re.fullmatch(r"[a-zN0-9 \n()\[\]{}:=,.]+", source)  # neither quotes nor comments
        for node in ast.walk(ast.parse(source)):
            assert type(node).__name__ in SYNTAX
            for field, value in ast.iter_fields(node):
                if isinstance(value, str):
                    assert WORDS.fullmatch(value)
                elif isinstance(node, ast.Constant) and field == "value":
                    assert repr(value) in ("None", "0")

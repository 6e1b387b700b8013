"""Tests filters of routes: what passes, what is refused and why, and that no filter costs much or
ends the node."""

from __future__ import annotations

import subprocess
import sys
import textwrap
import time
from collections import UserDict
from typing import Any
from unittest.mock import patch

import cel  # the whole package, to compare with
import pytest
from hypothesis import example, given, reject
from hypothesis import strategies as st
from spillway.broker.runtime.destinations.route_table import FILTERS_MICROSECONDS_MAX
from spillway.contract import filters
from spillway.contract.filter_syntax import FILTER_BYTES_MAX
from spillway.contract.filters import (
    COMPILED_BYTES_MAX,
    Filter,
    FilterCache,
    FilterError,
    compile_filter,
    level_of_filter,
)
from spillway.contract.mapping.inline import MessageFilter

from tests.golden import golden

HEADERS = {"kind": "order", "n": "3", "empty": ""}


def passes(
    text: str,
    headers: dict[str, str] | None = None,
    tenant: str = "acme",
    key: str = "user-1",
    id: str = "7",
) -> bool:
    """Returns whether a message passes a filter."""
    return compile_filter(text).matches(HEADERS if headers is None else headers, tenant, key, id)


@pytest.mark.parametrize(
    "text",
    [
        "true",
        'headers["kind"] == "order"',
        "headers.kind == 'order' && tenant != \"other\"",
        "'kind' in headers && !('none' in headers)",
        "has(headers.kind) && !has(headers.none)",
        "key.startsWith('user-') && key.endsWith('1') && key.contains('er')",
        "tenant in ['acme', 'other'] || id == 'x'",
        "int(headers.n) > 2 && double(headers['n']) < 3.5 && size(tenant) == 4 && tenant.size() "
        "== 4",
        "key.matches('^user-[0-9]+$')",
        r"key.matches(r'^\w+-\d{1,4}$')",
        "key.matches('^user-\\\\d+$')",
        "headers.exists(k, headers[k] == 'order') && headers.all(k, k != 'z') && "
        "headers.exists_one(k, k == 'n')",
        "['us', 'x'].exists(prefix, key.startsWith(prefix))",
        "size(headers) == 3 && headers == headers",
        "(headers['none'] == 'x' || true) && ('none' in headers ? headers['none'] == 'x' : true)",
        "tenant == 'ac' + 'me' // a comment with 'quotes and (brackets\n && true",
        "timestamp('2024-05-01T10:00:00Z').getHours() == 10 && duration('1h') > duration('59m')",
        "r'\\' == '\\\\' && '''it's''' == \"it's\" && headers[r'kind'] == 'order' && "
        "headers['\\x6bind'] == 'order'",
        "'ki' + 'nd' in headers",
    ],
)
def test_what_passes(text: str) -> None:
    """Filters choose messages by headers, tenant, key and id."""
    assert passes(text) is True
    assert passes(f"!({text}\n)") is False


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "is empty"),
        (" // nothing", "is empty"),
        ("x" * 4097, "has 4097 bytes; the limit is 4096"),
        ("'" + "ü" * 2048 + "' == ''", "has 4104 bytes"),
        ("true &&", "line 1, column 8: mismatched input '<EOF>'"),
        ("true\n&& tenant =", "line 2, column 11: unexpected '='"),
        ("tenant == 'a", "line 1, column 11: unexpected"),
        ("tenant == \0", "line 1, column 11: unexpected '\\x00'"),
        ("tenant == `a`", "line 1, column 11: unexpected '`'"),
        ("tenänt == 'a'", "line 1, column 4: unexpected 'ä'"),
        ("(tenant == 'a'", "line 1, column 1: '(' is not closed"),
        ("tenant == 'a')", "line 1, column 14: ')' has no matching"),
        ("[true)", "line 1, column 6: ')' has no matching"),
        ("payload == 'x'", "or function payload"),
        ("tenant == 'x' || [1].exists(x, x == 1) && x == 1", "column 43: "),
        ("now() > 1", "or function now"),
        ("tenant.lower() == 'x'", "line 1, column 13: "),
        ("startsWith(tenant, 'x')", "or function startsWith"),
        ("Struct{a: 1} == 1", "message literals are not supported"),
        ("tenant.startsWith(1)", "startsWith does not take (string, int)"),
        ("tenant + 1 == 'x'", "+ does not take (string, int)"),
        ("tenant", "returns string"),
        ("1", "returns int"),
        ("1.5", "returns double"),
        ("null", "returns null"),
        ("headers", "returns map"),
        ("[tenant]", "returns list"),
        ("headers.?a", "returns an optional value"),
        ("(" * 33 + "true" + ")" * 33, "column 33: more than 32 nested brackets"),
        ("+".join(["'a'"] * 18) + "== ''", "more than 16 additions"),
        ("-".join(["1"] * 34) + " == 1", "more than 32 operators"),
        ("headers" + ".a" * 33, "more than 32 operators"),
        ("||".join(["headers.?a.hasValue()"] * 60), "512 tokens"),
        ("tenant.exists(c, c == 'x')", "cannot be the range"),
        ("headers.kind.exists(c, c == 'x')", "cannot be the range"),
        ("headers.exists(true)", "or function exists"),
        *(
            (text, "may take too long")
            for text in (
                ".tenant == 'x'",
                "tenant.matches(key)",
                "tenant.matches('a' + key)",
                r"tenant.matches(r'(?:(\d){5}){5}')",
                r"tenant.matches(r'\pL+{9}')",
                "size(lists.range(1000000000)) > 0",
                "headers.all(a, headers.all(b, headers.all(c, true)))",
            )
        ),
        ("tenant.matches('(')", "not a valid regular expression"),
        ("tenant.matches('(?=a)')", "not a valid regular expression"),
        (r"tenant.matches('\d')", "Illegal escape sequence"),
        ("tenant.matches(b'a')", "not take (string, bytes)"),
        ("tenant == '\ud800'", "half of a surrogate pair"),
        ("true '" + "x" * 600 + "'", "unexpected token"),
    ],
)
def test_what_is_refused(text: str, says: str) -> None:
    """A filter that does not compile is refused, with what is wrong and where."""
    with pytest.raises(FilterError) as caught:
        compile_filter(text)
    assert says in golden(caught.value)
    assert len(str(caught.value)) < 400


@pytest.mark.parametrize(
    "text",
    [
        'headers.?kind.orValue("") == "order" && !headers.?none.hasValue() && headers[?"n"] == '
        'optional.of("3")',
        'cel.bind(kind, headers.kind.upperAscii(), kind in ["ORDER"] + [tenant]) && type(id) == '
        "string",
        'headers.filter(name, headers[name] == "").map(name, name.trim()) == ["empty"]',
        "key.split('-')[1] == '1' && md5(id).startsWith('8f') && int(headers.n) * 0.5 == 1.5 && "
        "string(true) == 'true'",
        r"key.matches(r'^[\w-]{1,100}$')",
    ],
)
def test_the_whole_language_of_mappings_works_and_needs_a_feature_level(text: str) -> None:
    assert passes(text) is True and passes(f"!({text})") is False
    assert (level_of_filter(text), level_of_filter("size(key) > 1")) == (6, 1)


@pytest.mark.parametrize(
    "text",
    [
        "headers.exists(k, headers.exists(l, l == k))",
        "headers.exists(k, k.matches('a'))",
        r"headers.a.matches(r'\w{1000}')",
        "headers.exists(k, " + "||".join([f"k == '{i}'" for i in range(30)]) + ")",
        "headers.a.replace('', 'abc').contains(headers.b)",
    ],
)
def test_a_costly_filter_is_beyond_what_a_route_may_have(text: str) -> None:
    assert Filter(text).cost > FILTERS_MICROSECONDS_MAX


@pytest.mark.parametrize(
    ("text", "headers", "says"),
    [
        ("headers.none.trim() == 'x'", {}, "there is no field none"),
        ("headers.?a.hasValue()", {"a": "x" * 16385}, "more than 16384 characters"),
        ("headers.map(k, k) == []", {"x" * 16385: ""}, "more than 16384 characters"),
        ("headers.map(k, k) == []", {str(i): "" for i in range(257)}, "has 257 headers"),
        ("headers['none'] == 'x'", {}, "there is no 'none'"),
        ("headers.none == 'x'", {}, "there is no 'none'"),
        ("int(headers.n) == 1", {"n": "x"}, "Function 'int' error"),
        ("1 / int(headers.n) == 1", {"n": "0"}, "division by zero"),
        ("int(headers.n) + 1 > 0", {"n": str((1 << 63) - 1)}, "overflow"),
        ("headers.n == 'x' ? 1 : true", {"n": "x"}, "type int"),
        ("timestamp(headers.n) == timestamp(headers.n)", {"n": "x"}, "Function 'timestamp' error"),
        ("size(headers) > 0", {str(i): "" for i in range(257)}, "has 257 headers"),
        ("headers.exists(k, k == 'a')", {"a": "x" * 16385}, "more than 16384 characters"),
        ("headers.a.matches('x')", {"a": "x" * 16385}, "more than 16384 characters"),
    ],
)
def test_it_fails_on_a_message(text: str, headers: dict[str, str], says: str) -> None:
    """A filter fails on a message without the header that it needs, or with a value that it cannot
    convert."""
    with pytest.raises(FilterError) as caught:
        passes(text, headers)
    assert says in golden(caught.value)


class OnlyByName(UserDict):
    def __iter__(self):
        raise AssertionError("all headers are read")


def test_headers_that_are_not_named_do_not_count() -> None:
    """A filter reads only the headers that it names. All others of a message cost it nothing."""
    many = {str(i): "x" * 100 for i in range(10_000)} | {"kind": "order"}
    filter = compile_filter(
        "headers['kind'].matches('^or') && 'kind' in headers && has(headers.kind) && headers.kind "
        "!= ''"
    )
    for headers in (many, OnlyByName(many)):
        with patch.object(filters, "_run", wraps=filters._run) as run:
            assert filter.matches(headers, "", "", "")
        assert run.call_args.args[1]["headers"] == {"kind": "order"}


def test_one_text_is_compiled_once() -> None:
    """The same text is compiled once, because routes are read again after every change of the
    directory."""
    assert compile_filter("tenant == 'once'") is compile_filter("tenant == 'once'")


def test_the_filters_of_many_tenants_stay_compiled() -> None:
    texts = [
        f'has(headers.type) && headers.type in ["a", "b", "c{i}"] && key != "test"'
        for i in range(4400)
    ]
    cache = FilterCache(COMPILED_BYTES_MAX // 10)
    first = [cache.compile(text) for text in texts]
    assert all(cache.compile(one.text) is one for one in first)


def test_large_filters_take_more_of_the_cache_and_those_in_use_stay() -> None:
    cache = FilterCache(1 << 20)
    used, idle = cache.compile("key == 'used'"), cache.compile("key == 'idle'")
    for i in range(12):
        cache.compile(f"size(key) in [{'1,' * 1000}{i}]")
        assert cache.compile(used.text) is used
    assert cache.compile(idle.text) is not idle


class Panic(BaseException):
    """Stands for pyo3's PanicException, which is no Exception."""


@pytest.mark.parametrize(
    "error", [Panic("a bug of the library"), ValueError("x" * 100_000), RuntimeError()]
)
def test_no_panic_of_the_library_escapes(
    error: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever the library raises fails the filter, and never the node."""

    class Program:
        def execute(self, variables: dict[str, Any]) -> Any:
            raise error

    def compile_badly(text: str) -> Any:
        raise error

    good = Filter("tenant == 'x'")
    monkeypatch.setattr(good, "_program", Program())
    with pytest.raises(FilterError) as caught:
        good.matches({}, "", "", "")
    assert len(str(caught.value)) < 400
    monkeypatch.setattr(filters, "compile_expression", compile_badly)
    with pytest.raises(FilterError):
        Filter("tenant + 1")


@pytest.mark.parametrize("signal", [KeyboardInterrupt, SystemExit, MemoryError])
def test_signals_of_the_process_are_not_swallowed(signal: type[BaseException]) -> None:
    """Signals that end the process pass through a filter, as they are no failure of it."""

    class Program:
        def execute(self, variables: dict[str, Any]) -> Any:
            raise signal

    filter = Filter("tenant == 'x'")
    filter._program = Program()
    with pytest.raises(signal):
        filter.matches({}, "", "", "")


WORDS = [
    "headers",
    "tenant",
    "key",
    "id",
    "headers['a']",
    "headers.b",
    "'a'",
    '"b"',
    "r'\\'",
    "'''x'''",
    "b'c'",
    "true",
    "false",
    "null",
    "1",
    "2u",
    "1.5",
    "-1",
    "9223372036854775807",
    "(",
    ")",
    "[",
    "]",
    "{",
    "}",
    ",",
    ":",
    "?",
    ".",
    "&&",
    "||",
    "!",
    "==",
    "!=",
    "<",
    ">=",
    "+",
    "-",
    "*",
    "/",
    "%",
    " in ",
    "size(",
    ".size()",
    ".matches('a+')",
    ".contains(",
    ".startsWith(",
    "has(headers.a)",
    ".exists(k, ",
    ".all(x, ",
    "k",
    "x",
    "int(",
    "string(",
    "duration('1s')",
    "timestamp(",
    "//\n",
    "\\",
    "'",
    '"',
    "ü",
    "\0",
    "@",
    "foo",
    "foo(",
]


@given(st.lists(st.sampled_from(WORDS), max_size=25).map("".join) | st.text(max_size=40))
@example("true" + "?true:true" * 200)
@example("!" * 4000 + "true")
@example("- " * 2000 + "1 > 0")
def test_anything_compiles_or_is_refused(text: str) -> None:
    """Compiling and matching raise nothing but FilterError, whatever the text."""
    try:
        filter = Filter(text)
    except FilterError:
        return
    for headers in ({}, {"a": "1", "b": "x"}, {"a": "", "k": "ü"}):
        try:
            assert filter.matches(headers, "acme", "user", "7") in (True, False)
        except FilterError:
            pass


terms = st.one_of(
    st.sampled_from(
        [
            "tenant",
            "key",
            "id",
            "headers.a",
            "headers['b']",
            'headers["a"]',
            "headers['\\x61']",
            "'a'",
            "'b' + 'c'",
        ]
    ).flatmap(
        lambda left: st.sampled_from(
            [
                f"{left} == '1'",
                f"{left}.contains('a')",
                f"{left} in headers",
                f"{left} in ['a', 'b']",
                f"({left}) in headers",
                f"headers[{left}] == 'x'",
                f"'b' in headers == ({left} in headers)",
            ]
        )
    ),
    st.sampled_from(
        [
            "has(headers.a)",
            "headers.exists(k, k == 'a')",
            "headers.all(k, headers[k] != 'x')",
            "size(headers) == 1",
            "'a' in headers",
            "!('b' in headers)",
            "headers == {'a': '1'}",
            "['a', 'b'].exists(k, k in headers)",
        ]
    ),
)
texts = st.recursive(
    terms,
    lambda inner: (
        st.builds("({} {} {})".format, inner, st.sampled_from(["&&", "||", "=="]), inner)
        | st.builds("({} ? {} : {})".format, inner, inner, inner)
    ),
    max_leaves=6,
)


@given(
    texts,
    st.dictionaries(st.sampled_from(["a", "b", "bc", "z", "1"]), st.sampled_from(["1", "x", "a"])),
    st.sampled_from(["a", "b", "1"]),
)
def test_it_decides_as_if_it_had_all_headers(
    text: str, headers: dict[str, str], tenant: str
) -> None:
    """A filter decides as if it got all headers, although it gets only those that it names."""
    try:
        compiled = compile_filter(text)
    except FilterError:
        reject()  # it may be too costly, or fail on messages of another tenant
    if compiled.level > 1:
        reject()
    variables = {"headers": headers, "tenant": tenant, "key": "1", "id": "z"}
    try:
        expected = cel.compile(text).execute(variables)
    except Exception:
        expected = None
    try:
        found = compiled.matches(headers, tenant, "1", "z")
    except FilterError:
        found = None
    assert found is expected
    if found is not None:  # and as the engine of mappings does
        assert MessageFilter(text, 256, 1024).execute(variables) is found


@pytest.mark.parametrize(
    "text",
    [
        "headers.exists(k, " + "||".join(["k.contains(headers[k])"] * 7) + ")",
        "["
        + ",".join(["'aaaaaaaab'"] * 170)
        + "].exists(s, "
        + " || ".join(["headers['big'].contains(s)"] * 11)
        + ")",
        " || ".join(["headers['big'].contains('aaaaaaaaaaab')"] * 95),
        "+".join(["headers['big']"] * 16) + " == ''",
        "headers['big'].matches('(a|b)*a(a|b){12}x|([ab]*a[ab]{60})x')",
        r"headers['big'].matches(r'\w+x\pL+y')",
        "||".join(["headers == headers"] * 200),
        "&&".join(["size(headers) > 0"] * 200),
    ],
)
def test_the_dearest_filters_end_soon(text: str) -> None:
    """The most expensive filters that are accepted take tens of milliseconds on the largest
    messages, and not seconds. The engine is native code that counts no steps, so this takes CPU
    time, to which waiting for a busy machine adds nothing."""
    assert len(text) <= FILTER_BYTES_MAX
    filter = compile_filter(text)
    for headers in (
        {f"{i:03}": "ab" * 30 for i in range(255)} | {"big": "ab" * 300},
        {"big": "a" * 16_384},
        {"big": "a" * 65_000},
    ):
        started = time.process_time()
        try:
            filter.matches(headers, "t" * 255, "k" * 255, "i" * 255)
        except FilterError:
            pass
        assert time.process_time() - started < 0.5


def test_the_deepest_filters_need_little_stack() -> None:
    """The deepest filters that are accepted need less than an eighth of the usual stack. A stack
    that overflows would end the process."""
    code = """
        import resource, threading
        from spillway.contract.filters import FilterError, compile_filter
        head = "(" * 31 + "1"
        texts = ["(" * 32 + "true" + ")" * 32, head + ("-1" * 31 + ")") * 31 + " > 0", "!" * 4000 + "true", "- " * 2000 + "1 > 0",
                 "headers.a" + "[0]" * 30 + " == 1", "[" * 31 + "]" * 31 + " == []", "true?true:" * 30 + "true",
                 "&&".join(["true"] * 600), "||".join(["false"] * 500), "1" + "-1" * 31 + " > 0",
                 "(" + "||(".join(["tenant == 'x'"] * 31) + ")" * 31]
        def run():
            for text in texts:
                try:
                    filter = compile_filter(text)
                    filter.matches({"a": "b"}, "", "", "")
                    print("taken")
                except FilterError as error:
                    print(error)
        threading.stack_size(1 << 20)
        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        """  # noqa: E501
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert len(done.stdout.splitlines()) == 11 and done.stdout.count("taken") >= 6, done.stdout


def test_time_zones_fail_on_every_message() -> None:
    """A new filter with a time zone is refused. A stored route may have one, and fails on every
    message."""
    assert (
        "getHours takes no time zone"
        in compile_filter("timestamp(headers.at).getHours('Europe/Berlin') < 8").never
    )
    assert not compile_filter("timestamp(headers.at).getHours() < 8").never


def test_where_cel_is_different_here() -> None:
    """Filters differ from CEL where docs/reference/policies.md says so."""
    assert compile_filter("size(tenant) == 4").matches({}, "Zo\u00eb", "", "")
    with pytest.raises(FilterError):
        compile_filter('["kind", "type"].exists(h, headers[h] == "order")').matches(
            {"type": "order"}, "", "", ""
        )
    assert compile_filter(
        '["kind", "type"].exists(h, h in headers && headers[h] == "order")'
    ).matches({"type": "order"}, "", "", "")

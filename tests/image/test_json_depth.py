"""Python parses very deep JSON. No such value may reach code that recurses."""

import pytest
from spillway.contract import exact_json
from spillway.contract.files.text import parse_json
from spillway.contract.json_depth import DEPTH_MAX, check_depth
from spillway.contract.mapping.json_values import JsonValues
from spillway.contract.plans import checker


def nested(levels, inside=b"1", opening=b"[", closing=b"]"):
    return opening * levels + inside + closing * levels


@pytest.mark.parametrize("decode", [exact_json.decode, JsonValues().decode, checker._decode])
def test_an_event_that_is_too_deep_is_not_decoded(decode):
    assert decode(nested(500))
    with pytest.raises(RecursionError):
        decode(nested(5000))


def test_a_file_that_is_too_deep_is_refused():
    with pytest.raises(ValueError, match="nested too deep"):
        parse_json(nested(5000).decode())


@pytest.mark.parametrize("key", [b"a", b"", b"]]", b"[[", b'\\"]', b"\\\\", b'}\\\\\\"{'])
def test_only_brackets_outside_of_strings_count(key):
    opening = b'{"%b":"%b","%b":' % (key, key, key)
    check_depth(nested(DEPTH_MAX, b"1", opening, b"}"))
    with pytest.raises(RecursionError):
        check_depth(nested(DEPTH_MAX + 1, b"1", opening, b"}"))


@pytest.mark.parametrize("text", [b"[%b1]" % (b"[{}]," * 5000), b'"%b"' % (b"[" * 5000)], ids=len)
def test_many_brackets_need_not_be_deep(text):
    check_depth(text)

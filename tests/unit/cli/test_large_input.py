"""Input of any size gets a short answer soon: what a file needs of memory grows with its size, and
errors quote the start of a value."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from spillway.client import InvalidArgument
from spillway.client.files.policy_text import read_tables
from spillway.contract.files.text import DIGITS_MAX, KEY_PARTS_MAX, parse_json, parse_toml
from spillway.contract.text import TEXT_CHARACTERS_MAX, brief

from tests.golden import golden

LONG = "9" * 32_000


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (".".join("a" * (KEY_PARTS_MAX + 1)) + " = 1", f"line 1: .* {KEY_PARTS_MAX} parts"),
        ("x = 1\n[" + " . ".join(['"a.b"'] * 5000) + "]", f"line 2: .* {KEY_PARTS_MAX} parts"),
        ("a = {" + ".".join("b" * 10_000) + " = 1}", "line 1: a key has"),
        ("a = 1\nb = " + LONG, f"line 2: .* 32000 digits; the limit is {DIGITS_MAX}"),
        ("a.b = [0x" + LONG + "]", "a.b.0: the number is too large"),
        ("a = " + "[" * 16_000, "nested too deep"),
        ("a = " + "{a=" * 10_000, "nested too deep"),
    ],
)
def test_toml_that_would_cost_much(text: str, says: str) -> None:
    """TOML that would take much time or memory to parse is refused, with a short error."""
    with pytest.raises(ValueError, match=says, check=golden) as caught:
        parse_toml(text)
    assert len(str(caught.value)) < 200


def test_toml_as_people_write_it() -> None:
    """Keys with as many parts as there may be, dots in texts, and digests for names are fine."""
    key = ".".join(f"k{i}" for i in range(KEY_PARTS_MAX))
    names = ".".join(["label"] * 100)
    found = parse_toml(
        f"{key} = {'9' * DIGITS_MAX}\nx = '{names}' # {names}\n[{'a0' * 32}]\ny = '''{names}'''\n"
        "z = 1.5\n"
    )
    assert found["x"] == found["a0" * 32]["y"] == names and found["a0" * 32]["z"] == 1.5
    for i in range(KEY_PARTS_MAX):
        found = found[f"k{i}"]
    assert found == int("9" * DIGITS_MAX)


def test_a_small_file_takes_little_memory(tmp_path: Path) -> None:
    """Parsing 32 KB of the most expensive keys that are accepted takes less than 64 MB."""
    line = ".".join(f"k{i}" for i in range(KEY_PARTS_MAX))
    (tmp_path / "f.toml").write_text(
        "\n".join(f"{line}{i} = {i}" for i in range(300))[:32_000].rpartition("\n")[0]
    )
    code = (
        "import resource, sys; resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30));"
        "from spillway.contract.files.text import parse_toml; text = open(sys.argv[1]).read();"
        "before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss; parse_toml(text);"
        "print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)"
    )
    ran = subprocess.run(
        [sys.executable, "-c", code, str(tmp_path / "f.toml")],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert int(ran.stdout) < 64 << 10


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (f'{{"name": "d", "weight": {LONG}}}', "a number has 32000 digits"),
        ('{"name": "d", "x": ' + "[" * 20_000, "nested too deep"),
    ],
)
def test_json_policies(tmp_path: Path, content: str, says: str) -> None:
    """JSON policies with very long numbers or very deep nesting are refused like TOML, with a short
    error."""
    (tmp_path / "f.json").write_text(content)
    with pytest.raises(InvalidArgument, match=says) as caught:
        read_tables(tmp_path / "f.json")
    assert len(str(caught.value)) < 500


def test_numbers_of_events_stay_as_they_are(command_line: object, tmp_path: Path) -> None:
    """Numbers in payloads stay as they were written, also those that no float can hold."""
    from spillway.cli.input.files import Utf8Reader, values

    line = json.dumps({"n": 1})[:-2] + LONG + ".5}"
    (tmp_path / "f").write_bytes(line.encode())
    with (tmp_path / "f").open("rb") as file:
        (((_, value),),) = list(values(Utf8Reader(file)))
    assert value.raw.strip() == line.encode()
    assert parse_json('{"a": 12}') == {"a": 12}


def test_errors_quote_the_beginning() -> None:
    """Errors quote only the beginning of a very long word, and are cut if they are too long as a
    whole."""
    assert brief("short") == "short"
    assert (
        brief(f"name is '{'x' * 1_000_000}'; use 1 to 63 letters")
        == f"name is '{'x' * 199}…'; use 1 to 63 letters"
    )
    whole = brief("name is '" + "x " * 1_000_000 + "'; use 1 to 63 letters")
    assert (
        len(whole) <= TEXT_CHARACTERS_MAX
        and whole.startswith("name is 'x x")
        and whole.endswith("use 1 to 63 letters")
    )
    assert len(str(InvalidArgument("f" * 10_000, "y" * 10_000))) < 1000

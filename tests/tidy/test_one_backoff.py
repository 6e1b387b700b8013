"""Waits grow by `spillway.primitives.backoff`, and by no arithmetic of their own."""

from __future__ import annotations

import ast
import re

import pytest

from tests.checkout import ROOT, SOURCES

NO_BACKOFFS = {  # modules that double something else
    "broker/core/scheduler/limits.py": "the slow start of a limit of leases",
    "broker/core/shard/deliveries/records.py": "the length of a period, until it fits an age",
    "broker/runtime/cpu/rounds.py": "a rest that follows the load, up and down",
    "primitives/concurrency.py": "the slow start of a limit of requests",
}


def doubles(source: str) -> bool:
    """Returns whether code assigns something its own double, or raises two to a variable power. Two
    may be a constant of the module."""
    if not re.search(r"[*=][\s(]*2\b|\b2(\.0*)?[\s)]*\*", source):  # parsing takes much longer
        return False
    tree = ast.parse(source)
    twos = {"2", "2.0"}
    twos |= {
        ast.unparse(one.targets[0] if isinstance(one, ast.Assign) else one.target)
        for one in tree.body
        if isinstance(one, ast.Assign | ast.AnnAssign)
        and isinstance(one.value, ast.Constant)
        and one.value.value == 2
    }

    def is_double(target: ast.expr, value: ast.expr) -> bool:
        if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            return any(map(is_double, target.elts, value.elts, strict=False))
        return any(
            {ast.unparse(one.left), ast.unparse(one.right)}
            in [{ast.unparse(target), two} for two in twos]
            for one in ast.walk(value)
            if isinstance(one, ast.BinOp) and isinstance(one.op, ast.Mult)
        )

    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=targets, value=value) if any(
                is_double(target, value) for target in targets
            ):
                return True
            case ast.NamedExpr(target=target, value=value) if is_double(target, value):
                return True
            case ast.AugAssign(op=ast.Mult(), value=value) if ast.unparse(value) in twos:
                return True
            case ast.BinOp(op=ast.Pow(), left=left, right=right) if ast.unparse(
                left
            ) in twos and not isinstance(right, ast.Constant):
                return True
    return False


def test_no_wait_is_doubled_by_hand() -> None:
    """Use `Backoff` or `exponential`. What is no backoff gets a row in NO_BACKOFFS."""
    found = {
        path.relative_to(ROOT / root / "spillway").as_posix()
        for root in SOURCES
        for path in (ROOT / root / "spillway").rglob("*.py")
        if "_pb2" not in path.name and doubles(path.read_text())
    }
    assert found == NO_BACKOFFS.keys()


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("wait = min(wait * 2, 0.5)", True),
        ("wait *= 2", True),
        ("sleep(pause := min(2 * pause, CAP))", True),
        ("job.at, job.pause = now, min(2 * job.pause, CAP)", True),
        ("self.a = self.b = 2 * self.b + 1", True),
        ("sleep(base * 2.0 ** tries)", True),
        ("FACTOR: Final = 2.0\nwait *= FACTOR", True),
        ("room = 2 * size", False),
        ("count, made = 2 * made, 0", False),
        ("most = 2 ** 32", False),
        ("rate *= 0.7", False),
    ],
)
def test_doubling_is_recognized(source: str, found: bool) -> None:
    assert doubles(source) == found

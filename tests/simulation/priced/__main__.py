"""Runs quiet customers beside troublemakers, in a simulation where work takes time. Exits with 1 if
a row misses its rule."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from multiprocessing import get_context

from tests.simulation.priced.measuring import Setting
from tests.simulation.priced.prices import PRICES
from tests.simulation.priced.rows import MODES, ROWS, row


def main() -> int:
    """Returns the exit status."""
    parser, usual = (
        argparse.ArgumentParser(prog="python -m tests.simulation.priced", description=__doc__),
        Setting(),
    )
    for flag, known, default in (
        ("--rows", ROWS + MODES, ",".join(ROWS)),
        ("--nodes", ("1", "3"), "1,3"),
        ("--cores", ("1", "2", "3", "4", "own"), "2,own"),
    ):
        parser.add_argument(
            flag,
            type=partial(_some_of, known),
            default=default,
            help=f"some of {', '.join(known)}; default: {default}",
        )
    parser.add_argument("--seed", type=int, default=usual.seed)
    parser.add_argument(
        "--seconds",
        type=float,
        default=usual.seconds,
        help="simulated time that is counted; default: %(default)s",
    )
    parser.add_argument(
        "--prices",
        type=partial(_some_of, tuple(PRICES)),
        nargs="?",
        const=list(PRICES),
        default=[],
        help=f"halve and double each price in turn, or some of {', '.join(PRICES)}",
    )
    parser.add_argument("--jobs", type=int, default=1, help="how many rows run at a time")
    given = parser.parse_args()
    if given.seconds < 1 or given.jobs < 1:
        parser.error("--seconds and --jobs must be at least 1")

    changes = list(product(given.prices, (0.5, 2.0))) or [("", 1.0)]
    rows = [
        (
            name,
            Setting(
                int(nodes),
                None if cores == "own" else int(cores),
                given.seed,
                given.seconds,
                *change,
            ),
        )
        for change, nodes, cores, name in product(changes, given.nodes, given.cores, given.rows)
    ]
    # A worker that is not forked cannot import the functions of a `__main__` module.
    with ProcessPoolExecutor(given.jobs, get_context("fork")) as pool:
        held = sum((pool.map if given.jobs > 1 else map)(_holds, *zip(*rows, strict=True)))
    print(f"{held} of {len(rows)} rows held")
    return int(held < len(rows))


def _some_of(known: tuple[str, ...], text: str) -> list[str]:
    if not set(some := text.split(",")) <= set(known):
        raise argparse.ArgumentTypeError(f"choose from {','.join(known)}")
    return some


def _holds(name: str, setting: Setting) -> bool:
    began = time.process_time()
    try:
        found = row(name, setting)
    except Exception:
        print(f"{name} {setting} FAILED\n{traceback.format_exc()}", flush=True)
        return False
    print(f"{found} | took {time.process_time() - began:.1f} s", flush=True)
    return not found.missed


if __name__ == "__main__":
    sys.exit(main())

"""Seeds that show at once what the simulations see when a rule is broken. Every change of the product or of a simulation deals the seeds
anew: the tests then look through others, which takes minutes. `make seeds` finds such seeds again, and writes them into likely.json.
"""
from __future__ import annotations

import json
import logging
import os
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path

from tests.simulation.cluster import mutations as cluster
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import World as ClusterWorld
from tests.simulation.raft import mutations as raft
from tests.simulation.raft.world import World as RaftWorld

FILE = Path(__file__).with_name("likely.json")
SEEDS = {"raft": 1000, "cluster": 300}  # that are tried at most


def likely(part: str) -> dict[str, int]:
    """What is broken -> a seed that shows it: of "raft" or "cluster"."""
    found: dict[str, int] = json.loads(FILE.read_text())[part]
    return found


def _shows(part: str, name: str, seed: int) -> bool:
    """Whether a seed shows it; in the cluster, by the checker that its name begins with, if there is one."""
    try:
        (RaftWorld if part == "raft" else ClusterWorld)(seed).run()
    except Violation as violation:
        return violation.rule == name.partition(":")[0]
    except Exception:
        return part == "raft" or name.startswith("bug:")
    return False


def _find(part: str, name: str, known: int) -> tuple[str, str, int | None]:
    """Keeps the known seed if it still shows the broken rule, and looks for another one if not."""
    logging.getLogger("spillway").setLevel(logging.CRITICAL)
    broken = raft.SEEN[name] if part == "raft" else cluster.SEEN[name.partition(": ")[2]]
    with broken():
        return part, name, next((seed for seed in (known, *range(SEEDS[part])) if _shows(part, name, seed)), None)


def main() -> int:
    """Writes the file anew; returns 1 if no seed shows one of the broken rules."""
    known = {part: likely(part) for part in SEEDS}
    with ProcessPoolExecutor(len(os.sched_getaffinity(0))) as processes:
        work = [processes.submit(_find, part, name, seed) for part, names in known.items() for name, seed in names.items()]
        for part, name, seed in (one.result() for one in as_completed(work)):
            print(f"{part:8} {name:50} {'no seed shows it' if seed is None else seed}", flush=True)
            if seed is not None:
                known[part][name] = seed
                FILE.write_text(json.dumps(known, indent=1) + "\n")
    return int(any(one.result()[2] is None for one in work))


if __name__ == "__main__":
    sys.exit(main())

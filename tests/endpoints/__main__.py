"""Plays many stories: `python -m tests.endpoints --seeds 100`, or `--seed 7` to repeat one."""

from __future__ import annotations

import argparse
import random
import tempfile
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from pathlib import Path

from tests.endpoints.interfaces import PLAIN
from tests.endpoints.story import AT_ONCE, STEPS, play
from tests.endpoints.world import running


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, help="play only this one")
    parser.add_argument("--first", type=int, default=random.randrange(10**8))
    parser.add_argument("--seeds", type=int, default=120)
    parser.add_argument("--steps", type=int, default=2 * STEPS, help="changes in each story")
    parser.add_argument("--fail-fast", action="store_true", help="stop at the first failure")
    options = parser.parse_args()
    first, count = (options.first, options.seeds) if options.seed is None else (options.seed, 1)
    print(f"seeds {first} to {first + count - 1}", flush=True)

    failed, accepted = 0, Counter[tuple[str, str]]()
    with (
        tempfile.TemporaryDirectory() as folder,
        running(Path(folder)) as world,
        ThreadPoolExecutor(AT_ONCE) as threads,
        ExitStack() as at_exit,
    ):
        at_exit.callback(world.stopping.set)
        seeds = {
            threads.submit(play, world, seed, PLAIN, options.steps): seed
            for seed in range(first, first + count)
        }
        for story in as_completed(seeds):
            if error := story.exception():
                failed += 1
                replay = f'make endpoints ARGS="--seed {seeds[story]} --steps {options.steps}"'
                print(*traceback.format_exception(error), f"To repeat: {replay}\n", flush=True)
                if options.fail_fast:
                    return 1
            else:
                accepted += story.result().accepted
    print(f"{count - failed} of {count} stories passed, with {accepted.total()} accepted changes")
    return int(failed > 0)


if __name__ == "__main__":
    raise SystemExit(main())

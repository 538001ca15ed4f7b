"""Runs the histories of `faults.py` and `changes.py`; each seed makes one of each."""

import argparse
import gc
from concurrent.futures import ProcessPoolExecutor

from .changes import ChangeHistory, EarlyChangeHistory
from .faults import FaultHistory


def failure(seed, kinds=(FaultHistory, ChangeHistory, EarlyChangeHistory)):
    """Return what is wrong with the histories of one seed; empty for nothing."""
    for history in (kind(seed) for kind in kinds):
        try:
            history.run()
        except AssertionError as error:
            return f"seed {seed} of {type(history).__name__}: {error}\n  after {history.story}"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    with ProcessPoolExecutor(arguments.jobs, None, gc.set_threshold, (100_000,)) as pool:
        failures = list(filter(None, pool.map(failure, seeds, chunksize=20)))
    print(*failures[:10], f"{len(failures)} of {len(seeds)} seeds failed", sep="\n")
    return bool(failures)


if __name__ == "__main__":
    raise SystemExit(main())

"""Runs the histories of `history.py`, one for each seed."""

import argparse
import logging
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from itertools import batched, chain
from pathlib import Path

from luxrelay.node.store import RelayStore

from .history import FastWorkersHistory, History, LateWorkersHistory, OutageHistory
from .relays import EPOCH_MS
from .retry_history import RetryHistory

RETRY_SEEDS = range(1000, 10**9, 10)
LATE_WORKERS_SEEDS = range(1001, 10**9, 9)
FAST_WORKERS_SEEDS = range(1002, 10**9, 5)


def _kind_of(seed):
    if seed in RETRY_SEEDS:
        return RetryHistory
    if seed in LATE_WORKERS_SEEDS:
        return LateWorkersHistory
    if seed in FAST_WORKERS_SEEDS:
        return FastWorkersHistory
    return OutageHistory if seed % 7 == 6 else History


def failures(seeds, kind=None):
    """Yield what is wrong with each history that breaks a law; they share their stores."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        opened = (RelayStore.open(folder / each, now_ms=EPOCH_MS) for each in "abc")
        stores = [stack.enter_context(closing(each)) for each in opened]
        for seed in seeds:
            (own := folder / str(seed)).mkdir()
            history = (kind or _kind_of(seed))(seed, stores, own)
            try:
                history.run()
            except Exception as error:  # noqa: BLE001  also a crash of the group is a failure
                while isinstance(error, ExceptionGroup):
                    error = error.exceptions[0]
                trace = "".join(traceback.format_exception(error, limit=-3, chain=False))
                yield f"seed {seed}: {trace}  after " + "\n  ".join(history.story[-12:])


def first_failure(seeds, kind=None):
    with closing(failures(seeds, kind)) as found:
        return next(found, "")


def all_failures(seeds):
    logging.disable()
    return list(failures(seeds))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    with ProcessPoolExecutor(arguments.jobs) as pool:
        found = list(chain(*pool.map(all_failures, batched(seeds, 200, strict=False))))
    print(*found[:10], f"{len(found)} of {len(seeds)} seeds failed", sep="\n")
    return bool(found)


if __name__ == "__main__":
    raise SystemExit(main())

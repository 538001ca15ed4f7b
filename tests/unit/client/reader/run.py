"""Runs the reader's model: for each seed a plain history, one under load, and one of packs.

Usage: ``make nightly PART=model-reader``, or ``python -m tests.unit.client.reader.run --seed 7
--count 1``
"""

import argparse
import gc
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import product

from .histories import History, play
from .loads import LoadedHistory
from .packs import PackedHistory

KINDS = {"plain": History, "loaded": LoadedHistory, "packed": PackedHistory}


def broken(case):
    seed, kind = case
    try:
        return play(KINDS[kind](seed)).broken()
    except Exception as error:  # noqa: BLE001  the other histories go on
        return [f"raised: {error!r}"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="of the first history")
    parser.add_argument("--count", type=int, default=10_000, help="with 1, its story is printed")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--jobs", type=int, default=1)
    options, failed = parser.parse_args(), 0
    cases = list(product(range(options.seed, options.seed + options.count), options.kinds))
    for seed, kind in cases if options.count == 1 else ():
        print(play(KINDS[kind](seed)))
    gc.freeze()  # or each collection would read all imported modules again
    with ProcessPoolExecutor(options.jobs) as pool:
        for (seed, kind), faults in zip(cases, pool.map(broken, cases, chunksize=10), strict=True):
            failed += bool(faults)
            if faults:
                print(f"{kind} {seed}: {faults[0]}", f"(and {len(faults) - 1} more)", flush=True)
    print(f"{len(cases) - failed} of {len(cases)} histories kept every promise")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

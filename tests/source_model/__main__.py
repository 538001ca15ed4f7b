"""Runs histories by their seeds, and prints those that fail."""

import argparse
import sys
import time
import traceback
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))

from .history import run


def seeds(text):
    ranges = (part.partition("-") for part in text.split(","))
    return [seed for first, _, last in ranges for seed in range(int(first), int(last or first) + 1)]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.source_model", description=__doc__)
    parser.add_argument("--seeds", type=seeds, default="0-99", help="such as 0-99 or 7,12")
    parser.add_argument("--story", action="store_true", help="print what happens in each")
    parser.add_argument("--verbose", action="store_true", help="with offsets and warnings")
    given = parser.parse_args()
    rules, seen = Counter(), Counter()
    for seed in given.seeds:
        outcome = run(seed, verbose=given.verbose)
        seen.update(outcome.seen)
        if given.story or given.verbose:
            print(outcome)
        elif outcome.violation:
            print(f"seed {seed}: {outcome.violation}"[:240], flush=True)
        if outcome.violation:
            rules[outcome.violation.rule] += 1
            if given.verbose and outcome.violation.__cause__:
                traceback.print_exception(outcome.violation.__cause__)
    print(f"{rules.total()} of {len(given.seeds)} histories fail: {dict(rules)}")
    print(f"{dict(seen)}, {time.process_time():.0f} s of CPU")
    return bool(rules)


sys.exit(main())

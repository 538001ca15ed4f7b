"""Runs histories by their seeds, and prints those that fail."""

import argparse
import gc
import os
import sys
from collections import Counter
from pathlib import Path


def seeds(text):
    ranges = (part.partition("-") for part in text.split(","))
    return [seed for first, _, last in ranges for seed in range(int(first), int(last or first) + 1)]


def main():
    from .history import History, run  # it needs tests/support on the path
    from .scripts import SCRIPTS, Script

    parser = argparse.ArgumentParser(prog="python -m tests.source_model", description=__doc__)
    parser.add_argument("--seeds", type=seeds, default="0-99", help="such as 0-99 or 7,12")
    parser.add_argument("--scripts", nargs="*", choices=SCRIPTS, help="written histories, or all")
    parser.add_argument("--story", action="store_true", help="print what happens in each")
    parser.add_argument("--verbose", action="store_true", help="with offsets and warnings")
    parser.add_argument("--features", nargs="+", default=(), help="in place of the seed's own")
    parser.add_argument("--without", metavar="RULE", help="take a rule out of the source's ledger")
    parser.add_argument("--first", action="store_true", help="end at the first failure")
    given = parser.parse_args()
    if given.without:
        from luxrelay.spark.source.ledger.rules import RULES

        del RULES[given.without]
    gc.freeze()  # the collector need not look at the imported modules again
    failed, seen = [], Counter()
    kind = History if given.scripts is None else Script
    for seed in given.seeds if given.scripts is None else given.scripts or SCRIPTS:
        outcome = run(kind, seed, features=given.features, verbose=given.verbose)
        seen.update(outcome.seen)
        failed += [outcome] if outcome.violation else []
        if given.story or given.verbose:
            print(outcome)
        elif outcome.violation:
            print(f"seed {seed}: {outcome.violation}"[:240], flush=True)
        if failed and given.first:
            break
    if failed and not (given.story or given.verbose):
        print("The shortest of them:", min(failed, key=lambda each: len(each.story)), sep="\n")
    if failed:
        print("To see one again: python -m tests.source_model --story --seeds SEED, or --scripts")
    rules = Counter(outcome.violation.rule for outcome in failed)
    print(f"{len(failed)} histories fail: {dict(rules)}")
    print(f"seen: {dict(seen)}")
    return bool(failed)


if os.environ.get("PYTHONHASHSEED") != "0":
    # The order of a set decides, for example, which of two equally old lanes a store forgets.
    os.environ["PYTHONHASHSEED"] = "0"
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606  this program

sys.path.append(str(Path(__file__).parents[1] / "support"))
sys.exit(main())

"""Run the table of lies against the clients; the exit code is 1 if a case fails.

Usage: ``PYTHONPATH=tests/support python -m tests.lies --only 'pattern, first' --clients python``
"""

import argparse
import asyncio
import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from .run import PROGRAMS, Relays, run, started
from .table import Case, cases


async def run_all(chosen: Sequence[Case], relays: Relays, options: argparse.Namespace) -> int:
    async def of(language: str) -> int:
        failed = await run(chosen, relays, language, options.failover_s, options.at_once)
        for case, faults in failed.items():
            print(f"{language}: {case}\n    {faults}")
        print(f"{language}: {len(chosen) - len(failed)} of {len(chosen)} cases passed", flush=True)
        return len(failed)

    return sum(await asyncio.gather(*map(of, options.clients)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lies", description=__doc__)
    add = parser.add_argument
    add("--clients", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    add("--only", default="", help="a regular expression for 'CLIENT, LIST: NAME' of the cases")
    add("--failover-s", type=float, default=1.5, help="every wait is a multiple of it")
    add("--at-once", type=int, default=60, help="cases of each client")
    options = parser.parse_args()
    if not (chosen := [each for each in cases() if re.search(options.only, str(each))]):
        parser.error("no case matches --only")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # so that its processes are ended
    folder = Path(tempfile.mkdtemp(prefix="luxrelay-lies-"))
    os.environ.update({f"XDG_{x}_HOME": str(folder / "xdg") for x in ("STATE", "DATA", "CONFIG")})
    with started(folder / "cluster") as relays:
        failures = asyncio.run(run_all(chosen, relays, options))
    if failures:
        print(f"the logs are in {relays.folder}")
    else:
        shutil.rmtree(folder)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())

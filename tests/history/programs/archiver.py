"""Runs ``luxrelay archive ingest --every 1`` until it is asked to stop."""

import logging
import os
import signal
import sys
import threading
import time
from itertools import count

from luxrelay.archive import service
from luxrelay.cli.main import main

from .common import SETTINGS, asked_to_stop, tell


def stop_on_request():
    while not asked_to_stop():
        time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGTERM)


def derive_seldom(every):
    """Update the derived tables in one run of ``every``; each still drains and hands off."""
    finish, runs = service._finish, count()
    service._finish = lambda *given: finish(*given, derived=next(runs) % every == 0)


if __name__ == "__main__":
    # The command itself sets up no logging, and so prints nothing of py4j's. Py4j logs a traceback
    # when a stop ends a batch that waits for its turn, which would count as a crash here.
    logging.getLogger("py4j").propagate = False
    tell("opened")
    derive_seldom(SETTINGS.get("derived_one_in", 1))
    threading.Thread(target=stop_on_request, daemon=True).start()
    intervals = ["--every", "1", "--derive-every", str(SETTINGS.get("derive_s", 20))]
    sys.exit(main(["archive", "ingest", *SETTINGS["words"], *intervals]))

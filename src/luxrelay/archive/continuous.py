"""`follow`: repeats ingest runs until it is stopped.

A run is a call of `ingest`, or a standing query that returns when it is to stop (`service`). One
that fails is followed by the next. Whatever is cut off is written by the next start, once.

Source: decisions J8, P42: the relay window is the longest a run may be late.
"""

import threading
import time
from collections.abc import Callable
from typing import Final

from luxrelay.archive.pipeline import IngestReport
from luxrelay.errors import ArchiveError, LuxRelayError, SyncRemoteError, SyncUnreachableError

FAILURES_MAX: Final = 10
"""Runs in a row that may fail for a reason that can pass; then it ends."""
_PASSING: Final = frozenset({"archive.failed", "archive.busy"})
"""An object store that is away, a machine too busy for Spark, a `compact` that holds the lock."""


def follow(
    run: Callable[[], IngestReport],
    *,
    every_s: float,
    stop: threading.Event,
    told: Callable[[IngestReport | LuxRelayError], None],
    outage_s: float = 0,
    clock: Callable[[], float] = time.monotonic,
    worked: Callable[[], bool] = lambda: False,
) -> None:
    """Call ``run`` repeatedly, with pauses of ``every_s`` seconds, until ``stop`` is set.

    Args:
        run: One run of `ingest`.
        every_s: Pause between two runs, seconds; well below the window of the relays.
        stop: Set it to stop after the current run.
        told: Called after each run with its report or its error.
        outage_s: Relays may be unreachable for this long, however many runs fail meanwhile.
        clock: Steady seconds.
        worked: Whether the run that failed had worked until then, which starts the count again.

    Raises:
        SyncUnreachableError: no relay answered for ``FAILURES_MAX`` runs and ``outage_s``.
        SyncRemoteError: for that many runs, the only relay that answered sent unusable data.
        ArchiveError: that many runs failed or found the archive busy; other errors are raised at
            once.

    """
    failures, since = 0, 0.0
    while not stop.is_set():
        try:
            told(run())
            failures = 0
        except (SyncUnreachableError, SyncRemoteError, ArchiveError) as error:
            if isinstance(error, ArchiveError) and error.code not in _PASSING:
                raise
            if not failures or worked():
                failures, since = 0, clock()
            failures += 1
            told(error)
            waiting = isinstance(error, SyncUnreachableError) and clock() - since < outage_s
            if failures >= FAILURES_MAX and not waiting:
                raise
        stop.wait(every_s)

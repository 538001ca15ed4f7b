"""Cuts a run to the part that lies in a period, with the help of its stored messages. Pure.

A run has only one digest, so a verifier needs all of its messages. A cut run needs none outside the
period: those may have been deleted, or may be of a time that a partner must learn nothing of.

The timestamps of a run never decrease. So its part in a period is known if the store has each
message between the last that is known to be earlier and the first that is known to be later.
"""

from collections.abc import Mapping
from functools import reduce
from typing import NamedTuple

from luxrelay.bus.seals.seal import EMPTY_DIGEST, SealedRun, SealPeriod, chained


class RunMessage(NamedTuple):
    """A message of a run that the store still has."""

    timestamp: int
    content_id: bytes


def cut(
    run: SealedRun, stored: Mapping[int, RunMessage], deleted_ms: int, period: SealPeriod
) -> list[SealedRun] | None:
    """Return the run's part in a period, or no run if it has none; None if that is not known.

    Args:
        run: It reaches into the period.
        stored: By sequence; the others of its messages have been deleted.
        deleted_ms: No deleted message is dated after this.
        period: Within the run's day.

    """
    times = {run.first: run.oldest_ms, run.last: run.newest_ms}
    times |= {seq: each.timestamp for seq, each in stored.items()}
    earlier = [seq for seq, time_ms in times.items() if time_ms < period.since_ms]
    later = [seq for seq, time_ms in times.items() if time_ms >= period.until_ms]
    first = max(earlier, default=run.first - 1) + 1
    end = min(later, default=run.last + 1)
    if deleted_ms < period.since_ms:
        while first < end and first not in times:
            first += 1
    if any(seq not in stored for seq in range(first, end)):
        return None
    inside = [stored[seq] for seq in range(first, end)]
    if not inside:
        return []
    part = run._replace(
        first=first,
        last=end - 1,
        oldest_ms=inside[0].timestamp,
        newest_ms=inside[-1].timestamp,
        digest=reduce(chained, (each.content_id for each in inside), EMPTY_DIGEST),
    )
    return [part]

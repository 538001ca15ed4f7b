"""When ``group work --url`` posts again after a failure that says nothing about the job; no I/O.

The whole worker pauses, since the receiver is probably down. But the cause may be one job, such as
a payload that a firewall refuses. So other jobs go first after a pause, and a job that fails again
although others have passed waits longer than they do. Times are those of a monotonic clock.
"""

import threading
from collections import OrderedDict
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

_PAUSES_S: Final = 1, 2, 4, 8, 15, 30
"""The pauses in a row without ``Retry-After``; the last one repeats."""
_RETRY_AFTER_S_MAX: Final = 24 * 3600
_HEAD_START_S: Final = 1.0
"""How long after a pause only the jobs that have not failed are posted."""
_FAILED_MAX: Final = 1024


class _Failure(NamedTuple):
    """The last failure of one job."""

    judged: int
    """How many jobs the receiver had judged by then."""
    lone_failures: int = 0
    """How often it has failed since it was seen to fail while others pass."""
    until: float = 0.0


class Pause:
    """The time until which no thread of a worker posts, and the jobs that wait longer."""

    def __init__(self) -> None:
        self.until = 0.0
        self._in_a_row = 0
        self._judged = 0
        self._failed = OrderedDict[str, _Failure]()
        self._lock = threading.Lock()

    def until_for(self, job: str) -> float:
        """Return the time from which a job may be posted."""
        with self._lock:
            if (failure := self._failed.get(job)) is None:
                return self.until
            return max(self.until + _HEAD_START_S, failure.until)

    def begin(self, job: str, now: float, asked_s: float | None) -> float | None:
        """Note a failure; return the seconds of the pause, or None if one had begun already."""
        with self._lock:
            last = self._failed.pop(job, _Failure(self._judged))
            is_lone = last.lone_failures > 0 or last.judged < self._judged
            seconds = self._lengthen(now, (asked_s or 0) if is_lone else asked_s)
            count = last.lone_failures + is_lone
            until = self.until + _pause_s(count) if is_lone else 0.0
            self._failed[job] = _Failure(self._judged, count, until)
            if len(self._failed) > _FAILED_MAX:
                self._failed.popitem(last=False)
            return seconds

    def _lengthen(self, now: float, asked_s: float | None) -> float | None:
        if now < self.until:  # the request was under way when another failed
            self.until = max(self.until, now + (asked_s or 0))
            return None
        seconds = _pause_s(self._in_a_row) if asked_s is None else max(asked_s, _PAUSES_S[0])
        self._in_a_row += 1
        self.until = now + seconds
        return seconds

    def end(self, job: str, now: float) -> bool:
        """Note that the receiver has judged a job; return whether that ends a row of pauses."""
        with self._lock:
            self._failed.pop(job, None)
            if now < self.until:  # it was under way, so the receiver may have gone down since
                return False
            self._judged += 1
            has_paused = self._in_a_row > 0
            self._in_a_row = 0
            return has_paused


def _pause_s(earlier: int) -> float:
    return _PAUSES_S[min(earlier, len(_PAUSES_S) - 1)]


def retry_after_s(header: str, now_s: float) -> float | None:
    """Return the seconds that ``Retry-After`` asks for; None unless it is a number or a date."""
    header = header.strip()
    if header.isascii() and header.isdigit():
        return min(float(header), _RETRY_AFTER_S_MAX)
    try:
        date = parsedate_to_datetime(header)
    except ValueError, OverflowError:
        return None
    return min(date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s, _RETRY_AFTER_S_MAX)

"""group work --url: post each job, and pause while the receiver is down.

A paused worker keeps its jobs and posts them again itself. So an outage uses up no attempt and
parks no record key, and the relay's health reports the jobs as overdue.
"""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from types import FrameType
from typing import Final

from luxrelay.base.parsing.text import clean
from luxrelay.bus.model.groups import ERROR_CHARS_MAX
from luxrelay.bus.model.history import cursor_after
from luxrelay.cli.group.receiver import Answer, Receiver
from luxrelay.cli.group.webhook import Webhook
from luxrelay.client.client import Client
from luxrelay.client.config import RETRY_DELAYS_S
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.groups.job import Job
from luxrelay.client.subscriber import TopicMessage
from luxrelay.client.values import Event, Reconnected
from luxrelay.client.workers import JobRules, MayBeStopError
from luxrelay.errors import LuxRelayError

_REJECTING: Final = frozenset({400, 413, 422})
"""The statuses which say that this payload will never be accepted."""
_FAILING: Final = 500
_PAUSES_S: Final = 1, 2, 4, 8, 15, 30
"""The pauses in a row without ``Retry-After``; the last one repeats."""
_RETRY_AFTER_S_MAX: Final = 24 * 3600
_LOOK_S: Final = 0.1
"""How often a paused job looks for a stop; a signal handler can safely only set a flag."""
_STOP_S: Final = 10.0
"""How long the worker may take to learn of a signal that this module has seen."""


class Pause:
    """The time until which no thread of a worker posts; times are those of a monotonic clock."""

    def __init__(self) -> None:
        self.until = 0.0
        self._in_a_row = 0
        self._lock = threading.Lock()

    def begin(self, now: float, asked_s: float | None) -> float | None:
        """Note a failure; return the seconds of the pause, or None if one had begun already."""
        with self._lock:
            if now < self.until:  # the request was under way when another failed
                self.until = max(self.until, now + (asked_s or 0))
                return None
            usual_s = _PAUSES_S[min(self._in_a_row, len(_PAUSES_S) - 1)]
            seconds = usual_s if asked_s is None else max(asked_s, _PAUSES_S[0])
            self._in_a_row += 1
            self.until = now + seconds
            return seconds

    def end(self, now: float) -> bool:
        """Note that the receiver has judged a job; return whether that ends a row of pauses."""
        with self._lock:
            if now < self.until or not self._in_a_row:
                return False
            self._in_a_row = 0
            return True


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


class Stop:
    """Is set by SIGTERM or Ctrl-C. A pause needs that, since a worker waits for its handlers."""

    def __init__(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        """Return whether a signal has come."""
        return self._is_set

    @contextmanager
    def at_signals(self) -> Iterator[None]:
        """Note the first signal of each kind; a second one acts as it did before."""
        before = {int(each): signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT)}

        def note(number: int, frame: FrameType | None) -> None:
            self._is_set = True
            signal.signal(number, earlier := before[number])
            if callable(earlier):
                earlier(number, frame)

        for number, handler in before.items():
            if handler != signal.SIG_IGN:
                signal.signal(number, note)
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


class Poster:
    """The handler that posts a job, and settles it by the status of the answer."""

    def __init__(self, client: Client, receiver: Receiver, webhook: Webhook, stop: Stop) -> None:
        self._client = client
        self._receiver = receiver
        self._webhook = webhook
        self._stop = stop
        self._rules = JobRules.checked(RETRY_DELAYS_S, None)
        self._pause = Pause()
        self._reconnections = 0

    def __call__(self, job: TopicMessage) -> None:
        """Post a job until the receiver has judged it."""
        assert isinstance(job, Job)
        reconnections = self._reconnections
        while True:
            if self._wait_out_pause() and not self._is_still_due(job, reconnections):
                job._release()  # noqa: SLF001  the relay delivers it again if it is due
                return
            headers = self._webhook.headers(job, int(time.time()))
            try:
                answer = self._receiver.post(self._webhook.body(job), headers)
            except (OSError, HTTPException) as error:
                self._begin_pause(f"does not answer ({clean(error)})", None)
                continue
            if answer.status // 100 == 2 or answer.status in {*_REJECTING, _FAILING}:
                self._settle(job, answer)
                return
            asked_s = retry_after_s(answer.retry_after, time.time())
            self._begin_pause(f"answered with status {answer.status}", asked_s)

    def note(self, event: Event) -> None:
        """Take an event of the worker."""
        self._reconnections += isinstance(event, Reconnected)

    def _wait_out_pause(self) -> bool:
        """Return whether there was a pause."""
        has_waited = False
        while (left_s := self._pause.until - time.monotonic()) > 0:
            if self._stop.is_set():
                raise MayBeStopError(f"{self._receiver.name} has not taken it", _STOP_S)
            time.sleep(min(left_s, _LOOK_S))
            has_waited = True
        return has_waited

    def _is_still_due(self, job: Job, reconnections: int) -> bool:
        """Return False if the job may have been erased, or given to another worker, in a pause.

        A relay tells a worker of neither an erasure nor what happened while it was disconnected.
        """
        try:
            if not self._client.status().connected:
                return False
            page = self._client.history(job.topic, 1, cursor_after(job.cursor))
        except LuxRelayError:
            return False
        is_stored = [each.cursor for each in page] == [job.cursor]
        return is_stored and reconnections == self._reconnections and job._is_held()  # noqa: SLF001

    def _begin_pause(self, cause: str, asked_s: float | None) -> None:
        if seconds := self._pause.begin(time.monotonic(), asked_s):
            LOG.warning("paused for %.0f s: %s %s", seconds, self._receiver.name, cause)

    def _settle(self, job: TopicMessage, answer: Answer) -> None:
        name = self._receiver.name
        if self._pause.end(time.monotonic()):
            LOG.warning("resumed: %s answers again", name)
        error = f"{name} answered with status {answer.status}"
        if answer.status == _FAILING:
            self._rules.fail_and_log(job, error)
        elif answer.status in _REJECTING:
            # The body may quote the payload, so it is not stored in the dead letter.
            said = clean(answer.body.decode(errors="replace"), ERROR_CHARS_MAX)
            job_id = job.header.content_id.hex()
            LOG.error("job %s of %s is rejected: %s: %s", job_id, job.topic, error, said)
            job.reject(error)

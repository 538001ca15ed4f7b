"""group work --url: post each job, and pause while the receiver is down.

A paused worker gives its jobs back without an attempt, and posts only what the relay has just
delivered. So an outage parks no record key, and a job that was meanwhile skipped by a reset, erased
or finished by another worker is not posted.
"""

import time
from http.client import HTTPException
from typing import Final

from luxrelay.base.parsing.text import clean
from luxrelay.bus.model.groups import ERROR_CHARS_MAX
from luxrelay.cli.group.pauses import Pause, retry_after_s
from luxrelay.cli.group.receiver import Answer, Receiver
from luxrelay.cli.group.webhook import Webhook
from luxrelay.client.config import RETRY_DELAYS_S
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.groups.job import Job
from luxrelay.client.subscriber import TopicMessage
from luxrelay.client.workers import JobRules

_REJECTING: Final = frozenset({400, 413, 422})
"""The statuses which say that this payload will never be accepted."""
_FAILING: Final = 500
_KEEP_S: Final = 2.0
"""How long a paused thread keeps a job, so that it does not go through the whole backlog. A stop of
the worker waits as long."""
_PUT_OFF_S_MAX: Final = 5.0
"""The relay holds a job back no longer, because a worker with another URL may take it."""


class Poster:
    """The handler that posts a job, and settles it by the status of the answer."""

    def __init__(self, receiver: Receiver, webhook: Webhook) -> None:
        self._receiver = receiver
        self._webhook = webhook
        self._rules = JobRules.checked(RETRY_DELAYS_S, None)
        self._pause = Pause()

    def __call__(self, job: TopicMessage) -> None:
        """Post a job, or give it back if it has to wait."""
        assert isinstance(job, Job)
        now = time.monotonic()
        if now < self._pause.until_for(job.cursor):
            time.sleep(min(max(0.0, self._pause.until - now), _KEEP_S))
            self._put_off(job)
            return
        headers = self._webhook.headers(job, int(time.time()))
        try:
            answer = self._receiver.post(self._webhook.body(job), headers)
        except (OSError, HTTPException) as error:
            self._begin_pause(job, f"does not answer ({clean(error)})", None)
            return
        if answer.status // 100 == 2 or answer.status in {*_REJECTING, _FAILING}:
            self._settle(job, answer)
        else:
            asked_s = retry_after_s(answer.retry_after, time.time())
            self._begin_pause(job, f"answered with status {answer.status}", asked_s)

    def _put_off(self, job: Job) -> None:
        left_s = max(0.0, self._pause.until_for(job.cursor) - time.monotonic())
        job._release(min(left_s, _PUT_OFF_S_MAX))  # noqa: SLF001  no application needs it

    def _begin_pause(self, job: Job, cause: str, asked_s: float | None) -> None:
        if seconds := self._pause.begin(job.cursor, time.monotonic(), asked_s):
            LOG.warning("paused for %.0f s: %s %s", seconds, self._receiver.name, cause)
        self._put_off(job)

    def _settle(self, job: TopicMessage, answer: Answer) -> None:
        name = self._receiver.name
        if self._pause.end(job.cursor, time.monotonic()):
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

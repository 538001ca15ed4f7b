"""A cache in front of one method of a provider, which calls it in threads of its own.

`Lookups.get` never calls the provider: it returns what is known and schedules what is not. Python
cannot end a thread, so a call that times out is left running as a daemon. It gives up its place,
its late answer still counts, and `_THREADS_PER_CALL` limits how many there can be.

Keys cost nothing, so anybody can cause questions. These cannot evict a positive answer or get ahead
of its refresh, and so do not affect senders that are publishing already.
"""

import math
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from luxrelay.base.foreign import describe_at
from luxrelay.base.parsing.text import clean
from luxrelay.node.core.provider.config import ProviderConfig

ANSWERS_MAX: Final = 16_384
"""Positive answers that are cached; as many negative ones, and as many failures."""
QUEUED_MAX: Final = 1024
"""New questions that wait for a thread, and as many refreshes; more are dropped."""
NEGATIVE_S: Final = 2.0
"""How long a no is valid: short, because the sender may be paying at this moment."""
RETRY_S: Final = 1.0
"""Pause before a failed question is asked again; publishers fail over from 1 s upwards."""
_THREADS_PER_CALL: Final = 4
_FAILING_S: Final = 60.0
"""How long a failure is reported if no call succeeds after it."""


class ProviderAnswer(NamedTuple):
    """A provider's cached answer."""

    until_ms: int
    """The latest timestamp that it admits; negative for none."""
    deposit: int = 0
    """The deposit, if the answer concerns a payment channel."""


class Question(NamedTuple):
    """The lookup that one message needs."""

    key: Hashable
    ask: Callable[[], ProviderAnswer]
    """Calls the provider."""
    admits: Callable[[ProviderAnswer], bool]
    age_s: float = 0.0
    """The message's age: an answer that was valid when it was published still admits it."""
    history: bool = False
    """Catch-up asks, whose rounds are so far apart that it would never meet a recent no."""


class Lookups:
    """The answers of one method; any thread may call it.

    Args:
        config: Timeout, lifetime of answers, and concurrency.
        clock: Monotonic seconds.
        ended: Called, in the call's thread, when a call has ended.
    """

    def __init__(
        self, config: ProviderConfig, clock: Callable[[], float], ended: Callable[[], None]
    ) -> None:
        self._config = config
        self._clock = clock
        self._ended = ended
        self._changed = threading.Condition()
        self._positive: OrderedDict[Hashable, tuple[ProviderAnswer, float]] = OrderedDict()
        self._negative: OrderedDict[Hashable, tuple[ProviderAnswer, float]] = OrderedDict()
        self._failed: OrderedDict[Hashable, float] = OrderedDict()
        self._refreshes: OrderedDict[Hashable, Question] = OrderedDict()
        self._queued: OrderedDict[Hashable, Question] = OrderedDict()
        self._running: dict[Hashable, float] = {}
        """When each call began that has not timed out."""
        self._threads = 0
        self._failure = "", -math.inf
        self._outcomes = Counter(dict.fromkeys(("yes", "no", "error", "timeout", "dropped"), 0))

    def get(self, question: Question, wait_s: float = 0.0) -> ProviderAnswer | None:
        """Return a valid answer; None if there is none within ``wait_s``."""
        with self._changed:
            answer = self._look_up(question)
            if answer is None and wait_s > 0:
                self._changed.wait_for(lambda: not self._is_open(question.key), wait_s)
                answer = self._look_up(question)
            return answer

    def failure(self) -> str:
        """Return why the latest call failed; empty if it did not, or long ago."""
        with self._changed:
            self._dispatch()
            if self._threads - len(self._running) >= _THREADS_PER_CALL * self._config.calls_max:
                return f"{self._threads} calls have not returned, and no more are made"
            text, at = self._failure
            return text if self._clock() - at < _FAILING_S else ""

    def outcomes(self) -> dict[str, int]:
        """Return the number of questions by outcome."""
        with self._changed:
            return dict(self._outcomes)

    def _is_open(self, key: Hashable) -> bool:
        return key in self._running or key in self._queued or key in self._refreshes

    def _cached(self, key: Hashable) -> tuple[ProviderAnswer | None, float]:
        return self._positive.get(key) or self._negative.get(key) or (None, -math.inf)

    def _look_up(self, question: Question) -> ProviderAnswer | None:
        key, now, cache_s = question.key, self._clock(), self._config.cache_s
        answer, at = self._cached(key)
        admits = answer is not None and question.admits(answer)
        if now - at < (cache_s / 2 if admits else NEGATIVE_S):
            return answer
        if not self._is_open(key) and now - self._failed.get(key, -math.inf) >= RETRY_S:
            queue = self._refreshes if admits else self._queued
            if len(queue) < QUEUED_MAX:
                queue[key] = question
            else:
                self._outcomes["dropped"] += 1
        self._dispatch()
        if admits:
            return answer if now - at - question.age_s < cache_s else None
        return answer if question.history and now - at < cache_s else None

    def _dispatch(self) -> None:
        """Fail the calls that are overdue, and start queued ones up to the limit."""
        config, now = self._config, self._clock()
        for key, began in list(self._running.items()):
            if now - began >= config.timeout_s:
                del self._running[key]
                self._fail(key, "timeout", f"no answer within {config.timeout_s:g} s")
        while (
            (queue := self._refreshes or self._queued)
            and len(self._running) < config.calls_max
            and self._threads < _THREADS_PER_CALL * config.calls_max
        ):
            key, question = queue.popitem(last=False)
            try:
                threading.Thread(
                    target=self._call, args=(question, now), name="provider", daemon=True
                ).start()
            except RuntimeError as error:
                self._fail(key, "error", str(error))
                return
            self._running[key] = now
            self._threads += 1

    def _call(self, question: Question, began: float) -> None:
        key, answer, fault = question.key, None, ""
        try:
            answer = question.ask()
        except BaseException as error:  # noqa: BLE001 - foreign code, which may even call sys.exit
            fault = clean(describe_at(error))
        with self._changed:
            self._threads -= 1
            if self._running.get(key) == began:
                del self._running[key]
                if answer is None:
                    self._fail(key, "error", fault)
                else:
                    self._outcomes["yes" if answer.until_ms >= 0 else "no"] += 1
                    self._failure = "", -math.inf
                    self._keep(key, answer)
            elif answer is not None and self._cached(key)[1] <= began:  # nothing newer is known
                self._keep(key, answer)
            self._dispatch()
            self._changed.notify_all()
        self._ended()

    def _keep(self, key: Hashable, answer: ProviderAnswer) -> None:
        self._positive.pop(key, None)
        self._negative.pop(key, None)
        cache = self._positive if answer.until_ms >= 0 else self._negative
        cache[key] = answer, self._clock()
        if len(cache) > ANSWERS_MAX:
            cache.popitem(last=False)

    def _fail(self, key: Hashable, outcome: str, text: str) -> None:
        self._outcomes[outcome] += 1
        self._failure = text, self._clock()
        self._failed[key] = self._clock()
        self._failed.move_to_end(key)
        if len(self._failed) > ANSWERS_MAX:
            self._failed.popitem(last=False)

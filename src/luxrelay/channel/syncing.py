"""Timer of sync messages, and acknowledgements that others wait for.

A sender learns that its message arrived from the causal history of another participant's message.
So a delivered message is *to be acknowledged* until a message refers to it: ours or another
participant's, because one witness is enough. If we send none within a random part of
``acknowledge_after_ms``, a sync message does it.

A sync message is also sent after a long silence, so that a participant that missed the last
messages finds out. Its interval doubles each time up to a limit, restarts with new content, and is
postponed by another participant's sync message that has all that ours would.

Source: SDS (sync messages).
"""

import math
from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from luxrelay.channel.history import LocalLog
from luxrelay.channel.params import SdsConfig
from luxrelay.channel.wire import MessageKind, SdsMessage

if TYPE_CHECKING:
    from random import Random


class SyncPlan:
    """The timers of sync messages of one participant in one channel.

    Args:
        config: Times and bounds.
        log: What is named; read only.
        rng: Chance for back-off.
        now: Monotonic seconds.

    """

    def __init__(self, config: SdsConfig, log: LocalLog, rng: Random, now: float) -> None:
        self._config = config
        self._log = log
        self._rng = rng
        self._to_acknowledge: OrderedDict[str, None] = OrderedDict()
        self._acknowledge_at: float | None = None
        self._answer_at = math.inf
        self._idle_s = config.sync_interval_ms / 1000
        self._idle_at = now + self._pause()

    def acknowledge(self, name: str, now: float) -> None:
        """Schedule the acknowledgement of another participant's delivered message."""
        self._to_acknowledge[name] = None
        if len(self._to_acknowledge) > self._config.log_max:
            del self._to_acknowledge[next(iter(self._to_acknowledge))]
        if self._acknowledge_at is None:
            self._acknowledge_at = now + self._soon()

    @property
    def to_acknowledge(self) -> Collection[str]:
        """Ids that wait to be named."""
        return self._to_acknowledge

    def answer(self, now: float) -> None:
        """Schedule a sync message soon, even if it acknowledges nothing."""
        self._answer_at = min(self._answer_at, now + self._config.acknowledge_after_ms / 1000)

    def report_progress(self, now: float) -> None:
        """Schedule a sync message within the timeout, so that senders keep waiting for us."""
        self._answer_at = min(self._answer_at, now + self._config.acknowledgement_timeout_ms / 1000)

    def begin(self, now: float) -> None:
        """After a restart, schedule the newest messages of the log for acknowledgement."""
        for name in self._log.newest(self._config.causal_history_max):
            self.acknowledge(name, now)

    def named(self, names: Iterable[str]) -> None:
        """Record that a message that we have sent acknowledges these ids."""
        for name in names:
            self._to_acknowledge.pop(name, None)
        if not self._to_acknowledge:
            self._acknowledge_at = None

    def heard(self, message: SdsMessage, now: float) -> None:
        """Drop the pending acknowledgements that another participant's message has given."""
        named = {entry.message_id for entry in message.causal_history}
        for name in named & self._to_acknowledge.keys():
            entry = self._log.get(name)
            if entry is None or entry.sender_id != message.sender_id:
                del self._to_acknowledge[name]
        if message.kind is MessageKind.CONTENT:
            self._idle_s = self._config.sync_interval_ms / 1000
            self._idle_at = min(self._idle_at, now + self._pause())
        elif named.issuperset(self._log.tips):
            self._idle_at = now + self._pause()

    def due(self, now: float) -> bool:
        """Return whether a sync message is to go out; the timers begin again."""
        acknowledge = self._acknowledge_at is not None and self._acknowledge_at <= now
        if acknowledge:
            self._acknowledge_at = None
        idle = self._idle_at <= now
        if idle:
            self._idle_s = min(2 * self._idle_s, self._config.sync_interval_max_ms / 1000)
            self._idle_at = now + self._pause()
        if self._answer_at <= now:
            return True
        return (acknowledge and bool(self._to_acknowledge)) or (idle and len(self._log) > 0)

    def sent(self, names: Iterable[str], now: float) -> None:
        """Note that a sync message names these; what did not fit follows shortly."""
        self._answer_at = math.inf
        forgotten = [name for name in self._to_acknowledge if name not in self._log]
        self.named([*names, *forgotten])
        if self._to_acknowledge:
            self._acknowledge_at = now + self._soon() / 4

    def wake_at(self) -> float:
        """Return when `due` may be true."""
        at = min(self._idle_at, self._answer_at)
        return at if self._acknowledge_at is None else min(at, self._acknowledge_at)

    def names(self, *, content: bool) -> list[str]:
        """Return the ids for our next causal history, at most ``causal_history_max``.

        The newest of the log, the tips or a random part of them, and what is to be acknowledged;
        with content also what is pending, because it leaves first.
        """
        config = self._config
        newest = self._log.newest(config.causal_history_size)
        if content and self._log.pending:
            newest = [*newest, *self._log.pending][-config.causal_history_size :]
        names = dict.fromkeys(newest)
        room = config.causal_history_max - len(names)
        if room <= 0:
            return list(names)
        tips = [tip for tip in self._log.tips if tip not in names]
        if len(tips) > (room + 1) // 2:
            tips = self._rng.sample(tips, (room + 1) // 2)
        names.update(dict.fromkeys(tips))
        for name in self._to_acknowledge:
            if len(names) >= config.causal_history_max:
                break
            if name in self._log:
                names[name] = None
        return list(names)

    def _soon(self) -> float:
        """Return seconds until an acknowledgement: half to all of its longest time."""
        return self._config.acknowledge_after_ms / 1000 * (0.5 + self._rng.random() / 2)

    def _pause(self) -> float:
        """Return seconds until an idle sync message: once to twice the interval."""
        return self._idle_s * (1 + self._rng.random())

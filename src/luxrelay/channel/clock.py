"""The Lamport clock of a participant, and the salt of its message ids. Pure.

Both only rise, also over restarts and when the wall clock goes back.

*Decides* how much of a received clock is believed. One participant moves ours by
``clock_ahead_max_ms`` beyond the wall clock at most. When more than half of the others are further
ahead, it is our wall clock that is slow, and their time takes its place. One other participant
alone is no majority, until following it is the only way to be heard: it has sent half a log, or a
message of ours was too old for it.

*Bounds*: ``clock_witnesses_max`` participants, ``clock_behind_max_ms``.

Source: SDS (Lamport clock); decision C6.
"""

from statistics import median_low
from typing import Final

from luxrelay.channel.params import SdsConfig
from luxrelay.channel.state import Row, StateJournal, StateTable
from luxrelay.channel.wire import LAMPORT_MAX

_KEY: Final = b"clock"
_UNSET_MS: Final = 1_577_836_800_000
"""2020-01-01: an earlier wall clock was never set, so it cannot bound the clocks of others."""
_CENTURY_MS: Final = 100 * 365 * 86_400_000


class LamportClock:
    """Milliseconds, or more when more happened.

    In all methods ``now`` is monotonic seconds and ``now_ms`` Unix milliseconds.

    Args:
        config: The ``clock_…`` fields and ``log_max``.
        journal: Where changes are written down.

    """

    def __init__(self, config: SdsConfig, journal: StateJournal) -> None:
        self._config = config
        self._journal = journal
        self._salt = 0
        self._origins: dict[str, int] = {}
        """Each participant's clock minus our monotonic milliseconds; least recently heard first."""
        self._until_one_counts = config.log_max // 2
        self._believed = 0
        self.last_heard = 0
        """The clock of the last message of another participant, as it was sent."""
        self.value = 0
        """The clock; the first message sets it, once the transport has corrected the wall clock."""

    def tick(self, now_ms: int) -> int:
        """Advance the clock for a message that we send, and return it."""
        self.value = min(max(now_ms, self.value + 1, self._believed), LAMPORT_MAX)
        self._save()
        return self.value

    def hear(self, sender_id: str, clock: int, now: float, now_ms: int) -> None:
        """Note the clock of another participant's message, whether or not it is delivered."""
        self.last_heard = clock
        behind_ms = self._config.clock_behind_max_ms
        if clock > now_ms + (_CENTURY_MS if behind_ms and now_ms < _UNSET_MS else behind_ms):
            return
        origins, origin = self._origins, clock - int(now * 1000)
        origins[sender_id] = max(origin, origins.pop(sender_id, origin))
        if len(origins) > self._config.clock_witnesses_max:
            del origins[next(iter(origins))]
        self._until_one_counts -= 1
        self._believed = max(self._believed, self._within_reason(clock, now, now_ms))

    def adopt(self, clock: int, now: float, now_ms: int) -> int:
        """Move to the clock of a delivered message; return what of it is believed."""
        clock = self._within_reason(clock, now, now_ms)
        if self.value < clock:
            self.value = clock
            self._save()
        return clock

    def catch_up(self, now: float, now_ms: int) -> None:
        """Adopt even a single participant's clock, after our message was too old for it."""
        self._until_one_counts = 0
        self.adopt(self.last_heard, now, now_ms)

    def salt(self, now_ms: int) -> int:
        """Return a salt that we have never used: Unix nanoseconds, or a little more."""
        self._salt = max(now_ms * 1_000_000, self._salt + 1)
        return self._salt

    def restore(self, row: Row) -> None:
        """Restore the clock from its saved row; other rows are ignored."""
        if row.table is StateTable.META and row.key == _KEY and row.value is not None:
            self.value = max(self.value, int.from_bytes(row.value[:8], "big"))
            self._salt = int.from_bytes(row.value[8:], "big")

    def _within_reason(self, clock: int, now: float, now_ms: int) -> int:
        ahead_ms = self._config.clock_ahead_max_ms
        limit = max(now_ms + ahead_ms, self.value)
        if clock > limit and len(self._origins) >= (2 if self._until_one_counts > 0 else 1):
            theirs = median_low(self._origins.values()) + int(now * 1000)
            # Others may be ahead only because one fast clock has moved them. With a margin on top
            # of that, all would move each other further with every message.
            margin_ms = ahead_ms if theirs > now_ms + 2 * ahead_ms else 0
            limit = max(limit, theirs + margin_ms)
        return min(clock, limit)

    def _save(self) -> None:
        value = self.value.to_bytes(8, "big") + self._salt.to_bytes(16, "big")
        self._journal.put(StateTable.META, _KEY, value)

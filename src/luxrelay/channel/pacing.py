"""Message rate by epoch: permits, and the time of the next one.

Theory of operation
===================

*Decides*: whether a message may be sent in the current epoch, and its index in that epoch.

*Does not know*: the messages or their queue, which the session keeps.

*State*: one counter, (epoch, used). Epochs are windows of the wall clock, ``floor(now /
epoch_size)``, the same for all participants. The epoch never goes back, not even with the wall
clock: a nonce used twice in one epoch reveals the sender's RLN secret.

*Inputs and what they may cause*: ``admit`` takes a permit and journals it before the message is
sent, so that a restart cannot reuse it. Nothing else changes the counter.

*Timers*: none; ``ends_ms`` says when the epoch is over.

*Bounds*: `RateLimitConfig.messages_per_epoch`, or less if a `QuotaProvider` says so.

*Deviations from the specification*: none; the caller chooses which transmissions count
(`Counting`).

*What else to change when you change this*: ``session.py``, ``docs/how-to/use-a-channel.md``.

Source: reliable-channel-api (rate limit manager); decision C3.
"""

from dataclasses import dataclass
from typing import Final

from luxrelay.channel.params import RateLimitConfig
from luxrelay.channel.providers import Quota
from luxrelay.channel.state import Row, StateJournal, StateTable

_KEY: Final = b"epoch"


@dataclass(frozen=True, slots=True)
class Slot:
    """A permit to send one message."""

    epoch: int
    """The epoch of the permit."""
    nonce: int
    """The message's index within the epoch, from 0."""


class Pacer:
    """The counter of one participant in one channel.

    Args:
        config: Limit and epochs.
        journal: Where changes are written down.

    """

    def __init__(self, config: RateLimitConfig, journal: StateJournal) -> None:
        self._config = config
        self._journal = journal
        self._epoch = -1
        self._used = 0

    @property
    def used(self) -> tuple[int, int]:
        """The epoch of the last message, and how many left in it."""
        return self._epoch, self._used

    def admit(self, now_ms: int) -> Slot | None:
        """Take one permit of the current epoch; None if its quota is used up."""
        quota = self._roll(now_ms)
        if self._used >= quota.limit:
            return None
        self._used += 1
        self._journal.put(
            StateTable.META, _KEY, self._epoch.to_bytes(8, "big") + self._used.to_bytes(8, "big")
        )
        return Slot(self._epoch, self._used - 1)

    def scarce(self, now_ms: int) -> bool:
        """Return whether more than `ephemeral_share` of the epoch is used up."""
        quota = self._roll(now_ms)
        return self._used >= quota.limit * self._config.ephemeral_share

    def ends_ms(self, now_ms: int) -> int:
        """Return when the epoch that counts is over, Unix milliseconds."""
        return self._roll(now_ms).ends_ms

    def restore(self, row: Row) -> None:
        """Restore the epoch and its count from the saved row; other rows are ignored."""
        if row.table is StateTable.META and row.key == _KEY and row.value is not None:
            self._epoch = int.from_bytes(row.value[:8], "big")
            self._used = int.from_bytes(row.value[8:], "big")

    def _roll(self, now_ms: int) -> Quota:
        """Return the quota that counts; a later epoch begins at zero, an earlier one never does."""
        size = self._config.epoch_size_ms
        epoch, limit = now_ms // size, self._config.messages_per_epoch
        ends_ms = (epoch + 1) * size
        if self._config.quota_provider is not None:
            given = self._config.quota_provider.quota(now_ms)
            epoch, limit, ends_ms = given.epoch, min(limit, given.limit), given.ends_ms
        if epoch > self._epoch:
            self._epoch, self._used = epoch, 0
        elif epoch < self._epoch:
            ends_ms += (self._epoch - epoch) * size
        return Quota(self._epoch, limit, ends_ms)

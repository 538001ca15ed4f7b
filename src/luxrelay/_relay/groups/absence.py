"""`Absence`: the time that this relay has missed at one peer, and what that peer has missed here.

Messages may have come and gone meanwhile. For a while after the two meet again, each asks the other
what it has deleted since, for its readers and its groups. That word counts only for the time that
was missed. It raises warnings, and deletes nothing.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from luxrelay._relay.groups.exchange import MARKS_MAX, Frame, GroupOffer
from luxrelay._relay.groups.runner import GroupRunner
from luxrelay._relay.limits.threads import in_thread
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import StoreError
from luxrelay.store import RelayStore
from luxrelay.store._horizons import DeletedMark, KnownLoss

# ruff: noqa: SLF001  the marks are no part of the store's public interface

SILENT_S: Final = 4.0
"""Configured peers speak every second; after this long without a byte or a look, they are apart."""
ASKING_S: Final = 30.0
"""A job that expires just before a catch-up fetches it is reported at the peer within this time."""
AGAIN_S: Final = 5.0
_MARGIN_MS: Final = 2000
"""For the difference of the clocks, and for messages that were on their way."""


class Absence:
    """On the loop; ``now`` is in monotonic seconds."""

    def __init__(self, store: RelayStore, clock_ms: Callable[[], int]) -> None:
        self._store, self._clock_ms = store, clock_ms
        self._together_ms, self._is_apart = store._horizons.last_arrival_ms, True
        self._looked_at = self._until = self._ask_at = -math.inf
        self._since_ms = 0
        self._owed_since_ms = 0
        """The peer has asked for the losses since this time."""

    def look(self, silent_s: float, now: float) -> bool:
        """Learn, every second, for how long the peer is silent; return whether `send` is due."""
        self._is_apart |= max(silent_s, now - self._looked_at) >= SILENT_S
        self._looked_at = now
        if silent_s < SILENT_S:
            if self._is_apart:
                self._since_ms = self._missed_ms(now) or max(1, self._together_ms - _MARGIN_MS)
                self._is_apart, self._until, self._ask_at = False, now + ASKING_S, now
            self._together_ms = self._clock_ms() - round(1000 * silent_s)
        return self._ask_at <= now < self._until

    def _missed_ms(self, now: float) -> int:
        """Return from when the peer's word counts, Unix milliseconds; 0 if it does not."""
        return self._since_ms if now < self._until else 0

    async def send(
        self, runners: Iterable[GroupRunner], call: Callable[[Frame], Awaitable[Frame]], now: float
    ) -> None:
        """Ask the peer if that is due, and send it the losses that it has asked for."""
        if self._ask_at <= now and (since_ms := self._missed_ms(now)):
            marks = (await call(Frame(missed_ms=since_ms))).marks
            self._ask_at = now + AGAIN_S
            with suppress(StoreError):
                await self._hear(marks, since_ms)
        since_ms, self._owed_since_ms = self._owed_since_ms, 0
        for runner in list(runners) if since_ms else ():
            if losses := runner.progress.losses_since(since_ms):
                await call(Frame([runner.offer()._replace(losses=losses)]))

    async def _hear(self, marks: Mapping[bytes, DeletedMark], since_ms: int) -> None:
        lacked = await in_thread(partial(self._lacked, marks)) if marks else set()
        now_ms = self._clock_ms()
        times = {k: min(x.arrived_ms, now_ms) for k, x in marks.items() if x.arrived_ms > since_ms}
        # Later than any progress that a reader has got, even within this millisecond.
        self._store._horizons.hear(times, lacked, KnownLoss(now_ms + 1, since_ms))

    def _lacked(self, marks: Mapping[bytes, DeletedMark]) -> set[bytes]:
        """Return the keys of the marks whose message never came, not even through a third relay."""
        return {
            key
            for key, (_, lane, last_seq) in marks.items()
            if len(lane) == NAMESPACE_BYTES
            and self._store.head(NamespaceId(lane)).latest_seq < last_seq
        }

    async def answer(self, missed_ms: int) -> dict[bytes, DeletedMark]:
        """Return the marks of what was deleted since a time; `send` is due for the losses."""
        self._owed_since_ms = missed_ms
        with suppress(StoreError):
            marks = await in_thread(
                partial(self._store._deleted_marks, missed_ms, self._clock_ms())
            )
            return dict(heapq.nlargest(MARKS_MAX, marks.items(), key=lambda each: each[1]))
        return {}

    def believed(self, offer: GroupOffer, now: float) -> GroupOffer:
        """Return a peer's group with only the losses of a time that this relay has missed."""
        since_ms = self._missed_ms(now) or math.inf
        return offer._replace(losses=[each for each in offer.losses if each.newest_ms > since_ms])

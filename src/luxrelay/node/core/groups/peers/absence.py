"""`Absence`: the time that this relay has missed at one peer, and what that peer has missed here.

Messages may have come and gone meanwhile. For a while after the two meet again, each asks the other
what it has deleted since, for its readers and its groups. That word counts only for the time that
was missed. It raises warnings, and deletes nothing. The store keeps since when the two are apart,
because a relay that is cut off and still takes messages could not tell after a restart.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.peers.exchange import MARKS_MAX, Frame, GroupOffer
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.store import RelayStore
from luxrelay.node.store.horizons import DeletedMark, KnownLoss

# ruff: noqa: SLF001  the marks are no part of the store's public interface

SILENT_S: Final = 4.0
"""Configured peers speak every second; after this long without a byte or a look, they are apart."""
ASKING_S: Final = 30.0
"""A job that expires just before a catch-up fetches it is reported at the peer within this time."""
AGAIN_S: Final = 5.0
_MARGIN_MS: Final = 2000
"""This margin allows for the difference of the clocks, and for messages that were on their way."""


class Absence:
    """Tracks the time that this relay has missed at one peer, and that peer has missed here.

    It runs on the loop; ``now`` is in monotonic seconds.
    """

    def __init__(self, store: RelayStore, peer: bytes, clock_ms: Callable[[], int]) -> None:
        self._store, self._clock_ms, self._key = store, clock_ms, b"apart/" + peer
        self._saved_ms = store._absence_ms(self._key)
        self._together_ms, self._is_apart = self._saved_ms or store._horizons.last_arrival_ms, True
        self._served_ms = self._saved_ms or store._horizons.opened_ms
        """From this time on the relay may have told readers that they are up to date, while it was
        apart."""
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

    async def save(self, now: float) -> None:
        """Save from when the peer has yet to be asked, if that has changed."""
        since_ms = self._missed_ms(now) or max(1, self._together_ms) * self._is_apart
        if since_ms != self._saved_ms:
            self._saved_ms = since_ms
            await in_thread(partial(self._store._save_absence, {self._key: since_ms}))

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

    async def _hear(self, marks: Sequence[DeletedMark], since_ms: int) -> None:
        marks = sorted(each for each in marks if each.arrived_ms > since_ms)
        lacked = await in_thread(partial(self._lacked, marks)) if marks else []
        now_ms = self._clock_ms()
        times, lost = ({x.key: min(x.arrived_ms, now_ms) for x in each} for each in (marks, lacked))
        # Later than any progress that a reader has got, even within this millisecond.
        if raised := self._store._horizons.hear(times, lost, KnownLoss(now_ms + 1, since_ms)):
            await in_thread(partial(self._store._save_absence, raised))

    def _lacked(self, marks: Sequence[DeletedMark]) -> list[DeletedMark]:
        """Return the marks whose message never came, not even through a third relay."""
        return [
            each
            for each in marks
            if len(each.namespace_id) == NAMESPACE_BYTES
            and each.arrived_ms > self._served_ms
            and self._store.head(NamespaceId(each.namespace_id)).latest_seq < each.last_seq
        ]

    async def answer(self, missed_ms: int) -> list[DeletedMark]:
        """Return the marks of what was deleted since a time; `send` is due for the losses."""
        self._owed_since_ms = missed_ms
        with suppress(StoreError):
            read = partial(self._store._deleted_marks, missed_ms, self._clock_ms())
            return (await in_thread(read))[:MARKS_MAX]
        return []

    def believed(self, offer: GroupOffer, now: float) -> GroupOffer:
        """Return a peer's group with only the losses of a time that this relay has missed."""
        since_ms = self._missed_ms(now) or math.inf
        return offer._replace(losses=[each for each in offer.losses if each.newest_ms > since_ms])

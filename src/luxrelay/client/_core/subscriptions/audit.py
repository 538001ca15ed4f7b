"""`StreamAudit`: fetches what a subscription's relay withholds, names that relay, and leaves it.

Theory of operation
-------------------
A witness's head is compared with what has *arrived*; the own relay's head settles nothing.
The difficulty is to tell a relay that withholds from a reader that is still working through a
backlog. A claim is *overdue* after one period if

- next to nothing has come on the connection, or
- the relay has said that it has sent all that it stored, or
- it admits that it lacks the message.

A relay that keeps the connection busy and does none of this may be behind a slow link, so it is
left without being named, and only after a wait that doubles each time. Nothing is overdue while the
application is the one that is slow.

Nothing follows from a claim until the witness has shown its message. The relay is not named for
what it has declared, nor in favour of a witness that is impaired; the messages are fetched anyway.

Source: docs/reference/failover.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final, Protocol

from luxrelay._model.events import Withheld
from luxrelay._model.pacing import MIN_BYTES_PER_S
from luxrelay._model.topics import ReportedHead
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.ports import ReadRelay, Stream
from luxrelay.client._core.relay_choice import RelayChoice
from luxrelay.client._core.subscriptions.gap_repair import Recovered
from luxrelay.client._core.subscriptions.queued import FeedTarget
from luxrelay.client._core.subscriptions.watched_place import WatchedPlace
from luxrelay.client._core.witnesses.claims import HeadClaim
from luxrelay.client._core.witnesses.lag_check import LagCheck
from luxrelay.client._core.witnesses.turns import TURN_PERIODS
from luxrelay.client.session import Subscribe
from luxrelay.client.values import Message

_BACKLOG_PER_S: Final = 20
"""New messages of a stream that counts as reading a backlog: about the slowest link's rate."""
_BACKLOG_WEIGHT: Final = 0.1
"""How much a period of that counts towards leaving; the reader does get on."""


class _Fetch(Protocol):
    """Queues a lane's messages up to one that a witness has shown."""

    async def __call__(self, witness: ReadRelay, proof: Message) -> Recovered | None:
        """Return those that were new."""


class StreamAudit(LagCheck):
    """The check of a `StreamFeed`."""

    _place: WatchedPlace

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        relays: RelayChoice[ReadRelay],
        wanted: Subscribe,
        place: WatchedPlace,
        *,
        into: FeedTarget,
        fetch: _Fetch,
    ) -> None:
        super().__init__(core.runtime, relays, core.witnesses, wanted, place)
        self._into, self._fetch = into, fetch
        self._round_at = now = core.runtime.now()
        self._received = self._taken = 0
        """The counts of the connection's bytes and the stream's messages at the last round."""
        self._oldest: HeadClaim | None = None
        self._waited, self._patience = 0.0, TURN_PERIODS
        """The periods for which a busy stream has not met that claim, and how many it may take."""
        self._saved_horizon_ms = place.horizon_ms
        self._all_asked_at = now + len(relays.clients) * TURN_PERIODS * self._period_s

    def running(self) -> AbstractContextManager[None]:
        """Do nothing: the subscription runs it, so that a new stream does not cut off a fetch."""
        return nullcontext()

    def opened(self, relay: ReadRelay, stream: Stream) -> None:
        """Note a new stream."""
        super().opened(relay, stream)
        self._received = stream.received_bytes

    async def blame(self, found: Recovered, *, fetched: bool = True) -> bool:
        """Name the relay for messages that it has not delivered; return whether it was left."""
        relays, source, place = self._relays, self.source, self._place
        witness = relays.index(found.relay)
        declared = found.last <= place.waiting.get(found.lane, 0)
        if witness == relays.index(source) or (
            fetched and (declared or found.newest_ms <= place.expired_ms)
        ):
            return False
        if fetched and not await self._may_take(witness):
            return False
        places = relays.place(source), relays.places[witness]
        event = Withheld(*places, found.lane, found.first, found.last, found.topic)
        if found.is_new and self._stream is not None:  # it was not just between two connections
            self._into.put_now([event])
        await self._move(witness, "another relay has messages that it has not delivered")
        return True

    def _is_owed(self, end: ReportedHead) -> bool:
        place, position = self._place, self._into.position
        if self._was_proven(end) or self._into.senders.wants_lane(end.lane) is False:
            return False
        if end.lane in place.doubted:
            return True
        if not place.positions.get(end.lane):
            return end.timestamp > max(place.start_ms, self._read_ms())
        seq, newest_ms = (
            place.check.checkpoints.get(end.lane) or position.origins.get(end.lane) or (0, 0)
        )
        if end.seq > place.positions[end.lane]:
            # A witness that keeps messages for longer may have the lane from before it began again.
            return end.timestamp >= newest_ms or end.timestamp > place.read_ms
        is_newer = newest_ms < end.timestamp <= place.latest_ms
        return end.seq <= seq and is_newer and not place.check.rereads(end.lane)

    def _read_ms(self) -> int:
        """Return the time up to which a lane without a position is taken to have been dropped.

        The horizon is the relay's word. It counts only where the handled ids cannot tell, and once
        every witness has had the time to list what the relay may have hidden from the start.
        """
        horizon_ms = self._place.read_ms
        if self._runtime.now() < self._all_asked_at:
            horizon_ms = min(horizon_ms, self._saved_horizon_ms)
        return min(horizon_ms, self._into.position.ids.forgotten_ms)

    async def _round(self, witnesses: Sequence[int]) -> None:
        began, self._round_at = self._round_at, self._runtime.now()
        received, taken, span_s = self._received, self._taken, self._round_at - began
        self._received = received if self._stream is None else self._stream.received_bytes
        self._taken = self._place.taken
        if self._into.is_behind(began):
            return
        is_busy = self._stream is not None and (
            self._received - received >= MIN_BYTES_PER_S * span_s or self._place.paused_at > began
        )
        if not self._place.has_begun and not is_busy:
            await self._await_start()
            return
        waiting: list[tuple[int, HeadClaim]] = []
        for witness in witnesses:
            unmet = self._unmet(witness)
            overdue = [each for each in unmet if not is_busy or self._is_passed(each)]
            if await self._settle(witness, overdue or await self._lacking(unmet)):
                return
            waiting += [(witness, unmet[-1])] if unmet and not overdue else []
        has_backlog = self._taken - taken >= _BACKLOG_PER_S * span_s
        await self._wait_for(waiting, _BACKLOG_WEIGHT if has_backlog else 1.0)

    async def _await_start(self) -> None:
        """Leave a relay that keeps a stream open and never begins it."""
        if self._stream and self._round_at - self._opened_at >= self._patience * self._period_s:
            self._patience *= 2
            self._relays.leave(self.source, "the subscription has not begun")
            await self._end_stream()

    def _is_passed(self, claim: HeadClaim) -> bool:
        """Return whether the relay has sent all that it had stored a period after a claim came."""
        place = self._place
        due_s = claim.since + self._period_s - self._opened_at
        return 0 < place.began.now_ms + 1000 * max(0.0, due_s) <= place.complete_ms

    async def _settle(self, witness: int, claims: Sequence[HeadClaim]) -> bool:
        """Fetch what a witness can show; return whether the relay was left."""
        place, probe, began = self._place, self._relays.probes[witness], self._runtime.now()
        for claim in claims:
            if self._runtime.now() > began + self._period_s:  # the other witnesses must not wait
                break
            if not self._is_owed(claim.end):
                continue
            is_above = claim.end.seq > place.positions.get(claim.end.lane, 0)
            if (proof := await self._proof(witness, claim)) is None:
                break
            if not self._into.senders.wants(proof) and not self._into.senders.wants_lane(
                claim.end.lane
            ):
                continue
            if is_above or claim.end.lane in place.doubted:
                if (found := await self._fetch(probe, proof)) and await self.blame(found):
                    return True
            elif self._into.is_unknown(proof):
                # The lane began again, or the start was false. The next stream's `ResumeCheck`
                # reads it again, which it does for the lanes that have a checkpoint.
                origin = self._into.position.origins.get(claim.end.lane, (0, 0))
                place.check.checkpoints.setdefault(claim.end.lane, origin)
                return await self.blame(Recovered.of(probe, proof, place.topics), fetched=False)
        return False

    async def _wait_for(self, waiting: Sequence[tuple[int, HeadClaim]], periods: float) -> None:
        """Count a period in which a busy stream has not met its claims, and leave after many."""
        if not waiting:
            self._oldest, self._patience = None, TURN_PERIODS
            return
        witness, claim = next((x for x in waiting if x[1] is self._oldest), waiting[0])
        self._waited = periods + (self._waited if claim is self._oldest else 0.0)
        self._oldest = claim
        if self._waited >= self._patience and await self._proof(witness, claim):
            self._patience *= 2
            self._proven.popitem()  # it is still owed, whichever relay the stream ends up at
            self._claims.add(witness, [claim.end], self._runtime.now())
            await self._move(witness, "it is slow to deliver messages that another relay has")

    async def _is_wanted(self, witness: ReadRelay, message: Message) -> bool:
        await self._place.topics.look_up(witness, message.parent)
        return self._place.topics.find(message) is not None

"""`LagCheck`: ends a stream whose relay is impaired, or lacks what a witness can show.

It runs beside the stream, since a relay that does not answer must not delay delivery, and outlasts
reconnections, which a relay could cause at will. A claim has one period to be met. Then the own
relay is asked for its head, so that a slow reader is not taken for a slow relay, and the witness
for the message, so that a false head moves nobody.

This is all that a reader can do which filters or has no position file; `StreamAudit` does more.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from itertools import islice
from typing import Any, Final, NoReturn

from luxrelay._model.topics import ReportedHead
from luxrelay.bus import lane
from luxrelay.client._core.moving import impairment, leave_if_impaired
from luxrelay.client._core.ports import BasicRuntime, ReadRelay, Stream
from luxrelay.client._core.relay_choice import FAULTS, RelayChoice
from luxrelay.client._core.witnesses.claims import HeadClaim, HeadClaims
from luxrelay.client._core.witnesses.turns import TURN_PERIODS, Witnesses
from luxrelay.client.calls import Query
from luxrelay.client.session import Place, Subscribe
from luxrelay.client.values import Message
from luxrelay.errors import ClientUnreachableError

_LOOKUPS_MAX: Final = 4
"""Lanes that one round looks up at the reader's relay."""
_PROVEN_MAX: Final = 1024


async def proof_of(witness: ReadRelay, end: ReportedHead) -> Message | None:
    """Return the verified message of a head; the caller checks its topic, and gets a call's errors.

    The timestamp has to match too. Otherwise a witness could claim a lane's next sequence in
    advance, and show the message a moment before the reader's relay delivers it.
    """
    query = Query(namespace_id=end.lane, after_seq=max(0, end.seq - 1), to_seq=end.seq, limit=4)
    for message in (await witness.page(query)).messages:
        header = message.header
        if (header.namespace_id, header.seq, header.timestamp) == (end.lane, *end[2:]):
            return message
    return None


class LagCheck:
    """`follow` runs it, and tells it of each stream."""

    def __init__(
        self,
        runtime: BasicRuntime,
        relays: RelayChoice[Any],
        witnesses: Witnesses,
        wanted: Subscribe,
        place: Place,
    ) -> None:
        self._runtime, self._relays, self._witnesses = runtime, relays, witnesses
        self._wanted, self._place = wanted, place
        self._period_s = relays.failover_s
        self._claims = HeadClaims(wanted._scopes, relays.topics, relays.probes, self._is_owed)  # noqa: SLF001
        self._claims.on_left = self._note_left
        self._proven: OrderedDict[tuple[bytes, int, int], None] = OrderedDict()
        """The heads that were shown, so that one message cannot move the reader twice."""
        self.source: ReadRelay = relays.current
        """The relay of the stream, or of the last one."""
        self._stream: Stream | None = None
        self._opened_at = self._moved_at = runtime.now()
        self._is_left = False

    def opened(self, relay: ReadRelay, stream: Stream) -> None:
        """Note a new stream."""
        self._opened_at, self._is_left = self._runtime.now(), False
        if relay is not self.source:
            self._moved_at = self._opened_at
        self.source, self._stream = relay, stream

    def closed(self) -> None:
        """Note that the stream has ended."""
        self._stream = None

    def running(self) -> AbstractContextManager[object]:
        """Run it in a task while the block lasts."""
        stack = ExitStack()
        if self._relays.several:
            stack.callback(self._runtime.spawn(self._run_quietly).cancel)
        return stack

    async def _run_quietly(self) -> None:
        while True:
            with suppress(Exception):  # such as a token callback's, which the stream meets too
                await self.run()

    async def run(self) -> NoReturn:
        """Check once a period, until cancelled."""
        try:
            while True:
                await self._runtime.sleep(self._period_s)
                if self._stream and (
                    self._is_left or await leave_if_impaired(self._relays, self.source)
                ):
                    await self._end_stream()
                source = self._relays.index(self.source)
                await self._witnesses.attend(self._claims, source)
                if self._runtime.now() - self._moved_at >= self._period_s:
                    await self._round([x for x in self._claims.accounts if x != source])
        finally:
            self._witnesses.release(self._claims)

    async def _round(self, witnesses: Sequence[int]) -> None:
        for witness in witnesses:
            unmet = self._unmet(witness)
            lacking = await self._lacking(unmet) if self._stream else []
            for claim in (each for each in unmet if each not in lacking):
                self._claims.drop(witness, claim, self._runtime.now())
            if lacking and await self._proof(witness, lacking[0]) and await self._may_take(witness):
                await self._move(witness, f"it is behind in lane {lacking[0].end.lane.hex()[:12]}")
                return

    def _unmet(self, witness: int) -> list[HeadClaim]:
        return self._claims.unmet(witness, self._runtime.now(), self._period_s)

    def _is_owed(self, end: ReportedHead) -> bool:
        if not self._wanted.lanes and end.lane not in self._wanted.namespaces:
            return False
        return end.seq > self._place.positions.get(end.lane, 0) and not self._was_proven(end)

    def _was_proven(self, end: ReportedHead) -> bool:
        return (end.lane, end.seq, end.timestamp) in self._proven

    async def _lacking(self, claims: Sequence[HeadClaim]) -> list[HeadClaim]:
        """Return a claim of which the own relay admits that it lacks it, if one is found."""
        relays, source = self._relays, self.source
        own = relays.probes[relays.index(source)]
        for claim in islice((each for each in claims if not each.is_held), _LOOKUPS_MAX):
            try:
                head = await own.head(claim.end.lane)
            except FAULTS as fault:
                if isinstance(fault, ClientUnreachableError) or getattr(fault, "status", 0) >= 500:
                    relays.leave(source, fault.what)
                    await self._end_stream()
                break
            if max(head.latest_seq, head.floor_seq) < claim.end.seq:
                return [claim]
            claim.is_held = True
        return []

    async def _proof(self, witness: int, claim: HeadClaim) -> Message | None:
        """Return the claimed message if the witness shows it, and it is of the reader's topics."""
        probe, end = self._relays.probes[witness], claim.end
        try:
            message = await proof_of(probe, end)
            if message is not None and not await self._is_wanted(probe, message):
                message = None
        except FAULTS:
            # The claim stays: an honest witness does not repeat a head that has not changed.
            self._claims.judge(witness, proven=False, ignored_until=self._runtime.now())
            return None
        now = self._runtime.now()
        self._claims.drop(witness, claim, now)
        until = now + TURN_PERIODS * self._period_s
        self._claims.judge(witness, proven=message is not None, ignored_until=until)
        if message is not None:
            self._proven[end.lane, end.seq, end.timestamp] = None
            if len(self._proven) > _PROVEN_MAX:
                self._proven.popitem(last=False)
        return message

    async def _is_wanted(self, witness: ReadRelay, message: Message) -> bool:
        del witness
        header, parents = message.header, self._wanted.namespaces
        return header.namespace_id in parents or (
            message.parent in parents
            and header.namespace_id == lane(message.parent, header.sender_pub_key)
        )

    async def _may_take(self, witness: int) -> bool:
        """An impaired relay may be ahead in what only it was given; the client would come back."""
        relays = self._relays
        return bool(relays.impairment(self.source)) or not await impairment(
            relays, relays.probes[witness]
        )

    async def _move(self, witness: int, reason: str) -> None:
        """Continue at a witness, with all streams that the client has at this relay."""
        relays, source = self._relays, self.source
        relays.leave(source, reason, to=relays.probes[witness])
        self._witnesses.leave(relays.index(source))
        await self._end_stream()

    def _note_left(self) -> None:
        self._is_left = True

    async def _end_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            await stream.aclose()

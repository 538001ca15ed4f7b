"""`StreamWatch`: runs a check beside a stream once a period, and ends the stream for it.

It runs in a task of its own, since a relay that does not answer must not delay delivery, and it
outlasts reconnections, which a relay could cause at will. It also leaves an impaired relay.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

from luxrelay.bus.answers import Head
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client.core.moving import impairment, leave_if_impaired
from luxrelay.client.core.ports import BasicRuntime, ReadRelay, Stream
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice
from luxrelay.client.core.witnesses.claims import HeadClaims
from luxrelay.client.core.witnesses.turns import Witnesses
from luxrelay.errors import ClientUnreachableError


class StreamWatch:
    """The client's ``witnesses`` add their heads to ``claims`` while it runs."""

    def __init__(
        self,
        runtime: BasicRuntime,
        relays: RelayChoice[Any],
        witnesses: Witnesses,
        claims: HeadClaims,
    ) -> None:
        self._runtime, self._relays, self._witnesses = runtime, relays, witnesses
        self._claims, claims.on_left = claims, self._note_left
        self.source: ReadRelay = relays.current
        """The relay of the stream, or of the last one."""
        self.stream: Stream | None = None
        self.moved_at = runtime.now()
        self._is_left = False

    def opened(self, relay: ReadRelay, stream: Stream) -> None:
        """Note a new stream."""
        if relay is not self.source:
            self.moved_at = self._runtime.now()
        self.source, self.stream, self._is_left = relay, stream, False

    def closed(self) -> None:
        """Note that the stream has ended."""
        self.stream = None

    async def run(self, check: Callable[[], Awaitable[None]]) -> NoReturn:
        """Check once a period, until cancelled."""
        try:
            while True:
                await self._runtime.sleep(self._relays.failover_s)
                if self.stream and (
                    self._is_left or await leave_if_impaired(self._relays, self.source)
                ):
                    await self._end_stream()
                await self._witnesses.attend(self._claims, self._relays.index(self.source))
                await check()
        finally:
            self._witnesses.release(self._claims)

    async def lacks(self, end: ReportedHead) -> bool | None:
        """Return whether the stream's relay admits that it lacks a head; None after a failure."""
        try:
            head: Head = await self._relays.probes[self._relays.index(self.source)].head(end.lane)
        except FAULTS as fault:
            if isinstance(fault, ClientUnreachableError) or getattr(fault, "status", 0) >= 500:
                await self.leave(None, fault.what)
            return None
        return max(head.latest_seq, head.floor_seq) < end.seq

    async def may_take(self, witness: int) -> bool:
        """An impaired relay may be ahead in what only it was given; the client would come back."""
        relays = self._relays
        return bool(relays.impairment(self.source)) or not await impairment(
            relays, relays.probes[witness]
        )

    async def leave(self, witness: int | None, reason: str) -> None:
        """Continue at the next relay, or at a witness with all streams that the client has here."""
        relays, source = self._relays, self.source
        relays.leave(source, reason, to=None if witness is None else relays.probes[witness])
        if witness is not None:
            self._witnesses.leave(relays.index(source))
        await self._end_stream()

    def _note_left(self) -> None:
        self._is_left = True

    async def _end_stream(self) -> None:
        stream, self.stream = self.stream, None
        if stream is not None:
            await stream.aclose()

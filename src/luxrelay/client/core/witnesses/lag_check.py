"""`LagCheck`: ends a stream whose relay admits that it lacks what a witness can show.

A head has one period to be met. Then the own relay is asked for its head, so that a slow reader is
not taken for a slow relay, and the witness for the message, so that a false head moves nobody.

This is all that can be done for replies and for the ordered view, where a relay rightly leaves out
messages that it has. Any other subscriber has an `EndCheck`.
"""

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from itertools import islice
from typing import Any, Final

from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client.calls import Query
from luxrelay.client.core.ports import ReadRelay, Runtime
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice
from luxrelay.client.core.subscriptions.request import Subscribe
from luxrelay.client.core.witnesses.claims import LOOKUPS_MAX, TURN_PERIODS, HeadClaims
from luxrelay.client.core.witnesses.turns import Witnesses
from luxrelay.client.core.witnesses.watch import StreamWatch
from luxrelay.client.values import Message

_PROVEN_MAX: Final = 64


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
    """Ends a stream whose relay admits that it lacks messages which a witness can show.

    Its user tells its `watch` of each stream; ``position`` gives a lane's last sequence.
    """

    def __init__(
        self,
        runtime: Runtime,
        relays: RelayChoice[Any],
        witnesses: Witnesses,
        wanted: Subscribe,
        position: Callable[[NamespaceId], int],
    ) -> None:
        self._runtime = runtime
        self._relays = relays
        self._wanted = wanted
        self._position = position
        self._claims = HeadClaims(wanted.namespaces, relays.topics, relays.probes, self._is_owed)
        self.watch = StreamWatch(runtime, relays, witnesses, self._claims)
        self._proven: deque[tuple[bytes, int, int]] = deque(maxlen=_PROVEN_MAX)
        """The heads that were shown, so that one message cannot move the reader twice."""

    def running(self) -> AbstractContextManager[object]:
        """Run it in a task while the block lasts."""
        stack = ExitStack()
        if self._relays.several:
            stack.callback(self._runtime.spawn(self._run_quietly).cancel)
        return stack

    async def _run_quietly(self) -> None:
        while True:
            with suppress(Exception):  # such as a token callback's, which the stream meets too
                await self.watch.run(self.check)

    async def check(self) -> None:
        """Leave the relay if it is behind; call it about once a period."""
        watch, now, period_s = self.watch, self._runtime.now, self._relays.failover_s
        others = self._claims.accounts.keys() - {self._relays.index(watch.source)}
        for witness in sorted(others) if now() - watch.moved_at >= period_s else ():
            unmet, lag = self._claims.unmet(witness, now(), period_s), None
            for claim in islice(unmet, LOOKUPS_MAX if watch.stream else 0):
                if (lacks := await watch.lacks(claim.end)) is not False:
                    lag = claim if lacks else None
                    break
            for claim in (each for each in unmet if each is not lag):
                self._claims.drop(witness, claim, now())
            if lag is None:
                continue
            shows = await self._shows(witness, lag.end)
            self._claims.answered(witness, lag, now(), TURN_PERIODS * period_s, shows=shows)
            if shows:
                self._proven.append((lag.end.lane, *lag.end[2:]))
                if await watch.may_take(witness):
                    await watch.leave(witness, f"it is behind in lane {lag.end.lane.hex()[:12]}")
                    return

    def _is_owed(self, end: ReportedHead) -> bool:
        is_above = end.seq > self._position(end.lane)
        return is_above and (end.lane, *end[2:]) not in self._proven

    async def _shows(self, witness: int, end: ReportedHead) -> bool | None:
        """Return whether a witness shows a head in the stream's topics; None if it fails."""
        try:
            message = await proof_of(self._relays.probes[witness], end)
        except FAULTS:
            return None
        if message is None:
            return False
        header, parents = message.header, self._wanted.namespaces
        return header.namespace_id in parents or (
            message.parent in parents
            and header.namespace_id == lane(message.parent, header.sender_pub_key)
        )

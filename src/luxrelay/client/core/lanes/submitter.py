"""`Submitter`: one request with a signed batch, and what it shows of the size of the next.

*Doubt*: unless the relay has answered, or has certainly stored nothing, the messages are marked as
ones that it may have.
*The window* is how many messages the next batch may have. It doubles with each success, and falls
to what the relay has stored after a refusal. It is halved after a timeout, for a request that is
too large, while requests exceed the caller's budget, and while replicas are missing.
*Replicas*: a relay waits briefly for them, so that one which is cut off is left soon. After a sign
of overload it waits long, because a request that is repeated only adds to the load.

When a message exceeds a budget, the queued messages of its topic also fail if they are at least as
large; all others are still sent. If an earlier attempt had no answer, clients wait 15 s for that
relay, and then report the message as possibly stored.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from luxrelay.bus.model.rates import Exceeded
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.backlog import PublishBacklog, too_large
from luxrelay.client.core.lanes.congestion import WINDOW_MIN
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.sender import REPLICAS_WAIT_S, SenderContext
from luxrelay.client.core.ports import ConditionalRelay, LaneRelay, Limits, ReplicaRequirement
from luxrelay.client.core.relay_choice import RelayChoice, is_over_budget, may_have_stored
from luxrelay.client.values import Outgoing
from luxrelay.client.wire.refusals import exceeded
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, ReplicationError

_FIRST_WINDOW: Final = 256
_ONE_REPLICA: Final = ReplicaRequirement(1, (), REPLICAS_WAIT_S)
_LONG_WAIT_S: Final = 15.0
_LONG_WAIT_FAILOVERS: Final = 1.5
"""The long wait with several relays, in units of ``failover_s``."""


class Submitter:
    """Submits one lane's signed batches, and adapts the size of the next to each answer.

    ``departing`` is called when a batch leaves while more messages wait.
    """

    def __init__(
        self,
        core: ClientCore[Any],
        sender: SenderContext,
        relays: RelayChoice[LaneRelay],
        backlog: PublishBacklog,
        departing: Callable[[], None],
    ) -> None:
        self._core, self._sender, self._relays = core, sender, relays
        self._backlog, self._departing = backlog, departing
        self._window = self.window_max = _FIRST_WINDOW
        self.body_bytes_max = math.inf
        self._announced = 1
        self._was_over_budget = False
        """The last request was refused for the caller's budget."""
        self.in_flight: Sequence[QueuedMessage] = ()
        self.shortfall: ReplicationError | None = None
        """Set while the last answer lacks storage receipts."""
        self.sent_at = -math.inf
        """When the last request for replicas left."""

    @property
    def window(self) -> int:
        """How many messages the next batch may have."""
        return min(self._window, self.window_max)

    @property
    def may_sign_ahead(self) -> bool:
        """Whether messages wait behind a request; behind a slow one, drafts would grow too old."""
        is_waiting = 0 < len(self.in_flight) < len(self._backlog)
        return is_waiting and not self._core.congestion.has_signs()

    def follow(self, limits: Limits, announced: int) -> None:
        """Keep to a relay's limits on one request, and to the replicas that it announces."""
        self._announced = announced
        self.window_max = int(limits.number("publishItemsMax", self.window_max))
        self.body_bytes_max = limits.number("bodyBytesMax", math.inf)

    def answered(self, stored: int, refused: int) -> None:
        """Set the window by the receipts of a batch."""
        if refused:  # no more than were stored: a batch that is refused costs the relay its checks
            self._window = max(1, stored)
        elif self.shortfall is not None:
            self._window = min(self._window, max(WINDOW_MIN, stored // 2))
        else:
            self._window = min(2 * self._window, self.window_max)

    async def submit(
        self, relay: LaneRelay, batch: Sequence[QueuedMessage], *, if_empty: bool = False
    ) -> list[Receipt] | None:
        """Return a batch's receipts, or None if the relay has stored nothing and has not judged it.

        Then the batch is too large, or ``if_empty`` is set and the lane is not empty.
        """
        messages = [self._backlog.outgoing(each) for each in batch]
        size = sum([each._size_bytes for each in messages])  # noqa: SLF001
        if size > self.body_bytes_max:  # the relay might hang up before its answer is read
            words = f"{size:,} bytes, and gateway.body_bytes_max is {self.body_bytes_max:,}"
            return self._too_large(batch, words)
        self.in_flight, certain, repeated = batch, False, relay.posts_repeated
        if self.may_sign_ahead:
            self._departing()
        try:
            receipts = await self._request(relay, messages, if_empty=if_empty)
            certain, self._was_over_budget = True, False
        except ClientUnreachableError as error:
            certain = not may_have_stored(error)
            if not certain:
                self._halve(batch)
            raise
        except ClientRefusedError as error:
            certain = not may_have_stored(error)
            self._backlog.refused(batch, self._relays.index(relay))
            over_budget = is_over_budget(error)  # once, it may be for the costs of other lanes
            if not certain or (over_budget and self._was_over_budget):
                self._halve(batch)
            self._was_over_budget = over_budget
            if error.status != 413 and exceeded(error) is not Exceeded.BURST:
                raise
            return self._too_large(batch, error.what)
        finally:
            self.in_flight = ()
            # After a repeat by the transport, the answer says nothing of the first request.
            if not certain or relay.posts_repeated != repeated:
                self._backlog.unanswered(batch, self._relays.index(relay))
        return receipts

    def _halve(self, batch: Sequence[QueuedMessage]) -> None:
        self._window = max(1, len(batch) // 2)

    def _too_large(self, batch: Sequence[QueuedMessage], reason: str) -> list[Receipt] | None:
        if len(batch) == 1:
            return [too_large(reason)]
        self._halve(batch)
        return None

    async def _request(
        self, relay: LaneRelay, messages: Sequence[Outgoing], *, if_empty: bool
    ) -> list[Receipt] | None:
        """Return the relay's receipts, also if a stored message has too few replicas so far."""
        sender = self._sender
        if not sender.signers_where(self._announced):
            self.shortfall = None
            # Without a number the relay decides, so the application's 1 has to be sent.
            one = None if sender.replicas is None else _ONE_REPLICA
            if if_empty:
                lane = self._backlog.signer.namespace_id
                return await cast("ConditionalRelay", relay).submit_if_empty(messages, lane, one)
            return await relay.submit(messages, one)
        congestion, runtime = self._core.congestion, self._core.runtime
        is_long = congestion.has_signs()
        wait_s = min(_LONG_WAIT_S if is_long else REPLICAS_WAIT_S, sender.config.wait_s / 4)
        if self._relays.several:
            wait_s = min(
                wait_s, self._relays.failover_s * (_LONG_WAIT_FAILOVERS if is_long else 0.5)
            )
        shortfall, self.sent_at = None, runtime.now()
        try:
            count = sender.replicas_where(self._announced)
            wanted = ReplicaRequirement(count, sender.trusted_relays, wait_s)
            receipts = await relay.submit(messages, wanted)
        except ReplicationError as error:
            if self.shortfall is None:
                self._core.report_outage(error)
            shortfall = error
            return list(error.receipts)
        finally:
            self.shortfall = shortfall
        if runtime.now() - self.sent_at > REPLICAS_WAIT_S / 2:
            congestion.note_sign()
        return receipts

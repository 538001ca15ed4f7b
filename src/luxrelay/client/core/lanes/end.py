"""`LaneEnd`: finds the last sequence of a lane, after which a new run continues.

There are three sources: the heads of the relays (`HeadPoll`), the *saved sequence* in which this
machine remembers the last acknowledged sequence, and the record of an earlier run. The highest
counts, because a sequence must never be signed twice. A head beyond the other two needs a signed
header; without one it is only a *claim*, which `believed_end` weighs against those of the other
relays.
"""

import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.answers import Head
from luxrelay.client.calls import Query
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.backoff import patiently
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes import sender as senders
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.head_poll import PAUSE_S, HeadPoll, heads_needed
from luxrelay.client.core.lanes.proof import believed_end, has_deleted
from luxrelay.client.core.lanes.sender import SenderContext
from luxrelay.client.core.ports import BalancedRelay, LaneRelay
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice, may_retry
from luxrelay.errors import ClientRefusedError

if TYPE_CHECKING:
    from luxrelay.client.state.recorder import Recorder

_OTHER_HEADS_S: Final = 2.0
"""Seconds that a new lane waits for the heads of the other relays."""
_CLAIM_POLL_S: Final = 0.05
_SLOW_S: Final = 60.0
"""Seconds for which a relay that gave no head in that time holds up no further lane."""


class LaneEnd:
    """Finds it, and has ``backlog`` sign after it."""

    def __init__(
        self,
        core: ClientCore[Any],
        sender: SenderContext,
        relays: RelayChoice[LaneRelay],
        backlog: PublishBacklog,
        recorder: Recorder,
    ) -> None:
        self._core, self._sender, self._relays = core, sender, relays
        self._backlog, self._recorder = backlog, recorder
        self.last_seq = 0
        """The highest sequence that is known to be stored."""
        self.first_saved_seq = 0
        """The saved sequence before any relay was asked for the head."""
        self._newest_ms = 0
        """The newest timestamp in the heads that relays have given."""
        self.claims: dict[int, int] = {}
        """The heads that relays, by index, have given since a message was last stored."""

    @property
    def _replicas(self) -> int:
        return self._sender.replicas_where(self._core.announced_replicas())

    def read_saved_seq(self) -> None:
        """Read `first_saved_seq`, once the network is known."""
        if self._sender.config.remember:
            self.first_saved_seq = self._recorder.saved_sequence(self._core.network).read()

    def note_stored(self, seq: int) -> None:
        """Note that a relay has acknowledged a sequence."""
        self.last_seq = max(self.last_seq, seq)

    def forget_claims(self) -> None:
        """Drop the relays' heads, which a stored message has outdated."""
        self.claims.clear()

    async def await_claim(self, relay: LaneRelay, seq: int) -> None:
        """Return once a relay says that it has a sequence; the caller sets the deadline."""
        index = self._relays.index(relay)
        while self.claims.get(index, 0) < seq:
            await self._core.runtime.sleep(_CLAIM_POLL_S)
            head, _ = await relay.head_and_readiness(self._backlog.signer.namespace_id)
            self.claims[index] = head.latest_seq

    async def proven_headers(
        self, relay: LaneRelay, first: int, last: int
    ) -> list[MsgHeader] | None:
        """Return the key's headers that a relay shows in a range; None if it refuses to be read."""
        lane, found = self._backlog.signer.namespace_id, dict[bytes, MsgHeader]()
        while first <= last:
            query = Query(namespace_id=lane, after_seq=first - 1, to_seq=last)
            if (page := await self._read(relay, query)) is None:
                return None
            headers, has_more = page
            found |= {each.content_id: each for each in headers}
            # Not by the relay's cursor, which need never end.
            highest = max((each.seq for each in headers), default=0)
            first = highest + 1 if has_more and highest >= first else last + 1
        return list(found.values())

    async def _read(self, relay: LaneRelay, query: Query) -> tuple[list[MsgHeader], bool] | None:
        try:
            page = await patiently(self._core.runtime, partial(relay.page, query))
        except ClientRefusedError as error:
            if may_retry(error):
                raise
            return None
        ours = query.namespace_id, self._sender.key.public_field
        headers = (each.header for each in page.messages)
        return [x for x in headers if (x.namespace_id, x.sender_pub_key) == ours], page.has_more

    async def proven(self, relay: LaneRelay, head: Head, *, ready: bool = True) -> Head:
        """Return a relay's head, lowered to what is known here or it can show; note its claim."""
        index, claimed = self._relays.index(relay), head.latest_seq
        self.claims[index] = claimed
        if claimed <= self._known():
            if not ready:  # one that is refilling contradicts nobody
                del self.claims[index]
        else:
            shown = await self.proven_headers(relay, claimed, claimed)
            if shown == [] and not has_deleted(head, claimed):
                # It has no reason to show nothing, so it ends with the newest that it does show.
                lane = self._backlog.signer.namespace_id
                page = await self._read(relay, Query(namespace_id=lane, limit=1, descending=True))
                shown = page and page[0]
            seq = max((each.seq for each in shown or ()), default=0)
            self.claims[index] = seq or claimed
            head = replace(head, latest_seq=max(seq, self._backlog.spent))
        self.last_seq = max(self.last_seq, head.latest_seq)
        self._newest_ms = max(self._newest_ms, head.latest_timestamp)
        return head

    def believed(self, head: Head) -> Head:
        """Return a `proven` head, raised to what the relays' claims together support."""
        known = max(self._known(), head.latest_seq)
        seq = believed_end(known, self.claims.values())
        if seq <= known or self._sender.key_is_new:
            return head
        self.last_seq = seq
        return replace(head, latest_seq=seq)

    def _known(self) -> int:
        return max(self.first_saved_seq, self._backlog.spent, self._backlog.signer.next_seq - 1)

    async def find(self, own: LaneRelay, clock_offset_ms: int) -> None:
        """Continue after the highest sequence that the relays have or this machine remembers.

        Args:
            own: The relay in use.
            clock_offset_ms: Its time minus the machine's.
        """
        sender, relays, runtime = self._sender, self._relays, self._core.runtime
        began, guarded = runtime.now(), senders.guards_sequences(self._replicas)
        poll = HeadPoll(self._core, relays, self._backlog.signer.namespace_id, self._follow)
        if not sender.key_is_new and (relays.several or guarded):
            others = relays.responsive_others(own)
            prompt = [x for x in others if sender.slow_until.get(relays.index(x), began) <= began]
            with runtime.timeout(_OTHER_HEADS_S):
                await poll.ask_once([own] * guarded + prompt)
            sender.note_slow(map(relays.index, poll.unanswered), until=began + _SLOW_S)
        if sender.config.remember:
            await self._recorder.remember(self._core.network, record=guarded)
        must_hear = guarded and not sender.key_is_new and not self._recorder.knows_last_run()
        if not sender.key_is_new and isinstance(own, BalancedRelay):
            await self._ask_behind_address(own, must_hear=must_hear)
        if must_hear and not self._core.address.is_shared:
            needed = heads_needed(len(relays.clients), self._replicas)
            with runtime.timeout(began + self._core.failover_s - runtime.now()):
                await poll.until_ready([own, *relays.others(own)], needed)
            if len(poll.ready) < needed:
                self._warn_of_unknown_end(len(poll.ready), needed)
        if believed_end(self._known(), self.claims.values()) < max(self.claims.values(), default=0):
            with runtime.timeout(_OTHER_HEADS_S):
                await poll.ask_once([own])  # its review has not said whether it is ready
        lane = self._backlog.signer.namespace_id
        if (head := self.believed(Head(namespace_id=lane, parent_id=lane))).latest_seq:
            self._backlog.follow(replace(head, latest_timestamp=self._newest_ms))
        # One saved later shows no loss: another process with the key may have published meanwhile.
        if self.first_saved_seq > self.last_seq:
            await self._reconcile_saved_seq(own, clock_offset_ms)
        self.last_seq = max(self.last_seq, self._recorder.remembered())

    async def _ask_behind_address(self, own: BalancedRelay, *, must_hear: bool) -> None:
        """Follow the highest head of the relays that share the client's only address."""
        address, runtime = self._core.address, self._core.runtime
        lane, needed = self._backlog.signer.namespace_id, 0
        heads = await address.ask_all(own, lane, _OTHER_HEADS_S)
        if not address.is_shared:
            return

        def ready() -> int:
            return sum(each.ready for each in heads.values())

        if must_hear:
            needed = heads_needed(address.relays, self._replicas)
        with runtime.timeout(self._core.failover_s):
            while ready() < needed:
                await runtime.sleep(PAUSE_S)
                await address.ask(own, lane, heads, lambda: ready() >= needed)
        if ready() < needed:
            self._warn_of_unknown_end(ready(), needed)
        # Without proof: a read may reach another relay, and one address is trusted as one relay is.
        if head := max((x.head for x in heads.values()), key=lambda x: x.latest_seq, default=None):
            self.last_seq = max(self.last_seq, head.latest_seq)
            self._newest_ms = max(self._newest_ms, head.latest_timestamp)
            self._backlog.follow(head)

    async def _follow(self, relay: LaneRelay, head: Head, ready: bool) -> None:
        self._backlog.follow(await self.proven(relay, head, ready=ready))

    def _warn_of_unknown_end(self, heard: int, needed: int) -> None:
        LOG.log(
            logging.WARNING if self._sender.note_unknown_end() else logging.DEBUG,
            "%d of the %d ready relays that are needed have said where lane %s ends, and "
            "there is no record of it here: a sequence may be signed twice (further lanes "
            "are logged at level DEBUG)",
            *(heard, needed, self._backlog.signer.namespace_id.hex()[:12]),
        )

    async def _reconcile_saved_seq(self, own: LaneRelay, clock_offset_ms: int) -> None:
        """Deal with a saved sequence above the head; only an unexpired one shows a loss."""
        saved_sequence, signer = (
            self._recorder.saved_sequence(self._core.network),
            self._backlog.signer,
        )
        noted_ms, window_start_ms = saved_sequence.noted_ms() + clock_offset_ms, 0
        # The topic's head, because a relay does not know the time to live of a forgotten lane.
        with suppress(*FAULTS), self._core.runtime.timeout(_OTHER_HEADS_S):
            topic, _ = await own.head_and_readiness(signer.parent)
            window_start_ms = topic.window_start_ms
        if noted_ms >= window_start_ms:
            LOG.warning(
                "the relay has lane %s up to %d, but %d was acknowledged: continuing after that; "
                "readers get a gap for messages that no relay has any more",
                *(signer.namespace_id.hex()[:12], self.last_seq, self.first_saved_seq),
            )
        elif self._newest_ms > noted_ms:  # the lane has begun again, and a jump would leave a hole
            saved_sequence.forget(self.first_saved_seq)

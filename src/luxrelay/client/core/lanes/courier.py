"""`Courier`: takes the batches of one lane to the relays, and learns what became of them.

Theory of operation
-------------------
*Decides* which relay gets a batch and when it leaves; `PublishBacklog` decides what is signed
again. *Does not know* who waits for a message.
*One request is under way at a time*, so a refusal leaves no hole. It is recorded before it leaves.
*Each attempt stays at one relay*, because a receipt is judged by that relay's head. The lane is
*reviewed* on arriving at a relay and after a refusal: limits, time, policy, head and quotas.
*After a refusal without proof* the lane *visits* the other relays with the same bytes. The client
moves only if one of them stores what its relay refused.
*A new lane is assumed* to be empty and to have the default policy, which saves its first review.
Unless its key is new too, its first batch is stored only on the condition that the lane is empty.
`state.py` has these states and their transitions::

    UNKNOWN ─▶ ASSUMED ─────────────────────▶ KNOWN ◀─▶ STALE
       │          ▲                             ▲
       └─────▶ CONDITIONAL ─▶ UNCONFIRMED ──────┘       a review leads from any state to KNOWN

*A batch* is no larger than the relay's rate (`LanePace`), the link (`Uplink`) and the last answers
(`Submitter`, `Congestion`) allow. `LaneEnd` finds its first sequence, and `Timestamps` dates it.
*A relay that is overloaded, or limits the rate,* is kept, unless it stores nothing for
`_OVERLOAD_FAILOVERS` times ``failover_s``.

Source: docs/reference/publishing.md.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from luxrelay.bus import Code, MsgHeader, NamespaceId, sender_address
from luxrelay.bus.encryption.records import OVERHEAD_BYTES
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.backoff import patiently
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.encryption import LaneEncryption, without_owner
from luxrelay.client.core.lanes.end import LaneEnd
from luxrelay.client.core.lanes.pace import LanePace
from luxrelay.client.core.lanes.packing import Packing
from luxrelay.client.core.lanes.proof import EXCUSED
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.sender import SenderContext, reserve
from luxrelay.client.core.lanes.state import CourierPhase, CourierState, StartStep
from luxrelay.client.core.lanes.submitter import Submitter
from luxrelay.client.core.lanes.timestamps import Timestamps
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.core.ports import LaneRelay, LaneStatus, Limits
from luxrelay.client.core.relay_choice import (
    FAULTS,
    Fault,
    RelayChoice,
    Round,
    is_busy,
    may_retry,
)
from luxrelay.client.lane import LaneSigner
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

_OVERLOAD_FAILOVERS: Final = 3
_OVERLOAD_MAX_S: Final = 15.0
"""A lane leaves an overloaded relay after this long, so that the next relay still accepts the
timestamps, and a caller still waits."""
_GOSSIP_S: Final = 2.0
"""How long a visited relay may take to get the message that is said to have a slot."""
_LOSER_PAUSE_S: Final = (0.02, 0.1)
"""The range of the pause of a lane that keeps losing its slots to another process."""


class Courier:
    """Sends the unsettled messages of one lane to the relays, in batches.

    Args:
        core: The client.
        sender: The key and its settings.
        topic: Named to relays that need it; empty if only the id is known.
        parent: The topic's namespace.
        settled: Is given the messages that have come to an outcome, after each answer.
        departing: Is called when a batch leaves while more messages wait.
        retries: Its caller waits out outages and overload; False if that raises them instead.
    """

    def __init__(
        self,
        core: ClientCore[Any],
        sender: SenderContext,
        topic: str,
        parent: NamespaceId,
        *,
        settled: Callable[[Sequence[QueuedMessage]], None],
        departing: Callable[[], None],
        retries: bool = True,
    ) -> None:
        self._core, self._runtime, self._sender = core, core.runtime, sender
        self._settled, self._is_retried = settled, retries
        self._start, self.state = StartStep.NEW, CourierState()

        self.relays: RelayChoice[LaneRelay] = core.relays_for(
            [topic] if topic else [], Service.PUBLISH
        )
        self._attempts = Round(self.relays)
        self._relay, self._index = self.relays.current, self.relays.index(self.relays.current)
        self.uplink: Uplink = core.uplinks[self._index]
        """The link to the relay in use."""
        self._visiting = self._has_stored = False
        self._has_lost = False
        """Another process has taken a slot, and nothing was stored since."""
        self._reported: set[bool] = set()
        """The outages logged since a message was last stored, by whether a relay answered."""
        self._refused_at = math.inf
        """The first refusal since then that was waited out at the only relay."""
        self._failing: set[int] = set()
        """The relays, by index, whose last call has failed."""
        self._overloaded: tuple[LaneRelay, float] | None = None
        """The relay that has been too busy for this lane since its last outcome, and since when."""

        self.backlog = PublishBacklog(
            LaneSigner(sender.key, parent),
            reserve,
            len(self.relays.clients),
            key_is_new=sender.key_is_new,
            rng=core.runtime.rng,
        )
        self.backlog.packing = Packing(
            sender.is_busy if sender.packs_unasked else None,
            partial(sender.report_obstacle, topic or parent.hex()),
        )
        self.recorder = sender.recorder(self.backlog)
        self.end = LaneEnd(core, sender, self.relays, self.backlog, self.recorder)
        self.timestamps = Timestamps(core, sender.config.clock_ms, self.backlog)
        self.submitter = Submitter(core, sender, self.relays, self.backlog, departing)
        self._pace = LanePace()
        self._limits = Limits()
        self._topic = topic
        self._encryption = ""
        """The mode of the topic's policy, once a relay has named one."""
        self._has_keyring = False
        """A relay has said so."""
        self._keys: LaneEncryption | None = None
        if (watch := core.owners.get(parent)) is not None:
            address = sender_address(sender.key.public_field)
            self._keys = LaneEncryption(watch, address, kzg=sender.kzg)

        self.has_batch = False
        """True from signing a batch until its answer is judged; nobody else may change it
        meanwhile."""
        self.retries = 0
        self.progress_at = -math.inf
        self.trouble = ""
        """Why the last attempt stored nothing."""
        self.fault: Fault | None = None
        """Why the last attempt ended with every relay failed."""

    @property
    def _lane(self) -> NamespaceId:
        return self.backlog.signer.namespace_id

    # The start.

    @property
    def is_started(self) -> bool:
        """Whether `find_end_of_lane` has succeeded."""
        return self._start is StartStep.DONE

    def join_network(self) -> None:
        """Sign as the client's network requires, and read the state file; only the first time."""
        if self._start is StartStep.NEW:
            sender, parent = self._sender, self.backlog.signer.parent
            bound = sender.bound_network or self._core.bound_network
            signer = LaneSigner(sender.key, parent, bound_network=bound, fee=sender.fee)
            self.backlog.sign_with(signer)
            self.recorder.open(self._core.network)
            self.end.read_saved_seq()
            self._start = StartStep.JOINED

    async def learn_network(self) -> None:
        """Join the network, which a relay is asked for if the client has not reached one yet."""
        if not self._core.is_open:
            self._choose_relay()
            await self._core.limits(self.relays, self._relay)
        self.join_network()

    def assume_new_lane(self) -> bool:
        """Do without the first review, if being wrong is unlikely and costs only a round trip."""
        self._choose_relay()
        sender = self._sender
        limits = self._core.known_limits(self._index, sender.config.clock_ms)
        if limits is None or self.state.phase is not CourierPhase.UNKNOWN:
            return False
        if sender.fee is not None or not sender.lanes_were_new:
            return False
        # A wrong guess would show clear text to the relay.
        if self._keys is not None or not limits.is_plaintext_only:
            return False
        if not sender.key_is_new:
            # The condition speaks for one relay; another may have what this one lacks.
            is_signed = sender.signers_where(self._core.announced_replicas())
            if not limits.conditional or self.relays.several or is_signed:
                return False
            if self.end.first_saved_seq or self._core.address.expected > 1:
                return False
        self._follow_limits(limits, None)
        self.state.assume(self._relay, conditional=not sender.key_is_new)
        return True

    async def find_end_of_lane(self) -> None:
        """Complete the start, after a review or an assumption."""
        await self.end.find(self._relay, self.timestamps.offset_ms)
        self._start = StartStep.DONE

    # Choosing the relay.

    def _choose_relay(self) -> None:
        if not self.relays.several:
            return
        relay, clients = self._attempts.next_relay(), self.relays.clients
        for index in self.backlog.unasked():
            if self.relays.is_silent(clients[index]):
                self.backlog.count_as_asked(index)
        unasked = self.backlog.unasked()
        self._visiting = bool(unasked) and self.relays.index(relay) not in unasked
        self._relay = clients[unasked[0]] if self._visiting else relay
        self._index = self.relays.index(self._relay)
        self.uplink = self._core.uplinks[self._index]

    def _visit_is_due(self) -> bool:
        """Return False also while the lane goes from relay to relay anyway, to find a holder."""
        return bool(self.backlog.unasked()) and not self.backlog.signed[0].refusals

    async def _await_gossip(self) -> None:
        """Wait until a visited relay has the slots too, or it would store a rival for them."""
        with self._runtime.timeout(min(_GOSSIP_S, self.relays.failover_s / 2)):
            await self.end.await_claim(self._relay, self.backlog.last_disputed_slot())

    async def review_any(self) -> None:
        """Review the lane at the first relay that answers."""
        while True:
            try:
                return await self.use_current()
            except FAULTS as fault:
                if (error := self._attempts.failed(self._relay, fault)) is not None:
                    raise error from None

    async def use_current(self) -> None:
        """Go to the client's current relay, unless that has failed for this lane."""
        if self.relays.several and self._core.is_open:
            await self._core.senders_check.before_sending(self.relays)
        self._choose_relay()
        if (
            not self.state.holds_at(self._relay)
            or self.timestamps.is_check_due(self._index)
            or (self._keys is not None and await self._keys.is_outdated())
        ):
            await self._review(())
        backlog = self.backlog
        repeats_packs = bool(backlog.signed) and not self._visiting and backlog.has_signed_packs
        if (repeats_packs or backlog.wants_packs) and backlog.packing.is_outdated(
            self._runtime.now()
        ):
            await self._lane_status()
        if repeats_packs:
            backlog.unsign_unoffered()

    async def ask_holders(self) -> None:
        """Put parked messages back if a relay that may have them answers again."""
        for index in {index for each in self.backlog.parked for index in each.holders}:
            with suppress(*FAULTS):
                await self.relays.probes[index].head_and_readiness(self._lane)
                self._failing.discard(index)
                self.backlog.unpark(index)

    def _park(self) -> bool:
        parked = self.backlog.park(self._failing)
        if parked:
            away = {self.relays.places[index] for each in parked for index in each.holders}
            LOG.warning(
                "%d recorded messages of an earlier run cannot be sent as they were signed, and %s "
                "may have them: they stay recorded until it answers",
                *(len(parked), " or ".join(sorted(away))),
            )
            self._attempts, self.progress_at = Round(self.relays), self._runtime.now()
            self._settle(worked=False)
        return bool(parked)

    def _failed(self, fault: Fault) -> float | None:
        """Return what `attempt` returns after a failure; raise if no relay will ever serve."""
        error, retry_after_s = self._attempts.failed(self._relay, fault), 0.0
        if error is None:
            self.retries += 1
            return None
        if isinstance(error, ClientRefusedError):
            if not may_retry(error, known=True):
                raise error
            retry_after_s = error.retry_after or 0.0
        if not retry_after_s:
            self._report_outage(error, is_answer=False)
        self.trouble, self.fault = error.what, error
        return retry_after_s

    def _report_outage(self, error: Fault, *, is_answer: bool) -> None:
        if self._is_retried and is_answer not in self._reported:
            self._reported.add(is_answer)
            self._core.report_outage(error)

    def _stays(self, since: float, *, progress_at: float = -math.inf) -> bool:
        """Return whether to wait on for an overloaded relay, which has had a request ``since``."""
        if self._overloaded is None or self._overloaded[0] is not self._relay:
            self._overloaded = self._relay, since
        waited_s = self._runtime.now() - max(self._overloaded[1], progress_at)
        if self.relays.several and waited_s >= self._patience_s:
            self._overloaded = None
        return self._overloaded is not None

    @property
    def _patience_s(self) -> float:
        return min(_OVERLOAD_FAILOVERS * self.relays.failover_s, _OVERLOAD_MAX_S)

    def _limited(self, pause_s: float) -> float | None:
        """Return what `attempt` returns when a relay asks for a pause, which it may do for ever."""
        if not self.relays.several:
            return pause_s
        if self._stays(self._runtime.now(), progress_at=self._sender.progress_at):
            return min(pause_s, self._patience_s)
        self.relays.leave(self._relay, self.trouble)
        return None

    def _busy(self, refusal: ClientRefusedError) -> float | None:
        """Return what `attempt` returns after a busy refusal."""
        congestion = self._core.congestion
        # A relay that does not even describe the lane may only lack a connection, or be starting.
        overloaded = self.state.holds_at(self._relay) or congestion.has_signs()
        if not overloaded:
            congestion.note_sign()
            return self._failed(refusal)
        pause_s = congestion.note_busy(refusal.retry_after or 0.0)
        if not self._stays(self._runtime.now(), progress_at=self._sender.progress_at):
            return self._failed(refusal)
        self.trouble = refusal.what
        return pause_s

    def _lacks_replicas(self) -> bool:
        """Note that the last batch does; return whether to ask the same relay again."""
        congestion = self._core.congestion
        overloaded = self._is_retried and congestion.has_signs()
        congestion.note_sign()
        return overloaded and self._stays(self.submitter.sent_at)

    # One batch.

    async def attempt(self, prepare: Callable[[], Any]) -> float | None:
        """Send one batch; ``prepare`` is awaited first until the lane is started.

        Returns:
            The seconds that the relay asks for, 0 for a pause of our choice, or None for no pause.

        Raises:
            LuxRelayError: no relay will ever take it, or the record cannot be written.
        """
        self.fault = None
        try:
            if self._start is not StartStep.DONE:
                await prepare()
            await self.use_current()
            if self._visiting:
                await self._await_gossip()
            return await self._send_batch()
        except FAULTS as fault:
            if self._visiting:
                self.backlog.count_as_asked(self._index)
                self._failing.add(self._index)
                return None
            if self._is_retried and isinstance(fault, ClientRefusedError) and is_busy(fault):
                return self._busy(fault)
            self._failing.add(self._index)
            self.recorder.look_soon()  # a process with this key may have died with the relay
            pause_s = None if self._park() else self._failed(fault)
            is_rate = isinstance(fault, ClientRefusedError) and fault.status == 429
            return self._limited(pause_s) if is_rate and pause_s is not None else pause_s

    async def _send_batch(self) -> float | None:
        runtime = self._runtime
        if self.recorder.has_files:
            await self.recorder.admit()
        wanted = self.submitter.window
        if self.backlog.signed:
            wanted = max(wanted, min(len(self.backlog.disputed()), self.submitter.window_max))
        pace, backlog = self._pace, self.backlog
        while not (allowed := pace.allowed(wanted, runtime.now(), backlog.next_records))[0]:
            await runtime.sleep(allowed[1])
        congestion, uplink, count = self._core.congestion, self.uplink, allowed[0]
        if congestion.window < math.inf:
            count = await congestion.admit(count)
            self.backlog.unsign_aged(self.timestamps.now_ms())
        batch_bytes_max = self._sender.config.batch_bytes_max
        count, size = self.backlog.fitting(count, uplink.window.size_bytes, batch_bytes_max)
        # The batch ends with the message that reaches its own limit.
        size = size if count == 1 else min(size, batch_bytes_max)
        congestion.depart(count)
        room = answer = None
        try:
            try:
                room = await uplink.take(size)
                fits = size <= self.submitter.body_bytes_max  # or it never leaves
                lead_ms = await uplink.lead_ms(size) if fits and not room.is_small else 0
                await self._core.batches.acquire()
                self.has_batch = True
                # The client may have left the relay while this lane waited.
                stays = not self.relays.several or self._visiting
                if stays or self._attempts.next_relay() is self._relay:
                    answer = await self._sign_and_send(count, lead_ms)
            finally:
                if self.has_batch:
                    self._core.batches.release()
                if room is not None:
                    uplink.give_back(room)
                congestion.arrive(count, stored=answer is not None)
            return None if answer is None else await self._answered(*answer)
        finally:
            self.has_batch = False

    async def _sign_and_send(
        self, count_max: int, lead_ms: int
    ) -> tuple[Sequence[QueuedMessage], Sequence[Receipt]] | None:
        """Return the next batch and its receipts; None if there are none to act on."""
        backlog = self.backlog
        if has_files := self.recorder.has_files:
            if not backlog.signed:
                await self.recorder.take_over()
            # Another process with the key may have gone further.
            backlog.continue_after(self.recorder.remembered())
        if (mode := self._encryption) and backlog.encrypt is None:
            parent = backlog.signer.parent
            if self._has_keyring:
                raise without_owner(self._topic or parent.hex())
            self._sender.encrypted.check(self._topic, parent, mode, backlog.unfinished())
        signed_ms = self.timestamps.for_batch(lead_ms)
        batch = backlog.batch(count_max, self._sender.config.batch_bytes_max, signed_ms)
        if not batch:  # no quota covers them
            self._settle(worked=False)
            return None
        if has_files:
            await self.recorder.record()
        if self.state.phase is CourierPhase.CONDITIONAL:
            receipts = await self._submit_if_empty(batch)
        else:
            receipts = await self.submitter.submit(self._relay, batch)
        return (batch, receipts) if receipts else None

    async def _submit_if_empty(self, batch: Sequence[QueuedMessage]) -> list[Receipt] | None:
        receipts = None
        try:
            receipts = await self.submitter.submit(self._relay, batch, if_empty=True)
        finally:
            if receipts:
                self.state.condition_met()
            elif batch[0].in_doubt:
                self.state.condition_unanswered(MsgHeader.decode(batch[0].header).timestamp)
            else:
                self.state.refuted()
                self.backlog.unsign()
        return receipts

    async def _answered(
        self, batch: Sequence[QueuedMessage], receipts: Sequence[Receipt]
    ) -> float | None:
        self._failing.discard(self._index)
        unclear = self.backlog.answered(batch, receipts, self._index)
        refused = [each.receipt for each in batch if each.receipt and not each.receipt.stored]
        taken = len(batch) - len(refused)
        if taken:
            self.state.confirmed(self._relay)
            self._has_stored, self._has_lost = True, False
            # `Submitter` itself reports that replicas are lacking.
            self._reported = set() if self.submitter.shortfall is None else {False}
            self._refused_at = math.inf
            self.end.forget_claims()
            self._stay_here()
        elif self.state.phase is CourierPhase.ASSUMED and not unclear:  # else a review follows now
            self.state.refuted()
        records = sum([each.count for each in batch if each.receipt and each.receipt.stored])
        self._pace.spent(records, self._runtime.now())
        # A full table settles each message for good, so a smaller window would only delay the rest.
        is_settled = any(each.code == Code.TABLE_FULL for each in refused)
        self.submitter.answered(taken, 0 if is_settled else len(refused))
        # A header that grew old while it waited is signed again; the cause is what it waited for.
        aged = refused and refused[0].code == Code.TIMESTAMP_INVALID and batch[0].sendings > 1
        if taken or not (aged and self.trouble):
            self.trouble = refused[0].reason if refused else ""
        if (shortfall := self.submitter.shortfall) is not None and not refused:
            self.trouble = shortfall.what
        self._settle()
        stays = shortfall is not None and self._lacks_replicas()
        if unclear and await self._has_lost_slots(unclear):
            self.retries += 1
            return None
        if all([each.outcome for each in batch]) or self._park():  # noqa: C419  one call in all
            return None
        if self._visiting:
            self.backlog.count_as_asked(self._index, batch)
        if self._visiting or (unclear and self._visit_is_due()):
            return None
        return self._unfinished(batch, refused, stays=stays)

    def _unfinished(
        self, batch: Sequence[QueuedMessage], refused: Sequence[Receipt], *, stays: bool
    ) -> float | None:
        """Return what `attempt` returns when a relay has answered, and messages are left."""
        answer = self.backlog.needs_another_relay(batch)
        if answer is not None and not (stays and answer.stored):
            reason = answer.reason if not answer.stored else self.trouble
            error = ClientUnreachableError(reason, where=self.relays.places[self._index])
            if self.relays.several:  # there is a pause once all have been tried
                return self._failed(error)
            # Most pass at once, as after a start; a full disk needs an operator.
            self._refused_at = min(self._refused_at, now := self._runtime.now())
            if not answer.stored and now - self._refused_at >= self.relays.failover_s:
                self._report_outage(error, is_answer=True)
        pause_s = refused[0].retry_after_ms / 1000 if refused else 0.0
        return pause_s and self._limited(pause_s)

    async def _has_lost_slots(self, refused: Sequence[QueuedMessage]) -> bool:
        """Review the lane; return whether to send again at once, while its end is still known."""
        if self._has_lost:
            await self._runtime.sleep(self._runtime.rng.uniform(*_LOSER_PAUSE_S))
        self._has_lost = await self._review(refused) and self._is_retried
        return self._has_lost

    def _stay_here(self) -> None:
        """Move the client, if the relay that has stored a message was only visited."""
        if not self._visiting:
            return
        reason = f"it refused what another relay stores: {self.trouble}"
        self.relays.leave(self.relays.current, reason, to=self._relay)
        self._visiting = False
        self.backlog.end_dispute()

    # The review.

    async def _review(self, refused: Sequence[QueuedMessage]) -> bool:
        """Learn limits, policy and head as they are now; see `PublishBacklog.review`."""
        relay, backlog, ask = self._relay, self.backlog, partial(patiently, self._runtime)
        limits = await ask(partial(self._core.limits, self.relays, relay, fresh=bool(refused)))
        status = await self._lane_status()
        self._encryption = status.encryption or self._encryption  # a relay may lack the policy
        self._has_keyring |= bool(status.topic_key)
        if refused or not self._sender.quotas_followed:
            await self._sender.follow_quotas(relay)
        await self._core.compare_clocks(self.relays, relay, self._sender.config.clock_ms)
        self._follow_limits(limits, status.rate)
        if not self.state.was_known:
            plain = status.policy_hash == default_policy_hash(backlog.signer.parent)
            self._sender.note_lane(is_new=plain and not status.head.latest_seq)
        if self.state.first_batch_is_void(status.head):
            backlog.unsign()
        if seqs := backlog.slots_to_read(refused, status.head, status.holes):
            backlog.shown(refused, await self.end.proven_headers(relay, min(seqs), max(seqs)))
        head = await self.end.proven(relay, status.head)
        # A sender that has stored a message knows the lane, until all relays say otherwise.
        if (self.is_started and not self._has_stored) or any(
            x.slot in EXCUSED and not x.vacancy and backlog.is_unanimous(x, self._index)
            for x in refused
        ):
            head = self.end.believed(head)
        if self._keys is not None:  # last, so that no draft has the new key and the old policy
            await self._follow_keys(self._keys, status)
        self.state.confirmed(relay)
        backlog.follow_policy(self._sender.policy_hash or status.policy_hash)
        twins = backlog.twins
        has_lost = backlog.review(refused, head, self.timestamps.now_ms(), self._index)
        # Two twins and no other sign of a second process: no other relay can disprove them.
        if 0 < twins < backlog.twins and not backlog.shared:
            self.relays.leave(relay, "it calls new messages duplicates")
        self._settle()
        return has_lost

    async def _follow_keys(self, keys: LaneEncryption, status: LaneStatus) -> None:
        await keys.follow(status.topic_key, self._runtime.now(), self.relays.places[self._index])
        self._encryption = keys.mode or self._encryption
        if keys.topic_key:
            self.backlog.encrypt = keys.encrypt
            self.backlog.packing.record_overhead = OVERHEAD_BYTES

    async def _lane_status(self) -> LaneStatus:
        ask = partial(self._relay.lane_status, self.backlog.signer.parent, self._lane)
        status = await patiently(self._runtime, ask)
        self.backlog.packing.note_answer(self._runtime.now(), status)
        self._follow_rates(status.rate)
        return status

    def _follow_rates(self, policy_rate: tuple[int, int] | None) -> None:
        self._pace.follow(self._limits, policy_rate)
        self.backlog.packing.records_max = self._pace.pack_records_max

    def _follow_limits(self, limits: Limits, policy_rate: tuple[int, int] | None) -> None:
        self.timestamps.adopt(self._index, moved=not self.state.holds_at(self._relay))
        if not self._sender.key_is_new:
            self.timestamps.sign_for(limits)
        self._limits = limits
        self._follow_rates(policy_rate)
        announced = self._core.announced_replicas(self._index)
        self.submitter.follow(limits, announced)
        self.backlog.require_signers(self._sender.signers_where(announced))

    # Outcomes.

    def count_retry(self) -> None:
        """Count an attempt that the caller repeats."""
        self.retries += 1

    def withdraw(self, message: QueuedMessage) -> bool:
        """Drop a message for good; False if a relay may have it, or is being given it."""
        if message.header and self.has_batch:  # it may be in that batch, or in its record
            return False
        if message in self.backlog.signed:
            if not self.backlog.unsign_from(message):
                return False
            self.recorder.settled(0)
        return self.backlog.withdraw(message)

    def give_up_all(self, reason: str) -> None:
        """End all messages; the next one begins with a review."""
        self.backlog.give_up_all(reason)
        self._attempts = Round(self.relays)
        self.state.given_up()
        self._settle(worked=False)

    def _settle(self, *, worked: bool = True) -> None:
        ended, spent_seq = self.backlog.drain(), 0
        for message in ended:
            if message.outcome != "refused":
                spent_seq = max(spent_seq, message.seq)
            if message.outcome == "stored":
                self.end.note_stored(message.seq)
        self.recorder.settled(spent_seq)
        if ended:
            self.progress_at = self._runtime.now()
            self._sender.note_progress(self.progress_at)
            self._overloaded = None
            if worked and not self._visiting:
                self._attempts.worked(self._relay)
        self._settled(ended)

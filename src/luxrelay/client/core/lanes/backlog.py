"""`PublishBacklog`: the messages of a publisher that have no final answer yet.

Theory of operation
-------------------
*Decides* from the relays' answers what is stored, sent again, signed again or given up;
`SigningQueue` keeps the order and signs. *Does not know* sockets, files or clocks.
*Without an answer* a message is in doubt, and the same bytes go again until there is one.
*A sequence is signed a second time* only after the relay has said that it has not stored the first
message and that the slot is empty. A relay spreads only what it has stored, so the network never
sees two messages of one slot, and a refusal leaves no hole.
*A payload gets a second sequence* only if `may_renumber` allows it.
*With several relays* a refusal without proof counts only once the same bytes were offered to all
that answer (`unasked`), and the relay in use has repeated it. Every relay that may have the message
has to refuse it. If one cannot within `_HOLDER_WAIT_MS`, the outcome is unknown and the sequence is
never used again.
*A message of an earlier run* has no caller that could take that outcome. It is *parked* instead: it
stays recorded with its sequence, later messages pass it, and it is sent again when that relay is
back.
*Two publishers with one key* can sign the same bytes: equal payloads, one sequence, one
millisecond. If the relay knows a message that no other has got from us, it is the other's, and ours
is signed again. *After a lost slot* the relay has stored nothing behind that message, so all are
signed again in their order. *A refused date* is proven by the other's message below it with a later
one. Without that proof the lane would go to a relay that has not heard of the other yet, and from
there its messages could pass those that it has sent before.

A nearly full relay can store a message above one that it refused. The gap closes when it accepts
the resent message.

Source: LP-6411 §2.2, §2.3; H17, J1, J6.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from luxrelay.bus import Code, MsgHeader, VerdictKind
from luxrelay.bus.answers import Head
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.records.pack import PACK_BYTES_MAX
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.lanes.proof import EXCUSED, ShownSlot, has_deleted, may_renumber
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.saved import decode_state, encode_state
from luxrelay.client.core.lanes.signing_queue import AGED_MS, SigningQueue
from luxrelay.client.lane import LaneSigner

_TWIN_SPREAD_MS: Final = 100
"""A twin is dated later by a random time up to this, so that it does not meet another."""
_TRANSIENT: Final = frozenset(
    {Code.LOCAL_FAULT, Code.STORE_FULL, Code.CATCHING_UP, Code.SEQUENCE_GAP}
)
"""Refusals that may end by themselves although the relay names no time."""
_PROVIDER_FAILING_MS: Final = 1000
"""A relay whose provider fails asks for at least this pause; one that awaits an answer for less."""
_ANY_RELAY: Final = -1
"""Stands among the holders of a stored message, which may have spread whoever denies it later."""
_HOLDER_WAIT_MS: Final = 15_000
"""How long a refused message waits for the answer of another relay that may have stored it."""


class PublishBacklog(SigningQueue):
    """The unsettled messages of one lane, in order.

    Args:
        signer: Signs for the lane.
        reserve: Returns False for a header that another publisher is known to have signed.
        relays: How many relays the messages may go to.
        key_is_new: No other process can have the key.
        rng: Spreads the timestamps of twins.

    """

    def __init__(
        self,
        signer: LaneSigner,
        reserve: Callable[[MsgHeader], bool] = lambda _: True,
        relays: int = 1,
        *,
        key_is_new: bool = False,
        rng: random.Random | None = None,
    ) -> None:
        super().__init__(signer, reserve)
        self._relays, self._rng = relays, rng
        self.shared: bool | None = False if key_is_new else None
        """Whether another process signs in the lane; None until one has taken a slot."""
        self.twins = 0
        """Messages that relays have called duplicates of another process's."""
        self.signers_min = 0
        """Relays that must have signed for a stored message; with fewer it is sent again."""
        self._refusing_ms = 0
        """The date of the head at the last relay that has refused a message."""
        self._newest_shown: MsgHeader | None = None
        """The newest of this signing key's headers that a relay showed in the last lookup."""

    def sign_with(self, signer: LaneSigner) -> None:
        """Replace the signer, before anything is signed."""
        self.signer = signer

    def follow_policy(self, policy_hash: bytes) -> None:
        """Name a policy in the next headers."""
        self.signer.policy_hash = policy_hash

    def require_signers(self, count: int) -> None:
        """Take the number of signatures that the relay of the next batch has to bring."""
        self.signers_min = count

    def continue_after(self, seq: int) -> None:
        """Sign no new message at or below a sequence."""
        self.signer.next_seq = max(self.signer.next_seq, seq + 1)

    def unanswered(self, batch: Sequence[QueuedMessage], relay: int) -> None:
        """Note that a relay may have stored a batch without saying so."""
        for message in batch:
            message.in_doubt = True
            message.holders.add(relay)

    def answered(
        self, batch: Sequence[QueuedMessage], receipts: Sequence[Receipt], relay: int = 0
    ) -> list[QueuedMessage]:
        """Apply a relay's receipts; return the refused messages that need `review`."""
        unclear = []
        for message, receipt in zip(batch, receipts, strict=True):
            message.receipt = receipt
            self.signer._settle(receipt)  # noqa: SLF001
            message.in_doubt |= receipt.code == Code.LOCAL_FAULT
            if receipt.stored or receipt.code == Code.LOCAL_FAULT:
                message.holders.add(relay)
            if receipt.stored and receipt.verdict != VerdictKind.ACCEPT and self._is_twin(message):
                message.receipt = replace(receipt, stored=False, code=Code.CONTENTION)
                message.slot = ShownSlot.TWIN
                unclear.append(message)
            elif receipt.stored and len(receipt.stored_by) < self.signers_min:
                self._lacks_receipts(message)
            elif receipt.stored:
                self._largest = max(self._largest, message.size_bytes)
                self._end(message, "stored")
            else:
                message.refused_by |= {relay}
                if receipt.code == Code.ERASED:
                    message.erasure = receipt
                if not receipt.retry_after_ms:
                    message.slot = ShownSlot.FREE
                    unclear.append(message)
        return unclear

    def refused(self, batch: Sequence[QueuedMessage], relay: int) -> None:
        """Note that a relay has refused a request as a whole; it may keep the messages anyway."""
        for message in batch:
            message.refused_by |= {relay}

    def _is_twin(self, message: QueuedMessage) -> bool:
        """Return whether a duplicate cannot have come from here, by way of any relay."""
        # A relay that has refused it may have lied. Once a second process is proven, its equal
        # message is the likelier cause, and a repeat does less harm than a loss.
        ours = message.in_doubt or (not self.shared and message.refused_by - message.holders)
        return not ours and self.shared is not False

    def _lacks_receipts(self, message: QueuedMessage) -> None:
        message.in_doubt = True  # so the duplicate that the next attempt meets is ours
        message.holders.add(_ANY_RELAY)
        message.refusals.clear()  # a relay that has it still answers
        message.asked = frozenset()

    def slots_to_read(
        self, refused: Sequence[QueuedMessage], head: Head, holes: SeqRanges
    ) -> set[int]:
        """Note which refused messages a relay calls overtaken; return the sequences to be shown."""
        seqs = set()
        for message in refused:
            assert message.receipt is not None
            taken = message.seq <= head.latest_seq and not inside(holes, message.seq)
            code = message.receipt.code
            # A relay that takes nothing now says later whose the slot is.
            if message.slot is ShownSlot.TWIN or (code in _TRANSIENT and message.in_doubt):
                continue
            if taken or code == Code.CONTENTION:
                message.slot = (
                    ShownSlot.DELETED if has_deleted(head, message.seq) else ShownSlot.UNSHOWN
                )
                seqs |= {header.seq for header, *_ in message.headers()}
            elif (
                code == Code.TIMESTAMP_INVALID
                and self.shared is not False
                and MsgHeader.decode(message.header).timestamp < head.latest_timestamp
            ):
                seqs.add(head.latest_seq)
        return seqs

    def shown(self, refused: Sequence[QueuedMessage], headers: Iterable[MsgHeader] | None) -> None:
        """Note the key's headers that a relay has shown; None if it refuses to be read."""
        found = {each.content_id: each for each in headers or ()}
        self._newest_shown = max(found.values(), key=lambda each: each.timestamp, default=None)
        # One that is dated before a lower message of ours is from before the lane began again,
        # unless another process has signed it at about the same time.
        slack_ms = 0 if self.shared is False else 2 * LIVE_TOLERANCE_MS
        last = MsgHeader.decode(self._spent_header) if self._spent_header else None
        current = {
            each.seq
            for each in found.values()
            if last is None or each.seq < last.seq or each.timestamp + slack_ms >= last.timestamp
        }
        for message in refused:
            if message.slot not in {ShownSlot.DELETED, ShownSlot.UNSHOWN}:
                continue
            for header, sidecar, blob in message.headers():
                # Not by its bytes: a relay can change those that the signature does not cover.
                same = found.get(header.content_id)
                if same and (not sidecar or same.tfhe_sidecar == header.tfhe_sidecar):
                    message.header, message.sidecar = header.encode(), sidecar
                    message.payload = blob
                    message.seq, message.slot = header.seq, ShownSlot.OWN
                    break
            else:
                if message.seq in current:
                    message.slot = ShownSlot.OTHER
                elif headers is None:
                    message.slot = ShownSlot.UNREADABLE
                elif any(each.seq == message.seq for each in found.values()):
                    message.slot = ShownSlot.DELETED
        self.signed.sort(key=lambda each: each.seq)

    def unasked(self) -> list[int]:
        """Return the relays to which the first message has yet to be offered, after a refusal."""
        asked = self.signed[0].asked if self.signed else None
        return [each for each in range(self._relays) if each not in asked] if asked else []

    def count_as_asked(self, relay: int, batch: Sequence[QueuedMessage] = ()) -> None:
        """Offer the disputed messages of a batch, or all, to a relay no more."""
        for message in batch or self.signed:
            if message.asked:
                message.asked |= {relay}

    def end_dispute(self) -> None:
        """Forget who has refused the messages, because another relay takes them."""
        for message in self.signed:
            message.asked = frozenset()

    def disputed(self) -> list[QueuedMessage]:
        """Return the messages that a relay has refused without proof."""
        return [each for each in self.signed if each.asked]

    def last_disputed_slot(self) -> int:
        """Return the highest sequence for which a relay has refused a message without proof."""
        seqs = [x.seq for x in self.disputed() if x.slot in EXCUSED and not x.vacancy]
        # Another process may have the slot below, with a later date. A relay that lacks that slot
        # would store this message ahead of the one that was sent for it from here.
        first = next((x for x in self.signed if x.asked and self.shared is not False), None)
        if first is not None and MsgHeader.decode(first.header).timestamp < self._refusing_ms:
            seqs.append(first.seq - 1)
        return max(seqs, default=0)

    def is_unanimous(self, message: QueuedMessage, relay: int) -> bool:
        """Return whether a relay's refusal is the last word: all were asked, and it repeats it."""
        return self._relays == 1 or (relay in message.asked and len(message.asked) == self._relays)

    def review(
        self, refused: Sequence[QueuedMessage], head: Head, now_ms: int, relay: int = 0
    ) -> bool:
        """Decide on what a relay refused, by what it has `shown` and by the believed head.

        Returns:
            Whether they have only lost to another process, and can be sent again at once.
        """
        moved = head.latest_timestamp > self._head_ms
        self.follow(head)
        self._refusing_ms = head.latest_timestamp if refused else self._refusing_ms
        if refused and self._moves_in_order(refused, now_ms, relay):
            return True
        empty, again = [], []
        for message in refused:
            if self._is_overtaken(message, now_ms, relay):
                again.append(message)
            elif self._is_absent(message, now_ms, relay):
                empty.append(message)
        free = max([self.signer.next_seq, *(each.seq + 1 for each in again)])
        in_use = max([self.spent, *(x.seq for x in self.signed if x.holders - {relay})])
        for message in empty:
            assert message.receipt is not None
            below = message.seq <= in_use
            # A budget refuses all that follows in a request, also what would fit.
            follows = message.receipt.code == Code.RATE_LIMITED and message.seq > free
            outdated = follows or self._outdated(message, now_ms, moved=moved)
            if not outdated and (below or not self._shrinks(message)):
                message.remark = f"sequence {message.seq} remains a gap" if below else ""
                self._end(message, "refused")
            elif below:
                self._sign_in_place(message, now_ms)
            if not below:
                free = min(free, message.seq)
        self._sign_again(again + [each for each in self.signed if each.seq >= free], free)
        self._refuse_over_budget(refused)
        return False

    def _moves_in_order(self, refused: Sequence[QueuedMessage], now_ms: int, relay: int) -> bool:
        """If the first is overtaken, sign it and all behind it again, if no relay has one."""
        first = min(refused, key=lambda each: each.seq)
        assert first.receipt is not None
        is_proven = first.slot is ShownSlot.OTHER
        is_lost = is_proven or (first.slot in EXCUSED and first.receipt.code == Code.CONTENTION)
        if not is_lost or self.shared is False:
            return False
        behind, answered = self.signed[self.signed.index(first) + 1 :], set(refused)
        # A relay that lacks the first has stored nothing behind it, whatever answer was lost.
        may_have_first = (first.holders - {relay}) | {_ANY_RELAY}
        for message in behind:
            # Within one run, no request has had it without the first.
            was_behind = message.number and first.number and message.slot is not ShownSlot.OWN
            is_gap = message.receipt is not None and message.receipt.code == Code.SEQUENCE_GAP
            if was_behind:
                message.holders &= may_have_first
            elif is_gap and message in answered:
                message.holders.discard(relay)
        if any(x.holders or x.slot in {ShownSlot.OWN, ShownSlot.TWIN} for x in behind):
            return False
        if not self._is_overtaken(first, now_ms, relay):
            return False
        for message in behind:
            message.unproven += not is_proven
            message.earlier, message.refused_by = (), frozenset()
        self._sign_again([first, *behind], self.spent + 1)
        return True

    def _is_overtaken(self, message: QueuedMessage, now_ms: int, relay: int) -> bool:
        """Return whether a message is to get another sequence, and note that this one is spent."""
        assert message.receipt is not None
        slot, code = message.slot, message.receipt.code
        if slot is ShownSlot.FREE or message.erasure or message.holders - {relay}:
            return False
        # A relay refuses an old message before it looks at the slot, which it may have itself.
        if message.in_doubt and code != Code.CONTENTION and slot is not ShownSlot.OTHER:
            return False
        unanimous = self.is_unanimous(message, relay) and message.vacancy is None
        if not may_renumber(
            slot, unanimous=unanimous, unproven=message.unproven, shared=self.shared
        ):
            return False
        self.spent = max(self.spent, message.seq)
        message.unproven += slot is not ShownSlot.OTHER
        message.earlier, message.refused_by = (), frozenset()
        if slot is ShownSlot.TWIN:
            self.twins += 1
            later_ms = self._rng.randint(1, _TWIN_SPREAD_MS) if self._rng else 0
            signed_ms = max(now_ms, MsgHeader.decode(message.header).timestamp)
            self.signer.follow(self.signer.next_seq - 1, signed_ms + later_ms)
        elif slot is not ShownSlot.DELETED and self.shared is None:
            self.shared = True
        return True

    def _is_absent(self, message: QueuedMessage, now_ms: int, relay: int) -> bool:
        """Return whether no relay has a message and its slot is free; handle every other case."""
        assert message.receipt is not None
        slot, code = message.slot, message.receipt.code
        if slot is ShownSlot.TWIN:
            message.remark = "the relay reported a duplicate again: does a proxy repeat requests?"
            self._end(message, "unknown")
            return False
        if code in _TRANSIENT and slot not in {ShownSlot.OWN, ShownSlot.OTHER}:
            return False
        # Unless it says that another message has the slot, this one may have had it and expired.
        if slot in {ShownSlot.FREE, ShownSlot.OTHER} or (
            slot in EXCUSED and code == Code.CONTENTION
        ):
            message.holders.discard(relay)
        if slot is ShownSlot.FREE:
            message.vacancy = message.receipt
        last_word = self.is_unanimous(message, relay) or self._is_dated_too_early(message, now_ms)
        message.asked |= {relay}
        if slot is not ShownSlot.OWN and message.holders and relay not in message.holders:
            self._awaits_holder(message, relay, now_ms)
        elif not last_word:
            message.sendings -= 1  # asking another relay has not made it old
        elif slot is ShownSlot.OWN:
            self._found(message)
        elif message.vacancy is None or message.holders:
            why = "its response was lost" if message.in_doubt else "no relay shows another message"
            message.remark = f"{why}, and sequence {message.seq} is in use"
            self._end(message, "unknown")
        else:
            message.receipt = message.erasure or message.vacancy
            return True
        return False

    def _is_dated_too_early(self, message: QueuedMessage, now_ms: int) -> bool:
        """Return whether a relay has proven that a message needs the date of its head."""
        assert message.receipt is not None
        is_refused = message.receipt.code == Code.TIMESTAMP_INVALID
        proof = self._newest_shown
        if not is_refused or message.slot is not ShownSlot.FREE or message.holders or not proof:
            return False
        signed_ms = MsgHeader.decode(message.header).timestamp
        is_later = signed_ms < proof.timestamp <= self._head_ms <= now_ms + LIVE_TOLERANCE_MS
        return is_later and proof.seq < message.seq

    def _found(self, message: QueuedMessage) -> None:
        """Count a message as stored, because the relay that refused it has shown it."""
        header = MsgHeader.decode(message.header)
        message.receipt = Receipt(
            verdict=VerdictKind.IGNORE,
            code=Code.DUPLICATE,
            stored=True,
            digest=header.digest,
            message_id=header.message_id,
        )
        if self.signers_min:
            self._lacks_receipts(message)
        else:
            self._end(message, "stored")

    def _awaits_holder(self, message: QueuedMessage, relay: int, now_ms: int) -> None:
        """Keep a message that this relay will not store and another may have, for a while."""
        message.refusals.setdefault(relay, now_ms)
        # From the last relay's first refusal, because that one may have been the awaited holder.
        if abs(now_ms - max(message.refusals.values())) >= _HOLDER_WAIT_MS:
            message.remark = f"another relay may have it, so sequence {message.seq} is not reused"
            self._end(message, "unknown")

    def _outdated(self, message: QueuedMessage, now_ms: int, *, moved: bool) -> bool:
        """Return whether a new header may pass where this one did not."""
        assert message.receipt is not None
        header = MsgHeader.decode(message.header)
        if header.policy_hash != self.signer.policy_hash:
            return message.erasure is None
        if message.receipt.code == Code.FEE_TOO_LOW:
            return self.signer._pays_otherwise(header)  # noqa: SLF001
        aged = message.sendings > 1 or abs(now_ms - header.timestamp) > AGED_MS
        # A head that is dated about as far ahead as relays allow is refused only for a few seconds.
        aged |= abs(self._head_ms - now_ms - LIVE_TOLERANCE_MS) <= AGED_MS
        # The head may have been known since a move, and have come after the signature all the same.
        moved |= header.timestamp < self._head_ms <= now_ms + LIVE_TOLERANCE_MS
        return message.receipt.code in {Code.TIMESTAMP_INVALID, Code.EXPIRED} and (aged or moved)

    def _shrinks(self, message: QueuedMessage) -> bool:
        """Return whether a refused pack is to be cut again; a limit holds for later ones too."""
        assert message.receipt is not None
        code = message.receipt.code
        if code == Code.TABLE_FULL and message.count > 1:  # its changes and deletions may fit
            self._has_records = message.must_unpack = True
            return True
        if code not in {Code.BLOB_TOO_LARGE, Code.RATE_LIMITED}:
            return False
        if message.count > 1:
            # Whatever was stored before: the limit may have been lowered, or be another relay's.
            self._has_records, self._largest = True, -1
            self.packing.bytes_max = min(self.packing.bytes_max, message.size_bytes // 2)
            return True
        if code == Code.RATE_LIMITED:  # a budget is used up, which says nothing of later packs
            self.packing.bytes_max = PACK_BYTES_MAX
        return False

    def _refuse_over_budget(self, refused: Sequence[QueuedMessage]) -> None:
        """If a budget has ended a message, end the waiting ones that are no smaller, unsent."""
        for message in refused:
            if (got := message.receipt) is not None and got.code == Code.RATE_LIMITED:
                if message.outcome:
                    receipt = Receipt(
                        verdict=got.verdict, code=got.code, reason=got.reason, budget=got.budget
                    )
                    # Without a budget it may be a limit on one message, which smaller packs pass.
                    self._refuse_unsigned(receipt, message.size_bytes, packs_too=bool(got.budget))
                return  # the later ones were refused for this one, and not for their own size

    def forget_returned(self) -> None:
        """Drop the failed messages that the application has back."""
        self.failed = [each for each in self.failed if not each.returned]

    def park(self, away: set[int]) -> list[QueuedMessage]:
        """Set aside the messages of earlier runs that wait only for relays that are away."""
        waiting = [
            each
            for each in self.signed
            if not each.number and each.refusals and each.holders and each.holders <= away
        ]
        for message in waiting:
            self.signed.remove(message)
            self._leave(message)
            self.spent = max(self.spent, message.seq)
        self.parked += waiting
        return waiting

    def unpark(self, relay: int) -> None:
        """Send again what has waited for a relay."""
        due = [each for each in self.parked if relay in each.holders]
        self.parked = [each for each in self.parked if relay not in each.holders]
        for message in due:
            message.refusals.clear()
        self._insert(due)

    def needs_another_relay(self, batch: Sequence[QueuedMessage]) -> Receipt | None:
        """Return the answer for which the rest of a batch should go to the next relay, if any."""
        for message in batch:
            receipt = message.receipt
            if receipt is None or message.outcome or receipt.code == Code.RATE_LIMITED:
                continue
            if receipt.code == Code.SEQUENCE_GAP and message.recorded:
                continue  # it followed a refused message, whose sequence it now takes
            if receipt.stored or receipt.code in _TRANSIENT or message.refusals:
                return receipt
            if receipt.code == Code.UNCHECKABLE and receipt.retry_after_ms >= _PROVIDER_FAILING_MS:
                return receipt
        return None

    def give_up_all(self, reason: str) -> None:
        """End every message, after a refusal of the sender itself that no retry would change."""
        signed = list(self.signed)
        for message in signed:
            digest = MsgHeader.decode(message.header).digest
            message.receipt = Receipt(verdict=VerdictKind.IGNORE, reason=reason, digest=digest)
            if not message.in_doubt:
                self.signer._settle(message.receipt)  # noqa: SLF001
            self._end(message, "unknown" if message.in_doubt else "refused")
        freed = (each.seq for each in signed if each.seq > self.spent)
        self.signer.next_seq = min(freed, default=self.signer.next_seq)
        self._refuse_unsigned(Receipt(verdict=VerdictKind.IGNORE, reason=reason))

    def state(self) -> dict[str, Any]:
        """Return what a later run has to know, as JSON."""
        return encode_state(self.signer.next_seq, self.recorded())

    def restore(self, state: Any) -> None:
        """Resume from `state`, whose messages come first; a malformed one raises."""
        next_seq, signed, unsigned = decode_state(state, self._relays)
        # A process that was killed while it took a record over has left the messages in two.
        known = {each.header for each in (*self.signed, *self.parked)}
        self._insert([each for each in signed if each.header not in known])
        self._unsigned.extendleft(reversed(unsigned))
        for message in unsigned:
            self._enter(message)
        self._drafts.clear()
        self.signer.next_seq = max(self.signer.next_seq, next_seq, *(x.seq + 1 for x in signed))


def too_large(reason: str) -> Receipt:
    """Return the receipt for a message whose request was refused for its size."""
    return Receipt(verdict=VerdictKind.IGNORE, code=Code.BLOB_TOO_LARGE, reason=reason)

"""`PublishBacklog`: the messages of a publisher that have no final answer yet.

Theory of operation
-------------------
*Decides* what is signed, sent again, signed again or given up. *Does not know* sockets, files or
clocks.
*A message gets its sequence when it is about to leave*, and only after all before it are settled.
*A draft* is a header signed ahead, while a batch is under way, for the sequence that follows if all
goes well. It is used only if it still fits and is recent; otherwise it never leaves the process.
*Without an answer* it is in doubt, and the same bytes go again until there is one.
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
*A message can be withdrawn* while no relay may have it or any message after it. Those are signed
again, so it leaves no hole.
*A message that is not stored* stays recorded until it has been *returned* to the application.
*Two publishers with one key* can sign the same bytes: equal payloads, one sequence, one
millisecond. If the relay knows a message that no other has got from us, it is the other's, and ours
is signed again.
*A message larger than all that were stored* ends its batch: if its size is refused, nothing is
stored above it.
*Records* wait together as one *run*, which is cut into packs when a batch is about to leave. A pack
that is refused for its size is cut again, since relays do not announce all their limits.
*A message that cannot be signed*, because no quota covers it, is refused here and uses no sequence.
*Bounds*: the caller bounds `PublishBacklog.add` by ``len`` and ``size_bytes``.

Source: LP-6411 §2.2, §2.3; H17, J1, J6.
"""

from __future__ import annotations

import math
import random
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

from luxrelay.bus import Code, MsgHeader, VerdictKind
from luxrelay.bus._kzg_blob import claimed, has_proofs
from luxrelay.bus._pack import PACK_BYTES_MAX, Row, packs, rows_of
from luxrelay.bus.answers import Head
from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MIN_HEADER_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.bus.sidecar import CiphertextType, TFHECiphertext, TFHESidecar
from luxrelay.bus.verdict import Receipt
from luxrelay.client._core.lanes.proof import EXCUSED, ShownSlot, has_deleted, may_renumber
from luxrelay.client.lane import LaneSigner
from luxrelay.client.values import Outgoing
from luxrelay.errors import HeaderError, LuxRelayError, QuotaError

_AGED_MS: Final = 10_000
"""From this age on, a refused timestamp is blamed on the delay in transit, not on the clock."""
_DRAFT_AGE_MAX_MS: Final = 1000
"""Age up to which a draft is sent; its timestamp is early by that much."""
_ROW_BYTES: Final = 96
"""The memory of a waiting record besides its content, so that empty ones count too."""
_TWIN_SPREAD_MS: Final = 100
"""A twin is dated later by a random time up to this, so that it does not meet another."""
_EARLIER_MAX: Final = 16
"""Headers that a message remembers beside its current one."""
_TRANSIENT: Final = frozenset(
    {Code.LOCAL_FAULT, Code.STORE_FULL, Code.CATCHING_UP, Code.SEQUENCE_GAP}
)
"""Refusals that may end by themselves although the relay names no time."""
_KZG: Final = "kzg:"
"""Marks a saved payload that has proofs; it is not base64, so older code refuses the file."""
_PROVIDER_FAILING_MS: Final = 1000
"""A relay whose provider fails asks for at least this pause; one that awaits an answer for less."""
_ANY_RELAY: Final = -1
"""Among the holders of a message that was stored: it may have spread, whoever denies it later."""
_HOLDER_WAIT_MS: Final = 15_000
"""How long a refused message waits for the answer of another relay that may have stored it."""


def row_bytes(row: Row) -> int:
    """Return what a waiting record counts against the queue's limit."""
    return len(row[0]) + len(row[1]) + _ROW_BYTES


@dataclass(slots=True, eq=False)
class QueuedMessage:
    """One payload, from queueing to its final outcome."""

    payload: bytes
    number: int = 0
    """Its place among the payloads of this run, from 1; 0 for one of an earlier run."""
    awaited: bool = False
    """A caller waits for its outcome."""
    recorded: bool = False
    """It has lost its sequence, and stays in the state while it waits for another."""
    header: bytes = b""
    seq: int = 0
    sendings: int = 0
    """Times that this header was sent."""
    in_doubt: bool = False
    """The relay may have stored it without saying so."""
    holders: set[int] = field(default_factory=set)
    """The relays, by their index in the list, that may have stored this header."""
    refusals: dict[int, int] = field(default_factory=dict)
    """When each of several relays first refused this header, Unix milliseconds."""
    refused_by: frozenset[int] = frozenset()
    """The relays that have got this header, and said that they did not store it."""
    asked: frozenset[int] = frozenset()
    """Since a refusal without proof: the relays that have answered this header, or failed to."""
    slot: ShownSlot = ShownSlot.FREE
    """What the last of them has shown."""
    vacancy: Receipt | None = None
    """The refusal of one that found the slot free."""
    earlier: tuple[tuple[bytes, bytes], ...] = ()
    """Headers, with their sidecars, that were sent for this payload and may turn up yet."""
    unproven: int = 0
    """Times that it got another sequence without proof."""
    receipt: Receipt | None = None
    """The last answer."""
    outcome: str = ""
    """``stored``, ``refused`` or ``unknown``; empty before."""
    remark: str = ""
    """Added to the error of a message that is not stored, such as that a gap remains."""
    kzg: bool = False
    """``payload`` ends in its KZG proofs."""
    returned: bool = False
    """The application has it back, in an error."""
    ciphertext: TFHECiphertext | None = None
    sidecar: bytes = b""
    """Made of ``ciphertext`` for this header, to whose sequence it is bound."""
    count: int = 1
    """The records of a pack or a run."""
    run: list[Row] | None = None
    """Records that are in no pack yet; ``payload`` is then empty."""
    size_bytes: int = field(init=False)
    """The bytes that it counts against the queue's limit."""

    def __post_init__(self) -> None:
        self.size_bytes = len(self.payload) + (len(self.ciphertext.data) if self.ciphertext else 0)

    def give_back(self) -> bytes:
        """Return the payload as the application gave it; it is recorded no more."""
        self.returned = True
        proven = claimed(self.payload) if self.kzg else None
        return self.payload[: proven[1]] if proven else self.payload

    def signed_as(self, header: bytes, seq: int, sidecar: bytes = b"") -> None:
        """Set a newly signed header, and reset the record of its attempts."""
        if self.header:
            if header and self.refused_by:
                self.earlier = (*self.earlier[: _EARLIER_MAX - 1], (self.header, self.sidecar))
            self.refused_by = self.asked = frozenset()
            self.slot, self.vacancy = ShownSlot.FREE, None
        self.sidecar = sidecar
        self.header, self.seq, self.sendings, self.in_doubt = header, seq, 0, False
        self.recorded = False
        self.holders.clear()
        self.refusals.clear()

    def headers(self) -> list[tuple[MsgHeader, bytes]]:
        """Return the current header and the earlier ones, each with its sidecar."""
        sent = (self.header, self.sidecar), *self.earlier
        return [(MsgHeader.decode(header), sidecar) for header, sidecar in sent]


class _Draft(NamedTuple):
    header: bytes
    sidecar: bytes
    seq: int
    signed_ms: int


class PublishBacklog:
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
        self._relays, self._rng = relays, rng
        self.shared: bool | None = False if key_is_new else None
        """Whether another process signs in the lane; None until one has taken a slot."""
        self.twins = 0
        """Messages that relays have called duplicates of another process's."""
        self.spent = 0
        """The highest sequence that some relay may have, apart from those in ``signed``."""
        self.signer = signer
        self._reserve = reserve
        self.signed: list[QueuedMessage] = []
        """The messages that have a sequence, ascending."""
        self.parked: list[QueuedMessage] = []
        """Signed in an earlier run, and waiting for a relay that may have them; not in ``len``."""
        self.failed: list[QueuedMessage] = []
        """Refused or unknown, and not returned yet; not in ``len``."""
        self.signers_min = 0
        """Relays that must have signed for a stored message; with fewer it is sent again."""
        self.size_bytes = 0
        """The bytes of all payloads."""
        self._unsigned: deque[QueuedMessage] = deque()
        self._drafts: deque[_Draft] = deque()
        """For the first unsigned messages, in their order."""
        self._ended: list[QueuedMessage] = []
        self._largest = -1
        """The size of the largest payload that was stored."""
        self._packs = False
        """Whether it has ever had records."""
        self._pack_bytes_max = PACK_BYTES_MAX
        self._head_ms = 0
        self._spent_header = b""
        self._header_bytes = MIN_HEADER_BYTES
        """The size of the last header, as an estimate for the next."""

    def __len__(self) -> int:
        return len(self.signed) + len(self._unsigned)

    def add(self, message: QueuedMessage) -> None:
        """Queue a message."""
        self._unsigned.append(message)
        self.size_bytes += message.size_bytes

    def add_records(self, rows: list[Row], number: int) -> None:
        """Queue records, of which the first has this `QueuedMessage.number`."""
        if not self._unsigned or self._unsigned[-1].run is None:
            self._unsigned.append(QueuedMessage(b"", number=number, count=0, run=[]))
        last, size = self._unsigned[-1], sum(map(row_bytes, rows))
        assert last.run is not None
        last.run += rows
        last.count += len(rows)
        last.size_bytes += size
        self.size_bytes += size
        self._packs = True

    def count_records(self) -> int:
        """Return ``len``, with each record for itself."""
        return sum(each.count for each in (*self.signed, *self._unsigned))

    def _cut(self, count_max: float = math.inf) -> None:
        """Make packs of the runs, and of the packs that are too large, among the next messages."""
        if not self._packs:
            return
        made: list[QueuedMessage] = []
        while self._unsigned and len(made) < count_max:
            whole = self._unsigned.popleft()
            is_large = whole.count > 1 and whole.size_bytes > self._pack_bytes_max
            if not (rows := whole.run or (rows_of(whole.payload) if is_large else None)):
                made.append(whole)
                continue
            self.size_bytes -= whole.size_bytes
            number = whole.number
            for blob, count in packs(rows, self._pack_bytes_max):
                made.append(
                    QueuedMessage(blob, number=number, recorded=whole.recorded, count=count)
                )
                self.size_bytes += len(blob)
                number += count if number else 0
        self._unsigned.extendleft(reversed(made))

    def _shrinks(self, message: QueuedMessage) -> bool:
        """Return whether a refused pack is to be cut again; later ones are then as small."""
        assert message.receipt is not None
        code = message.receipt.code
        if code not in {Code.BLOB_TOO_LARGE, Code.RATE_LIMITED}:
            return False
        if message.count > 1 and message.size_bytes > self._largest:
            self._packs, self._pack_bytes_max = True, message.size_bytes // 2
            return True
        if code == Code.RATE_LIMITED:  # a budget is used up, which says nothing of later packs
            self._pack_bytes_max = PACK_BYTES_MAX
        return False

    def withdraw(self, message: QueuedMessage) -> bool:
        """Drop a message if it has no sequence; return whether it was dropped."""
        if message not in self._unsigned:
            return False
        self._unsigned.remove(message)
        self._drafts.clear()
        self.size_bytes -= message.size_bytes
        return True

    def unsign_from(self, message: QueuedMessage) -> bool:
        """Free the sequences of a signed message and the later ones, unless a relay may have one.

        No request may be under way.
        """
        later = [each for each in self.signed if each.seq >= message.seq]
        if message.seq <= self.spent or any(each.in_doubt or each.holders for each in later):
            return False
        for each in later:
            digest = MsgHeader.decode(each.header).digest
            self.signer._settle(Receipt(verdict=VerdictKind.IGNORE, digest=digest))  # noqa: SLF001
        self._sign_again(later, message.seq)
        self._drafts.clear()
        return True

    def unsign_aged(self, now_ms: int) -> None:
        """Free the sequences of messages that have waited long for a busy relay, if none has them.

        They might grow too old in its queue, and it would verify them only to refuse them.
        """
        if self.signed and now_ms - MsgHeader.decode(self.signed[0].header).timestamp > _AGED_MS:
            self.unsign_from(self.signed[0])

    def follow(self, head: Head) -> None:
        """Continue after the relay's head, or after the last signed message if that is higher."""
        self._head_ms = head.latest_timestamp
        self.spent = max(self.spent, head.latest_seq)
        self._drafts.clear()  # the policy or the order of the queue may change with it
        last = self.signer.next_seq - 1
        # A message that waits for a new header keeps its sequence: the head may be its old one.
        if not (self._unsigned and self._unsigned[0].seq == last + 1):
            last = max(last, head.latest_seq)
        self.signer.follow(last, head.latest_timestamp)

    def forget_timestamps(self) -> None:
        """Sign by the clock again, but not before a message that a relay may have."""
        self._drafts.clear()
        self.signer._restart_clock()  # noqa: SLF001
        self.signer.follow(self.signer.next_seq - 1, max(self._head_ms, self._spent_ms()))

    def _spent_ms(self) -> int:
        return MsgHeader.decode(self._spent_header).timestamp if self._spent_header else 0

    def fitting(self, count_max: int, bytes_max: int) -> tuple[int, int]:
        """Return how many of the next messages fit, one at least, and about their size."""
        count = size = 0
        if not self.signed:
            self._cut(count_max)
        for message in islice(self.signed or self._unsigned, count_max):
            own = self._header_bytes + message.size_bytes
            if count and size + own > bytes_max:
                break
            count, size = count + 1, size + own
        return max(count, 1), size

    def batch(self, count_max: int, bytes_max: int, now_ms: int) -> list[QueuedMessage]:
        """Return what to send next; its last message may go beyond ``bytes_max``."""
        if not self.signed:
            self._cut(count_max)
            size = 0
            while self._unsigned and len(self.signed) < count_max and size < bytes_max:
                message = self._unsigned.popleft()
                self.signed.append(message)
                if self.spent >= self.signer.next_seq != message.seq:
                    self.signer.next_seq = self.spent + 1
                is_drafted = self._drafts and self._use_draft(message, now_ms)
                if not is_drafted and not self._sign(message, now_ms):
                    continue
                self._header_bytes = len(message.header)
                size += len(message.header) + message.size_bytes
                if message.size_bytes > self._largest:
                    break
        for message in self.signed[:count_max]:
            message.sendings += 1
        return self.signed[:count_max]

    def unsign(self) -> None:
        """Discard the signatures of a lane's first batch, which no relay has stored."""
        self.signer.next_seq = min((x.seq for x in self.signed), default=self.signer.next_seq)
        for message in self.signed:
            message.signed_as(b"", 0)
        self._unsigned.extendleft(reversed(self.signed))
        self.signed = []
        self._drafts.clear()

    def may_draft(self, drafts_max: int) -> bool:
        """Return whether `draft` has anything to do; one that is dropped would use up a quota."""
        if self._packs or self.signer._is_prepaid:  # noqa: SLF001  a run may still grow
            return False
        return len(self._drafts) < min(drafts_max, len(self._unsigned))

    def draft(self, count: int, now_ms: int) -> None:
        """Sign up to ``count`` further messages ahead."""
        drafted, following = len(self._drafts), self.signer.next_seq
        self.signer.next_seq = self._drafts[-1].seq + 1 if drafted else following
        try:
            for message in islice(self._unsigned, drafted, drafted + count):
                seq = self.signer.next_seq
                self._drafts.append(_Draft(*self._header(message, now_ms), seq, now_ms))
        finally:
            self.signer.next_seq = following

    def outgoing(self, message: QueuedMessage) -> Outgoing:
        """Return a signed message as a relay takes it."""
        return Outgoing(
            header=message.header,
            blob=message.payload,
            parent=self.signer.parent,
            sidecar=message.sidecar,
        )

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
        ours = message.in_doubt or message.refused_by - message.holders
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
                seqs |= {header.seq for header, _ in message.headers()}
        return seqs

    def shown(self, refused: Sequence[QueuedMessage], headers: Iterable[MsgHeader] | None) -> None:
        """Note the key's headers that a relay has shown; None if it refuses to be read."""
        found = {each.content_id: each for each in headers or ()}
        # One that is dated before a lower message of ours is from before the lane began again.
        last = MsgHeader.decode(self._spent_header) if self._spent_header else None
        current = {
            each.seq
            for each in found.values()
            if last is None or each.seq < last.seq or each.timestamp >= last.timestamp
        }
        for message in refused:
            if message.slot not in {ShownSlot.DELETED, ShownSlot.UNSHOWN}:
                continue
            for header, sidecar in message.headers():
                # Not by its bytes: a relay can change those that the signature does not cover.
                same = found.get(header.content_id)
                if same and (not sidecar or same.tfhe_sidecar == header.tfhe_sidecar):
                    message.header, message.sidecar = header.encode(), sidecar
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

    def disputed(self) -> list[QueuedMessage]:
        """Return the messages that a relay has refused without proof."""
        return [each for each in self.signed if each.asked]

    def is_unanimous(self, message: QueuedMessage, relay: int) -> bool:
        """Return whether a relay's refusal is the last word: all were asked, and it repeats it."""
        return self._relays == 1 or (relay in message.asked and len(message.asked) == self._relays)

    def review(
        self, refused: Sequence[QueuedMessage], head: Head, now_ms: int, relay: int = 0
    ) -> None:
        """Decide on what a relay refused, by what it has `shown` and by the believed head."""
        moved = head.latest_timestamp > self._head_ms
        self.follow(head)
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

    def _is_overtaken(self, message: QueuedMessage, now_ms: int, relay: int) -> bool:
        """Return whether a message is to get another sequence, and note that this one is spent."""
        assert message.receipt is not None
        slot, code = message.slot, message.receipt.code
        if slot is ShownSlot.FREE or code == Code.ERASED or message.holders - {relay}:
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
        last_word = self.is_unanimous(message, relay)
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
            message.receipt = message.vacancy
            return True
        return False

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

    def _refuse_over_budget(self, refused: Sequence[QueuedMessage]) -> None:
        """If a budget has ended a message, end the waiting ones that are no smaller, unsent."""
        for message in refused:
            if (got := message.receipt) is not None and got.code == Code.RATE_LIMITED:
                if message.outcome:
                    receipt = Receipt(
                        verdict=got.verdict, code=got.code, reason=got.reason, budget=got.budget
                    )
                    self._refuse_unsigned(receipt, message.size_bytes)
                return  # the later ones were refused for this one, and not for their own size

    def _refuse_unsigned(self, receipt: Receipt, size_min: int = 0) -> None:
        self._cut()
        waiting, self._unsigned = self._unsigned, deque()
        self._drafts.clear()
        for message in waiting:
            if message.size_bytes < size_min:
                self._unsigned.append(message)
            else:
                self.signed.append(message)
                message.receipt = receipt
                self._end(message, "refused")

    def _sign_again(self, messages: Sequence[QueuedMessage], next_seq: int) -> None:
        self.signed = [each for each in self.signed if each not in messages]
        for message in messages:
            message.recorded = True
            message.refusals.clear()
        self._unsigned.extendleft(reversed(messages))
        self.signer.next_seq = next_seq

    def park(self, away: set[int]) -> list[QueuedMessage]:
        """Set aside the messages of earlier runs that wait only for relays that are away."""
        waiting = [
            each
            for each in self.signed
            if not each.number and each.refusals and each.holders and each.holders <= away
        ]
        for message in waiting:
            self.signed.remove(message)
            self.size_bytes -= message.size_bytes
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

    def drain(self) -> list[QueuedMessage]:
        """Return the messages that have come to an outcome, once."""
        ended, self._ended = self._ended, []
        return ended

    def limit_failed(self, count_max: int, bytes_max: int) -> None:
        """Forget the oldest failed messages of this run, for an application that never asks."""
        count, size = len(self.failed), sum(each.size_bytes for each in self.failed)
        for message in [each for each in self.failed[:-1] if each.number]:
            if count <= count_max and size <= bytes_max:
                return
            self.failed.remove(message)
            count, size = count - 1, size - message.size_bytes

    def unfinished(self) -> list[QueuedMessage]:
        """Return every message that is neither stored nor returned, the oldest first."""
        self._cut()
        messages = (*self.failed, *self.parked, *self.signed, *self._unsigned)
        return [each for each in messages if not each.returned]

    def recorded(self) -> list[QueuedMessage]:
        """Return those of `unfinished` that belong in the state: all that were ever signed."""
        again = takewhile(lambda each: each.recorded, self._unsigned)
        messages = (*self.failed, *self.parked, *self.signed, *again)
        return [each for each in messages if not each.returned]

    def state(self) -> dict[str, Any]:
        """Return what a later run has to know, as JSON."""
        signed, unsigned = [], []
        for each in self.recorded():
            payload = b64encode(each.payload).decode()
            if each.recorded or each.outcome == "refused":  # its sequence went to another
                text = _KZG * each.kzg + payload
                unsigned.append([text, _saved(each.ciphertext)] if each.ciphertext else text)
            else:
                sidecar = [b64encode(each.sidecar).decode()] if each.sidecar else []
                signed.append([each.header.hex(), payload, *sidecar])
        return {"nextSeq": self.signer.next_seq, "signed": signed, "unsigned": unsigned}

    def restore(self, state: Any) -> None:
        """Resume from `state`, whose messages come first; a malformed one raises."""
        next_seq, signed, unsigned = int(state["nextSeq"]), [], []
        for digits, blob, *sidecar in state["signed"]:
            header, payload = bytes.fromhex(digits), b64decode(blob, validate=True)
            try:
                decoded = MsgHeader.decode(header)
            except HeaderError as error:
                raise ValueError(error.what) from error
            attached = b64decode(sidecar[0], validate=True) if sidecar else b""
            message = QueuedMessage(
                payload, ciphertext=_ciphertext_of(attached) if sidecar else None
            )
            message.signed_as(header, decoded.seq, attached)
            message.sendings, message.in_doubt, message.kzg = 1, True, has_proofs(decoded)
            message.holders.update(range(self._relays))
            signed.append(message)
        for entry in state.get("unsigned", ()):
            blob, saved = (entry, None) if isinstance(entry, str) else entry
            payload = b64decode(str.removeprefix(blob, _KZG), validate=True)
            kzg, ciphertext = blob.startswith(_KZG), _restored(*saved) if saved else None
            unsigned.append(QueuedMessage(payload, recorded=True, kzg=kzg, ciphertext=ciphertext))
        for message in (*signed, *unsigned):
            message.count = len(rows_of(message.payload) or [b""])
        # A process that was killed while it took a record over has left the messages in two.
        known = {each.header for each in (*self.signed, *self.parked)}
        self._insert([each for each in signed if each.header not in known])
        self._unsigned.extendleft(reversed(unsigned))
        self.size_bytes += sum(each.size_bytes for each in unsigned)
        self._drafts.clear()
        self.signer.next_seq = max(self.signer.next_seq, next_seq, *(x.seq + 1 for x in signed))

    def _insert(self, messages: Sequence[QueuedMessage]) -> None:
        self.signed = sorted((*self.signed, *messages), key=lambda each: each.seq)
        self.size_bytes += sum(each.size_bytes for each in messages)

    def _awaits_holder(self, message: QueuedMessage, relay: int, now_ms: int) -> None:
        """Keep a message that this relay will not store and another may have, for a while."""
        message.refusals.setdefault(relay, now_ms)
        if abs(now_ms - min(message.refusals.values())) >= _HOLDER_WAIT_MS:
            message.remark = f"another relay may have it, so sequence {message.seq} is not reused"
            self._end(message, "unknown")

    def _outdated(self, message: QueuedMessage, now_ms: int, *, moved: bool) -> bool:
        """Return whether a new header may pass where this one did not."""
        assert message.receipt is not None
        header = MsgHeader.decode(message.header)
        if header.policy_hash != self.signer.policy_hash:
            return message.receipt.code != Code.ERASED
        if message.receipt.code == Code.FEE_TOO_LOW:
            return self.signer._pays_otherwise(header)  # noqa: SLF001
        aged = message.sendings > 1 or abs(now_ms - header.timestamp) > _AGED_MS
        # A head that is dated about as far ahead as relays allow is refused only for a few seconds.
        aged |= abs(self._head_ms - now_ms - LIVE_TOLERANCE_MS) <= _AGED_MS
        return message.receipt.code in {Code.TIMESTAMP_INVALID, Code.EXPIRED} and (aged or moved)

    def _use_draft(self, message: QueuedMessage, now_ms: int) -> bool:
        header, sidecar, seq, signed_ms = self._drafts.popleft()
        if seq != self.signer.next_seq or not 0 <= now_ms - signed_ms <= _DRAFT_AGE_MAX_MS:
            self._drafts.clear()  # the later ones would be older than the new header
            return False
        message.signed_as(header, seq, sidecar)
        self.signer.next_seq += 1
        return True

    def _sign(self, message: QueuedMessage, now_ms: int) -> bool:
        """Sign one of ``signed``; False if it was refused instead."""
        seq = self.signer.next_seq
        try:
            header, sidecar = self._header(message, now_ms)
        except QuotaError as error:
            reason = f"{error.what.removesuffix(' (code 1007)')}: {error.where}"
            message.receipt = Receipt(
                verdict=VerdictKind.IGNORE, code=Code.FEE_TOO_LOW, reason=reason
            )
            self._end(message, "refused")
            return False
        message.signed_as(header, seq, sidecar)
        return True

    def _header(self, message: QueuedMessage, now_ms: int) -> tuple[bytes, bytes]:
        """Sign for the next sequence; return the header and its sidecar."""
        while True:
            header, sidecar = self.signer._sign(  # noqa: SLF001
                message.payload, now_ms, message.ciphertext, kzg=message.kzg
            )
            if self._reserve(header):
                return header.encode(), sidecar
            self.signer.next_seq, now_ms = header.seq, header.timestamp + 1

    def _sign_in_place(self, message: QueuedMessage, now_ms: int) -> None:
        following, self.signer.next_seq = self.signer.next_seq, message.seq
        self._sign(message, now_ms)
        self.signer.next_seq = following

    def _end(self, message: QueuedMessage, outcome: str) -> None:
        message.outcome = outcome
        if outcome != "refused":
            self.spent, self._spent_header = max(self.spent, message.seq), message.header
        if outcome != "stored":
            self.failed.append(message)
        self.signed.remove(message)
        self.size_bytes -= message.size_bytes
        self._ended.append(message)


def too_large(reason: str) -> Receipt:
    """Return the receipt for a message whose request was refused for its size."""
    return Receipt(verdict=VerdictKind.IGNORE, code=Code.BLOB_TOO_LARGE, reason=reason)


def _saved(ciphertext: TFHECiphertext) -> list[object]:
    data, proof = (b64encode(each).decode() for each in (ciphertext.data, ciphertext.proof))
    return [int(ciphertext.type), data, ciphertext.epoch, proof]


def _restored(kind: int, data: str, epoch: int | None, proof: str) -> TFHECiphertext:
    return TFHECiphertext(
        type=CiphertextType(kind),
        data=b64decode(data, validate=True),
        epoch=epoch,
        proof=b64decode(proof, validate=True),
    )


def _ciphertext_of(data: bytes) -> TFHECiphertext:
    try:
        sidecar = TFHESidecar.decode(data)
    except LuxRelayError as error:
        raise ValueError(error.what) from error
    return TFHECiphertext(
        type=sidecar.ciphertext_type,
        data=sidecar.ciphertext,
        epoch=sidecar.epoch,
        proof=sidecar.proof,
    )

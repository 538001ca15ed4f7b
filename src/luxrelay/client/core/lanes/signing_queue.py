"""`SigningQueue`: a lane's unsettled messages in their order, and their headers.

Theory of operation
-------------------
*Decides* what leaves next, and with which sequence. *Does not know* relays, files or clocks.
*A message gets its sequence when it is about to leave*, and only after all before it are settled.
*A draft* is a header signed ahead, while a batch is under way, for the sequence that follows if all
goes well. It is used only if it still fits and is recent; otherwise it never leaves the process.
*A message can be withdrawn* while no relay may have it or any message after it. Those are signed
again, so it leaves no hole.
*A message that is not stored* stays recorded until it has been *returned* to the application.
*A message larger than all that were stored* ends its batch: if its size is refused, nothing is
stored above it.
*Records* wait together as *pending*, and are cut into messages when they are about to be signed;
`Packing` decides whether those are packs. The parts of a pack that is refused for its size need the
following sequences. Unless the relay keeps those free, a clearly smaller message therefore does not
follow a pack in one batch.
*A message that cannot be signed*, because no quota covers it, is refused here and uses no sequence.
*Bounds*: the caller bounds `SigningQueue.add` by ``records`` and ``size_bytes``.
"""

import math
import secrets
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, NamedTuple

from luxrelay.bus import Code, MsgHeader, VerdictKind
from luxrelay.bus.answers import Head
from luxrelay.bus.constants import MAX_BLOB_BYTES, MIN_HEADER_BYTES
from luxrelay.bus.encryption.records import OVERHEAD_BYTES
from luxrelay.bus.records.body import Columns
from luxrelay.bus.records.leaves import SEED_BYTES
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.lanes.packing import Packing
from luxrelay.client.core.lanes.pending import ROW_BYTES, PendingRecords
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.lane import LaneSigner
from luxrelay.client.values import Outgoing
from luxrelay.errors import QuotaError

AGED_MS: Final = 10_000
"""From this age on, a refused timestamp is blamed on the delay in transit, not on the clock."""
_DRAFT_AGE_MAX_MS: Final = 1000
"""Age up to which a draft is sent; its timestamp is early by that much."""
_CUT_AHEAD_MAX: Final = 16
"""Messages that are made at once for drafts; the later records may still be packed."""
_CUT_AHEAD_BYTES: Final = 1024 * 1024


class _Draft(NamedTuple):
    message: QueuedMessage
    header: bytes
    sidecar: bytes
    blob: bytes
    seq: int
    signed_ms: int


def _outgrows_blob(message: QueuedMessage) -> bool:
    return len(message.clear_payload) + OVERHEAD_BYTES * message.count > MAX_BLOB_BYTES


class SigningQueue:
    """The base of `PublishBacklog`, which describes the arguments."""

    def __init__(self, signer: LaneSigner, reserve: Callable[[MsgHeader], bool]) -> None:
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
        self.packing = Packing()
        self.encrypt: Callable[[QueuedMessage, int], tuple[bytes, Columns | None]] | None = None
        """At an encrypted topic, returns the blob to sign at a time, and its records."""
        self.records = 0
        """``len``, with each record for itself."""
        self.size_bytes = 0
        """The bytes of all payloads."""
        self._unsigned: deque[QueuedMessage] = deque()
        self._drafts: deque[_Draft] = deque()
        """The drafts of the first unsigned messages, in their order."""
        self._ended: list[QueuedMessage] = []
        self._largest = -1
        """The size of the largest payload that was stored."""
        self._has_records = False
        """Whether it has ever had pending records or a pack."""
        self._head_ms = 0
        self._spent_header = b""
        self._header_bytes = MIN_HEADER_BYTES
        """The size of the last header, as an estimate for the next."""

    def __len__(self) -> int:
        return len(self.signed) + len(self._unsigned)

    def add(self, message: QueuedMessage) -> None:
        """Queue a message."""
        self._unsigned.append(message)
        self._enter(message)
        self._has_records |= message.count > 1

    def add_records(self, pending: PendingRecords, number: int) -> None:
        """Take over records, of which the first has this `QueuedMessage.number`."""
        last = self._unsigned[-1] if self._unsigned else None
        count = len(pending)
        size = self.size_of(pending)
        self.records += count
        self.size_bytes += size
        self._has_records = True
        if last is None or last.pending is None or last.pending.delay_ms != pending.delay_ms:
            last = QueuedMessage(b"", number=number, count=0, pending=pending)
            self._unsigned.append(last)
        else:
            last.pending.extend(pending)
        last.count += count
        last.size_bytes += size

    @property
    def row_bytes(self) -> int:
        """What a waiting record counts against the queue's limit on bytes, beside its content."""
        # Their number has a limit of its own, unless the application has asked for packs.
        return 0 if self.packing.is_unasked else ROW_BYTES

    def size_of(self, pending: PendingRecords) -> int:
        """Return what waiting records count against that limit."""
        return pending.content_bytes + self.row_bytes * len(pending)

    @property
    def wants_packs(self) -> bool:
        """Whether several records wait, and would be packed if the relay allowed it."""
        if not (self._has_records and self.packing.is_wanted):
            return False
        return self.records - sum(each.count for each in self.signed) > 1

    @property
    def next_records(self) -> int:
        """How many records its next message has at most."""
        if not self._has_records or not len(self):
            return 1
        first = self.signed[0] if self.signed else self._unsigned[0]
        return first.count if first.pending is None or self.packing.is_on else 1

    def _enter(self, message: QueuedMessage) -> None:
        self.records += message.count
        self.size_bytes += message.size_bytes

    def _leave(self, message: QueuedMessage) -> None:
        self.records -= message.count
        self.size_bytes -= message.size_bytes

    def _cut_all(self) -> None:
        self._cut(0, self.records, keeps_rest=False)

    def _cut(
        self, first: int, end: int, bytes_max: float = math.inf, *, keeps_rest: bool = True
    ) -> None:
        """Make messages of pending records, and of packs that the relay refuses, at some places.

        It stops once they have ``bytes_max``. With ``keeps_rest``, records that fill no pack stay
        pending if they have to wait anyway.
        """
        if not self._has_records:
            return
        made: list[QueuedMessage] = []
        self._unsigned.rotate(-first)
        left = len(self._unsigned) - first
        while left and first + len(made) < end and bytes_max > 0:
            whole = self._unsigned.popleft()
            left -= 1
            parts = [whole]
            if pending := whole.pending or self._to_cut_again(whole):
                # No part of a message that was signed may stay pending, which is not recorded.
                room = (
                    (end - first - len(made), bytes_max)
                    if whole.pending
                    else (len(pending), math.inf)
                )
                packed = self.packing.is_on if whole.pending else not whole.must_unpack
                may_grow = (
                    keeps_rest and not left and whole.pending is not None and self.packing.is_on
                )
                keeps_last = may_grow and bool(self.signed)
                blobs = self._blobs(pending, *room, packed=packed, keeps_last=keeps_last)
                parts = self._parts(whole, pending, blobs)
            made += parts
            bytes_max -= sum(each.size_bytes for each in parts)
        self._unsigned.extendleft(reversed(made))
        self._unsigned.rotate(first)

    def _to_cut_again(self, message: QueuedMessage) -> PendingRecords | None:
        is_large = message.count > 1 and message.size_bytes > self.packing.bytes_max
        is_large |= message.count > self.packing.records_max
        is_refused = is_large or message.must_unpack or self._is_unoffered(message)
        return PendingRecords.of_pack(message.clear_payload) if is_refused else None

    def _is_unoffered(self, message: QueuedMessage) -> bool:
        return message.is_pack and not self.packing.is_offered(message.payload)

    def _blobs(
        self,
        pending: PendingRecords,
        count_max: int,
        bytes_max: float,
        *,
        packed: bool,
        keeps_last: bool,
    ) -> list[tuple[bytes, int]]:
        """Return the first messages of the records; the last may go beyond ``bytes_max``."""
        blobs = []
        overhead = self.signer._pack_overhead  # noqa: SLF001
        for blob, count in self.packing.blobs(
            pending, overhead, packed=packed, keeps_last=keeps_last
        ):
            blobs.append((blob, count))
            bytes_max -= len(blob)
            if len(blobs) >= count_max or bytes_max <= 0:
                break
        return blobs

    def _parts(
        self, whole: QueuedMessage, pending: PendingRecords, blobs: list[tuple[bytes, int]]
    ) -> list[QueuedMessage]:
        """Return what takes the place of records or a pack; the last part may be pending."""
        self._leave(whole)
        parts = []
        number = whole.number
        taken = 0
        for blob, count in blobs:
            part = QueuedMessage(blob, number=number, recorded=whole.recorded, count=count)
            part.columns = pending.columns(taken, taken + count)
            if count > 1:
                part.size_bytes += count * self.packing.record_overhead
            parts.append(part)
            number += count if number else 0
            taken += count
        if taken < len(pending):
            whole.size_bytes -= sum(pending.sizes[:taken]) + self.row_bytes * taken
            pending.drop(taken)
            whole.number = number
            whole.count = len(pending)
            parts.append(whole)
        for part in parts:
            self._enter(part)
        return parts

    @property
    def has_signed_packs(self) -> bool:
        """Whether a relay has yet to store a pack that has its sequence."""
        return any(each.is_pack for each in self.signed)

    def unsign_unoffered(self) -> None:
        """Free the sequences from a pack whose format the relay refuses, if no relay has it."""
        if (first := next(filter(self._is_unoffered, self.signed), None)) is not None:
            self._has_records = True
            self.unsign_from(first)

    def withdraw(self, message: QueuedMessage) -> bool:
        """Drop a message if it has no sequence; return whether it was dropped."""
        if message not in self._unsigned:
            return False
        self._unsigned.remove(message)
        self._drafts.clear()
        self._leave(message)
        return True

    def unsign_from(self, message: QueuedMessage) -> bool:
        """Free the sequences of a signed message and the later ones, unless a relay may have one.

        No request may be under way.
        """
        later = [each for each in self.signed if each.seq >= message.seq]
        if message.seq <= self.spent or any(x.in_doubt or x.holders or x.erasure for x in later):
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
        if self.signed and now_ms - MsgHeader.decode(self.signed[0].header).timestamp > AGED_MS:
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

    def fitting(
        self, count_max: int, bytes_max: int, cut_bytes: float = math.inf
    ) -> tuple[int, int]:
        """Return how many of the next messages fit, one at least, and about their size.

        No more than about ``cut_bytes`` of messages are made of records for that.
        """
        count = size = 0
        if not self.signed:
            self._cut(0, count_max, min(bytes_max, cut_bytes))
        for message in islice(self.signed or self._ready(), count_max):
            own = self._header_bytes + message.size_bytes
            if count and size + own > bytes_max:
                break
            count, size = count + 1, size + own
        return max(count, 1), size

    def batch(self, count_max: int, bytes_max: int, now_ms: int) -> list[QueuedMessage]:
        """Return what to send next; its last message may go beyond ``bytes_max``."""
        if not self.signed:
            self._cut(0, count_max, bytes_max)
            size = 0
            while self._unsigned and len(self.signed) < count_max and size < bytes_max:
                if self._unsigned[0].pending:
                    break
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

    def _ready(self) -> Iterator[QueuedMessage]:
        """Yield the unsigned messages up to the first pending records."""
        return takewhile(lambda each: each.pending is None, self._unsigned)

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
        drafted = len(self._drafts)
        if self.signer._is_prepaid or drafted >= min(drafts_max, len(self._unsigned)):  # noqa: SLF001
            return False
        if self._unsigned[drafted].pending:
            self._cut(drafted, min(drafts_max, drafted + _CUT_AHEAD_MAX), _CUT_AHEAD_BYTES)
        first = self._unsigned[drafted]
        return not (first.pending or (self.encrypt and _outgrows_blob(first)))

    def draft(self, count: int, now_ms: int) -> None:
        """Sign up to ``count`` further messages ahead."""
        drafted, following = len(self._drafts), self.signer.next_seq
        self.signer.next_seq = self._drafts[-1].seq + 1 if drafted else following
        try:
            for message in islice(self._unsigned, drafted, drafted + count):
                if message.pending or (self.encrypt and _outgrows_blob(message)):
                    break
                seq = self.signer.next_seq
                self._drafts.append(_Draft(message, *self._header(message, now_ms), seq, now_ms))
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

    def _refuse_unsigned(
        self, receipt: Receipt, size_min: int = 0, *, packs_too: bool = True
    ) -> None:
        self._cut_all()
        waiting, self._unsigned = self._unsigned, deque()
        self._drafts.clear()
        for message in waiting:
            if message.size_bytes < size_min or (message.count > 1 and not packs_too):
                self._unsigned.append(message)
            else:
                self.signed.append(message)
                message.receipt = receipt
                self._end(message, "refused")

    def _sign_again(self, messages: Sequence[QueuedMessage], next_seq: int) -> None:
        for message in [each for each in messages if each.erasure]:
            self._end(message, "refused")
        messages = [each for each in messages if not each.erasure]
        self.signed = [each for each in self.signed if each not in messages]
        for message in messages:
            message.recorded = True
            message.refusals.clear()
        self._unsigned.extendleft(reversed(messages))
        self.signer.next_seq = next_seq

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
        self._cut_all()
        messages = (*self.failed, *self.parked, *self.signed, *self._unsigned)
        return [each for each in messages if not each.returned]

    def recorded(self) -> list[QueuedMessage]:
        """Return those of `unfinished` that belong in the state: all that were ever signed."""
        again = takewhile(lambda each: each.recorded, self._unsigned)
        messages = (*self.failed, *self.parked, *self.signed, *again)
        # The next run would sign a refused message again, and so undo its erasure.
        return [x for x in messages if not (x.returned or (x.outcome and x.erasure))]

    def _insert(self, messages: Sequence[QueuedMessage]) -> None:
        self.signed = sorted((*self.signed, *messages), key=lambda each: each.seq)
        for message in messages:
            self._enter(message)

    def _use_draft(self, message: QueuedMessage, now_ms: int) -> bool:
        drafted, header, sidecar, blob, seq, signed_ms = self._drafts.popleft()
        fits = drafted is message and seq == self.signer.next_seq  # a pack may have been cut again
        if not fits or not 0 <= now_ms - signed_ms <= _DRAFT_AGE_MAX_MS:
            self._drafts.clear()  # the later ones would be older than the new header
            return False
        message.signed_as(header, seq, sidecar, blob)
        self.signer.next_seq += 1
        return True

    def _sign(self, message: QueuedMessage, now_ms: int) -> bool:
        """Sign one of ``signed``; False if it was refused instead."""
        seq = self.signer.next_seq
        if self.encrypt and _outgrows_blob(message):
            reason = f"with the {OVERHEAD_BYTES} bytes of encryption, the message exceeds 2 MiB"
            message.receipt = Receipt(
                verdict=VerdictKind.IGNORE, code=Code.BLOB_TOO_LARGE, reason=reason
            )
            self._end(message, "refused")
            return False
        try:
            header, sidecar, blob = self._header(message, now_ms)
        except QuotaError as error:
            reason = f"{error.what.removesuffix(' (code 1007)')}: {error.where}"
            message.receipt = Receipt(
                verdict=VerdictKind.IGNORE, code=Code.FEE_TOO_LOW, reason=reason
            )
            self._end(message, "refused")
            return False
        message.signed_as(header, seq, sidecar, blob)
        return True

    def _header(self, message: QueuedMessage, now_ms: int) -> tuple[bytes, bytes, bytes]:
        """Sign for the next sequence; return the header, its sidecar and its blob."""
        payload, columns = message.payload, message.columns
        if self.encrypt is not None:
            payload, columns = self.encrypt(message, now_ms)
        while True:
            # Not from the injected generator: the seed hides the records that an excerpt omits.
            seed = secrets.token_bytes(SEED_BYTES) if message.is_pack else b""
            header, sidecar, blob = self.signer._sign(  # noqa: SLF001
                payload,
                now_ms,
                message.ciphertext,
                kzg=message.kzg,
                seed=seed,
                columns=columns,
            )
            if self._reserve(header):
                return header.encode(), sidecar, blob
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
            message.receipt = message.erasure or message.receipt
            self.failed.append(message)
        self.signed.remove(message)
        self._leave(message)
        self._ended.append(message)

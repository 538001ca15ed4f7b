"""`QueuedMessage`: one payload of a publisher, with the record of its attempts."""

from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.crypto.kzg_blob import claimed
from luxrelay.bus.records.body import Columns
from luxrelay.bus.records.envelope import MARKER, PACK_FLAG
from luxrelay.bus.records.excerpt import SIGNATURE_ATTRIBUTE
from luxrelay.bus.records.pack import pack_head
from luxrelay.bus.sidecar import TFHECiphertext
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.client.core.lanes.proof import ShownSlot

_EARLIER_MAX: Final = 16
"""Headers that a message remembers beside its current one."""
_PACK_START: Final = MARKER + bytes([PACK_FLAG])


@dataclass(slots=True, eq=False)
class QueuedMessage:
    """One payload, from queueing to its final outcome."""

    payload: bytes
    """The blob. That of a pack changes with each header, for which it is signed a second time."""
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
    """The relays that have answered this header, or failed to, since a refusal without proof."""
    slot: ShownSlot = ShownSlot.FREE
    """What the last of them has shown."""
    vacancy: Receipt | None = None
    """The refusal of one that found the slot free."""
    erasure: Receipt | None = None
    """The refusal of one that calls it erased. Whatever the others say, it gets no new header."""
    earlier: tuple[tuple[bytes, bytes, bytes], ...] = ()
    """Headers, with their sidecars and blobs, that were sent for it and may turn up yet."""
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
    """Counts the records of a pack, or the pending ones."""
    pending: PendingRecords | None = None
    """Records that are in no pack yet; ``payload`` is then empty."""
    columns: Columns | None = None
    """The records of a new pack, so that its first signature need not unpack it."""
    must_unpack: bool = False
    """A relay has refused one of its records, so each has to go as a message of its own."""
    clear: bytes | None = None
    """The blob before encryption, once ``payload`` may be an encrypted one."""
    size_bytes: int = field(init=False)
    """The bytes that it counts against the queue's limit."""

    def __post_init__(self) -> None:
        self.size_bytes = len(self.payload) + (len(self.ciphertext.data) if self.ciphertext else 0)

    @property
    def is_pack(self) -> bool:
        """Whether it has records, and nothing that an excerpt of them would drop."""
        if not self.payload.startswith(_PACK_START) or self.kzg or self.ciphertext:
            return False
        head = pack_head(self.payload)
        if head is None or head.envelope.id is not None:
            return False
        if head.envelope.written_attributes.keys() - {SIGNATURE_ATTRIBUTE}:
            return False
        return self.count > 1 or bool(self.columns or head.columns(self.payload))

    @property
    def clear_payload(self) -> bytes:
        """The blob as it was queued, also at an encrypted topic."""
        return self.payload if self.clear is None else self.clear

    def give_back(self) -> bytes:
        """Return the payload as the application gave it; it is recorded no more."""
        self.returned = True
        proven = claimed(self.payload) if self.kzg else None
        return self.payload[: proven[1]] if proven else self.clear_payload

    def signed_as(self, header: bytes, seq: int, sidecar: bytes = b"", blob: bytes = b"") -> None:
        """Set a newly signed header, with any new blob, and reset the record of its attempts."""
        if self.header:
            if header and self.refused_by:
                sent = self.header, self.sidecar, self.payload
                self.earlier = (*self.earlier[: _EARLIER_MAX - 1], sent)
            self.refused_by = self.asked = frozenset()
            self.slot, self.vacancy = ShownSlot.FREE, None
        self.sidecar = sidecar
        self.columns = None
        self.payload = blob or self.payload
        self.header, self.seq, self.sendings, self.in_doubt = header, seq, 0, False
        self.recorded = False
        self.holders.clear()
        self.refusals.clear()

    def headers(self) -> list[tuple[MsgHeader, bytes, bytes]]:
        """Return the current header and the earlier ones, each with its sidecar and its blob."""
        sent = (self.header, self.sidecar, self.payload), *self.earlier
        return [(MsgHeader.decode(header), sidecar, blob) for header, sidecar, blob in sent]

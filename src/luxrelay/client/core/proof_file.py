"""The proof files of a published and of a received message."""

from dataclasses import dataclass, field, replace

from luxrelay.bus import MsgHeader
from luxrelay.bus.inclusion import MessageProof
from luxrelay.bus.proofs.storage_receipt import BatchReceipts
from luxrelay.bus.records.envelope import envelope_of
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.verdict import Receipt


@dataclass(frozen=True, slots=True)
class ProofParts:
    """A proof without its payload, which a program that keeps receipts must not have to keep."""

    header: MsgHeader
    topic: str
    bound_network: str
    envelope: bytes
    """The bytes of the blob before the payload."""
    storage: BatchReceipts | None = None
    signers: tuple[str, ...] = ()
    data_key: bytes | None = field(default=None, repr=False)
    """Discloses an encrypted record."""
    ciphertext: bytes | None = None
    """What was signed in place of the payload that the sender has."""

    def file(self, payload: bytes | None) -> bytes:
        """Return the file; raise `ProofError` rather than return one that does not verify."""
        return _checked(self._proof(payload))

    def record_file(self, pack: bytes | Excerpt, index: int) -> bytes:
        """Return the file of one record, from its pack's blob or an excerpt; raises likewise."""
        return _checked(self._proof(None).of_record(pack, index))

    def _proof(self, payload: bytes | None) -> MessageProof:
        return MessageProof(
            header=self.header,
            blob=None if payload is None else self.envelope + (self.ciphertext or payload),
            topic=self.topic or None,
            bound_network=self.bound_network or None,
            data_key=self.data_key,
            _storage=self.storage and self.storage.by(self.signers),
        )


def _checked(proof: MessageProof) -> bytes:
    proof.check()
    return proof.encode()


def provable(
    receipt: Receipt,
    header: MsgHeader,
    blob: bytes,
    topic: str,
    network: str,
    *,
    is_encrypted: bool = False,
) -> Receipt:
    """Return a stored message's receipt as the application gets it."""
    storage = getattr(receipt, "_storage", None)
    parts = ProofParts(header, topic, network, envelope_of(blob), storage, receipt.stored_by)
    if is_encrypted:
        parts = replace(parts, ciphertext=blob[len(parts.envelope) :])
    result = replace(receipt, seq=header.seq, content_id=header.content_id)
    object.__setattr__(result, "_prove", parts.file)
    return result

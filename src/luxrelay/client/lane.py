"""`LaneSigner`: a sender's messages in its own lane, signed in sequence.

Source: J6, H17.
"""

from luxrelay.bus import (
    FeePayer,
    MsgHeader,
    NamespaceId,
    SigningKey,
    TFHECiphertext,
    attach_sidecar,
    lane,
    sha3_commitment,
)
from luxrelay.bus.constants import FLAG_KZG_COMMITMENT, MAX_BLOB_BYTES
from luxrelay.bus.crypto.bound import sign_header_bound
from luxrelay.bus.crypto.kzg_blob import claimed
from luxrelay.bus.fees.fee import FeeProof
from luxrelay.bus.hlc import HybridClock, pack_stamp
from luxrelay.bus.policy import default_policy
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.bus.records.body import Columns
from luxrelay.bus.records.excerpt import sign_pack, signature_overhead
from luxrelay.bus.verdict import Receipt
from luxrelay.client.values import Outgoing
from luxrelay.errors import QuotaError


class LaneSigner:
    """Signs and numbers one sender's messages; the caller gets the start from the relay.

    Timestamps come from a hybrid logical clock, so they never decrease, even if the caller's clock
    is set back. A relay refuses a decreasing timestamp (LP-6411 §2.3).
    """

    def __init__(
        self,
        key: SigningKey,
        parent: NamespaceId,
        *,
        policy_hash: bytes = b"",
        bound_network: str = "",
        next_seq: int = 1,
        after_ms: int = 0,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        """Sign for the lane of ``key`` in ``parent``.

        Args:
            key: The sender's key.
            parent: The namespace, such as a content topic's.
            policy_hash: Hash of the policy in force, 32 bytes; empty for the open policy.
            bound_network: Name of the network if it uses bound signatures; otherwise empty.
            next_seq: Sequence of the next message: the head's latest sequence plus one.
            after_ms: Timestamp of the lane's latest message, Unix milliseconds.
            fee: Pays for each message; None signs without a fee.
        """
        self._key = key
        self.policy_hash = policy_hash or default_policy(parent).policy_hash
        """The hash of the policy in force, which every header carries."""
        self._bound_network = bound_network
        self._fee = fee
        self._pack_overhead = signature_overhead(key.scheme)
        self.parent = parent
        """The id of the namespace that the lane belongs to."""
        self.namespace_id = lane(parent, key.public_field)
        """The id of the sender's lane."""
        self.next_seq = next_seq
        """Sequence of the next message."""
        self._clock = HybridClock(pack_stamp(after_ms, 0))
        self._remainder = 0
        self._modulus = 1

    def follow(self, latest_seq: int, latest_timestamp: int) -> None:
        """Continue after a lane's head, given the sequence and timestamp that a relay reports."""
        self.next_seq = latest_seq + 1
        self._clock.follow(pack_stamp(latest_timestamp, 0))

    def sign(
        self, blob: bytes, now_ms: int, *, ciphertext: TFHECiphertext | None = None
    ) -> Outgoing:
        """Sign and return the next message.

        Args:
            blob: The payload, 2 MiB at most.
            now_ms: The wall clock, Unix milliseconds. It becomes the message's timestamp, unless
                the previous message has a later one.
            ciphertext: Content for a TFHE sidecar. Relays accept a sidecar only if the signature
                covers its reference, which normally requires ``bound_network``.

        Raises:
            QuotaError: no prepaid quota covers the message; no sequence was used.
        """
        header, sidecar, _ = self._sign(blob, now_ms, ciphertext)
        return Outgoing(header=header.encode(), blob=blob, parent=self.parent, sidecar=sidecar)

    def _sign(
        self,
        blob: bytes,
        now_ms: int,
        ciphertext: TFHECiphertext | None = None,
        *,
        kzg: bool = False,
        seed: bytes = b"",
        columns: Columns | None = None,
    ) -> tuple[MsgHeader, bytes, bytes]:
        """Return the next signed header, its sidecar and its blob.

        With ``kzg`` the blob has its proofs. With a ``seed`` it is a pack, and gets its second
        signature; its ``columns`` save unpacking it.
        """
        timestamp = self._clock.for_message(now_ms)
        if ahead_ms := (self._remainder - timestamp) % self._modulus:
            timestamp += ahead_ms
            self._clock.follow(pack_stamp(timestamp, 0))
        if seed and len(blob) + self._pack_overhead <= MAX_BLOB_BYTES:
            blob = sign_pack(
                blob,
                self._key,
                namespace=self.namespace_id,
                seq=self.next_seq,
                timestamp=timestamp,
                seed=seed,
                columns=columns,
            )
        proven = claimed(blob) if kzg else None
        commitment, size = proven or (sha3_commitment(blob), len(blob))
        header = MsgHeader(
            namespace_id=self.namespace_id,
            seq=self.next_seq,
            timestamp=timestamp,
            blob_commitment=commitment,
            blob_len=size,
            flags=FLAG_KZG_COMMITMENT if proven else 0,
            policy_hash=self.policy_hash,
        )
        sidecar = b""
        if ciphertext is not None:
            header, sidecar = attach_sidecar(header, ciphertext)
        if self._fee is not None:
            header = self._fee.pay(header, self._key.public_field)
        self.next_seq += 1
        if self._bound_network:
            signed = sign_header_bound(self._key, header, self._bound_network)
        else:
            signed = self._key.sign_header(header)
        if isinstance(self._fee, PrepaidPayer):
            self._fee.sent(signed)
        return signed, sidecar, blob

    def lost(self, receipt: Receipt) -> bool:
        """Return True when the message must be signed again because its slot was taken.

        ``next_seq`` is then the sequence that the relay expects. A message that was not stored is
        not charged to the quota.
        """
        self._settle(receipt)
        if receipt.stored or not receipt.expected_seq:
            return False
        self.next_seq = max(self.next_seq, receipt.expected_seq)
        return True

    @property
    def _is_prepaid(self) -> bool:
        return isinstance(self._fee, PrepaidPayer)

    def _settle(self, receipt: Receipt) -> None:
        if isinstance(self._fee, PrepaidPayer):
            self._fee.settle(receipt.digest, stored=receipt.stored)

    def _pays_otherwise(self, header: MsgHeader) -> bool:
        """Return whether another quota would pay for this message now."""
        if not isinstance(self._fee, PrepaidPayer) or not header.fee_proof:
            return False
        try:
            quota = self._fee.check(
                header.namespace_id, self._key.public_field, header.blob_len, header.timestamp
            ).quota
        except QuotaError:
            return False
        return quota != FeeProof.decode(header.fee_proof).body

    def _use_only(self, remainder: int, modulus: int) -> None:
        """Round timestamps up to the next with this remainder."""
        self._remainder = remainder
        self._modulus = modulus

    def _restart_clock(self) -> None:
        """Forget the timestamps signed so far; `follow` sets a new floor."""
        self._clock = HybridClock(0)

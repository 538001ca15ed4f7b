"""Storage receipts: a relay's signature for the messages that it has synced with their blobs.

    statement := SHA3-256(tag ‖ nonce ‖ the content id of each message that it covers)
    signature := Ed25519 over the statement, or over the root to which a path leads from it

The client chooses the nonce, so a receipt from before a relay lost its disk proves nothing later.
"""

import hashlib
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, Self

from luxrelay.base.parsing.base58 import from_base58, to_base58
from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import SigningKey, VerifyKey
from luxrelay.bus.proofs.storage_proof import PATH_BYTES, root_of
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import HeaderError, ReplicationError

TAG: Final = b"lux.relay.storage-receipt.v1\x00"
NONCE_BYTES: Final = 16
SIGNATURE_BYTES: Final = 64
REPLICAS_MAX: Final = 16
"""Most relays that a request may ask for, or list as trusted."""
MESSAGES_MAX: Final = 1024
"""Most messages of one request."""
TIMEOUT_MS: Final = 5_000
"""How long a relay waits for its peers, unless the request says otherwise."""
TIMEOUT_MAX_MS: Final = 30_000

_PEER_ID_PREFIX: Final = bytes.fromhex("002408011220")
"""What libp2p puts before an Ed25519 key to make a peer id."""
PEER_ID_PATTERN: Final = "12D3KooW[1-9A-HJ-NP-Za-km-z]{44}"
_KEYS_MAX: Final = 256


@lru_cache(maxsize=_KEYS_MAX)
def peer_text(key: bytes) -> str:
    """Return the peer id, in base58, of a 32-byte Ed25519 key."""
    return to_base58(_PEER_ID_PREFIX + key)


@lru_cache(maxsize=_KEYS_MAX)
def peer_key(text: str) -> bytes:
    """Return the Ed25519 key in a peer id; each key has one spelling, so ids compare as text.

    Raises:
        ValueError: the text is not such a peer id.

    """
    if re.fullmatch(PEER_ID_PATTERN, text):
        key = from_base58(text)[-32:]
        if peer_text(key) == text:
            return key
    raise ValueError(f"a relay's peer id (12D3KooW..., 52 characters), not {text[:60]!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaRequest:
    """A client's request for replicas of one batch; a value out of range raises `ValueError`."""

    replicas: int
    nonce: bytes = bytes(NONCE_BYTES)
    relays: tuple[str, ...] = ()
    """The peer ids that count; empty for those that the client's relay names."""
    timeout_ms: int = TIMEOUT_MS
    proof: bool = False
    """Whether the client verifies a path, so that its receipts may share a signature."""

    def __post_init__(self) -> None:
        if type(self.replicas) is not int or not 1 <= self.replicas <= REPLICAS_MAX:
            raise ValueError(f"replicas from 1 to {REPLICAS_MAX}")
        if type(self.timeout_ms) is not int or not 1 <= self.timeout_ms <= TIMEOUT_MAX_MS:
            raise ValueError(f"a timeout from 1 to {TIMEOUT_MAX_MS:,} ms")
        if len(self.nonce) != NONCE_BYTES:
            raise ValueError(f"a nonce of {NONCE_BYTES} bytes")
        if len(self.relays) > REPLICAS_MAX:
            raise ValueError(f"{REPLICAS_MAX} trusted relays at most")
        if 0 < len({peer_key(each) for each in self.relays}) < self.replicas:
            raise ValueError(f"{self.replicas} different trusted relays or more, one a replica")


def replica_request(
    replicas: int, trusted_relays: Sequence[str], wait_s: float, random: Callable[[int], bytes]
) -> ReplicaRequest | None:
    """Return the request for a client's arguments; None if its relay's word is enough.

    Raises:
        ValueError: what was expected of an argument.

    """
    if replicas == 1 and not trusted_relays:
        return None
    if isinstance(trusted_relays, str) or not all(isinstance(x, str) for x in trusted_relays):
        raise ValueError("a list of peer ids as trusted relays")
    if not wait_s > 0:
        raise ValueError("a wait above zero")
    return ReplicaRequest(
        replicas=replicas,
        nonce=random(NONCE_BYTES),
        relays=tuple(trusted_relays),
        timeout_ms=math.ceil(min(1000 * wait_s, TIMEOUT_MAX_MS)),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageReceipt:
    """One relay's statement about some messages of a batch."""

    relay: str
    """Its peer id."""
    messages: tuple[int, ...]
    """Their positions in the batch, from 0, ascending."""
    signature: bytes
    path: bytes = b""
    """The hashes that lead from the statement to what is signed; empty if the statement itself
    is."""

    @classmethod
    def signed(
        cls, identity: SigningKey, nonce: bytes, ids: Sequence[bytes], messages: Sequence[int]
    ) -> Self:
        """Return the receipt for ``messages`` of the batch with the content ids ``ids``."""
        return cls(
            relay=peer_text(identity.public_field[1:]),
            messages=tuple(messages),
            signature=identity.sign(statement(nonce, [ids[each] for each in messages])),
        )

    def verify(self, nonce: bytes, ids: Sequence[bytes]) -> bool:
        """Return whether its relay signed it for this nonce and this batch; never raises."""
        if not all(a < b for a, b in pairwise((-1, *self.messages, len(ids)))):
            return False
        # A malformed header has no id, and would leave no trace in the statement.
        if not self.messages or not all(ids[each] for each in self.messages):
            return False
        if len(self.path) not in {0, PATH_BYTES}:
            return False
        leaf = statement(nonce, [ids[each] for each in self.messages])
        return is_signed(self.relay, root_of(leaf, self.path), self.signature)

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON."""
        signature = to_hex(self.signature)
        members = {"relay": self.relay, "messages": list(self.messages), "signature": signature}
        return members | {"path": to_hex(self.path)} if self.path else members

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Self:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        return cls(
            relay=str(value["relay"]),
            messages=tuple(int(each) for each in value["messages"]),
            signature=from_hex(value["signature"]),
            path=from_hex(value["path"]) if "path" in value else b"",
        )


@dataclass(frozen=True, slots=True)
class BatchReceipts:
    """The storage receipts of a batch, with all that is needed to verify them later."""

    nonce: bytes
    ids: Sequence[bytes]
    """The content id of each message of the batch."""
    receipts: Sequence[StorageReceipt]

    def by(self, relays: Sequence[str]) -> BatchReceipts:
        """Return only the receipts that `tally` has read of these relays."""
        first = {each.relay: each for each in reversed(self.receipts)}
        return replace(self, receipts=[first[each] for each in relays])

    def all_cover(self, content_id: bytes) -> bool:
        """Return whether each receipt is valid, covers the message and is of another relay."""
        if content_id not in self.ids:
            return False
        relays = [each.relay for each in self.receipts]
        signers, _ = tally(self.receipts, self.nonce, self.ids, relays)
        return len(signers[self.ids.index(content_id)]) == len(relays)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicatedAnswer:
    """A relay's answer to a batch with a `ReplicaRequest`."""

    receipts: Sequence[Receipt]
    storage_receipts: Sequence[StorageReceipt]
    relays: Sequence[str]
    """The relay's own peer id and those of its configuration."""
    shortfall: str = ""
    """Why a stored message has too few copies, for people; empty if none has."""
    copies: int = 0
    """How many relays have signed for the message with the fewest, by the relay's count."""

    def verified(self, request: ReplicaRequest, headers: Sequence[bytes]) -> list[Receipt]:
        """Return the receipts, each with the trusted relays that have signed for its message.

        Raises:
            ReplicationError: a message is reported as stored, and too few have signed for it.

        """
        trusted = request.relays or self.relays
        batch = BatchReceipts(request.nonce, content_ids(headers), self.storage_receipts)
        signers, refused = tally(batch.receipts, batch.nonce, batch.ids, trusted)
        receipts = [
            replace(each, stored_by=by) for each, by in zip(self.receipts, signers, strict=True)
        ]
        for each in receipts:
            object.__setattr__(each, "_storage", batch)
        fewest = min((len(each.stored_by) for each in receipts if each.stored), default=None)
        if fewest is None or fewest >= request.replicas:
            return receipts
        what = copies_text(fewest, request.replicas)
        if refused:
            what += f"; storage receipts refused as invalid or counted already: {refused}"
        error = ReplicationError(what, where=self.shortfall[:500])
        error.receipts, error.copies = receipts, fewest
        raise error


def tally(
    receipts: Iterable[StorageReceipt], nonce: bytes, ids: Sequence[bytes], trusted: Collection[str]
) -> tuple[list[tuple[str, ...]], int]:
    """Return who has signed for each message, and how many receipts of trusted relays are refused.

    Only a relay's first receipt is read, so none counts twice or is verified twice.
    """
    signers: list[tuple[str, ...]] = [()] * len(ids)
    known, seen, refused = frozenset(trusted), set(), 0
    for receipt in receipts:
        if receipt.relay not in known:
            continue
        if receipt.relay in seen or not receipt.verify(nonce, ids):
            refused += 1
        else:
            for position in receipt.messages:
                signers[position] += (receipt.relay,)
        seen.add(receipt.relay)
    return signers, refused


def content_ids(headers: Iterable[bytes]) -> list[bytes]:
    """Return the content id of each encoded header; empty for a malformed one."""
    return [_content_id(each) for each in headers]


def copies_text(copies: int, replicas: int) -> str:
    """Return how many relays have a message, for people."""
    return f"{copies} of {replicas} relays {'has' if copies == 1 else 'have'} the message"


def _content_id(header: bytes) -> bytes:
    try:
        return MsgHeader.decode(header).content_id
    except HeaderError:
        return b""


def statement(nonce: bytes, ids: Sequence[bytes]) -> bytes:
    """Return the digest by which a relay says that it has synced these messages."""
    return hashlib.sha3_256(b"".join([TAG, nonce, *ids])).digest()


def is_signed(relay: str, digest: bytes, signature: bytes) -> bool:
    """Return whether the relay with a peer id has signed a digest; never raises."""
    try:
        return _key_of(relay).verify(digest, signature)
    except ValueError:
        return False


@lru_cache(maxsize=_KEYS_MAX)
def _key_of(relay: str) -> VerifyKey:
    return VerifyKey.from_field(bytes([SignatureScheme.ED25519]) + peer_key(relay))

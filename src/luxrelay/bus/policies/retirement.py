"""`Retirement`: an owner's signature over all that one key had published, at a constant size. Pure.

    RetirementV1 := "lux.retire.v1" ‖ networkLen u8 ‖ network ‖ namespaceId 20 ‖ policyHash 32
                    ‖ address 20 ‖ lastSeq u64 ‖ messages u64 ‖ root 32
                    ‖ keyLen u16 ‖ key field ‖ signatureLen u16 ‖ signature

The root names a list of contents (`id_list.py`), because a key can sign another content for an old
sequence, with any timestamp. ``lastSeq`` bounds the lane for those who do not have the list.

Source: vectors/owners/FORMAT.md.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from struct import Struct
from typing import Final

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.fees.fee import network_bytes, verify_digest
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.policies.signed_policy import NETWORK_PATTERN
from luxrelay.bus.proofs.id_list import Nodes, entry_of
from luxrelay.errors import PolicyError

TAG_RETIREMENT: Final = b"lux.retire.v1"
_FIELDS: Final = Struct(">20s32s20sQQ32s")


@dataclass(frozen=True, kw_only=True)
class Retirement:
    """An owner's signed summary of what one signing key had published in one namespace."""

    network: str
    namespace_id: NamespaceId
    policy_hash: bytes
    """The last version under which the key may have published; a later one can list it again."""
    address: bytes
    last_seq: int
    messages: int
    root: bytes
    signer: bytes = b""
    signature: bytes = b""

    @cached_property
    def digest(self) -> bytes:
        """SHA3-256 of everything before the signature's length: what the owner signs."""
        return hashlib.sha3_256(self._signed_bytes()).digest()

    def signed_by(self, key: SigningKey) -> Retirement:
        """Return it with a key's signature."""
        named = replace(self, signer=key.public_field)
        return replace(named, signature=key.sign(named.digest))

    def encode(self) -> bytes:
        """Return the canonical encoding."""
        return self._signed_bytes() + len(self.signature).to_bytes(2) + self.signature

    def _signed_bytes(self) -> bytes:
        fields = _FIELDS.pack(
            self.namespace_id, self.policy_hash, self.address, self.last_seq, self.messages,
            self.root,
        )  # fmt: skip
        signer = len(self.signer).to_bytes(2) + self.signer
        return TAG_RETIREMENT + network_bytes(self.network) + fields + signer

    def verify(self) -> bool:
        """Return whether ``signer`` made the signature; the signer's authority is not checked."""
        return verify_digest(self.signer, self.digest, self.signature)

    @classmethod
    def decode(cls, data: bytes) -> Retirement:
        """Parse one without verifying it; raises only `PolicyError`."""
        reader = ByteReader(bytes(data), PolicyError, "retirement")
        if reader.take(len(TAG_RETIREMENT)) != TAG_RETIREMENT:
            raise reader.fail("the tag is not lux.retire.v1")
        network = reader.take(reader.u8()).decode("ascii", "replace")
        if not NETWORK_PATTERN.fullmatch(network):
            raise reader.fail("a network name must have 1 to 32 characters of a-z 0-9 -")
        fields = _FIELDS.unpack(reader.take(_FIELDS.size))
        name, policy_hash, address, last_seq, messages, root = fields
        retirement = cls(
            network=network,
            namespace_id=NamespaceId(name),
            policy_hash=policy_hash,
            address=address,
            last_seq=last_seq,
            messages=messages,
            root=root,
            signer=reader.take(reader.u16()),
            signature=reader.take(reader.u16()),
        )
        reader.end()
        return retirement


def by_address(documents: Iterable[object]) -> dict[bytes, list[Retirement]]:
    """Return the retirements among some documents."""
    found: dict[bytes, list[Retirement]] = {}
    for each in documents:
        if isinstance(each, Retirement):
            found.setdefault(each.address, []).append(each)
    return found


def look_up(
    retirements: Iterable[Retirement], nodes: Nodes, seq: int, content_id: bytes
) -> bool | bytes:
    """Return whether one of a key's retirements lists a message, or the hash of a needed node."""
    entry = entry_of(seq, content_id)
    answers = [nodes.find(each.root, entry) for each in retirements if seq <= each.last_seq]
    needed = [each for each in answers if isinstance(each, bytes)]
    return needed[0] if needed and True not in answers else True in answers
